//! Admits publishes whose messages have idempotency, unique or coalesce keys, and decides whether a claim holds.

use std::collections::BTreeSet;

use millpond_protocol::limits::FRAME_BYTES_MAX;
use millpond_protocol::message::MessageView;
use millpond_protocol::{ErrorCode, Offset, Sequence, Timestamp, TopicId, WireError};

use super::Batching;
use super::coalesce::Position;
use crate::planted::{self, Bug};
use crate::queue::Queue;
use crate::record::{KeyCheck, KeyedPublish, PUBLISH_FIXED_BYTES, PublishRecord, Record, views};
use crate::state::subscription::Subscription;
use crate::state::topic::Topic;
use crate::state::topic::claims::Claim;

/// How the messages of a request are recognized if that is sent again.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum ResendProof {
    /// By the lease of their ack. A send ID is ignored, because it was copied from another message.
    Lease,
    /// By their sequences. A relay that restarts has a new producer, so a send ID counts if it names an outbox row.
    Sequence,
    SendId,
}

impl Queue {
    /// Checks a publish for which [`PublishRecord::has_keys`] holds, with or without a producer. If it passes, returns
    /// its record and reserves its share of the topic's limit.
    ///
    /// # Errors
    /// Fails as [`check_publish`](Self::check_publish) does. A repeat of a claimed key is never the reason.
    pub fn admit_keyed<'a>(
        &mut self,
        publish: PublishRecord<'a>,
        now: Timestamp,
    ) -> Result<Record<'a>, WireError> {
        let bytes = publish.messages.len();
        if PUBLISH_FIXED_BYTES + bytes + KeyCheck::bytes_max(publish.count) > FRAME_BYTES_MAX {
            let text = format!(
                "the batch of {} messages and {bytes} bytes is too large to have idempotency keys; split it",
                publish.count
            );
            return Err(WireError::new(ErrorCode::TooLarge, text));
        }
        let mut check = KeyCheck::default();
        if let Some(topic) = self.topics.get(&publish.topic) {
            let producer = self.producers.get(publish.producer);
            let producer =
                producer.filter(|p| (p.topic, p.epoch) == (publish.topic, publish.epoch));
            let last = producer.map_or(Sequence(0), |producer| producer.last);
            let unseen = (0..).zip(views(publish.messages));
            let unseen = unseen.filter(move |(_, message)| message.sequence() > last);
            let resends =
                if publish.has_producer() { ResendProof::Sequence } else { ResendProof::SendId };
            check = self.find_claims(topic, unseen.clone(), resends, now, |claim, _| {
                self.holds(topic, claim, now, |_, _| false)
            });
            // `apply` has a more specific error for a producer that is fenced or unknown.
            if producer.is_some() || !publish.has_producer() {
                let batching = producer.map_or(Batching::ATOMIC, |_| Batching::Divisible);
                self.check_unclaimed(topic, unseen, &check, batching)?;
            }
        }
        self.admit(publish);
        self.expect_replacements(&publish, &check);
        Ok(Record::Keyed(Box::new(KeyedPublish { publish, check })))
    }

    /// Returns the offset of the message whose claim on `key` holds at `now`.
    #[must_use]
    pub fn claimant(&self, topic: TopicId, key: &[u8], now: Timestamp) -> Option<Offset> {
        let topic = self.topics.get(&topic)?;
        let claim = topic.claim_on(key)?;
        let holds = self.holds(topic, claim, now, |_, _| false);
        holds.then_some(Offset(claim.offset))
    }

    /// Returns the number of claims that all topics store, including expired ones that have not been removed yet.
    #[must_use]
    pub fn claim_count(&self) -> u64 {
        let topics = self.topics.values();
        topics.map(|topic| topic.claims.rows.len()).sum()
    }

    /// Checks the messages that are not repeats against the topic's settings.
    pub(super) fn check_unclaimed<'a>(
        &self,
        topic: &Topic,
        messages: impl Iterator<Item = (u32, MessageView<'a>)> + Clone,
        check: &KeyCheck,
        batching: Batching,
    ) -> Result<(), WireError> {
        let is_known = |index| check.repeats.binary_search_by_key(&index, |(at, _)| *at).is_ok();
        let new = messages.filter(|(index, _)| !is_known(*index));
        let new = new.map(|(_, message)| message);
        // Finding the repeats within the batch is slow, and matters only if the batch would be refused with them.
        self.check_messages(topic, new.clone(), batching).or_else(|_| {
            let mut seen = BTreeSet::new();
            let is_first = |message: &MessageView<'a>| {
                message.idempotency_key().is_none_or(|key| seen.insert(key.bytes))
            };
            self.check_messages(topic, new.filter(is_first), batching)
        })
    }

    /// Returns whether a claim holds at `now`. `is_finishing` tells whether to treat a message as finished.
    pub(super) fn holds(
        &self,
        topic: &Topic,
        claim: Claim,
        now: Timestamp,
        is_finishing: impl Fn(&Subscription, u64) -> bool,
    ) -> bool {
        if claim.expires_at <= now || planted::is(Bug::ClaimIgnored) {
            return false;
        }
        if !claim.is_unique {
            return true;
        }
        let offset = claim.offset;
        let queues = self.subscriptions_of(topic).filter(|sub| sub.is_queue());
        let mut queues = queues.peekable();
        match queues.peek() {
            Some(_) => queues.any(|sub| !sub.is_finished(offset) && !is_finishing(sub, offset)),
            None => {
                offset >= topic.first
                    && !topic.reclaimed.contains(offset)
                    && !self.edits.cancelled(topic.id).is_some_and(|set| set.contains(offset))
            }
        }
    }

    /// Looks up the keys of these messages. `holds` tells whether the claim of an idempotency key or a unique key makes
    /// a message a repeat.
    pub(super) fn find_claims<'a>(
        &self,
        topic: &Topic,
        messages: impl Iterator<Item = (u32, MessageView<'a>)>,
        resends: ResendProof,
        now: Timestamp,
        holds: impl Fn(Claim, &MessageView<'a>) -> bool,
    ) -> KeyCheck {
        let mut repeats = Vec::new();
        let mut ordering_keys = BTreeSet::new();
        let mut coalesce_keys = BTreeSet::new();
        for (index, message) in messages {
            let position = if topic.admitted.messages > 0 || ordering_keys.contains(message.key()) {
                Position::Unknown
            } else {
                Position::Next
            };
            let waiting = self.coalesces_into(topic, &message, position, &coalesce_keys, now);
            let claim = message.idempotency_key().and_then(|key| topic.claim_on(key.bytes));
            let claim = claim.filter(|claim| holds(*claim, &message));
            let sent = match resends {
                ResendProof::Lease => None,
                ResendProof::Sequence => topic.claims.stored_by_row(&message),
                ResendProof::SendId => topic.stored_by_send(&message, now),
            };
            let claimant = sent.or(claim.map(|claim| claim.offset)).or(waiting);
            if claimant.is_none() {
                coalesce_keys.extend(message.coalescing().map(|it| it.key));
                if topic.coalesced.has_stretches() {
                    ordering_keys.insert(message.key());
                }
            }
            repeats.extend(claimant.map(|offset| (index, Offset(offset))));
        }
        let next = Offset(topic.next);
        KeyCheck { next, repeats }
    }
}
