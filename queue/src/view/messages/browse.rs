//! Read-only queries about single messages of a queue subscription. Neither counts as a delivery.

use millpond_protocol::call::{MessageStatus, ReadyList, ReadyMessage};
use millpond_protocol::control::MessageState;
use millpond_protocol::limits::PAGE_ROWS_MAX;
use millpond_protocol::{Offset, SubscriptionId, Timestamp, TopicId};

use crate::queue::Queue;
use crate::state::subscription::Subscription;
use crate::state::topic::Topic;

impl Queue {
    /// Lists the messages at or after `from` that a consumer could get now, by offset. A page may be short or empty
    /// although more follow. Returns `None` unless this is a queue subscription.
    #[must_use]
    pub fn ready_messages(
        &self,
        id: SubscriptionId,
        from: Offset,
        now: Timestamp,
    ) -> Option<ReadyList> {
        let (sub, topic) = self.queue_subscription(id)?;
        let mut page = ReadyList::default();
        if sub.paused || sub.is_held() {
            return Some(page);
        }
        let mut at = from.0;
        for _ in 0..SCAN_STEPS_MAX {
            at = sub.next_unfinished(at);
            if at >= topic.next {
                return Some(page);
            }
            if let Some(lease) = sub.leases.get(at) {
                at = lease.end;
                continue;
            }
            if page.messages.len() == PAGE_ROWS_MAX as usize {
                break;
            }
            if let Some(attempt) = next_attempt(sub, topic, at, now) {
                let mut message = ReadyMessage::default();
                message.offset = Offset(at);
                message.attempt = attempt;
                page.messages.push(message);
            }
            at += 1;
        }
        page.next = Some(Offset(at));
        Some(page)
    }

    /// Returns the state of one message, or `None` unless this is a queue subscription.
    #[must_use]
    pub fn message_status(
        &self,
        id: SubscriptionId,
        offset: Offset,
        now: Timestamp,
    ) -> Option<MessageStatus> {
        let (sub, topic) = self.queue_subscription(id)?;
        let mut status = MessageStatus::default();
        let state = sub.state_of(offset.0, topic, now);
        status.state = Some(state);
        if let Some(retry) = sub.retries.get(offset.0) {
            status.failed_at = retry.history().last().map(|failure| failure.at);
            status.due = self.shown_due(sub, offset.0, retry.due());
        } else if state == MessageState::Scheduled {
            status.due = topic.delays.get(offset.0);
            // A delay that has ended stays in the state until the next record is applied.
            if status.due.is_some_and(|due| due <= now) {
                status.state = Some(MessageState::Ready);
            }
        }
        let letter = self.dead_letter_of(sub, offset.0);
        status.dead_reason = letter.map(|letter| letter.reason);
        Some(status)
    }

    /// Returns the number of consecutive offsets, starting at `from` and at most `limit`, that a redrive has put back
    /// into a subscription. Their bodies are kept even below the topic's first offset.
    #[must_use]
    pub fn redriven_run(&self, topic: TopicId, from: Offset, limit: u32) -> u64 {
        let offsets = (from.0..u64::MAX).take(limit as usize);
        offsets.take_while(|&at| self.is_reopened(topic, at)).count() as u64
    }

    pub(super) fn queue_subscription(&self, id: SubscriptionId) -> Option<(&Subscription, &Topic)> {
        let sub = self.subscriptions.get(&id).filter(|sub| sub.is_queue())?;
        Some((sub, self.topics.get(&sub.topic)?))
    }
}

/// Returns the attempt that a delivery of this unfinished, unleased message would be, if it can be delivered now.
fn next_attempt(sub: &Subscription, topic: &Topic, offset: u64, now: Timestamp) -> Option<u32> {
    let retry = sub.retries.get(offset);
    let retry = retry.as_deref();
    let due = retry.map_or_else(|| topic.delays.get(offset), |retry| retry.due());
    let is_expired = if retry.is_some_and(|retry| retry.redrives() > 0) {
        sub.redriven_expiry(offset, topic, now).is_some()
    } else {
        offset < sub.age_floor || topic.is_expired(offset, now)
    };
    let is_ready = !is_expired && due.is_none_or(|due| due <= now);
    is_ready.then(|| retry.map_or(0, |retry| retry.failures) + 1)
}

/// The maximum number of offsets or leased runs that one page examines, which bounds the time it takes from the shard.
const SCAN_STEPS_MAX: usize = 10_000;
