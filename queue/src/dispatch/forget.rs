//! Proposes to forget recently finished messages: when they are old enough, and when the broker needs their space.

use std::collections::BTreeMap;

use millpond_protocol::{Timestamp, TopicId};

use crate::effect::Proposal;
use crate::queue::Queue;
use crate::record::Record;
use crate::state::topic::Topic;
use crate::state::topic::finished::PeriodHead;
use crate::state::topic::usage::Usage;
use crate::state::volatile::timers::Timer;

/// An estimate of the disk space that a message's index entry takes.
const OVERHEAD_BYTES: u64 = 64;
/// The maximum number of topics that one call of `forget_oldest` changes.
const TOPICS_MAX: usize = 256;

/// The messages of one period that only the history keeps. They count as spread evenly over its time.
struct Stretch {
    topic: TopicId,
    head: PeriodHead,
    messages: u64,
    message_bytes: u64,
}

impl Queue {
    /// Returns the number of messages that only a history keeps, and an estimate of their size with their results.
    #[must_use]
    pub fn remembered(&self) -> Usage {
        let each = self.histories().map(|(topic, messages)| Usage {
            messages,
            bytes: messages.saturating_mul(self.history_message_bytes(topic)),
        });
        each.sum()
    }

    /// Estimates the part of [`Self::remembered`] that is in tables: results, stack traces, endings and attempts.
    #[must_use]
    pub fn remembered_table_bytes(&self) -> u64 {
        let each =
            self.histories().map(|(topic, messages)| messages * self.history_row_bytes(topic));
        each.sum()
    }

    /// Returns records that forget about `bytes` of the messages that were finished first, over all topics.
    #[must_use]
    pub fn forget_oldest(&self, bytes: u64) -> Vec<Record<'static>> {
        let stretches = self.stretches();
        let bytes_before = |at| {
            let each = |it: &Stretch| it.messages_before(at) * it.message_bytes;
            stretches.iter().map(each).sum::<u64>()
        };
        // Bisect for the latest time before which at most `bytes` were finished.
        let starts = stretches.iter().map(|it| it.head.began_at.0);
        let mut cut = starts.min().unwrap_or(0);
        let mut late = self.last.0 + 1;
        while cut < late {
            let middle = late - (late - cut) / 2;
            if bytes_before(middle) <= bytes { cut = middle } else { late = middle - 1 }
        }
        // The rest comes from the messages that were finished at that very time.
        let mut left = bytes.saturating_sub(bytes_before(cut));
        let mut counts = BTreeMap::<TopicId, u64>::new();
        for it in &stretches {
            let before = it.messages_before(cut);
            let more = (it.messages_before(cut + 1) - before).min(left.div_ceil(it.message_bytes));
            left = left.saturating_sub(more * it.message_bytes);
            *counts.entry(it.topic).or_default() += before + more;
        }
        let records = counts.into_iter();
        let records = records.filter_map(|(topic, count)| self.forget_first(topic, count));
        records.take(TOPICS_MAX).collect()
    }

    /// Returns a record that forgets the oldest `1 / divisor` of the messages that only a topic's history keeps.
    #[must_use]
    pub fn forget_share(&self, topic: TopicId, divisor: u64) -> Option<Record<'static>> {
        let count = self.topics.get(&topic)?.remembered_beyond_retention();
        self.forget_first(topic, count.div_ceil(divisor))
    }

    /// Returns a record that drops more rows of forgotten messages, if any are left. Any log entry does that too, so only
    /// an idle broker needs it.
    #[must_use]
    pub fn continue_forgetting(&self) -> Option<Record<'static>> {
        let has_work = self.history.has_stale() || self.history.has_orphaned();
        if !has_work {
            return None;
        }
        let topic = *self.topics.keys().next()?;
        let keep = u64::MAX;
        Some(Record::ForgetFinished { topic, keep })
    }

    fn forget_first(&self, topic: TopicId, count: u64) -> Option<Record<'static>> {
        let keep = self.topics.get(&topic)?.finished.offsets().len() - count;
        (count > 0).then_some(Record::ForgetFinished { topic, keep })
    }

    /// Returns the topics that have messages which only their history keeps, each with the number of those.
    fn histories(&self) -> impl Iterator<Item = (&Topic, u64)> {
        let topics = self.topics.values();
        let counted = topics.map(|topic| (topic, topic.remembered_beyond_retention()));
        counted.filter(|(_, messages)| *messages > 0)
    }

    fn stretches(&self) -> Vec<Stretch> {
        let mut stretches = Vec::new();
        for (topic, _) in self.histories() {
            let message_bytes = self.history_message_bytes(topic);
            stretches.extend(topic.finished.used().map(|(_, period)| Stretch {
                topic: topic.id,
                head: period.head,
                messages: topic.count_beyond_retention(&period.offsets),
                message_bytes,
            }));
        }
        stretches
    }

    /// Estimates the size of one message in a topic's history.
    fn history_message_bytes(&self, topic: &Topic) -> u64 {
        topic.finished_message_bytes() + OVERHEAD_BYTES + self.history_row_bytes(topic)
    }

    /// Estimates the part of that size which is in tables.
    fn history_row_bytes(&self, topic: &Topic) -> u64 {
        let subs = self.subscriptions_of(topic);
        let bytes = subs.map(|sub| sub.history.finished_bytes(sub.retries.len()));
        bytes.sum::<u64>() / topic.history_holders().max(1)
    }

    /// Proposes to forget the messages that are old enough.
    pub(super) fn propose_forgetting(
        &mut self,
        id: TopicId,
        now: Timestamp,
        out: &mut Vec<Proposal>,
    ) {
        let topic = self.topics.get_mut(&id);
        let topic = topic.filter(|topic| !topic.finished.is_forgetting_proposed);
        let Some((due, topic)) = topic.and_then(|it| Some((it.forgets_at()?, it))) else {
            return;
        };
        if now < due {
            return self.scheduler.timers.arm(Timer::Topic(id), due);
        }
        topic.finished.is_forgetting_proposed = true;
        let keep = u64::MAX;
        out.push(Proposal::Log(Record::ForgetFinished { topic: id, keep }));
    }
}

impl Stretch {
    fn messages_before(&self, at_us: u64) -> u64 {
        let began_us = self.head.began_at.0;
        let last_us = self.head.last_at.0;
        let length = u128::from(last_us.saturating_sub(began_us)) + 1;
        let passed = u128::from(at_us.saturating_sub(began_us)).min(length);
        (u128::from(self.messages) * passed / length) as u64
    }
}
