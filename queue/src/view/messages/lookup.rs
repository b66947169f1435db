//! Queries for a program that follows its messages: where a key leads, what has just finished, and the counts by state.

use std::ops::Range;

use millpond_protocol::call::{Explanation, MessageOutcome};
use millpond_protocol::control::MessageState;
use millpond_protocol::{Offset, SubscriptionId, Timestamp, TopicId};

use crate::queue::Queue;
use crate::state::offsets::set::OffsetSet;
use crate::state::volatile::finishes::{KEYS_MAX, RUNS_MAX};
use crate::view::backlog::{ScanBudget, count_not_due};
use crate::view::wait_reason::reason;

/// The unfinished messages and the dead letters of a subscription, by state.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct StateCounts {
    pub ready: u64,
    pub running: u64,
    pub delayed: u64,
    pub retrying: u64,
    pub dead: u64,
}

impl Queue {
    /// Returns the last message that was stored with an idempotency key or a unique key, whether or not its claim holds.
    #[must_use]
    pub fn last_with_key(&self, topic: TopicId, key: &[u8]) -> Option<Offset> {
        let claim = self.topics.get(&topic)?.claim_on(key)?;
        Some(Offset(claim.offset))
    }

    /// Returns the offset that has a message's present state in a subscription. That is its own, unless it is finished
    /// there, has no dead letter, and was redriven to its topic.
    #[must_use]
    pub fn present_offset(&self, place: (TopicId, Offset), subscription: Option<&str>) -> Offset {
        let (topic, offset) = place;
        let Some(copy) = self.pins.copies.get(place) else {
            return offset;
        };
        let id = subscription.and_then(|name| self.subscription_id(topic, name));
        let sub = id.and_then(|id| self.subscriptions.get(&id));
        if sub.is_some_and(|sub| !sub.is_finished(offset.0) || sub.dead.contains(offset.0)) {
            offset
        } else {
            copy.1
        }
    }

    /// Returns the names of a topic's queue subscriptions.
    pub fn queue_subscription_names(&self, topic: TopicId) -> impl Iterator<Item = &str> {
        let topic = self.topics.get(&topic).into_iter();
        let subs = topic.flat_map(|topic| self.subscriptions_of(topic));
        subs.filter(|sub| sub.is_queue()).map(|sub| &*sub.name)
    }

    /// Explains a message for a subscription that is yet to be created at the start of the topic.
    #[must_use]
    pub fn explain_unsubscribed(&self, id: TopicId, offset: Offset, now: Timestamp) -> Explanation {
        let mut explanation = Explanation::default();
        let Some(topic) = self.topics.get(&id).filter(|topic| offset.0 < topic.next) else {
            explanation.state = Some(MessageState::Gone);
            return explanation;
        };
        let cancelled = self.edits.cancelled(id);
        let is_cancelled = cancelled.is_some_and(|set| set.contains(offset.0));
        let text = "the subscription does not exist, so no worker has started yet";
        let missing = reason("no_subscription", text, None);
        if is_cancelled || offset.0 < topic.first || topic.reclaimed.contains(offset.0) {
            explanation.state = Some(MessageState::Acked);
            explanation.outcome = is_cancelled.then_some(MessageOutcome::Cancelled);
            explanation.no_history = (!is_cancelled).then_some(missing);
        } else {
            explanation.due = topic.delays.get(offset.0).filter(|due| *due > now);
            explanation.state = Some(match explanation.due {
                Some(_) => MessageState::Scheduled,
                None => MessageState::Ready,
            });
            explanation.reasons.push(missing);
        }
        explanation
    }

    /// Counts the messages of a subscription. Without one, counts those that a new one would start with.
    #[must_use]
    pub fn state_counts(
        &self,
        topic: TopicId,
        id: Option<SubscriptionId>,
        now: Timestamp,
    ) -> StateCounts {
        let Some(id) = id else {
            let Some(topic) = self.topics.get(&topic) else {
                return StateCounts::default();
            };
            let cancelled = self.edits.cancelled(topic.id);
            let cancelled = cancelled.map_or(0, |set| set.count_between(topic.first, topic.next));
            let waiting = topic.messages().saturating_sub(cancelled);
            let mut reclaimed = OffsetSet::default();
            reclaimed.insert_common(topic.delays.offset_set(), &topic.reclaimed);
            let budget = &mut ScanBudget::default();
            let delayed = count_not_due(&topic.delays, &reclaimed, now, budget).min(waiting);
            return StateCounts { ready: waiting - delayed, delayed, ..StateCounts::default() };
        };
        let both = (self.subscriptions.get(&id)).zip(self.subscription_view(id, now));
        both.map_or_else(StateCounts::default, |(sub, view)| {
            // The tasks also know the delayed jobs whose entries store no reason yet.
            let of_tasks =
                || Some(self.kept_task_counts(id, now)?.iter().map(|it| it.retrying).sum());
            let retrying = of_tasks().unwrap_or_else(|| sub.retries.retrying(now));
            let retrying = retrying.min(view.scheduled);
            StateCounts {
                ready: view.ready,
                running: view.in_flight,
                delayed: view.scheduled - retrying,
                retrying,
                dead: view.dead,
            }
        })
    }

    /// Passes on the idempotency keys that coalesced messages have claimed since the last call. Returns false if they
    /// were too many, so that some may be missing.
    pub fn report_coalesced_keys(&mut self, mut report: impl FnMut(&[u8])) -> bool {
        let keys = &mut self.scheduler.finishes.keys;
        let is_complete = keys.len() < KEYS_MAX;
        keys.drain(..).for_each(|key| report(&key));
        is_complete
    }

    /// Passes on the runs of messages that some subscription has finished since the last call. Returns false if other
    /// messages may have ended too, because the runs were too many.
    pub fn report_finishes(&mut self, mut report: impl FnMut(TopicId, Range<u64>)) -> bool {
        let runs = &mut self.scheduler.finishes.runs;
        let is_complete = runs.len() < RUNS_MAX;
        for (topic, offsets) in runs.drain(..) {
            report(topic, offsets);
        }
        is_complete
    }

    /// Returns whether a subscription or a topic has come or gone since the last call.
    pub fn report_new_shape(&mut self) -> bool {
        let subscriptions = self.subscriptions.len();
        let topics = self.topics.len();
        let shape = (self.subscriptions.next_id().0, subscriptions, topics);
        std::mem::replace(&mut self.scheduler.finishes.shape, shape) != shape
    }
}
