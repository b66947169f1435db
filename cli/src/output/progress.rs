//! Progress displays on standard error. They appear only on a terminal, and vanish when they are dropped.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

use super::Format;

const TICK: Duration = Duration::from_millis(100);

/// Starts a spinner with a message and the elapsed time.
pub fn spinner(format: Format, message: impl Into<String>) -> ProgressBar {
    start(format, ProgressBar::new_spinner(), "{spinner} {msg}, {elapsed}", message.into())
}

/// Starts a bar that is full at position `total`.
pub fn bar(format: Format, total: u64, message: impl Into<String>) -> ProgressBar {
    start(format, ProgressBar::new(total), "{bar:20} {percent:>3}% {wide_msg}", message.into())
}

fn start(format: Format, bar: ProgressBar, template: &str, message: String) -> ProgressBar {
    if format == Format::Json || bar.is_hidden() {
        return ProgressBar::hidden();
    }
    let bar = bar.with_finish(ProgressFinish::AndClear);
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style);
    }
    bar.set_message(message);
    bar.enable_steady_tick(TICK);
    bar
}
