//! Applies publishes whose messages have idempotency, unique or coalesce keys, and the records that remove claims.
//!
//! A *claim* records which message holds a key. A message is a *repeat* if admission found a claim
//! on its key (see `admit/keys.rs`), or if another message with the same key was stored after
//! admission. A repeat uses up its sequence, but gets no offset of its own.

use millpond_protocol::hot::{AckKind, AckRow};
use millpond_protocol::message::{IdempotencyKey, MessageView};
use millpond_protocol::{ErrorCode, Offset, Sequence, TopicId};
use smallvec::SmallVec;

use super::coalesce::RecentClaims;
use super::producers::{Batch, read_batch};
use crate::apply::{LimitCheck, unknown_topic};
use crate::effect::{AppendedRun, Applied};
use crate::level::Level;
use crate::limits::SWEEP_STEP_MAX;
use crate::planted::{self, Bug};
use crate::queue::{Queue, RecordMeta};
use crate::record::{ClaimRecord, KeyCheck, KeyedPublish, PublishRecord, views};
use crate::state::dedup::push_ack;
use crate::state::dirty;
use crate::state::topic::claims::Claim;
use crate::state::volatile::timers::Timer;

/// The offset of one message of a batch.
#[derive(Copy, Clone, Debug)]
pub(super) struct Placed<'a> {
    pub message: MessageView<'a>,
    pub offset: u64,
    /// The offset is that of an earlier message with the same key.
    pub is_repeat: bool,
}

impl Queue {
    pub(crate) fn publish_keyed(&mut self, at: RecordMeta, keyed: &KeyedPublish<'_>) -> Applied {
        let KeyedPublish { publish, check } = keyed;
        let batch = match self.check_batch(publish) {
            Ok(batch) => batch,
            Err(refused) => return refused,
        };
        let mut rows = Vec::new();
        if let Some(producer) = self.producers.get(publish.producer) {
            self.stats.counters.dedup_hits += u64::from(batch.duplicates);
            for message in views(publish.messages).take(batch.duplicates as usize) {
                producer.ack_resent(&message, &mut rows);
            }
        }
        let unseen = (0..).zip(views(publish.messages));
        let unseen = unseen.skip(batch.duplicates as usize);
        let mut placed = self.store_keyed(at, publish.topic, unseen, check);
        self.remember_placed(at, publish, &placed);
        let appended = appended_runs(publish.topic, batch.duplicates, &placed);
        if !publish.has_producer() {
            for one in &mut placed {
                one.is_repeat = self.note_send(at, publish.topic, *one);
            }
        }
        if rows.is_empty() {
            rows = ack_rows(&placed)
        } else {
            rows.extend(ack_rows(&placed))
        }
        Applied::Keyed { topic: publish.topic, rows, appended }
    }

    fn check_batch(&mut self, publish: &PublishRecord<'_>) -> Result<Batch, Applied> {
        if publish.has_producer() {
            return self.check_sequences(publish).map(|(batch, _)| batch);
        }
        let batch = read_batch(Sequence(0), Sequence(0), publish.count, publish.messages);
        match batch {
            None => Err(Applied::error(ErrorCode::Malformed, "the batch is malformed")),
            Some(_) if !self.topics.contains_key(&publish.topic) => Err(unknown_topic()),
            Some(batch) => Ok(batch),
        }
    }

    /// Claims the keys of these messages, which come with their index in the batch, and appends all but the repeats.
    pub(super) fn store_keyed<'a>(
        &mut self,
        at: RecordMeta,
        id: TopicId,
        messages: impl Iterator<Item = (u32, MessageView<'a>)>,
        check: &KeyCheck,
    ) -> SmallVec<Placed<'a>, 4> {
        let level = self.rule_level();
        let Some(topic) = self.topics.get_mut(&id) else {
            return SmallVec::new();
        };
        let window_ms = topic.rules.idempotency_window_or_default_ms();
        let unique_max_ms = topic.rules.unique_max_or_default_ms();
        let recent = if planted::is(Bug::ClaimInGroupIgnored) { u64::MAX } else { check.next.0 };
        let mut known = check.repeats.iter().peekable();
        let mut placed = SmallVec::<Placed<'a>, 4>::new();
        let mut batch = Batch::default();
        let mut next = topic.next;
        let base = next;
        let mut has_coalescing = false;
        let mut recent_claims = RecentClaims::new(recent, at.timestamp, level);
        for (index, message) in messages {
            while known.next_if(|(at, _)| *at < index).is_some() {}
            let found = known.next_if(|(at, _)| *at == index);
            let found = found.map(|(_, offset)| offset.0);
            let coalescing = message.coalescing();
            let earlier = found.or_else(|| {
                recent_claims.claimant(topic, &self.subscriptions, &message, coalescing?)
            });
            // A message that is a repeat by its coalesce key still claims its idempotency key. The
            // claim points to the message that runs in its place.
            let is_unclaimed = |key: &IdempotencyKey<'_>| {
                let is_its =
                    |claim: Claim| Some(claim.offset) == found && claim.expires_at > at.timestamp;
                found.is_none()
                    || coalescing.is_some() && !topic.claim_on(key.bytes).is_some_and(is_its)
            };
            let unclaimed = message.idempotency_key().filter(is_unclaimed);
            let in_group = unclaimed.and_then(|key| {
                let claim = Claim {
                    offset: earlier.unwrap_or(next),
                    expires_at: at.timestamp.plus_ms(if key.is_unique {
                        message.full_delay_ms() + unique_max_ms
                    } else {
                        window_ms
                    }),
                    is_unique: key.is_unique,
                    overtime_ms: 0,
                };
                topic.claim(key.bytes, claim, recent)
            });
            if let Some(key) = unclaimed.filter(|_| earlier.is_some()) {
                self.scheduler.finishes.add_key(key.bytes);
            }
            let claimant = in_group.or(earlier);
            has_coalescing |= coalescing.is_some();
            placed.push(Placed {
                message,
                offset: claimant.unwrap_or(next),
                is_repeat: claimant.is_some(),
            });
            if claimant.is_none() {
                batch.add(&message);
                recent_claims.insert(topic, next, message, coalescing);
                next += 1;
            }
        }
        let new = (next - base) as u32;
        let has_stretches = topic.coalesced.has_stretches();
        self.stats.counters.key_repeats += placed.len() as u64 - u64::from(new);
        if new > 0 {
            // Admission has checked the limit, so this only makes room among the finished messages.
            self.has_capacity(id, new, batch.new_bytes, LimitCheck::AtAdmission);
            let stored = || placed.iter().filter(|placed| !placed.is_repeat);
            self.append_views(at, id, new, &batch, || stored().map(|placed| placed.message));
            self.stats.counters.published += u64::from(new);
        }
        if has_coalescing || has_stretches {
            self.claim_coalesce_keys(id, base, &placed);
        }
        if new > 0 || has_coalescing {
            self.arm_sweep(id, at.timestamp);
        }
        placed
    }

    /// Claims the send ID of a message that came with neither a producer nor an ack. Returns
    /// whether to report the message as a repeat. It is not reported as one if an earlier try of
    /// the same send stored it.
    pub(super) fn note_send(&mut self, at: RecordMeta, id: TopicId, one: Placed<'_>) -> bool {
        let has_level = self.has_level(Level::Failures);
        let Some(topic) = self.topics.get_mut(&id).filter(|_| has_level) else {
            return one.is_repeat;
        };
        if one.is_repeat {
            return topic.stored_by_send(&one.message, at.timestamp) != Some(one.offset);
        }
        if topic.claim_send(&one.message, one.offset, at.timestamp) {
            self.arm_sweep(id, at.timestamp);
        }
        false
    }

    /// Advances the batch's producer, if it has one, and notes its outbox rows, so that a resend gets the same response.
    fn remember_placed(
        &mut self,
        at: RecordMeta,
        publish: &PublishRecord<'_>,
        placed: &[Placed<'_>],
    ) {
        if !publish.has_producer() {
            return;
        }
        if self.has_level(Level::Holds)
            && let Some(topic) = self.topics.get_mut(&publish.topic)
        {
            for one in placed {
                topic.claims.note_row(&one.message, one.offset);
            }
        }
        self.dirty.mark(dirty::producer(publish.producer));
        self.producers.update(publish.producer, at.timestamp, |producer| {
            for (nth, one) in (1..).zip(placed) {
                producer.last = one.message.sequence();
                producer.remember_one(one.offset, one.is_repeat, nth == placed.len());
            }
        });
        self.bound_producers(publish.producer);
    }

    pub(crate) fn apply_claims(&mut self, at: RecordMeta, record: &ClaimRecord) -> Applied {
        match *record {
            ClaimRecord::Clear { topic } => self.clear_claims(topic),
            ClaimRecord::Sweep { topic, from, through } => {
                let level = self.rule_level();
                let Some(topic) = self.topics.get_mut(&topic) else {
                    return unknown_topic();
                };
                // Rows may have been added since the step was proposed.
                let rows = topic.claims.rows.range(from..=through).take(2 * SWEEP_STEP_MAX);
                let expired = rows.filter(|(_, claim)| {
                    topic.keeps_claim_until(claim, at.timestamp, level, &self.pins).is_none()
                });
                for digest in Vec::from_iter(expired.map(|(digest, _)| digest)) {
                    topic.claims.rows.delete(digest);
                }
                Applied::Done
            }
        }
    }

    /// Ends every claim of a topic. It reads no rows.
    pub(crate) fn clear_claims(&mut self, id: TopicId) -> Applied {
        let Some(topic) = self.topics.get_mut(&id) else {
            return unknown_topic();
        };
        topic.claims.rows.clear();
        topic.claims.outbox.clear();
        self.scheduler.timers.drop(Timer::Claims(id));
        Applied::Done
    }
}

pub(super) fn ack_rows(placed: &[Placed<'_>]) -> Vec<AckRow> {
    let mut rows = Vec::with_capacity(1);
    for one in placed {
        let kind = if one.is_repeat { AckKind::Repeat } else { AckKind::Appended };
        push_ack(&mut rows, one.message.sequence(), kind, one.offset);
    }
    rows
}

/// Returns the stored messages as runs that are consecutive in the record. `skip` messages precede `placed` there.
pub(super) fn appended_runs(topic: TopicId, skip: u32, placed: &[Placed<'_>]) -> Vec<AppendedRun> {
    let mut runs: Vec<AppendedRun> = Vec::new();
    for (index, one) in (skip..).zip(placed).filter(|(_, one)| !one.is_repeat) {
        match runs.last_mut() {
            Some(run) if run.skip + run.count == index => run.count += 1,
            _ => runs.push(AppendedRun { topic, base: Offset(one.offset), count: 1, skip: index }),
        }
    }
    runs
}
