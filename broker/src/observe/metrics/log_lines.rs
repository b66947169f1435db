//! The counter of log lines that standard error did not take. It belongs to the process, whose log starts before any
//! broker. Only the `millpond` command counts them.

use std::sync::LazyLock;

use prometheus_client::encoding::text::encode_registry;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

static DROPPED_LOG_LINES: LazyLock<Counter> = LazyLock::new(Counter::default);

pub fn count_dropped_log_line() {
    DROPPED_LOG_LINES.inc();
}

/// Returns the counter as text, to be put before the other metrics of a command that runs no broker.
#[must_use]
pub fn log_metrics(prefix: &str) -> String {
    let mut registry = Registry::with_prefix(prefix);
    let mut text = String::new();
    register(&mut registry);
    encode_registry(&mut text, &registry).expect("a string accepts every write");
    text
}

pub(super) fn register(registry: &mut Registry) {
    let help = "Log lines that were dropped because standard error was too slow or failed";
    registry.register("log_lines_dropped", help, DROPPED_LOG_LINES.clone());
}
