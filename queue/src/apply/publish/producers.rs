//! Opens producers and applies publishes: fencing, deduplication and offset assignment.
//!
//! The deduplication state changes only here, once the message is in the log.

use std::collections::VecDeque;
use std::sync::Arc;

use millpond_protocol::control::ProducerResume;
use millpond_protocol::hot::{AckKind, AckRow};
use millpond_protocol::message::MessageView;
use millpond_protocol::policy::OnLimit;
use millpond_protocol::{
    Epoch, ErrorCode, Offset, ProducerKey, Sequence, Timestamp, TopicId, WireError,
};

use crate::apply::unknown_topic;
use crate::effect::{AppendedRun, Applied, Effect};
use crate::limits::{PRODUCER_IDLE_MS, WORK_PARTS};
use crate::planted::{self, Bug};
use crate::queue::{Queue, RecordMeta};
use crate::record::{PublishRecord, views};
use crate::rules::capacity::room::reservation;
use crate::state::dedup::Producer;
use crate::state::dirty;
use crate::state::topic::Overrides;
use crate::state::topic::task_index::Label;
use crate::state::volatile::timers::Timer;

/// Where a publish is checked against its topic's limit.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum LimitCheck {
    AtAdmission,
    InApply,
}

/// The result of one pass over a batch.
#[derive(Debug, Default)]
pub(in crate::apply) struct Batch {
    /// The number of leading messages whose sequences were already accepted.
    pub duplicates: u32,
    /// The sequence before the first new one.
    before_new: Sequence,
    last: Sequence,
    pub new_bytes: u64,
    /// The size of the last new message, and whether other new ones differ from it.
    last_size: u64,
    has_several_sizes: bool,
    /// The new sequences are consecutive.
    is_dense: bool,
    /// At least one new message has a delay or an override.
    has_overrides: bool,
    has_headers: bool,
}

impl Batch {
    /// Counts a message that will be appended.
    #[inline]
    pub fn add(&mut self, view: &MessageView<'_>) {
        let size = view.bytes().len() as u64;
        self.has_several_sizes |= self.new_bytes != 0 && size != self.last_size;
        self.last_size = size;
        self.new_bytes += size;
        self.has_headers |= view.headers().next().is_some();
        self.has_overrides |= view.delay_ms() > 0
            || view.ttl_ms() > 0
            || view.max_attempts() > 0
            || view.backoff_initial_ms() > 0;
    }
}

impl Queue {
    /// Opens a new producer or resumes an existing one. Opening an existing one advances its epoch, which fences the
    /// previous holder.
    pub(crate) fn open_producer(
        &mut self,
        at: RecordMeta,
        topic: TopicId,
        name: Option<&str>,
        resume: Option<ProducerResume>,
        out: &mut Vec<Effect>,
    ) -> Applied {
        if !self.topics.contains_key(&topic) {
            return unknown_topic();
        }
        let key = match name {
            Some(name) => self.producers.by_name(topic, name),
            None => resume.map(|resume| resume.producer),
        };
        let known = key.and_then(|key| Some((key, self.producers.get(key)?)));
        let known = known.filter(|(_, producer)| producer.topic == topic);
        let known = known.map(|(key, producer)| (key, producer.epoch, producer.last));
        // The client has seen acks that the broker no longer remembers, so a resend could create duplicates.
        let last_known = resume.map_or(Sequence(0), |resume| resume.last_known);
        if last_known > known.map_or(Sequence(0), |(_, _, last)| last) {
            return Applied::error(
                ErrorCode::ProducerStateExpired,
                "the broker no longer remembers sequences that it acknowledged to this producer; \
                 reopen the producer without resuming",
            );
        }
        let Some((key, epoch, last)) = known else {
            let key = self.new_producer(at.timestamp, topic, name);
            return Applied::ProducerOpened {
                topic,
                producer: key,
                epoch: Epoch(1),
                last_sequence: Sequence(0),
            };
        };
        let claimed = resume.filter(|resume| resume.producer == key);
        let claimed = claimed.map(|resume| resume.epoch);
        let from = claimed.map_or(0, |claimed| u64::from(claimed.0));
        let is_repeat = from + 1 == u64::from(epoch.0)
            && self.producers.get(key).is_some_and(|producer| producer.resumed_from == from);
        let epoch = match claimed {
            // This repeats the previous resume. If its response was lost, nothing has been published in the new epoch.
            // If it is a late duplicate, it must not fence what was published since. Either way, keep the epoch.
            Some(Epoch(1..)) if is_repeat => epoch,
            // A client that resumes from an older epoch must not fence its successor.
            Some(claimed) if claimed < epoch => return Applied::Error(fenced()),
            _ => {
                let epoch = epoch.next();
                self.producers.update(key, at.timestamp, |producer| {
                    producer.epoch = epoch;
                    producer.resumed_from = from;
                });
                self.dirty.mark(dirty::producer(key));
                out.push(Effect::ProducerFenced { producer: key, epoch });
                epoch
            }
        };
        Applied::ProducerOpened { topic, producer: key, epoch, last_sequence: last }
    }

    fn new_producer(
        &mut self,
        timestamp: Timestamp,
        topic: TopicId,
        name: Option<&str>,
    ) -> ProducerKey {
        let key = self.producers.issue_key();
        let producer = Producer {
            topic,
            name: name.map(Arc::from),
            resumed_from: 0,
            epoch: Epoch(1),
            last: Sequence(0),
            used: timestamp,
            runs: VecDeque::new(),
            batches: 0,
        };
        self.producers.insert(key, producer);
        self.dirty.mark(dirty::META);
        self.dirty.mark(dirty::producer(key));
        self.bound_producers(key);
        self.scheduler.timers.arm(Timer::Producers, timestamp.plus_ms(PRODUCER_IDLE_MS));
        key
    }

    /// Evicts the least recently used producers, except `keep`, until the table fits its memory limit.
    pub(super) fn bound_producers(&mut self, keep: ProducerKey) {
        while self.producers.bytes() > self.options.dedup_bytes_max {
            match self.producers.least_recently_used() {
                Some((_, key)) if key != keep => self.forget_producer(key),
                _ => return,
            }
        }
    }

    pub(crate) fn forget_producer(&mut self, key: ProducerKey) {
        if self.producers.remove(key).is_some() {
            self.dirty.mark(dirty::producer(key));
        }
    }

    pub(crate) fn close_producer(&mut self, key: ProducerKey, epoch: Epoch) -> Applied {
        let known = self.producers.get(key);
        if known.is_some_and(|producer| producer.name.is_none() && producer.epoch == epoch) {
            self.forget_producer(key);
        }
        Applied::Done
    }

    /// Applies a publish record.
    pub(crate) fn publish(
        &mut self,
        at: RecordMeta,
        publish: &PublishRecord<'_>,
        check: LimitCheck,
    ) -> Applied {
        let (batch, last) = match self.check_sequences(publish) {
            Ok(checked) => checked,
            Err(refused) => return refused,
        };
        // A batch of only duplicates is acknowledged whatever the topic's limit.
        let new = publish.count - batch.duplicates;
        if new > 0 && !self.has_capacity(publish.topic, new, batch.new_bytes, check) {
            let message = "the topic has reached its limit; wait until consumers catch up";
            let error = WireError::new(ErrorCode::BacklogLimit, message).retry_after(100);
            return refused(last, error);
        }
        self.accept(at, publish.topic, publish.producer, publish.count, &batch, publish.messages)
    }

    /// Checks a publish against the state of its producer. Returns the batch and the last accepted sequence.
    pub(super) fn check_sequences(
        &mut self,
        publish: &PublishRecord<'_>,
    ) -> Result<(Batch, Sequence), Applied> {
        let PublishRecord { topic, producer: key, epoch, previous, count, messages } = *publish;

        // Step 1: the producer must exist, belong to this topic and be in its current epoch.
        let Some(producer) = self.producers.get(key) else {
            let error = WireError::new(
                ErrorCode::ProducerStateExpired,
                "the broker no longer has this producer's state; reopen the producer",
            );
            return Err(refused(Sequence(0), error));
        };
        let last = if planted::is(Bug::DuplicateAppended) { previous } else { producer.last };
        if producer.topic != topic || !self.topics.contains_key(&topic) {
            let error = WireError::new(ErrorCode::UnknownTopic, "the topic does not exist");
            return Err(refused(last, error));
        }
        if producer.epoch != epoch {
            self.stats.counters.producers_fenced += 1;
            return Err(refused(last, fenced()));
        }

        // Step 2: split the batch. Sequences increase, so the duplicates are the prefix at or below the last accepted
        // sequence, and the rest is new.
        let Some(batch) = read_batch(last, previous, count, messages) else {
            let error = WireError::new(
                ErrorCode::Malformed,
                "the batch is malformed: it is truncated, or its sequences do not increase",
            );
            return Err(refused(last, error));
        };

        // Step 3: the new messages must directly follow the last accepted one. Sequences may skip numbers, so this
        // compares the predecessor that the producer names. A mismatch means an earlier batch is missing.
        let new = count - batch.duplicates;
        let is_gap = batch.before_new != last && !planted::is(Bug::SequenceGapAccepted);
        if new > 0 && is_gap {
            self.stats.counters.sequence_gaps += 1;
            let message = format!(
                "earlier messages are missing: this batch follows sequence {}, but the last accepted one is {last}; \
                 resend the messages after that",
                batch.before_new
            );
            return Err(refused(last, WireError::new(ErrorCode::SequenceGap, message)));
        }
        Ok((batch, last))
    }

    /// Applies a publish without a producer: every message is new.
    pub(crate) fn append_all(&mut self, at: RecordMeta, publish: &PublishRecord<'_>) -> Applied {
        let topic = publish.topic;
        let count = publish.count;
        let Some(batch) = read_batch(Sequence(0), Sequence(0), count, publish.messages) else {
            return Applied::error(ErrorCode::Malformed, "the batch is malformed");
        };
        if !self.has_capacity(topic, count, batch.new_bytes, LimitCheck::AtAdmission) {
            return unknown_topic();
        }
        let base = Offset(self.append(at, topic, count, &batch, publish.messages));
        self.stats.counters.published += u64::from(count);
        Applied::Published {
            rows: Vec::new(),
            appended: Some(AppendedRun { topic, base, count, skip: 0 }),
            last_accepted: Sequence(0),
        }
    }

    /// Returns whether the topic can take these messages, after trimming finished ones to make space.
    pub(super) fn has_capacity(
        &mut self,
        id: TopicId,
        count: u32,
        bytes: u64,
        check: LimitCheck,
    ) -> bool {
        let count = u64::from(count);
        let topic = self.topics.get(&id);
        if topic.is_some_and(|topic| !topic.exceeds_limit(count, bytes)) {
            return true;
        }
        self.trim_to_fit(id, count, bytes);
        let Some(topic) = self.topics.get(&id) else {
            return false;
        };
        if check == LimitCheck::AtAdmission || topic.config.on_limit != OnLimit::RefusePublish {
            return true;
        }
        // Dead letters before the start of every subscription block trimming, and no consumer can free them, so the
        // check counts only from the first message that a subscription needs.
        let needed = self.needed(id).unwrap_or(0);
        !self.legacy_is_full(topic, needed.max(topic.first), count, bytes)
    }

    /// Acknowledges a valid batch's duplicates with their original offsets, and appends its new messages.
    fn accept(
        &mut self,
        at: RecordMeta,
        id: TopicId,
        key: ProducerKey,
        count: u32,
        batch: &Batch,
        messages: &[u8],
    ) -> Applied {
        let mut rows = Vec::with_capacity(1);
        if batch.duplicates > 0 {
            self.stats.counters.dedup_hits += u64::from(batch.duplicates);
            let producer = self.producers.get(key);
            for view in views(messages).take(batch.duplicates as usize) {
                if let Some(producer) = producer {
                    producer.ack_resent(&view, &mut rows);
                }
            }
        }
        let new = count - batch.duplicates;
        let last_accepted = self.producers.get(key).map_or(batch.last, |p| p.last.max(batch.last));
        if new == 0 {
            self.producers.update(key, at.timestamp, |_| ());
            self.dirty.mark(dirty::producer(key));
            return Applied::Published { rows, appended: None, last_accepted };
        }
        let base = self.append(at, id, new, batch, messages);
        self.remember(at, key, base, new, batch, messages);
        self.stats.counters.published += u64::from(new);
        let is_off = batch.duplicates > 0 && planted::is(Bug::OffsetOffByOne);
        rows.push(AckRow {
            last_sequence: batch.last,
            offset: Offset(base + u64::from(is_off)),
            count: new,
            kind: AckKind::Appended,
        });
        Applied::Published {
            rows,
            appended: Some(AppendedRun {
                topic: id,
                base: Offset(base),
                count: new,
                skip: batch.duplicates,
            }),
            last_accepted,
        }
    }

    /// Appends the new messages of a batch to the topic, and returns the first offset.
    fn append(
        &mut self,
        at: RecordMeta,
        id: TopicId,
        new: u32,
        batch: &Batch,
        messages: &[u8],
    ) -> u64 {
        let fresh = || views(messages).skip(batch.duplicates as usize);
        let base = self.append_views(at, id, new, batch, fresh);
        let topic = self.topics.get_mut(&id);
        if let Some(topic) = topic.filter(|topic| topic.coalesced.has_stretches()) {
            fresh().for_each(|message| topic.end_stretch(&message));
        }
        base
    }

    /// Appends the `new` messages that `fresh` returns and `batch` has counted, and returns the first offset.
    pub(super) fn append_views<'a, M: Iterator<Item = MessageView<'a>>>(
        &mut self,
        at: RecordMeta,
        id: TopicId,
        new: u32,
        batch: &Batch,
        fresh: impl Fn() -> M,
    ) -> u64 {
        let Some(topic) = self.topics.get_mut(&id) else {
            return 0;
        };
        let base = topic.append(u64::from(new), batch.new_bytes, at.timestamp, &mut self.dirty);
        if batch.has_overrides {
            for (view, offset) in fresh().zip(base..) {
                self.store_overrides(at.timestamp, id, offset, view);
            }
        }
        if let Some(topic) = self.topics.get_mut(&id) {
            if batch.has_several_sizes {
                let sizes = fresh().map(|view| view.bytes().len() as u64);
                topic.sizes.extend(base, sizes);
            } else {
                topic.sizes.push(base..topic.next, batch.last_size);
            }
            topic.sizes_appended(base, &mut self.dirty);
        }
        if batch.has_headers {
            let views = fresh().take(new as usize);
            self.index_appended(id, base, views.map(|view| Label::of(&view)));
        }
        self.sort_appended(at, id, base, new, fresh);
        self.arm_age_timers(id, at.timestamp);
        self.wake_topic(id);
        base
    }

    /// Stores a message's overrides and delay, and arms the timers for them.
    fn store_overrides(
        &mut self,
        timestamp: Timestamp,
        id: TopicId,
        offset: u64,
        view: MessageView<'_>,
    ) {
        let Some(topic) = self.topics.get_mut(&id) else {
            return;
        };
        let ttl_ms = u64::from(view.ttl_ms());
        let expires_at = (ttl_ms > 0).then(|| timestamp.plus_ms(ttl_ms));
        let overrides = Overrides {
            max_attempts: view.max_attempts(),
            backoff_initial_ms: view.backoff_initial_ms(),
            expires_at,
        };
        if overrides != Overrides::default() {
            topic.overrides.insert_new(offset, overrides);
        }
        if let Some(expires_at) = expires_at {
            topic.expirations.insert_new((expires_at, offset), ());
            if topic.expirations_proposed.is_some_and(|last| (expires_at, offset) < last) {
                // This expiration sorts before ones that were already proposed, so the scan must restart to find it.
                topic.expirations_proposed = None;
            }
            self.scheduler.timers.arm(Timer::Topic(id), expires_at);
        }
        if view.delay_ms() > 0 {
            let due = timestamp.plus_ms(view.full_delay_ms());
            let head = topic.delays.head();
            topic.delays.insert(offset, due);
            if head.is_none_or(|head| due < head) {
                if let Some(head) = head {
                    self.delay_heads.remove(&(head, id));
                }
                self.delay_heads.insert((due, id));
            }
            self.scheduler.timers.arm(Timer::Topic(id), due);
        }
    }

    /// Records which offsets the new sequences got, so that duplicates can be acknowledged with them.
    fn remember(
        &mut self,
        at: RecordMeta,
        key: ProducerKey,
        base: u64,
        new: u32,
        batch: &Batch,
        messages: &[u8],
    ) {
        self.dirty.mark(dirty::producer(key));
        self.producers.update(key, at.timestamp, |producer| {
            producer.last = batch.last;
            if batch.is_dense {
                let first = batch.last.0 + 1 - u64::from(new);
                producer.remember(first, u64::from(new), base, 1);
                return;
            }
            let fresh = views(messages).skip(batch.duplicates as usize);
            for (view, offset) in fresh.zip(base..) {
                let ends = u32::from(view.sequence() == batch.last);
                producer.remember(view.sequence().0, 1, offset, ends);
            }
        });
        self.bound_producers(key);
    }

    /// Ends the reservation of a record that is being applied. During a replay there is none.
    pub(crate) fn release_reservation(&mut self, publish: &PublishRecord<'_>) {
        if let Some(topic) = self.topics.get_mut(&publish.topic) {
            topic.admitted -= reservation(publish);
            if topic.admitted.messages > 0 {
                return;
            }
            topic.claims.admitted_keys.clear();
            if std::mem::take(&mut topic.claims.is_replacement_admitted) {
                // Dispatch may have passed over messages that became due meanwhile.
                self.wake_topic(publish.topic);
            }
        }
    }

    /// Notes the work that a publish has taken.
    pub(crate) fn note_publish_work(&mut self, topic: TopicId, count: u32, work: u64) {
        if let Some(topic) = self.topics.get_mut(&topic) {
            topic.work_per_message = Some(work * WORK_PARTS / u64::from(count.max(1)));
        }
    }

    /// Arms the timers for a topic's limit, TTL and retention and for its subscriptions' `max_age`, after an append.
    /// A topic that drops all messages does so before the record ends.
    pub(crate) fn arm_age_timers(&mut self, id: TopicId, now: Timestamp) {
        let Some(topic) = self.topics.get(&id) else {
            return;
        };
        if topic.drops_all() {
            self.applying.topics_to_trim.insert(id);
        }
        if topic.exceeds_limit(0, 0) || topic.stored().exceeds(&topic.config) {
            self.scheduler.timers.arm(Timer::Topic(id), now);
        }
        let retention = Some(topic.config.retention_ms).filter(|ms| *ms > 0);
        if let Some(ms) = topic.config.ttl_ms.into_iter().chain(retention).min() {
            self.scheduler.timers.arm(Timer::Topic(id), now.plus_ms(ms));
        }
        for id in &topic.active_subscriptions.with_max_age {
            let sub = self.subscriptions.get(id);
            if let Some(ms) = sub.and_then(|sub| sub.config.max_age_ms) {
                self.scheduler.timers.arm(Timer::Subscription(*id), now.plus_ms(ms));
            }
        }
    }
}

fn refused(last_accepted: Sequence, error: WireError) -> Applied {
    Applied::PublishRefused { last_accepted, error }
}

fn fenced() -> WireError {
    WireError::new(
        ErrorCode::ProducerFenced,
        "this producer is fenced, because it was opened again; use each producer ID in one place at a time",
    )
}

/// Scans a batch once, given the last accepted sequence. Returns `None` if the batch is malformed.
pub(super) fn read_batch(
    last: Sequence,
    previous: Sequence,
    count: u32,
    messages: &[u8],
) -> Option<Batch> {
    let mut batch =
        Batch { before_new: previous, last: previous, is_dense: true, ..Batch::default() };
    let mut rest = messages;
    for _ in 0..count {
        let (view, after) = MessageView::split(rest).ok()?;
        rest = after;
        let sequence = view.sequence();
        if sequence <= batch.last {
            return None;
        }
        if sequence <= last {
            batch.duplicates += 1;
            batch.before_new = sequence;
        } else {
            let is_first = batch.new_bytes == 0;
            batch.is_dense &= is_first || sequence.0 == batch.last.0 + 1;
            batch.add(&view);
        }
        batch.last = sequence;
    }
    (rest.is_empty() && count > 0).then_some(batch)
}
