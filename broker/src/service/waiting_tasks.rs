//! Remembers the tasks whose jobs workers release because they have no handler for them.
//!
//! To the queue, these are ordinary releases. Nothing here is durable: a worker repeats its report with every release, so
//! after a restart or a failover the table fills again within one delay.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use millpond_api::internal::MissingHandler;
use millpond_protocol::limits::NAME_BYTES_MAX;
use millpond_protocol::{SubscriptionId, Timestamp};
use millpond_queue::internal::Collection;

use super::Context;
use crate::shard::admin::messages;
use crate::shard::operation::Target;

/// The maximum number of tasks in all, which take at most 600 bytes each. Further reports are ignored.
const TASKS_MAX: usize = 2_000;
/// The maximum number of tasks of one subscription.
const TASKS_OF_SUBSCRIPTION_MAX: usize = 100;
const REASON_BYTES_MAX: usize = 256;
/// How long a report lasts after its job is due again. By then a worker has normally run the job, or released it again.
const GRACE_MS: u64 = 30_000;
/// The longest delay of a release for which its report lasts.
const DELAY_MS_MAX: u64 = 3_600_000;

/// A worker's statement that it cannot run a job that it releases.
pub(crate) struct Report {
    target: Target,
    task: String,
    reason: String,
    delay_ms: u64,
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

/// Stores the reports that came with accepted releases. Cancel-safe.
pub(crate) async fn note(context: &Context, reports: Vec<Report>) {
    if reports.is_empty() {
        return;
    }
    let resolved = context.shard.inspect(move |shard| {
        let resolve = |report: Report| {
            let (topic, name) = (&report.target.topic, &report.target.subscription);
            match messages::collection(shard.engine(), topic, Some(name)) {
                Ok(Collection::Subscription(id)) => Some((id, report)),
                _ => None,
            }
        };
        let resolved = Vec::from_iter(reports.into_iter().filter_map(resolve));
        (resolved, shard.now())
    });
    if let Ok((reports, now)) = resolved.await {
        context.waiting_tasks.insert(reports, now);
    }
}

/// Returns whether a message has had a delivery that was no failure, and so can be one that a worker has released.
pub(crate) const fn was_released(deliveries: u32, failures: u32) -> bool {
    deliveries > failures
}

impl Report {
    /// Returns `None` if the task's name is invalid. That must not fail the release.
    pub fn new(target: Target, missing: MissingHandler, delay_ms: u64) -> Option<Self> {
        let (task, reason) = (missing.task?, missing.reason.unwrap_or_default());
        let mut ends = (0..=REASON_BYTES_MAX.min(reason.len())).rev();
        let reason = ends.find_map(|end| reason.get(..end))?.to_owned();
        (1..=NAME_BYTES_MAX).contains(&task.len()).then(|| Self {
            target,
            task,
            reason,
            delay_ms: delay_ms.min(DELAY_MS_MAX),
        })
    }
}

impl WaitingTasks {
    /// Returns the tasks that wait in a subscription.
    pub fn of(&self, id: SubscriptionId, now: Timestamp) -> Waits {
        let mut waits = self.lock().get(&id).cloned().unwrap_or_default();
        waits.retain(|_, wait| wait.until > now);
        waits
    }

    fn insert(&self, reports: Vec<(SubscriptionId, Report)>, now: Timestamp) {
        let mut all = self.lock();
        all.retain(|_, waits| {
            waits.retain(|_, wait| wait.until > now);
            !waits.is_empty()
        });
        let mut count: usize = all.values().map(Waits::len).sum();
        for (id, report) in reports {
            let (waits, reason) = (all.entry(id).or_default(), report.reason);
            let until = now.plus_ms(report.delay_ms + GRACE_MS);
            if let Some(wait) = waits.get_mut(&report.task) {
                (wait.reason, wait.until) = (reason, wait.until.max(until));
            } else if count < TASKS_MAX && waits.len() < TASKS_OF_SUBSCRIPTION_MAX {
                let wait = Wait {
                    reason,
                    since: now,
                    until,
                };
                waits.insert(report.task, wait);
                count += 1;
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<SubscriptionId, Waits>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
