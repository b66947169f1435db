//! Read-only queries about consumers without a session, and about the messages that they hold.

use std::collections::BTreeMap;

use millpond_protocol::{Offset, SubscriptionId, Timestamp};

use crate::limits::TAKER_NAME;
use crate::queue::Queue;
use crate::state::subscription::redelivery::Retry;

/// A consumer that takes messages.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TakerInfo {
    pub name: String,
    /// The number of messages leased to it.
    pub leases: u64,
    /// The time of its last request, if that was recent and it has given its name.
    pub last_seen_at: Option<Timestamp>,
}

/// The facts that a consumer needs about its attempt at a message.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct AttemptFlags {
    /// A failure dead-letters the message.
    pub is_last: bool,
    /// The message may have crashed a consumer, so it should run alone.
    pub is_suspect: bool,
    /// For a push that an operator has made run again, when the message was finished before.
    pub rerun_of: Option<Timestamp>,
    /// The delay with which a worker is to release the job if it cannot run it, or 0 if the job has waited long enough for a
    /// deployment. `None` unless it is a task's job that has been released.
    pub misfit_wait_ms: Option<u32>,
    /// The time from which jobs were stored at feature level 7. `None` in a subscription without tasks.
    pub strict_fields_from: Option<Timestamp>,
}

impl AttemptFlags {
    /// Returns whether a job that was published at this time must not run without a field that its worker lacks.
    #[must_use]
    pub fn has_strict_fields(&self, published_at: Timestamp) -> bool {
        self.strict_fields_from.is_some_and(|from| from <= published_at)
    }
}

impl Queue {
    /// Returns the first `limit` consumers, by name, that hold timed leases or have recently given their name. Visits every
    /// run of leases.
    #[must_use]
    pub fn takers(&self, id: SubscriptionId, limit: usize, now: Timestamp) -> Vec<TakerInfo> {
        let Some(sub) = self.subscriptions.get(&id) else {
            return Vec::new();
        };
        let active = sub.dispatch.taker_names.active(now);
        let mut all: BTreeMap<_, _> = active.map(|(name, at)| (name, (0, Some(at)))).collect();
        for run in sub.leases.iter().filter(|run| run.term.is_some()) {
            let name = sub.leases.taker_of(run).unwrap_or(TAKER_NAME);
            all.entry(name).or_insert((0, None)).0 += run.end - run.first;
        }
        let info = |(name, (leases, last_seen_at)): (&str, _)| TakerInfo {
            name: name.to_owned(),
            leases,
            last_seen_at,
        };
        all.into_iter().take(limit).map(info).collect()
    }

    /// Returns whether a subscription has dead-lettered this message.
    #[must_use]
    pub fn is_dead_lettered(&self, id: SubscriptionId, offset: Offset) -> bool {
        let sub = self.subscriptions.get(&id);
        sub.is_some_and(|sub| {
            sub.is_finished(offset.0)
                && (sub.dead.contains(offset.0) || sub.parked.contains(offset.0))
        })
    }

    /// Returns whether an attempt is a message's last even without its task's limit. A worker that cannot register applies
    /// that limit itself, and reports the job as rejected, only if the broker does not call the attempt the last.
    #[must_use]
    pub fn is_last_without_task(&self, id: SubscriptionId, offset: Offset) -> bool {
        self.subscriptions.get(&id).is_some_and(|sub| {
            let retry = sub.retries.get(offset.0);
            let first = Retry::default();
            let retry = retry.as_deref().unwrap_or(&first);
            self.overrides(sub, offset.0, retry).max_attempts > 0
                || retry.failures + 1 >= sub.config.max_attempts
        })
    }

    /// Describes the current attempt at a leased message.
    #[must_use]
    pub fn attempt_flags(&self, id: SubscriptionId, offset: Offset) -> AttemptFlags {
        let Some(sub) = self.subscriptions.get(&id) else {
            return AttemptFlags::default();
        };
        let is_last = self.is_last_attempt(sub, offset.0);
        let retry = sub.retries.get(offset.0);
        let has_returned = retry.as_ref().is_some_and(|retry| retry.redrives() > 0);
        // Only a seek or a reset raises the base, so other first deliveries need no search of the history.
        let may_rerun = has_returned || sub.delivery_base > 0;
        let released = retry.as_ref().filter(|retry| retry.releases > 0);
        let misfit_wait_ms = released
            .filter(|_| sub.tasks().is_some())
            .map(|retry| retry.wait().next_misfit_delay_ms());
        let is_suspect = retry
            .is_some_and(|retry| retry.needs_isolation(self.max_attempts(sub, offset.0, &retry)));
        AttemptFlags {
            is_last,
            is_suspect,
            misfit_wait_ms,
            strict_fields_from: sub.tasks().map(|_| self.strict_fields_from),
            rerun_of: may_rerun.then(|| self.rerun_of(sub, offset.0)).flatten(),
        }
    }
}
