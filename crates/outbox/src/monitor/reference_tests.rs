//! Checks the metrics in the manual and in the alert rules against the code.

use super::{Backlog, Monitor};

#[test]
fn the_manual_lists_every_metric_and_the_alerts_use_no_other() {
    let monitor = Monitor::default();
    monitor.state.lock().backlog = Some(Backlog::default());
    // The command line adds the metric of its log.
    let metrics = monitor.metrics() + "millpond_outbox_log_lines_dropped_total";
    let names = |text: &str| -> std::collections::BTreeSet<String> {
        let words = text.split(|c: char| !c.is_ascii_lowercase() && c != '_');
        let names = words.filter(|word| word.starts_with("millpond_outbox_"));
        names.map(|name| name.trim_end_matches("_total").to_owned()).collect()
    };
    let read = |path| {
        std::fs::read_to_string(format!("{}/../../{path}", env!("CARGO_MANIFEST_DIR"))).unwrap()
    };
    assert_eq!(names(&read("docs/use/outbox.md")), names(&metrics));
    let used = names(&read("deploy/prometheus/outbox.yml"));
    assert!(!used.is_empty() && used.is_subset(&names(&metrics)), "{used:?}");
}
