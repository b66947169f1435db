//! The standard `process_*` metrics, which have no prefix. A value that `/proc` does not provide is
//! omitted.

use std::sync::LazyLock;

use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

use crate::host::platform::{count_open_files, read_proc};

/// Returns the current values.
pub(super) fn registry() -> Registry {
    let mut registry = Registry::with_prefix("process");
    let cpu = clock_gettime(ClockId::ProcessCPUTime);
    let cpu = ConstCounter::new(cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9);
    registry.register("cpu_seconds", "User and system CPU time", cpu);

    let status = read_proc("self/status");
    let bytes = |key| field(&status, key).map(|kib| kib * 1_024.0);
    let open_fds = count_open_files().map(|count| count as f64);
    let max_fds = getrlimit(Resource::Nofile).current.map(|max| max as f64);
    for (name, help, value) in [
        ("resident_memory_bytes", "Resident memory, including mapped files", bytes("VmRSS:")),
        ("virtual_memory_bytes", "Virtual memory", bytes("VmSize:")),
        ("threads", "Operating system threads", field(&status, "Threads:")),
        ("open_fds", "Open file descriptors", open_fds),
        ("max_fds", "Limit on open file descriptors", max_fds),
        ("start_time_seconds", "Unix time at which the process started", *START_TIME),
    ] {
        if let Some(value) = value {
            registry.register(name, help, ConstGauge::new(value));
        }
    }
    registry
}

/// Read once: the boot time moves when the clock is set, which would look like a restart.
static START_TIME: LazyLock<Option<f64>> = LazyLock::new(|| {
    let boot_time = field(&read_proc("stat"), "btime ")?;
    let ticks = start_ticks(&read_proc("self/stat"))?;
    Some(boot_time + ticks / TICKS_PER_SECOND)
});

/// Returns the number after `key` on the line that starts with it.
fn field(text: &str, key: &str) -> Option<f64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(key))?;
    rest.split_whitespace().next()?.parse().ok()
}

/// Returns field 22 of `/proc/PID/stat`. Field 2 is the program's name, which may contain anything.
fn start_ticks(stat: &str) -> Option<f64> {
    let (_, from_field_3) = stat.rsplit_once(')')?;
    from_field_3.split_whitespace().nth(22 - 3)?.parse().ok()
}

/// `USER_HZ`, which is 100 on every Linux architecture that Rust supports.
const TICKS_PER_SECOND: f64 = 100.0;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_start_time_is_found_after_any_program_name() {
        let fields: Vec<_> = (3..=52).map(|number| number.to_string()).collect();
        let stat = format!("7 (a) b (c) {}", fields.join(" "));
        assert_eq!(start_ticks(&stat), Some(22.0));
    }
}
