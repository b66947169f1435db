//! Decides which messages a topic still needs, and which it may trim or reclaim.
//!
//! Replay depends on this file, so a change to a result needs a new [`Level`](crate::level::Level).

use std::ops::Range;

use millpond_protocol::{Offset, SubscriptionId, Timestamp, TopicId};

use crate::level::Level;
use crate::limits::TRIM_DIVISOR;
use crate::queue::Queue;
use crate::record::OffsetRun;
use crate::state::subscription::Subscription;
use crate::state::topic::Topic;

impl Queue {
    /// Returns whether all bodies published in `first..end` are reclaimed, so that no later record can make them
    /// readable again. [`Self::unreclaimed_runs`] must agree with it.
    #[must_use]
    pub fn is_reclaimed(&self, topic: TopicId, first: Offset, end: Offset) -> bool {
        if self.pins.next_body(topic, first, end).is_some() {
            return false;
        }
        let Some(state) = self.topics.get(&topic) else {
            return true;
        };
        state.next_remembered(first.0) >= end.0
    }

    /// Like [`Self::unneeded_between`], with the retention as it is at `now`.
    pub(crate) fn unneeded_at(
        &self,
        now: Timestamp,
        topic: TopicId,
        offsets: Range<u64>,
        max: usize,
    ) -> Vec<OffsetRun> {
        let mut runs = Vec::new();
        let Some(state) = self.topics.get(&topic) else {
            return runs;
        };
        if state.subscriptions.is_empty() && state.ledger.is_none() {
            return runs;
        }
        let end = offsets.end.min(state.replay_end(now));
        let mut at = offsets.start.max(state.first);
        while at < end && runs.len() < max {
            at = state.reclaimed.next_absent(at);
            if at >= end {
                break;
            }
            let needed = self.needed_from(state, at, end);
            if needed > at {
                let stop = needed.min(state.reclaimed.next_present(at).unwrap_or(end));
                let stop = stop.min(at.saturating_add(u64::from(u32::MAX)));
                runs.push(OffsetRun { offset: Offset(at), count: (stop - at) as u32 });
                at = stop;
            } else {
                at = self.unneeded_from(state, at, end);
            }
        }
        runs
    }

    /// Returns the offsets that a trim would remove but for unclaimed messages, as far as they are yet to be scanned.
    pub(crate) fn behind_unclaimed(&self, id: TopicId, now: Timestamp) -> Option<Range<u64>> {
        let topic = self.topics.get(&id)?;
        let first = topic.first_unscanned_handled()?;
        let end = self.needed(id).unwrap_or(topic.next).min(topic.replay_end(now));
        (first < end).then_some(first..end)
    }

    /// Returns the first offset in `at..end` that is still needed, or `end` if there is none.
    fn needed_from(&self, topic: &Topic, at: u64, end: u64) -> u64 {
        let subs = topic.subscriptions.values();
        let subs = subs.filter_map(|id| self.subscriptions.get(id));
        let needed = subs.map(|sub| sub.needed_from(at));
        let pinned = self.pins.next_body(topic.id, Offset(at), Offset(end));
        // The bodies of dead letters and aliases are pinned at other offsets. A redrive needs the alias that has died.
        let alias = topic.aliases.first_in(at..end);
        let alias = match alias.filter(|_| self.has_level(Level::Failures)) {
            Some(first) => {
                (self.subscriptions_of(topic)).filter_map(|sub| sub.dead.first_in(first..end)).min()
            }
            None => alias,
        };
        let references = [topic.dead_letters.first_in(at..end), alias];
        let kept = references.into_iter().flatten();
        let kept = kept.chain(pinned.map(|offset| offset.0));
        let kept = kept.chain(topic.finished.offsets().next_present(at));
        let unhandled = topic.ledger.as_ref().map(|it| it.next_unhandled(at));
        needed.chain(kept).chain(unhandled).fold(end, u64::min)
    }

    /// Skips forward from the needed offset `at`. The result is greater than `at`, and never past the next unneeded
    /// offset.
    fn unneeded_from(&self, topic: &Topic, at: u64, end: u64) -> u64 {
        let subs = topic.subscriptions.values();
        let subs = subs.filter_map(|id| self.subscriptions.get(id));
        let ends = subs.map(|sub| sub.needed_until(at, end));
        let ledger = topic.ledger.as_ref().filter(|it| !it.is_handled(at));
        let unhandled = ledger.map(|it| it.handled.next_present(at).unwrap_or(end));
        let remembered = topic.finished.offsets().next_absent(at);
        ends.chain(unhandled).fold(remembered.max(at + 1), u64::max)
    }

    /// Returns the offset up to which an unfinished trim should continue, or `None` if there is
    /// nothing left to trim. A topic without subscriptions trims the messages that its TTL has
    /// reclaimed.
    pub(crate) fn rest_of_trim_end(&self, id: TopicId) -> Option<u64> {
        let topic = self.topics.get(&id)?;
        let expired_end = || topic.ttl_floor.min(topic.reclaimed.next_absent(topic.first));
        let end = self.finished_end(id, 0, 0).unwrap_or_else(expired_end);
        (end > topic.first).then_some(end)
    }

    /// Returns the offset below which `trim_to_fit` is to trim, or `None` if the topic has no subscriptions.
    pub(crate) fn finished_end(&self, id: TopicId, count: u64, bytes: u64) -> Option<u64> {
        let kept = self.kept(id)?;
        let topic = self.topics.get(&id)?;
        let part = |limit: Option<u64>| limit.unwrap_or(0) / TRIM_DIVISOR;
        let count = count.max(part(topic.config.max_messages));
        let bytes = bytes.max(part(topic.config.max_bytes));
        let end = topic.limit_start(count, bytes);
        Some(kept.min(end.max(topic.replay_end(self.last))))
    }

    /// Returns whether a subscription needs the topic's first message, in which case nothing can be trimmed.
    ///
    /// The subscription found last time is checked first. Otherwise the search runs in reverse order: if a thousand
    /// subscriptions ack a message in turn, the last one needs it the longest.
    pub(crate) fn is_first_needed(&mut self, id: TopicId) -> bool {
        let Some(topic) = self.topics.get_mut(&id) else {
            return false;
        };
        let holds = |id: &SubscriptionId| {
            let sub = self.subscriptions.get(id);
            sub.is_some_and(|sub| sub.first_needed(topic) <= topic.first)
        };
        if !topic.holder.as_ref().is_some_and(holds) {
            topic.holder = topic.subscriptions.values().rev().copied().find(holds);
        }
        topic.holder.is_some()
    }

    /// Returns the earliest offset to keep: the first that a subscription needs, or that is
    /// unhandled. Returns `None` if the topic has no subscriptions.
    pub(crate) fn kept(&self, id: TopicId) -> Option<u64> {
        let topic = self.topics.get(&id)?;
        if let Some(ledger) = &topic.ledger {
            return Some(self.needed(id)?.min(ledger.head.floor));
        }
        let subs = topic.subscriptions.values();
        let starts = subs.filter_map(|id| Some(self.subscriptions.get(id)?.start));
        let start = starts.min()?;
        let letter = topic.dead_letters.first_in(..start);
        let unseen = &topic.dead_letters.unseen;
        let unseen = (!unseen.is_empty()).then(|| unseen.first_in(..));
        let kept = [self.needed(id), letter, unseen.flatten()];
        kept.into_iter().flatten().min()
    }

    /// Returns the earliest offset that a subscription needs, or `None` if the topic has no subscriptions and keeps its
    /// messages for the next one.
    pub(crate) fn needed(&self, id: TopicId) -> Option<u64> {
        let topic = self.topics.get(&id)?;
        let of =
            |id: &SubscriptionId| self.subscriptions.get(id).map(|sub| sub.first_needed(topic));
        topic
            .subscriptions
            .values()
            .filter_map(of)
            .min()
            .or(topic.drops_all().then_some(topic.next))
    }
}

impl Topic {
    /// Returns whether its ledger rules out both a trim and a scan behind unclaimed messages. No subscription need be
    /// visited then.
    pub(crate) fn has_nothing_to_release(&self) -> bool {
        self.is_first_unhandled() && self.first_unscanned_handled().is_none()
    }

    /// Returns whether its ledger keeps the first message, whatever the subscriptions have finished.
    pub(crate) fn is_first_unhandled(&self) -> bool {
        self.ledger.as_ref().is_some_and(|ledger| ledger.head.floor <= self.first)
    }

    fn first_unscanned_handled(&self) -> Option<u64> {
        self.ledger.as_ref()?.handled.next_present(self.next_retained(self.handled_scanned))
    }
}

impl Subscription {
    /// Returns how many offsets in `from..to` are unfinished or parked.
    pub(crate) fn unfinished_between(&self, from: u64, to: u64) -> u64 {
        let kept = self.reopened.count_between(from, to) + self.parked.count_between(from, to);
        let from = from.max(self.ack_floor);
        to.saturating_sub(from) - self.done.count_between(from, to) + kept
    }

    /// Returns the first offset from `at` on whose body this subscription needs.
    pub(crate) fn needed_from(&self, at: u64) -> u64 {
        let open = self.done.next_absent(at.max(self.ack_floor));
        let kept = [&self.reopened, &self.parked].map(|set| set.next_present(at));
        kept.into_iter().flatten().fold(open, u64::min)
    }

    /// Returns the end of the unfinished run that starts at `at`, or `at` if that offset is finished or below the ack
    /// floor.
    pub(crate) fn needed_until(&self, at: u64, end: u64) -> u64 {
        if at < self.ack_floor || self.done.contains(at) {
            return at;
        }
        self.done.next_present(at).unwrap_or(end)
    }
}
