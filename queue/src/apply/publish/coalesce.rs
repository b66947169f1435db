//! Applies coalesce keys: stores their claims, and lets a debounced message replace the one before it.
//!
//! Only a message that is not due yet is replaced. It cannot have started, and one that is due keeps its place in line.
//! If it lost that place to each newer message, a backlog would postpone the run for ever.

use std::collections::BTreeMap;

use millpond_protocol::coalesce::Coalescing;
use millpond_protocol::message::MessageView;
use millpond_protocol::{Offset, SubscriptionId, Timestamp, TopicId};

use super::claims::Placed;
use crate::queue::Queue;
use crate::state::subscription::Subscription;
use crate::state::subscription::ledger::Cause;
use crate::state::topic::Topic;

/// Finds the repeats that admission could not see, because their claimants were not stored yet. Those are delivered
/// only after they are applied, which is after the admission of the repeat.
pub(super) struct RecentClaims<'a> {
    /// The topic's next offset at admission.
    from: u64,
    /// The last message of this batch that is stored with each key.
    in_batch: BTreeMap<&'a [u8], (u64, MessageView<'a>)>,
}

impl<'a> RecentClaims<'a> {
    pub fn new(from: u64) -> Self {
        let in_batch = BTreeMap::new();
        Self { from, in_batch }
    }

    pub fn insert(&mut self, key: &'a [u8], offset: u64, message: MessageView<'a>) {
        self.in_batch.insert(key, (offset, message));
    }

    /// Returns the offset of the message of which this one is a repeat.
    pub fn claimant(
        &self,
        (topic, subscriptions): (&Topic, &BTreeMap<SubscriptionId, Subscription>),
        message: &MessageView<'_>,
        coalescing: Coalescing<'_>,
    ) -> Option<u64> {
        if coalescing.debounce_max_ms.is_some() {
            return None;
        }
        let (offset, earlier) = match self.in_batch.get(coalescing.key) {
            Some((offset, earlier)) => (*offset, Some(earlier)),
            None => (topic.claims.coalescing(coalescing.key)?.offset, None),
        };
        let gets_earlier = |sub: &Subscription| {
            sub.is_queue() && earlier.map_or(sub.rules.filter.is_none(), |it| sub.wants(it))
        };
        let subs = topic.subscriptions.values();
        let mut subs = subs.filter_map(|id| subscriptions.get(id));
        (offset >= self.from && subs.all(|sub| gets_earlier(sub) || !sub.wants(message)))
            .then_some(offset)
    }
}

impl Queue {
    /// Returns the newest message of the series in which this one was replaced by a debounce.
    #[must_use]
    pub fn replacement_of(&self, id: TopicId, offset: Offset) -> Option<Offset> {
        let claims = &self.topics.get(&id)?.claims;
        claims.replacement_of(offset.0).map(Offset)
    }

    /// Claims the coalesce keys of the messages that a batch has just appended from `base` on.
    pub(super) fn claim_coalesce_keys(&mut self, id: TopicId, base: u64, placed: &[Placed<'_>]) {
        for one in placed.iter().filter(|one| !one.is_repeat) {
            let Some(coalescing) = one.message.coalescing() else {
                continue;
            };
            let deadline = match coalescing.debounce_max_ms {
                Some(max_ms) => self.debounce(id, base, one, coalescing.key, max_ms),
                None => self.last.plus_ms(one.message.full_delay_ms()),
            };
            if let Some(topic) = self.topics.get_mut(&id) {
                let overtime_ms = topic.rules.unique_max_or_default_ms();
                let claims = &mut topic.claims;
                claims.claim_coalescing(coalescing.key, one.offset, deadline, overtime_ms);
            }
        }
    }

    /// Replaces the message before `new` if possible, and returns the time by which their series must be due.
    fn debounce(
        &mut self,
        id: TopicId,
        base: u64,
        new: &Placed<'_>,
        key: &[u8],
        max_ms: u64,
    ) -> Timestamp {
        let now = self.last;
        let mut deadline = now.plus_ms(max_ms);
        let earlier = self.topics.get(&id).and_then(|topic| {
            let claim = topic.claims.coalescing(key)?;
            // A message of the same batch cannot have started either, even if it has no delay.
            let is_delayed = topic.delays.get(claim.offset).is_some_and(|due| due > now);
            let is_pending = is_delayed || (base..new.offset).contains(&claim.offset);
            (is_pending && self.may_replace(topic, claim.offset, &new.message)).then_some(claim)
        });
        if let Some(earlier) = earlier {
            // An operator may have postponed it beyond its deadline. The longest wait then starts again.
            if earlier.deadline() > now {
                deadline = deadline.min(earlier.deadline());
            }
            self.end_delayed(id, earlier.offset, Cause::Replaced);
            if let Some(topic) = self.topics.get_mut(&id) {
                let window_ms = topic.rules.idempotency_window_or_default_ms();
                let until = deadline.plus_ms(window_ms.max(topic.history_ms()));
                topic
                    .claims
                    .note_replacement(earlier.offset, new.offset, until);
            }
        }
        if deadline < now.plus_ms(new.message.full_delay_ms()) {
            self.move_delay(id, new.offset, deadline);
        }
        deadline
    }

    /// Returns whether no subscription has started a message, and each that awaits it gets `new` instead.
    fn may_replace(&self, topic: &Topic, offset: u64, new: &MessageView<'_>) -> bool {
        if topic.subscriptions.is_empty() {
            return topic.is_unhandled(offset);
        }
        let mut queues = self.subscriptions_of(topic).filter(|sub| sub.is_queue());
        // The ledger shows whether an operator has run or ended it, unless a stream subscription may have handled it.
        let is_untouched =
            topic.is_unhandled(offset) || self.subscriptions_of(topic).any(|sub| !sub.is_queue());
        let mut is_awaited = false;
        let agrees = |sub: &Subscription| match sub.is_finished(offset) {
            true => is_untouched && sub.rules.filter.is_some() || !sub.is_addressed(offset),
            false => {
                is_awaited = true;
                sub.awaits_first_delivery(offset) && sub.wants(new)
            }
        };
        queues.all(agrees) && is_awaited
    }
}
