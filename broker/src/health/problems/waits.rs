//! Remembers the tasks whose jobs workers release because they have no handler for them.
//!
//! To the queue, these are ordinary releases. Nothing here is durable: a worker repeats its report with every release, so
//! after a restart or a failover the table fills again within one delay.

use std::collections::BTreeMap;

use millpond_protocol::{SubscriptionId, Timestamp};
use parking_lot::Mutex;

/// The maximum number of tasks in all, which take at most 600 bytes each. Further reports are ignored.
const TASKS_MAX: usize = 2_000;
/// The maximum number of tasks of one subscription.
const TASKS_OF_SUBSCRIPTION_MAX: usize = 100;
/// How long a report lasts after its job is due again. By then a worker has normally run the job, or released it again.
const GRACE_MS: u64 = 30_000;
/// The longest delay of a release for which its report lasts.
const DELAY_MS_MAX: u64 = 3_600_000;

/// The release of a job that its worker cannot run.
#[derive(Clone)]
pub(crate) struct Release {
    pub task: String,
    pub reason: String,
    pub delay_ms: u64,
}

#[derive(Clone)]
pub(crate) struct Wait {
    pub reason: String,
    pub since: Timestamp,
    until: Timestamp,
}

/// The waiting tasks of one subscription, by name.
pub(crate) type Waits = BTreeMap<String, Wait>;

#[derive(Default)]
pub(crate) struct WaitingTasks(Mutex<BTreeMap<SubscriptionId, Waits>>);

impl WaitingTasks {
    /// Returns the tasks that wait in a subscription.
    pub fn of(&self, id: SubscriptionId, now: Timestamp) -> Waits {
        let mut waits = self.0.lock().get(&id).cloned().unwrap_or_default();
        waits.retain(|_, wait| wait.until > now);
        waits
    }

    pub fn insert(&self, reports: Vec<(SubscriptionId, Release)>, now: Timestamp) {
        let mut all = self.0.lock();
        all.retain(|_, waits| {
            waits.retain(|_, wait| wait.until > now);
            !waits.is_empty()
        });
        let mut count: usize = all.values().map(Waits::len).sum();
        for (id, report) in reports {
            let waits = all.entry(id).or_default();
            let reason = report.reason;
            let until = now.plus_ms(report.delay_ms.min(DELAY_MS_MAX) + GRACE_MS);
            if let Some(wait) = waits.get_mut(&report.task) {
                wait.reason = reason;
                wait.until = wait.until.max(until);
            } else if count < TASKS_MAX && waits.len() < TASKS_OF_SUBSCRIPTION_MAX {
                let wait = Wait { reason, since: now, until };
                waits.insert(report.task, wait);
                count += 1;
            }
        }
    }
}
