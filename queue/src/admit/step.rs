//! Admits a step that acknowledges a message and publishes others.

use std::collections::BTreeSet;

use millpond_protocol::{
    ErrorCode, Offset, SessionId, SubscriptionId, Timestamp, TopicId, WireError,
};

use super::Batching;
use crate::queue::Queue;
use crate::record::{Record, StepAck, StepOutput, StepRecord, views};
use crate::state::subscription::Subscription;
use crate::state::topic::Topic;
use crate::state::usage::Usage;

impl Queue {
    /// Returns whether `token` is the secret of this session, or `None` if the session has ended.
    #[must_use]
    pub fn is_token_of(&self, session: SessionId, token: u64) -> Option<bool> {
        Some(self.sessions.get(&session)?.token == token)
    }

    /// Checks the outputs of a step against the settings of their topics, which must differ. If all pass, returns its
    /// record and reserves their share of the topics' limits. `finishing` are the messages that admitted steps will
    /// have finished before this one is applied.
    ///
    /// Call it only if [`known_step_result`](Self::known_step_result) is `None` and no record that could change that is
    /// still to be applied. A logged step that fails is harmless, but would succeed in a replay after lost entries.
    pub fn admit_step<'a>(
        &mut self,
        ack: StepAck,
        topics: &[(TopicId, u32)],
        messages: &'a [u8],
        finishing: &BTreeSet<(SubscriptionId, Offset)>,
        now: Timestamp,
    ) -> Result<Record<'a>, WireError> {
        // A job hands its unique key on to its successor, even if other subscriptions have yet to finish it. If it is a dead
        // letter or was redriven to its topic, the claim names the message that first had its body.
        let source = self.subscriptions.get(&ack.subscription);
        let acked = source.map(|sub| (sub.topic, ack.lease.offset));
        let original = acked.map(|(topic, offset)| self.body_of(topic, offset));
        let is_finishing = |sub: &Subscription, offset| {
            [acked, original].contains(&Some((sub.topic, Offset(offset))))
                || finishing.contains(&(sub.id, Offset(offset)))
        };
        let (mut outputs, mut rest) = (Vec::with_capacity(topics.len()), messages);
        for &(id, count) in topics {
            let missing = || {
                WireError::new(
                    ErrorCode::UnknownTopic,
                    "the topic of an output does not exist",
                )
            };
            let topic = self.topics.get(&id).ok_or_else(missing)?;
            let own = (0..count).zip(views(rest));
            let check = self.find_claims(topic, own.clone(), now, is_finishing);
            let freed = self.freed_by(ack, topic);
            self.check_unclaimed(topic, own.clone(), &check, Batching::Atomic { freed })
                .map_err(|mut error| {
                    error.message =
                        format!("cannot publish to {:?}: {}", topic.name, error.message);
                    error
                })?;
            let bytes: usize = own.map(|(_, message)| message.bytes().len()).sum();
            rest = &rest[bytes..];
            outputs.push(StepOutput {
                topic: id,
                count,
                bytes: bytes as u32,
                check,
            });
        }
        let messages = &messages[..messages.len() - rest.len()];
        let step = StepRecord {
            ack,
            outputs,
            messages,
        };
        for (publish, _) in step.publishes() {
            self.admit(publish);
        }
        Ok(Record::Step(Box::new(step)))
    }

    /// Returns the room that a step's ack makes in a topic. Without it, jobs that queue their successors would wait for
    /// each other for ever once they had filled their topic.
    fn freed_by(&self, ack: StepAck, topic: &Topic) -> Usage {
        let offset = ack.lease.offset.0;
        let needs_it =
            |sub: &&Subscription| !sub.is_finished(offset) || sub.parked.contains(offset);
        let needing = self.subscriptions_of(topic).filter(needs_it);
        match needing.map(|sub| sub.id).eq([ack.subscription]) {
            true => {
                let size = topic
                    .returned
                    .size(offset)
                    .or_else(|| topic.sizes.get(offset));
                Usage::of(1, size.unwrap_or(0))
            }
            false => Usage::default(),
        }
    }
}
