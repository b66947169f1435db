//! Finds the later job with the same coalesce key that may replace a job, or has replaced it.
//!
//! Replay depends on this file, so a change to a result needs a new [`Level`](crate::level::Level).

use millpond_protocol::{Offset, Timestamp, TopicId};

use crate::queue::Queue;
use crate::rules::messages::demands::Demands;
use crate::state::subscription::Subscription;
use crate::state::subscription::ledger::Cause;
use crate::state::topic::Topic;

/// The maximum number of series that a lookup follows. A *series* is a chain of messages that
/// replaced each other. A job moves from one series to another when a debounce or a wait ends.
const SERIES_FOLLOWED_MAX: usize = 16;

/// The maximum number of siblings that a job is compared with, either to find the jobs that it
/// replaces or to find the job that replaces it.
pub(crate) const COMPARED_MAX: usize = 32;

impl Queue {
    /// Returns the message that runs in place of a replaced one in the named subscription. Without a name, that is the
    /// topic's only queue subscription, if it has one.
    #[must_use]
    pub fn replacement_in(
        &self,
        id: TopicId,
        subscription: Option<&str>,
        offset: Offset,
    ) -> Option<Offset> {
        let topic = self.topics.get(&id)?;
        let mut queues = self.subscriptions_of(topic).filter(|sub| sub.is_queue());
        let sub = match subscription {
            Some(name) => topic.subscriptions.get(name).copied(),
            None => queues.next().filter(|_| queues.next().is_none()).map(|sub| sub.id),
        };
        let sub = sub.and_then(|id| self.subscriptions.get(&id)).filter(|sub| sub.is_queue());
        // An operator may have brought a replaced message back. It then has a state and an outcome of its own.
        let has_own_fate = |at: u64| {
            sub.is_some_and(|sub| {
                let last = sub.history.endings(at, topic).pop().map(|ending| ending.cause);
                !sub.is_finished(at) || matches!(last, Some(Cause::Acked | Cause::DeadLettered))
            })
        };
        let next = |at: &u64| {
            let in_sub = sub.and_then(|sub| topic.claims.replacement_of(Some(sub.id), *at));
            let newer = in_sub.or_else(|| topic.claims.replacement_of(None, *at));
            newer.filter(|_| !has_own_fate(*at))
        };
        let newer = std::iter::successors(next(&offset.0), next);
        newer.take(SERIES_FOLLOWED_MAX).last().map(Offset)
    }
}

impl Subscription {
    /// Returns the newest sibling that may replace the job at `old`, among the next `COMPARED_MAX`.
    pub(crate) fn successor_of(&self, old: u64, topic: &Topic, now: Timestamp) -> Option<u64> {
        self.successors_of(old, topic, now).next()
    }

    /// Returns every sibling that may replace the job at `old`, among the next `COMPARED_MAX`,
    /// newest first.
    pub(crate) fn successors_of(
        &self,
        old: u64,
        topic: &Topic,
        now: Timestamp,
    ) -> impl Iterator<Item = u64> {
        let job = self.siblings.get(old).into_iter();
        let newer = job.flat_map(|job| self.siblings.of_key(job.key, old + 1));
        Vec::from_iter(newer.take(COMPARED_MAX))
            .into_iter()
            .rev()
            .filter(move |new| self.may_replace(old, *new, topic, now))
    }

    /// Returns whether running the sibling `new` would make it unnecessary to run the older job at
    /// `old`.
    pub(crate) fn may_replace(&self, old: u64, new: u64, topic: &Topic, now: Timestamp) -> bool {
        let has_returned = |at| self.arrivals.offsets().contains(at);
        let covers = || {
            let both = Demands::of_stored(topic, new).zip(Demands::of_stored(topic, old));
            both.is_some_and(|(newer, older)| newer.cover(&older, Some(self), old))
        };
        self.siblings.get(old).is_some_and(|job| job.may_merge)
            && self.siblings.get(new).is_some_and(|job| !job.has_started)
            && self.leases.get(old).is_none()
            && !(has_returned(old) || has_returned(new))
            && self.is_due(new, topic, now)
            && !self.has_expired(new, topic, now)
            && covers()
            && !topic.is_outdated_by(new, old)
            && !self.has_replayed_between(old, new, topic)
    }

    /// Returns whether `new` would run ahead of a replayed sibling that it must follow, if it took the place of `old`.
    fn has_replayed_between(&self, old: u64, new: u64, topic: &Topic) -> bool {
        let previous = |at: &u64| topic.coalesced.get(*at)?.previous;
        let is_replayed = |at: u64| {
            !self.is_finished(at) && !self.siblings.contains(at) && !topic.delays.contains(at)
        };
        self.delivery_base > 0
            && self.orders_replays()
            && std::iter::successors(previous(&new), previous)
                .take_while(|at| *at > old)
                .take(COMPARED_MAX)
                .any(is_replayed)
    }

    /// Returns whether `old` should keep its place in line for `new` (rule 3), because replacing it
    /// now would make the run wait behind other messages.
    pub(crate) fn keeps_place_for(&self, old: u64, new: u64, topic: &Topic) -> bool {
        let both = Demands::of_stored(topic, old).zip(Demands::of_stored(topic, new));
        let Some((older, newer)) = both else {
            return false;
        };
        // With order by key, the place in line belongs to the ordering key, not to the job. While a
        // sibling is running, only the place at the end of that run matters.
        let has_own_place = !(self.is_ordered() && older.terms.ordering_key.is_some())
            && self.running_sibling(older.terms.key).is_none();
        has_own_place
            && !self.retries.contains(old)
            && older.priority_in(Some(self)) == newer.priority_in(Some(self))
            && self.next_unfinished(old + 1) < new
    }
}
