//! Keeps jobs that publish with their acks from waiting for room that only they can make.
//!
//! A job waits for a full topic, unless that topic waits for the job: it is the job's own, or its jobs wait for the job's
//! topic in turn. The outputs may then take it to `OVERSHOOT_FACTOR` times its limit. At that bound the refusal is
//! permanent, so that a worker of any release fails the attempt, and the job makes room by dying.
//!
//! The subscription with the largest backlog stands for its topic. Any other can wait for that one to catch up.
//!
//! A waiting follow-up makes no room until other jobs have ended, wherever those run. So up to one limit's worth of them do
//! not count against the outputs of an ack, or against a part that is retried. That stays within the same bound. Only a part
//! may use this room for further follow-ups, or else new groups would take it from the accepted ones.

use millpond_protocol::{ErrorCode, Timestamp, TopicId, WireError};

use super::Batching;
use crate::queue::Queue;
use crate::record::PublishingAck;
use crate::rules::capacity::room::full;
use crate::state::subscription::ack_and_publish::AwaitedRoom;
use crate::state::topic::Topic;
use crate::state::topic::usage::Usage;

const OVERSHOOT_FACTOR: u64 = 2;
/// How long a subscription counts as waiting after a refusal. It must outlast the next run of the refused job.
const AWAITED_MS: u64 = 60_000;
/// The maximum number of topics in a cycle that is recognized.
const CYCLE_MAX: usize = 16;

impl Queue {
    /// Checks the outputs of an ack for one topic with `check`, and lets them overshoot if waiting would not help.
    /// `freed` is the room that the ack makes there.
    ///
    /// Also returns what the subscription awaits now, if the topic has refused them for a lack of room.
    pub(super) fn check_outputs(
        &self,
        ack: PublishingAck,
        topic: &Topic,
        freed: Usage,
        has_follow_ups: bool,
        now: Timestamp,
        check: impl Fn(Batching) -> Result<(), WireError>,
    ) -> Result<(), (WireError, Option<AwaitedRoom>)> {
        let mut error = match check(Batching::Atomic { freed }) {
            Err(error) if error.code == ErrorCode::BacklogLimit => error,
            other => return other.map_err(|error| (error, None)),
        };
        let link = self.link_of(ack.subscription, ack.lease.offset.0);
        let is_part = link.is_some_and(|(_, link)| link.part.is_some());
        if (is_part || !has_follow_ups) && check(Batching::BesideFollowUps { freed }).is_ok() {
            return Ok(());
        }
        let mut awaited = AwaitedRoom { topic: topic.id, at: now, is_at_bound: false };
        let awaits_parts = is_part && self.follow_up_count(topic) >= self.held(topic).messages;
        if let Some((sub, source)) = self.subscription_and_topic(ack.subscription)
            && let Some(waits) =
                (awaits_parts.then(Vec::new)).or_else(|| self.waits_between(topic, source.id, now))
        {
            let Err(refusal) = check(Batching::Overshooting { freed }) else {
                return Ok(());
            };
            awaited.is_at_bound = refusal.code == ErrorCode::LimitReached;
            let backlog = sub.backlog(source.next);
            let mut others = self.subscriptions_of(source);
            if awaited.is_at_bound
                && waits.iter().all(|wait| wait.is_at_bound)
                && others.all(|other| other.backlog(source.next) <= backlog)
            {
                error = refusal;
            }
        }
        Err((error, Some(awaited)))
    }

    /// Checks that a topic stays within the bound of an overshoot if it grows by `growth`.
    pub(super) fn check_overshoot(&self, topic: &Topic, growth: Usage) -> Result<(), WireError> {
        let passes = |max: Option<u64>, held: u64, more: u64| {
            more > 0 && max.is_some_and(|max| held + more > max.saturating_mul(OVERSHOOT_FACTOR))
        };
        let passes_bound = |held: Usage| {
            passes(topic.config.max_messages, held.messages, growth.messages)
                || passes(topic.config.max_bytes, held.bytes, growth.bytes)
        };
        let held = self.measured(topic).sum.unfinished + topic.returned.trimmed();
        if passes_bound(held) {
            let text = "the messages that jobs send with their acks have filled the topic to twice its limit; \
                        send fewer with each ack, or raise the limit";
            return Err(WireError::new(ErrorCode::LimitReached, text));
        }
        // The admitted requests also make room, which shows only once they are applied.
        if passes_bound(held + topic.admitted) {
            Err(full("the topic has reached its limit".into()))
        } else {
            Ok(())
        }
    }

    /// Returns the waits that lead from one topic to another, or `None` if none do. The list is empty for a topic and
    /// itself.
    fn waits_between<'a>(
        &'a self,
        mut from: &'a Topic,
        to: TopicId,
        now: Timestamp,
    ) -> Option<Vec<AwaitedRoom>> {
        let mut waits = Vec::new();
        while from.id != to {
            let subs = self.subscriptions_of(from);
            let last = subs.max_by_key(|sub| sub.backlog(from.next))?;
            let wait = last.dispatch.awaited_room?;
            if now > wait.at.plus_ms(AWAITED_MS) || waits.len() == CYCLE_MAX {
                return None;
            }
            waits.push(wait);
            from = self.topics.get(&wait.topic)?;
        }
        Some(waits)
    }
}
