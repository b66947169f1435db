//! Recovers past a gap: log entries that are corrupt and have been accepted as lost.
//!
//! The records after a gap were first applied to a state that included the lost entries. Each commit group therefore
//! carries a [`RecoveryHint`] with the state at its start. From it, replay learns which offsets were lost, so that
//! messages after the gap keep their offsets. A topic that no later hint mentions may have lost as many messages as fit
//! in the gap. That many offsets are skipped before its next message, because an offset must never be assigned twice.
//!
//! Invariant: while a gap is open, a topic's `next` is at most what it was when the same record was first applied.
//!
//! Changes that only the lost entries recorded, such as settings, subscriptions and settlements, are not restored.

use std::sync::Arc;

use millpond_protocol::{
    Epoch, LogIndex, Offset, ProducerKey, Sequence, Timestamp, TopicConfig, TopicId,
};
use smallvec::SmallVec;

use crate::effect::Applied;
use crate::queue::{Queue, RecordMeta};
use crate::record::{ProducerHint, Record, RecoveryHint, TopicHint};
use crate::state::dedup::Producer;
use crate::state::dirty;
use crate::state::subscription::ledger::Cause;
use crate::state::volatile::gap_recovery::GapRecovery;

/// A range of log entries, `from..=to`, that has been accepted as lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    pub from: LogIndex,
    pub to: LogIndex,
    /// The offsets that the entries had appended, if known.
    pub appended: Option<Vec<LostRun>>,
    /// If `appended` is `None`, the maximum number of messages that the entries can have held.
    pub messages_max: u64,
}

/// Offsets of a topic whose messages are lost.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct LostRun {
    pub topic: TopicId,
    pub first: Offset,
    pub end: Offset,
}

impl Queue {
    /// Declares these log entries lost. The next record to be applied follows them.
    pub fn skip_lost_entries(&mut self, loss: &Loss) {
        let gap = (loss.from, loss.to);
        let unknown = loss.appended.as_ref().map_or(loss.messages_max, |_| 0);
        self.gap_recovery.open.insert(gap, unknown);
        match &loss.appended {
            Some(runs) => runs.iter().for_each(|run| {
                self.topics.skip_ids_below(run.topic.0.saturating_add(1));
                self.append_lost(run.topic, run.end, 0);
            }),
            None => {
                for id in self.topics.keys() {
                    self.gap_recovery.uncertain.entry(*id).or_default().push(gap);
                }
            }
        }
    }

    /// Returns whether replay is applying records that originally depended on lost entries.
    #[must_use]
    pub fn is_recovering_gap(&self) -> bool {
        !self.gap_recovery.open.is_empty()
    }

    /// Returns the `Skip` records to log at the end of replay, which close the open gaps.
    #[must_use]
    pub fn open_losses(&self) -> Vec<Record<'static>> {
        let open = self.gap_recovery.open.iter();
        let record = |(&(from, to), &messages_max)| Record::Skip { from, to, messages_max };
        open.map(record).collect()
    }

    /// Returns the recovery hint for a commit group with publishes to these topics from these producers.
    #[must_use]
    pub fn recovery_hint(&self, touched: &[(TopicId, ProducerKey)]) -> Record<'_> {
        let mut topics: SmallVec<_, 4> = touched.iter().map(|(topic, _)| *topic).collect();
        let mut producers: SmallVec<_, 4> = touched.iter().map(|(_, producer)| *producer).collect();
        topics.sort_unstable();
        topics.dedup();
        producers.sort_unstable();
        producers.dedup();
        let topics = topics.into_iter().filter_map(|id| self.topics.get(&id));
        let producers = producers.into_iter();
        let producers = producers.filter_map(|key| Some((key, self.producers.get(key)?)));
        let hint = RecoveryHint {
            next_topic: self.topics.next_id().0,
            next_subscription: self.subscriptions.next_id().0,
            next_producer: self.producers.next_key().0,
            topics: topics
                .map(|topic| TopicHint {
                    topic: topic.id,
                    name: &topic.name,
                    first: Offset(topic.first),
                    next: Offset(topic.next),
                    bytes: topic.bytes(),
                })
                .collect(),
            producers: producers
                .map(|(key, producer)| ProducerHint {
                    producer: key,
                    topic: producer.topic,
                    name: producer.name.as_deref(),
                    epoch: producer.epoch,
                    last: producer.last,
                })
                .collect(),
        };
        match self.identities.current() {
            Some(identity) => Record::IdentifiedHint(hint, identity),
            None => Record::Hint(hint),
        }
    }

    /// Reconstructs the effects of lost entries from the next group's hint, and returns the lost offsets. Call it
    /// before applying the group's records, while [`is_recovering_gap`](Self::is_recovering_gap) is true.
    pub fn apply_recovery_hint(
        &mut self,
        timestamp: Timestamp,
        hint: &RecoveryHint<'_>,
    ) -> Vec<LostRun> {
        for topic in &hint.topics {
            self.recover_topic(timestamp, topic);
        }
        self.topics.skip_ids_below(hint.next_topic);
        self.subscriptions.skip_ids_below(hint.next_subscription);
        self.producers.skip_keys_below(hint.next_producer);
        self.dirty.mark(dirty::META);
        for producer in &hint.producers {
            self.recover_producer(timestamp, producer);
        }
        let mut lost = Vec::new();
        for hint in &hint.topics {
            lost.extend(self.append_lost(hint.topic, hint.next, hint.bytes));
            self.trim_after_gap(hint.topic, hint.first.0);
        }
        lost
    }

    /// Finishes and trims the messages below `first`, which the topic had already removed when the hint was written.
    fn trim_after_gap(&mut self, id: TopicId, first: u64) {
        let Some(topic) = self.topics.get(&id).filter(|topic| topic.first < first) else {
            return;
        };
        let subscriptions: Vec<_> = topic.subscriptions.values().copied().collect();
        for sub in subscriptions {
            self.drop_below(sub, first, Cause::Purged, &mut Vec::new());
        }
        self.book(id, 0..first, Cause::Purged);
        self.trim(id, first);
    }

    /// Appends the offsets up to `end` as lost messages. `bytes` is the topic's size including them.
    fn append_lost(&mut self, id: TopicId, end: Offset, bytes: u64) -> Option<LostRun> {
        let topic = self.topics.get_mut(&id)?;
        self.gap_recovery.uncertain.remove(&id);
        let count = end.0.checked_sub(topic.next).filter(|count| *count > 0)?;
        let bytes = bytes.saturating_sub(topic.bytes());
        let first = topic.append(count, bytes, self.last, &mut self.dirty);
        self.stats.counters.lost += count;
        self.wake_topic(id);
        Some(LostRun { topic: id, first: Offset(first), end })
    }

    /// Recreates a topic whose creation record was lost, with its name and the default settings.
    fn recover_topic(&mut self, timestamp: Timestamp, hint: &TopicHint<'_>) {
        if self.topics.contains_key(&hint.topic) {
            return;
        }
        // A lost record must have deleted the topic that currently has this name.
        if let Some(old) = self.topics.id_of(hint.name) {
            self.topic_delete(old, &mut Vec::new());
        }
        if self.topics.id_of(hint.name).is_some() {
            return;
        }
        let at = RecordMeta { record_id: Default::default(), timestamp };
        self.new_topic_with_id(at, hint.topic, hint.name, TopicConfig::default());
    }

    fn recover_producer(&mut self, timestamp: Timestamp, hint: &ProducerHint<'_>) {
        let key = hint.producer;
        let topic = hint.topic;
        if let Some(name) = hint.name
            && let Some(other) = self.producers.by_name(topic, name)
            && other != key
        {
            self.forget_producer(other);
        }
        self.dirty.mark(dirty::producer(key));
        if self.producers.get(key).is_some_and(|known| known.topic != topic) {
            self.forget_producer(key);
        }
        if self.producers.get(key).is_none() {
            let producer = Producer {
                topic,
                name: hint.name.map(Arc::from),
                resumed_from: 0,
                epoch: hint.epoch,
                last: hint.last,
                used: timestamp,
                runs: Default::default(),
                batches: 0,
            };
            self.producers.insert(key, producer);
            return;
        }
        self.producers.update(key, timestamp, |producer| {
            producer.epoch = Epoch(producer.epoch.0.max(hint.epoch.0));
            producer.last = Sequence(producer.last.0.max(hint.last.0));
        });
    }

    /// Applies a `Skip` record, which closes a gap. Later records were written with the loss already known. Once all
    /// gaps are closed, ids and offsets that the lost entries may have assigned are skipped.
    pub(crate) fn close_gap(&mut self, from: LogIndex, to: LogIndex, messages_max: u64) -> Applied {
        if self.gap_recovery.open.remove(&(from, to)).is_none() {
            return Applied::Done;
        }
        self.gap_recovery.ended.insert((from, to), messages_max);
        if self.is_recovering_gap() {
            return Applied::Done;
        }
        let GapRecovery { ended, uncertain, .. } = std::mem::take(&mut self.gap_recovery);
        let entries = ended.keys().map(|(from, to)| to.0 - from.0 + 1);
        let ids = entries.sum::<u64>().saturating_mul(IDS_PER_ENTRY);
        let capped = u32::try_from(ids).unwrap_or(u32::MAX).min(IDS_SKIPPED_MAX);
        self.topics.skip_ids_below(self.topics.next_id().0.saturating_add(capped));
        self.subscriptions.skip_ids_below(self.subscriptions.next_id().0.saturating_add(capped));
        self.producers.skip_keys_below(self.producers.next_key().0.saturating_add(ids));
        self.dirty.mark(dirty::META);
        for (id, gaps) in uncertain {
            let max = gaps.iter().filter_map(|gap| ended.get(gap));
            self.skip_offsets(id, max.sum());
        }
        Applied::Done
    }

    /// Skips the topic's next `count` offsets, because lost entries may already have assigned them.
    fn skip_offsets(&mut self, id: TopicId, count: u64) {
        let Some(topic) = self.topics.get_mut(&id) else {
            return;
        };
        if count == 0 {
            return;
        }
        let first = topic.append(count, 0, self.last, &mut self.dirty);
        let end = first + count;
        topic.book(first..end, Cause::NotAddressed);
        topic.reclaimed.insert_range(first, end);
        let reclaimed = |at| dirty::reclaimed(id, at);
        self.dirty.mark_span(reclaimed, dirty::SETS_SHIFT, first, end);
        for sub in Vec::from_iter(topic.subscriptions.values().copied()) {
            self.finish(sub, first..end, Cause::NotAddressed);
        }
        self.applying.topics_to_trim.insert(id);
    }
}

/// The maximum number of records in a log entry, and so of ids that it can have assigned.
const IDS_PER_ENTRY: u64 = 8_192;
/// A cap on skipped topic and subscription ids, which have only 28 bits.
const IDS_SKIPPED_MAX: u32 = 1 << 16;
