//! Proposes to forget recently finished messages: when they are old enough, and when the broker needs their space.

use std::collections::BTreeMap;

use millpond_protocol::{Timestamp, TopicId};

use crate::effect::Proposal;
use crate::queue::Queue;
use crate::record::Record;
use crate::state::topic::Topic;
use crate::state::topic::usage::Usage;
use crate::state::volatile::timers::Timer;

/// An estimate of the disk space that a message takes beyond its own size: its index entry and its history.
const OVERHEAD_BYTES: u64 = 64;
/// The maximum number of topics that one call of `forget_oldest` changes.
const TOPICS_MAX: usize = 256;

impl Queue {
    /// Returns the number of recently finished messages in all topics, and an estimate of their disk space.
    #[must_use]
    pub fn remembered(&self) -> Usage {
        let (topics, (results, _)) = (self.topics.values(), self.report_bytes());
        let each = topics.map(|topic| match topic.finished.offsets().len() {
            0 => Usage::default(),
            messages => Usage {
                messages,
                bytes: messages.saturating_mul(disk_bytes(topic, &results)),
            },
        });
        each.sum()
    }

    /// Returns records that forget about `bytes` of the messages that were finished first, over all topics.
    #[must_use]
    pub fn forget_oldest(&self, mut bytes: u64) -> Vec<Record<'static>> {
        let (results, _) = self.report_bytes();
        let mut periods = Vec::new();
        for topic in self.topics.values() {
            let used = topic.finished.used();
            periods.extend(used.map(|(_, it)| (it.head.last_at, it.offsets.len(), topic)));
        }
        periods.sort_by_key(|(last_at, ..)| *last_at);
        let mut kept = BTreeMap::new();
        for (_, count, topic) in periods {
            if bytes == 0 || kept.len() == TOPICS_MAX {
                break;
            }
            let each = disk_bytes(topic, &results);
            let count = count.min(bytes.div_ceil(each));
            bytes = bytes.saturating_sub(count.saturating_mul(each));
            let all = topic.finished.offsets().len();
            *kept.entry(topic.id).or_insert(all) -= count;
        }
        let record = |(topic, keep)| Record::ForgetFinished { topic, keep };
        kept.into_iter().map(record).collect()
    }

    /// Returns a record that forgets the oldest `1 / divisor` of a topic's recently finished messages, if it has any.
    #[must_use]
    pub fn forget_share(&self, topic: TopicId, divisor: u64) -> Option<Record<'static>> {
        let count = self.topics.get(&topic)?.finished.offsets().len();
        let keep = count - count.div_ceil(divisor);
        (count > 0).then_some(Record::ForgetFinished { topic, keep })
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

impl Topic {
    /// Counts the finished messages that only the history keeps. A retention keeps all from the first offset on.
    pub(crate) fn remembered_beyond_retention(&self) -> u64 {
        match self.config.retention_ms {
            0 => self.finished.offsets().len(),
            _ => self.finished.offsets().count_between(0, self.first),
        }
    }
}

/// Estimates the disk space of one recently finished message, given the size of each topic's results.
fn disk_bytes(topic: &Topic, results: &BTreeMap<TopicId, u64>) -> u64 {
    // With a retention, most results belong to messages that forgetting does not reach.
    let retained = match topic.config.retention_ms {
        0 => 0,
        _ => topic.next - topic.first,
    };
    let holders = (topic.remembered_beyond_retention() + retained).max(1);
    let result_bytes = results.get(&topic.id).map_or(0, |bytes| bytes / holders);
    topic.finished_message_bytes() + OVERHEAD_BYTES + result_bytes
}
