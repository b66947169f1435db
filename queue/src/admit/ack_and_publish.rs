//! Admits a request that acknowledges a message and publishes others.

use std::collections::BTreeSet;

use millpond_protocol::{
    ErrorCode, MessageView, Offset, SubscriptionId, Timestamp, TopicId, WireError,
};

use super::Batching;
use super::keys::ResendProof;
use crate::queue::Queue;
use crate::record::{AckAndPublishRecord, AckOutput, PublishingAck, Record, publishes_of, views};
use crate::state::subscription::Subscription;
use crate::state::topic::Topic;
use crate::state::topic::usage::Usage;

impl Queue {
    /// Checks the outputs of a request against the settings of their topics, which must differ. If all pass, returns
    /// its record and reserves their share of the topics' limits. `finishing` are the messages that admitted requests
    /// will have finished before this one is applied.
    ///
    /// Call it only if [`known_ack_result`](Self::known_ack_result) is `None` and no record that could change that is
    /// still to be applied. A logged request that fails is harmless, but would succeed in a replay after lost entries.
    pub fn admit_ack_and_publish<'a>(
        &mut self,
        ack: PublishingAck,
        topics: &[(TopicId, u32)],
        messages: &'a [u8],
        finishing: &BTreeSet<(SubscriptionId, Offset)>,
        now: Timestamp,
    ) -> Result<Record<'a>, WireError> {
        let (outputs, messages) = self.find_outputs(Some(ack), topics, messages, finishing, now)?;
        self.reserve_outputs(Some(ack), &outputs, messages, false, now)?;
        Ok(Record::AckAndPublish(Box::new(AckAndPublishRecord { ack, outputs, messages })))
    }

    /// Divides a request's messages among their topics, and looks up their keys. Also returns the bytes that they take.
    pub(super) fn find_outputs<'a>(
        &self,
        ack: Option<PublishingAck>,
        topics: &[(TopicId, u32)],
        messages: &'a [u8],
        finishing: &BTreeSet<(SubscriptionId, Offset)>,
        now: Timestamp,
    ) -> Result<(Vec<AckOutput>, &'a [u8]), WireError> {
        // A job hands its unique key on to its successor, even if other subscriptions have yet to finish it. If it is a dead
        // letter or was redriven to its topic, the claim names the message that first had its body.
        let acked = ack.and_then(|ack| {
            let source = self.subscriptions.get(&ack.subscription)?;
            Some((source.topic, ack.lease.offset))
        });
        let original = acked.map(|(topic, offset)| self.body_of(topic, offset));
        let is_finishing = |sub: &Subscription, offset| {
            [acked, original].contains(&Some((sub.topic, Offset(offset))))
                || finishing.contains(&(sub.id, Offset(offset)))
        };
        let resends = ack.map_or(ResendProof::SendId, |_| ResendProof::Lease);
        let mut outputs = Vec::with_capacity(topics.len());
        let mut rest = messages;
        for &(id, count) in topics {
            let missing =
                || WireError::new(ErrorCode::UnknownTopic, "the topic of an output does not exist");
            let topic = self.topics.get(&id).ok_or_else(missing)?;
            let own = (0..count).zip(views(rest));
            let check = self.find_claims(topic, own.clone(), resends, now, |claim, message| {
                let precedes = |ack| self.may_be_predecessor(topic, claim.offset, ack, message);
                self.holds(topic, claim, now, is_finishing)
                    && !(claim.is_unique && ack.is_some_and(precedes))
            });
            let bytes: usize = own.map(|(_, message)| message.bytes().len()).sum();
            rest = &rest[bytes..];
            outputs.push(AckOutput { topic: id, count, bytes: bytes as u32, check });
        }
        Ok((outputs, &messages[..messages.len() - rest.len()]))
    }

    /// Checks the result of [`Self::find_outputs`] against the settings of its topics. If all pass, reserves their share of
    /// the topics' limits.
    pub(super) fn reserve_outputs(
        &mut self,
        ack: Option<PublishingAck>,
        outputs: &[AckOutput],
        messages: &[u8],
        has_follow_ups: bool,
        now: Timestamp,
    ) -> Result<(), WireError> {
        for (publish, check) in publishes_of(outputs, messages) {
            let topic = &self.topics[&publish.topic];
            let own = (0..).zip(views(publish.messages));
            let fits = |batching| self.check_unclaimed(topic, own.clone(), check, batching);
            let checked = match ack {
                Some(ack) => {
                    let freed = self.freed_by(ack, topic);
                    self.check_outputs(ack, topic, freed, has_follow_ups, now, fits)
                }
                None => fits(Batching::ATOMIC).map_err(|error| (error, None)),
            };
            if let Err((mut error, awaited)) = checked {
                error.message = format!("cannot publish to {:?}: {}", topic.name, error.message);
                let size = (publish.count, publish.messages.len());
                self.note_refusal(publish.topic, size, &error, now);
                if let Some(sub) = ack.and_then(|it| self.subscriptions.get_mut(&it.subscription)) {
                    sub.dispatch.awaited_room = awaited.or(sub.dispatch.awaited_room);
                }
                return Err(error);
            }
        }
        if let Some(sub) = ack.and_then(|it| self.subscriptions.get_mut(&it.subscription)) {
            let awaited = &mut sub.dispatch.awaited_room;
            awaited.take_if(|it| outputs.iter().any(|output| output.topic == it.topic));
        }
        for (publish, check) in publishes_of(outputs, messages) {
            self.admit(publish);
            self.expect_replacements(&publish, check);
        }
        Ok(())
    }

    /// Returns whether the message that claims a unique key may be an earlier job of the chain that this request
    /// continues. The job has run then, so it is no substitute for `successor`, however far other subscriptions lag.
    ///
    /// Chains are not recorded, so this returns true if it cannot tell. One job too many is better
    /// than a chain that ends.
    fn may_be_predecessor(
        &self,
        topic: &Topic,
        claimant: u64,
        ack: PublishingAck,
        successor: &MessageView<'_>,
    ) -> bool {
        let own = self.subscriptions.get(&ack.subscription);
        if let Some(own) = own.filter(|sub| sub.topic == topic.id) {
            // A subscription that has yet to run the claimant is behind in the chain, which goes on without this
            // request.
            if claimant > ack.lease.offset.0 || !own.is_finished(claimant) {
                return false;
            }
            // However it finished the claimant: after a resend, the chain continues from a copy.
            if own.rules.filter.as_ref().is_none_or(|filter| filter.matches(successor)) {
                return true;
            }
        }
        // The chain may pass through several subscriptions and topics.
        let mut finished_in = self.subscriptions_of(topic).filter(|sub| sub.is_finished(claimant));
        finished_in.any(|sub| match sub.ack_results.get(claimant) {
            Some(request) => !request.runs.is_empty(),
            None => self.may_have_run_a_copy(sub, claimant),
        })
    }

    /// Returns whether a chain may have gone on from a copy of a job that failed in this subscription: one that was resent
    /// or redriven to the topic, or its dead letter.
    fn may_have_run_a_copy(&self, sub: &Subscription, job: u64) -> bool {
        let dead = sub.dead_topic.and_then(|id| self.topics.get(&id));
        let mut handlers = dead.into_iter().flat_map(|dead| self.subscriptions_of(dead));
        (sub.dead.contains(job) || sub.closed.contains(job))
            && (sub.ack_results.has_any_from(job)
                || handlers.any(|handler| handler.ack_results.has_any_from(0)))
    }

    /// Returns the room that a request's ack makes in a topic.
    fn freed_by(&self, ack: PublishingAck, topic: &Topic) -> Usage {
        let offset = ack.lease.offset.0;
        let needs_it =
            |sub: &&Subscription| !sub.is_finished(offset) || sub.parked.contains(offset);
        let needing = self.subscriptions_of(topic).filter(needs_it);
        if needing.map(|sub| sub.id).eq([ack.subscription]) {
            let size = topic.returned.size(offset).or_else(|| topic.sizes.get(offset));
            Usage::of(1, size.unwrap_or(0))
        } else {
            Usage::default()
        }
    }
}
