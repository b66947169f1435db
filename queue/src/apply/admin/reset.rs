//! Carries out seeks, purges and deletions in steps, so that other topics are served in between.
//!
//! The `Begin` record *holds* the affected subscriptions: they deliver and sort nothing until the
//! last step. Unless the operation is a seek, the record also revokes their leases. The operation
//! is part of the state, so it is completed even after a crash or a failover. Consumers therefore
//! see it as one change, and only counts and listings show it half done.
//!
//! Each step names its offsets, which `plan/reset.rs` chooses. While a subscription is held, an unfinished message may be
//! neither ready nor waiting, because a later step will finish or replay it.
//!
//! If there are too many leases to visit in one record, they still all end at once. The first steps
//! then notify their sessions, and the later steps remove their retry entries along with all the
//! others.

use std::ops::Range;

use millpond_protocol::control::LostReason;
use millpond_protocol::{ErrorCode, SubscriptionId, Timestamp, TopicId};

use crate::apply::bulk_actions::RedriveRequest;
use crate::effect::{Applied, Effect};
use crate::limits::REVOCATIONS_MAX;
use crate::queue::{Queue, RecordMeta};
use crate::record::{BulkOperation, BulkRecord, Keep, Record, StartPosition};
use crate::rules::admin::seek::Seek;
use crate::state::bulk_actions::reset::{Action, Progress, RESETS_MAX, Reset};
use crate::state::dirty;
use crate::state::subscription::ledger::Cause;
use crate::state::volatile::timers::Timer;

impl Queue {
    pub(in crate::apply) fn apply_bulk(
        &mut self,
        at: RecordMeta,
        record: &BulkRecord,
        out: &mut Vec<Effect>,
    ) -> Applied {
        match *record {
            BulkRecord::Begin(operation) => self.begin_reset(at, operation, out),
            BulkRecord::Confirmed { operation, position, has_steps } => {
                match self.check_position(operation, position) {
                    Err(error) => Applied::Error(error),
                    Ok(()) if has_steps => self.begin_reset(at, operation, out),
                    Ok(()) => self.apply_record(at, &operation.record(), out),
                }
            }
            BulkRecord::Step { id, low, high } => self.step_reset(at, id, low.0..high.0, out),
            BulkRecord::EndDelays { topic } => self.end_overdue_delays(topic),
            BulkRecord::Trim { topic } => self.continue_trim(topic),
            BulkRecord::RestoreExpirations { topic } => self.continue_expiry_rescan(topic),
            BulkRecord::EndLeases(ref leases) => self.end_some_leases(at, leases, out),
            BulkRecord::Redrive(ref redrive) => {
                let request = RedriveRequest {
                    topic: redrive.topic,
                    source_topic: &redrive.source_topic,
                    subscription: &redrive.subscription,
                    filter: &redrive.filter,
                    rate_per_s: redrive.rate_per_s,
                    target: redrive.target,
                };
                self.redrive(request, Some(redrive.counts))
            }
        }
    }

    /// If `record` is a seek, a purge or a deletion on a topic that already has such an operation,
    /// returns a `Begin` record to apply instead. That queues the new operation behind the existing
    /// one.
    #[inline]
    pub(in crate::apply) fn behind_reset(&self, record: &Record<'_>) -> Option<Record<'static>> {
        let operation = BulkOperation::of(record)?;
        self.first_reset(self.topic_of_reset(operation)?)?;
        Some(Record::Bulk(BulkRecord::Begin(operation)))
    }

    fn begin_reset(
        &mut self,
        at: RecordMeta,
        operation: BulkOperation,
        out: &mut Vec<Effect>,
    ) -> Applied {
        let Some(topic) = self.topic_of_reset(operation) else {
            return self.apply_record(at, &operation.record(), out);
        };
        if self.resets.len() >= RESETS_MAX {
            let message = format!(
                "the limit of {RESETS_MAX} concurrent seeks, purges and deletions is reached; wait until one has finished"
            );
            return Applied::error(ErrorCode::LimitReached, message);
        }
        let is_first = self.first_reset(topic).is_none();
        let reset = Reset { operation, topic, progress: None };
        self.resets.insert(at.timestamp, reset);
        self.dirty.mark(dirty::RESETS);
        if is_first {
            self.step_reset(at, at.timestamp, 0..u64::MAX, out)
        } else {
            Applied::Continues(at.timestamp)
        }
    }

    /// Runs one step of an operation, and first starts the operation if it has been waiting. `left`
    /// is the range of offsets that remains for later steps. This step processes all others.
    fn step_reset(
        &mut self,
        at: RecordMeta,
        id: Timestamp,
        left: Range<u64>,
        out: &mut Vec<Effect>,
    ) -> Applied {
        let is_first = |reset: &&Reset| self.first_reset(reset.topic) == Some(id);
        let Some(reset) = self.resets.get(&id).filter(is_first).cloned() else {
            return Applied::error(ErrorCode::Malformed, "the operation is not running");
        };
        self.dirty.mark(dirty::RESETS);
        let mut progress = reset.progress.clone().or_else(|| self.start_reset(&reset, out));
        if let Some(progress) = &mut progress {
            self.report_revoked(&progress.held, lost_reason(reset.operation), out);
            self.advance_reset(at, id, &reset, progress, left, out);
        }
        if progress.as_ref().is_some_and(|it| it.low < it.high) {
            self.resets.insert(id, Reset { progress, ..reset });
            self.scheduler.timers.arm(Timer::Reset(id), at.timestamp);
            return Applied::Continues(id);
        }

        self.resets.remove(&id);
        if let Some(next) = self.first_reset(reset.topic) {
            self.scheduler.timers.arm(Timer::Reset(next), at.timestamp);
        }
        for sub in progress.iter().flat_map(|progress| &progress.held) {
            self.release_hold(*sub);
        }
        let outcome = match (reset.operation, progress.map(|it| (it.action, it.turn))) {
            (_, Some((Action::Seek(sub) | Action::Rebuild(sub), target))) => {
                self.complete_seek(sub, target)
            }
            (BulkOperation::Purge(topic), Some((Action::Purge { count }, end))) => {
                self.note_members_purged(topic, end);
                self.stats.counters.purged += count;
                Applied::Purged { count }
            }
            (operation, _) => self.apply_record(at, &operation.record(), out),
        };
        Applied::Completed(id, Box::new(outcome))
    }

    /// Holds an operation's subscriptions. Unless the operation is a seek, also revokes their
    /// leases.
    fn start_reset(&mut self, reset: &Reset, out: &mut Vec<Effect>) -> Option<Progress> {
        let progress = self.first_progress(reset.operation)?;
        if let Action::Seek(id) = progress.action {
            self.begin_seek(id, progress.turn);
            let sub = self.subscriptions.get_mut(&id)?;
            sub.held_from = Some(progress.needed_from());
            sub.is_seeking = true;
            return Some(progress);
        }
        let mut left = REVOCATIONS_MAX;
        for &id in &progress.held {
            let leases = self.subscriptions.get(&id).map(|sub| &sub.leases);
            if let Some(leases) = leases.filter(|leases| leases.count() <= left) {
                left -= leases.count();
                for run in Vec::from_iter(leases.iter().map(|run| run.first..run.end)) {
                    self.forget_retries(id, run.start, run.end);
                }
                self.revoke(id, 0, u64::MAX, lost_reason(reset.operation), out);
            } else {
                self.revoke_unreported(id);
            }
            self.restart_lanes(id, progress.turn);
            if let Some(sub) = self.subscriptions.get_mut(&id) {
                sub.held_from = Some(progress.needed_from());
                if progress.action == Action::Rebuild(id) {
                    sub.void_deliveries();
                    self.dirty.mark(dirty::subscription(id, 0));
                    self.reset_dispatch(id);
                }
            }
        }
        Some(progress)
    }

    /// Ends all of a subscription's leases without visiting each one. `report_revoked` notifies
    /// their sessions later.
    fn revoke_unreported(&mut self, id: SubscriptionId) {
        self.await_revoked(id, 0..u64::MAX);
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        sub.dispatch.revoked = sub.leases.cut_all();
        for session in &sub.sessions {
            if let Some(session) = self.sessions.get_mut(session) {
                session.leases = 0;
            }
        }
        self.dirty.mark(dirty::leases(id, 0));
        self.wake(id);
    }

    /// Notifies sessions of the leases that `revoke_unreported` has ended, up to `REVOCATIONS_MAX`
    /// leases at a time.
    fn report_revoked(
        &mut self,
        held: &[SubscriptionId],
        reason: LostReason,
        out: &mut Vec<Effect>,
    ) {
        let mut left = REVOCATIONS_MAX;
        for id in held {
            let Some(sub) = self.subscriptions.get_mut(id) else {
                continue;
            };
            for (session, leases) in sub.dispatch.revoked.cut_many(0..u64::MAX, left) {
                left -= leases.len() as u64;
                self.notify_lost(session, leases, reason, out);
            }
        }
    }

    fn release_hold(&mut self, id: SubscriptionId) {
        if let Some(sub) = self.subscriptions.get_mut(&id) {
            sub.held_from = None;
            // During the hold, the lanes did not track the redriven messages below the ack floor,
            // so those must be sorted again.
            if !std::mem::take(&mut sub.is_seeking)
                && let Some(lanes) = &mut sub.lanes
            {
                lanes.restart();
                for offset in sub.reopened.iter() {
                    lanes.stragglers.insert_new(offset, ());
                }
            }
            self.scheduler.to_sort.insert(id);
            self.wake(id);
        }
    }

    fn advance_reset(
        &mut self,
        at: RecordMeta,
        begun_at: Timestamp,
        reset: &Reset,
        progress: &mut Progress,
        left: Range<u64>,
        out: &mut Vec<Effect>,
    ) {
        let low = left.start.clamp(progress.low, progress.turn);
        let high = left.end.clamp(progress.turn, progress.high);
        // Except in a seek, each step starts again at offset 0. A redrive may have returned a
        // message to the range that an earlier step has processed.
        match progress.action {
            _ if low == progress.low && low < high => {}
            Action::Seek(sub) => {
                let is_to_latest =
                    reset.operation == BulkOperation::Seek(sub, StartPosition::Latest);
                let keep = reset.operation.as_seek().map(|(.., keep)| keep);
                let seek = Seek {
                    target: progress.turn,
                    is_to_latest,
                    keep: keep.unwrap_or(Keep::Nothing),
                    begun_at,
                };
                self.skip(sub, progress.low..low, seek, out);
            }
            Action::Rebuild(sub) => self.legacy_skip_below(sub, low),
            Action::Purge { .. } => self.purge_below(reset.topic, low, out),
            Action::Abandon(sub) => {
                if reset.operation == BulkOperation::DeleteSubscription(sub) {
                    self.leave_returned(at, sub, low, out);
                }
                self.abandon_below(sub, low);
            }
        }
        match progress.action {
            _ if high == progress.high && low < high => {}
            Action::Seek(sub) => self.replay(sub, high..progress.high),
            Action::Rebuild(sub) => self.legacy_rebuild(sub, high..progress.high),
            Action::Purge { .. } | Action::Abandon(_) => {}
        }
        progress.low = low;
        progress.high = high;
    }

    fn purge_below(&mut self, topic: TopicId, end: u64, out: &mut Vec<Effect>) {
        let subs = self.topics.get(&topic).into_iter();
        let subs = Vec::from_iter(subs.flat_map(|topic| topic.subscriptions.values().copied()));
        for sub in subs {
            self.revoke(sub, 0, end, LostReason::Purged, out);
            self.forget_retries(sub, 0, end);
            self.finish_below(sub, end, Cause::Purged);
            self.drop_below(sub, end, Cause::Purged, out);
        }
        self.book(topic, 0..end, Cause::Purged);
        self.forget_all_finished(topic);
        self.trim(topic, end);
    }

    /// Performs one step of a deletion: removes the retries below `end`, and finishes only the
    /// messages that were redriven below the ack floor. The topic keeps the other messages for
    /// later subscriptions.
    fn abandon_below(&mut self, id: SubscriptionId, end: u64) {
        self.forget_retries(id, 0, end);
        if let Some(sub) = self.subscriptions.get_mut(&id) {
            sub.arrivals.remove(0..end);
            let end = end.min(sub.ack_floor);
            self.finish_below(id, end, Cause::Skipped);
        }
    }
}

fn lost_reason(operation: BulkOperation) -> LostReason {
    match operation {
        BulkOperation::Seek(..) | BulkOperation::Rewind(..) => LostReason::Seek,
        BulkOperation::Purge(_) => LostReason::Purged,
        _ => LostReason::Deleted,
    }
}
