//! Tells a problem that has ended from one that a restart has only made the broker forget.
//!
//! Most problems follow from the stored state. The others rest on recent attempts, releases and refusals, which the broker
//! must watch again. Until it has, their absence proves nothing.

use millpond_protocol::call::TaskStatus;

use super::problems::Row;
use crate::status::cluster_state::AlertKey;

/// The longest that any of those problems looks back.
const WATCH_MS: u64 = 30 * 60_000;

/// Returns whether a problem from before the start may last although it is not listed. `watched_ms` is the time since then.
pub(super) fn holds(key: &AlertKey, watched_ms: u64, rows: &[Row], tasks: &[TaskStatus]) -> bool {
    let is_early = watched_ms < WATCH_MS;
    let is_here = |topic: &String, name: &String| {
        key.topic.as_ref() == Some(topic) && key.subscription.as_ref() == Some(name)
    };
    match key.code.as_str() {
        "sends_refused" => is_early,
        "task_failing" | "task_no_handler" => {
            let mut tasks = tasks.iter();
            let task = tasks.find(|it| is_here(&it.topic, &it.subscription) && it.task == key.task);
            is_early && task.is_some_and(|it| !works(it.totals.acked, it.totals.failed))
        }
        "failing" => {
            let row = rows.iter().find(|it| is_here(&it.view.topic, &it.view.name));
            row.is_some_and(|row| {
                let counters = &row.activity.counters;
                // Unlike a task's, its streak is not stored, and its retries may be hours apart.
                let has_only_waited = counters.acked == 0 && row.view.backlog > 0;
                has_only_waited || is_early && !works(counters.acked, counters.failed)
            })
        }
        _ => false,
    }
}

/// Returns whether there were attempts, and less than a third of them have failed.
fn works(acked: u64, failed: u64) -> bool {
    acked > 2 * failed
}
