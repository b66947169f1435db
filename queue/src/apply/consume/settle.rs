//! Applies settlements (ack, nack, reject, release), and decides what happens to a message when its lease ends.
//!
//! A settlement identifies its lease by offset and delivery number. A late ack is accepted as long as the message is
//! waiting, because the work was done, even if the lease was lost in a crash. Any other late settlement changes
//! nothing. Repeating a settlement succeeds and has no further effect.

use std::ops::Range;
use std::sync::Arc;

use millpond_protocol::control::{
    DeadReason, LeaseName, MessageState, Outcome as Settlement, RejectKind,
};
use millpond_protocol::error_text::{compared_error, prefix};
use millpond_protocol::hot::AckRun;
use millpond_protocol::{Delivery, ErrorCode, Offset, SessionId, SubscriptionId, Timestamp};

use super::excuse::Excuse;
use crate::apply::unknown_subscription;
use crate::effect::{Outcome, Refusal};
use crate::level::Level;
use crate::limits::ERROR_BYTES_MAX;
use crate::planted::{self, Bug};
use crate::policy::{self, FailedAttempt};
use crate::queue::{Queue, RecordMeta};
use crate::record::{FailureKind, SettleEntry, SettleGroupsRecord};
use crate::state::dirty;
use crate::state::subscription::Subscription;
use crate::state::subscription::lease::LeaseRun;
use crate::state::subscription::ledger::Cause;
use crate::state::subscription::redelivery::{Failure, Retry, SettlementKind};
use crate::state::volatile::journal::{EndedAttempt, JournalEvent};
use crate::state::volatile::timers::Timer;
use crate::table::shared_text;

/// The parts of a nack, reject or release on which `apply` depends.
#[derive(Copy, Clone, Debug)]
pub(in crate::apply) struct SettleItem<'a> {
    lease: LeaseName,
    outcome: &'a Settlement,
    /// Replaces the delay of a nack that has one.
    own_delay_ms: Option<u64>,
    begun_at: Option<Timestamp>,
}

impl<'a> From<&'a SettleEntry> for SettleItem<'a> {
    fn from(entry: &'a SettleEntry) -> Self {
        Self {
            lease: entry.lease,
            outcome: &entry.outcome,
            own_delay_ms: None,
            begun_at: entry.begun_at,
        }
    }
}

/// A lease that has ended and has been removed from the subscription's leases.
#[derive(Copy, Clone, Debug)]
pub(super) struct EndedLease<'a> {
    pub sub: SubscriptionId,
    pub offset: u64,
    pub run: LeaseRun,
    pub consumer: &'a Arc<str>,
    /// Whether a settlement from the lease's own session ended it.
    pub settled: bool,
    /// The reason that a nack or reject gave.
    pub error: &'a str,
}

impl EndedLease<'_> {
    /// Describes the end of this lease for the journal. A failure is one even if an outage leaves it uncounted.
    fn event(&self, ending: LeaseEnd) -> JournalEvent {
        JournalEvent::Ended(EndedAttempt {
            session: self.run.session,
            delivery: Delivery(self.run.delivery),
            consumer: self.consumer.clone(),
            failure: match ending {
                LeaseEnd::Failure { kind, code, .. } => Some((kind, code)),
                LeaseEnd::Reject { code, .. } => Some((FailureKind::Reject, code)),
                _ => None,
            },
            error: compared_error(self.error).to_owned(),
            due: None,
        })
    }
}

/// How a lease ended, other than by an ack.
#[derive(Copy, Clone, Debug)]
pub(in crate::apply) enum LeaseEnd {
    Failure {
        kind: FailureKind,
        code: u32,
        delay_ms: Option<u64>,
        started_at: Option<Timestamp>,
    },
    Reject {
        kind: RejectKind,
        code: u32,
        started_at: Option<Timestamp>,
    },
    Release {
        delay_ms: Option<u64>,
        suspect: bool,
    },
    /// Its worker was lost, perhaps because of another message. The second time in a row makes it a suspect.
    Interrupted,
    /// Taken back from a prefetch buffer; the delivery is not counted.
    Recall,
    /// A failure or a release during an outage; neither it nor the delivery is counted.
    Uncharged {
        delay_ms: Option<u64>,
        has_failed: bool,
    },
}

impl Queue {
    pub(in crate::apply) fn settle_groups(
        &mut self,
        at: RecordMeta,
        record: &SettleGroupsRecord,
    ) -> Outcome {
        let items = record.leases().zip(record.own_delays_ms());
        let items = items.map(|((lease, group), own_delay_ms)| SettleItem {
            lease,
            outcome: &group.outcome,
            own_delay_ms,
            begun_at: group.begun_at,
        });
        self.settle(at, record.subscription, record.session, &[], items)
    }

    /// Applies the settlements of a record. Each is accepted or refused independently of the others.
    pub(in crate::apply) fn settle<'a>(
        &mut self,
        at: RecordMeta,
        sub_id: SubscriptionId,
        session: SessionId,
        acks: &[AckRun],
        items: impl Iterator<Item = SettleItem<'a>>,
    ) -> Outcome {
        let Some(sub) = self.subscriptions.get(&sub_id) else {
            return unknown_subscription();
        };
        if !sub.is_queue() {
            return Outcome::error(
                ErrorCode::WrongMode,
                "a stream subscription does not settle individual messages; commit an offset instead",
            );
        }
        self.dirty.mark(dirty::leases(sub_id, 0));
        self.dirty.mark(dirty::sessions(sub_id, 0));
        let mut refused = Vec::new();
        let mut count = 0;
        for ack in acks {
            self.ack_run(at, sub_id, session, ack, count, &mut refused);
            count += u64::from(ack.run);
        }
        for item in items {
            if let Err(state) = self.settle_item(at, sub_id, session, item) {
                refused.push(refusal(count, state));
            }
            count += 1;
        }
        self.store.add_work(refused.len() as u64);
        self.counters.settlements_late += refused.len() as u64;
        self.wake(sub_id);
        Outcome::Settled { count, refused }
    }

    /// Applies the acks for a run of offsets. `ordinal` is the index of its first offset within the record.
    pub(in crate::apply) fn ack_run(
        &mut self,
        at: RecordMeta,
        sub_id: SubscriptionId,
        session: SessionId,
        ack: &AckRun,
        ordinal: u64,
        refused: &mut Vec<Refusal>,
    ) {
        let (first, end) = (ack.offset.0, ack.offset.0 + u64::from(ack.run));
        // Walk the acked range one lease run at a time, so that the common case costs one step per run.
        let mut offset = first;
        while offset < end {
            let Some(sub) = self.subscriptions.get_mut(&sub_id) else {
                return;
            };
            let run = sub.leases.next(offset).copied();
            let run = run.filter(|run| run.first < end);
            let Some(run) = run.filter(|run| run.first <= offset) else {
                // Nothing is leased before the next run, so these acks are late or repeated.
                let stop = run.map_or(end, |run| run.first);
                for at_offset in offset..stop {
                    if let Err(state) = self.ack_late(at, sub_id, session, at_offset, ack) {
                        refused.push(refusal(ordinal + (at_offset - first), state));
                    }
                }
                offset = stop;
                continue;
            };
            let stop = run.end.min(end);
            // Only the current lease can ack a leased message. An ack for an older lease must not finish a message that
            // is being processed again.
            let is_mine = run.session == session && run.delivery == ack.delivery.0;
            if is_mine || planted::is(Bug::StaleSettlementAccepted) {
                sub.leases.cut(offset, stop);
                sub.tally.note_attempts(&run, stop - offset, at.timestamp);
                let has_breaker = sub.rules.has_breaker();
                self.ack(sub_id, session, offset, stop);
                if has_breaker {
                    self.note_acks(sub_id, offset, stop);
                }
            } else {
                let state = MessageState::Leased;
                let lost = (offset..stop).map(|at| refusal(ordinal + (at - first), state));
                refused.extend(lost);
            }
            offset = stop;
        }
    }

    /// Finishes acknowledged messages whose leases have already been removed.
    pub(super) fn ack(&mut self, sub_id: SubscriptionId, session: SessionId, first: u64, end: u64) {
        self.add_to_journal(sub_id, first..end, |queue| JournalEvent::Acked {
            consumer: queue.consumer_name(session),
        });
        if let Some(session) = self.sessions.get_mut(&session) {
            session.leases -= (end - first).min(session.leases);
        }
        self.counters.acked += end - first;
        self.forget_retries(sub_id, first, end);
        let end = end + u64::from(planted::is(Bug::AckTakesNeighbour));
        self.finish_acked(sub_id, session, first..end);
    }

    fn finish_acked(&mut self, sub_id: SubscriptionId, session: SessionId, offsets: Range<u64>) {
        self.finish_by(sub_id, offsets, Cause::Acked, |queue| {
            queue.consumer_name(session)
        });
    }

    /// Removes the retry entries in `first..end` and releases their pins. Their failures go into the history.
    pub(in crate::apply) fn forget_retries(
        &mut self,
        sub_id: SubscriptionId,
        first: u64,
        end: u64,
    ) {
        let Some(sub) = self.subscriptions.get_mut(&sub_id) else {
            return;
        };
        let topic = self.topics.get(&sub.topic);
        let topic = topic.filter(|topic| sub.keeps_history(topic));
        // Messages that failed together are usually adjacent, so search only after a miss.
        let mut at = first;
        while at < end {
            at = match sub.retries.take(at) {
                Some(retry) => {
                    self.pins.unpin_record(retry.record_id());
                    if let Some(topic) = topic {
                        sub.history.add_attempts(at, &retry, topic, self.last);
                    }
                    at + 1
                }
                None => sub.retries.next_in(at + 1, end).unwrap_or(end),
            };
        }
    }

    /// Applies an ack for a message that is not leased. If the ack is refused, returns the message's state.
    fn ack_late(
        &mut self,
        at: RecordMeta,
        sub_id: SubscriptionId,
        session: SessionId,
        offset: u64,
        ack: &AckRun,
    ) -> Result<(), MessageState> {
        let sub = self.subscriptions.get(&sub_id).ok_or(MessageState::Gone)?;
        let lease = LeaseName {
            offset: Offset(offset),
            delivery: ack.delivery,
        };
        match self.check_late_ack(sub, session, lease, at.timestamp) {
            // A repeated ack succeeds.
            Err(MessageState::Acked) => return Ok(()),
            checked => checked?,
        }
        self.counters.acked += 1;
        let has_breaker = sub.rules.has_breaker();
        self.forget_retries(sub_id, offset, offset + 1);
        self.finish_acked(sub_id, session, offset..offset + 1);
        if has_breaker {
            self.note_acks(sub_id, offset, offset + 1);
        }
        Ok(())
    }

    /// Checks that an ack would finish this message, which is not leased. Otherwise returns the message's state.
    pub(in crate::apply) fn check_late_ack(
        &self,
        sub: &Subscription,
        session: SessionId,
        lease: LeaseName,
        now: Timestamp,
    ) -> Result<(), MessageState> {
        let (offset, delivery) = (lease.offset.0, lease.delivery.0);
        let topic = self.topics.get(&sub.topic).ok_or(MessageState::Gone)?;
        let state = sub.state_of(offset, topic, now);
        if state == MessageState::Acked {
            let was_cancelled = sub.cancelled_leases.covers(lease);
            return Err(if was_cancelled {
                MessageState::Gone
            } else {
                state
            });
        }
        // The ack is valid if it names a lease that the message really had since it last entered.
        let retry = sub.retries.get(offset);
        let retry = retry.as_deref();
        let was_leased = (delivery > sub.delivery_base || self.has_level(Level::Causes))
            && retry.is_some_and(|retry| retry.was_leased(session, delivery));
        // A delivery is sent before its lease is durable, so after a broker crash the lease can be missing although the
        // work was done. Such a lease would have had the next delivery number, and its session must predate the
        // restart. The upper half of a session id is the recovery epoch in which it was opened.
        let last = retry
            .map_or(0, |retry| retry.delivery)
            .max(sub.delivery_base);
        let predates_restart = (session.0 >> 32) < u64::from(self.recovery_epoch);
        let lease_lost_in_crash = predates_restart
            && sub.lanes.is_none()
            && !sub.is_unsorted(offset)
            && state == MessageState::Ready
            && delivery == last + 1
            && sub.sessions.contains(&session);
        (was_leased || lease_lost_in_crash)
            .then_some(())
            .ok_or(state)
    }

    /// Applies a nack, reject or release. If it is refused, returns the message's state.
    pub(super) fn settle_item(
        &mut self,
        at: RecordMeta,
        sub_id: SubscriptionId,
        session: SessionId,
        item: SettleItem<'_>,
    ) -> Result<(), MessageState> {
        let offset = item.lease.offset.0;
        let Some(sub) = self.subscriptions.get_mut(&sub_id) else {
            return Err(MessageState::Gone);
        };
        let delivery = item.lease.delivery.0;
        let mine = |run: &&LeaseRun| {
            (run.session == session && run.delivery == delivery)
                || planted::is(Bug::StaleSettlementAccepted)
        };
        // If the lease is no longer current, succeed only when this repeats the settlement that ended it.
        if sub.leases.get(offset).filter(mine).is_none() {
            let Some(topic) = self.topics.get(&sub.topic) else {
                return Err(MessageState::Gone);
            };
            let state = sub.state_of(offset, topic, at.timestamp);
            let is_repeated = self.is_repeated_settlement(sub_id, session, item);
            return if is_repeated { Ok(()) } else { Err(state) };
        }
        let ending = match item.outcome {
            // An extension only restarts the processing clock, which is volatile. The lease continues.
            Settlement::Extend => return Ok(()),
            Settlement::Nack { delay_ms, code, .. } => LeaseEnd::Failure {
                kind: FailureKind::Nack,
                code: *code,
                delay_ms: delay_ms.map(|shared_ms| item.own_delay_ms.unwrap_or(shared_ms)),
                started_at: item.begun_at,
            },
            Settlement::Reject { kind, code, .. } => LeaseEnd::Reject {
                kind: *kind,
                code: *code,
                started_at: item.begun_at,
            },
            // A suspect that is released before its handler started has not been shown to be harmless.
            Settlement::Release { delay_ms } => LeaseEnd::Release {
                delay_ms: *delay_ms,
                suspect: item.begun_at.is_none()
                    && sub.retries.get(offset).is_some_and(|retry| retry.suspect),
            },
        };
        let error = match item.outcome {
            Settlement::Nack { reason, .. } | Settlement::Reject { reason, .. } => reason.as_str(),
            Settlement::Release { .. } | Settlement::Extend => "",
        };
        self.cut_and_end_with(at, sub_id, offset, ending, Some(error));
        Ok(())
    }

    /// Returns whether this same settlement has already ended this lease.
    fn is_repeated_settlement(
        &self,
        sub_id: SubscriptionId,
        session: SessionId,
        item: SettleItem<'_>,
    ) -> bool {
        let Some(sub) = self.subscriptions.get(&sub_id) else {
            return false;
        };
        let Some(settlement_kind) = settlement_kind(item.outcome) else {
            return false;
        };
        let this = (session, item.lease.delivery.0, Some(settlement_kind));
        if let Some(retry) = sub.retries.get(item.lease.offset.0) {
            return (retry.session, retry.delivery, retry.settled) == this;
        }
        let letter = self.dead_letter_of(sub, item.lease.offset.0);
        letter.is_some_and(|letter| (letter.session, letter.delivery, letter.settled) == this)
    }

    /// Removes the lease of one message and ends it with `end_lease`.
    pub(in crate::apply) fn cut_and_end(
        &mut self,
        at: RecordMeta,
        sub_id: SubscriptionId,
        offset: u64,
        ending: LeaseEnd,
        settled: bool,
    ) {
        self.cut_and_end_with(at, sub_id, offset, ending, settled.then_some(""));
    }

    /// Like `cut_and_end`. `error` is the text of the settlement that ends the lease, if one does.
    fn cut_and_end_with(
        &mut self,
        at: RecordMeta,
        sub_id: SubscriptionId,
        offset: u64,
        ending: LeaseEnd,
        error: Option<&str>,
    ) {
        let settled = error.is_some();
        let Some(sub) = self.subscriptions.get_mut(&sub_id) else {
            return;
        };
        let Some(run) = sub.leases.cut(offset, offset + 1) else {
            return;
        };
        self.dirty.mark(dirty::leases(sub_id, 0));
        if settled && let Some(session) = self.sessions.get_mut(&run.session) {
            session.leases = session.leases.saturating_sub(1);
        }
        let consumer = match (&self.acting_consumer, sub.leases.taker_of(&run)) {
            (None, Some(taker)) => Some(Arc::from(taker)),
            _ => self.consumer_name(run.session),
        };
        let ended = EndedLease {
            sub: sub_id,
            offset,
            run,
            consumer: &consumer.unwrap_or_default(),
            settled,
            error: error.unwrap_or_default(),
        };
        self.end_lease(at, ended, ending);
    }

    /// Schedules a message for redelivery or dead-letters it, after its lease has ended without an ack.
    pub(super) fn end_lease(&mut self, at: RecordMeta, ended: EndedLease<'_>, ending: LeaseEnd) {
        let (offset, settlement_kind) = (ended.offset, ending.settlement_kind());
        let level = self.rule_level();
        let (ending, excuse) =
            Excuse::split(ending, &ended, self.subscriptions.get(&ended.sub), level);
        let ending = excuse.map_or(ending, |excuse| {
            self.excused_ending(&ended, ending, excuse, at.timestamp)
        });
        self.add_to_journal(ended.sub, offset..offset + 1, |_| ended.event(ending));
        let Some(sub) = self.subscriptions.get_mut(&ended.sub) else {
            return;
        };
        if matches!(ending, LeaseEnd::Failure { .. } | LeaseEnd::Reject { .. }) {
            sub.tally.note_attempts(&ended.run, 1, at.timestamp);
        }
        let ending = if sub.rules.has_breaker() {
            self.dirty.mark(dirty::flow(ended.sub, 0));
            sub.ending_under_breaker(
                &ended,
                (ending, excuse),
                (at.timestamp, level),
                &mut self.scheduler,
            )
        } else {
            ending
        };

        // Step 1: take out the retry entry, or create one if this was the first delivery.
        let first = || Box::new(Retry::first(ended.run.session, ended.run.delivery));
        let mut retry = sub.retries.take(offset).unwrap_or_else(first);
        self.pins.unpin_record(retry.record_id());
        // A restored lease was no new delivery, so there is none to take back.
        let refund = u32::from(!retry.is_restored());
        retry.settled = ended.settled.then_some(settlement_kind);
        retry.was_interrupted &= !ended.settled;
        let was_seen = !matches!(ending, LeaseEnd::Recall);
        let taken_at = ended
            .run
            .term
            .filter(|_| was_seen)
            .map(|term| term.taken_at);
        let started_at = ending.started_at().or(taken_at);
        retry.set_first_attempt_at(retry.first_attempt_at().or(started_at));

        // Step 2: count the outcome. Only failures and rejections use up an attempt.
        let error = shared_text(match level {
            Level::First => prefix(ended.error, ERROR_BYTES_MAX),
            _ => compared_error(ended.error),
        });
        match ending {
            LeaseEnd::Failure { kind, code, .. } => {
                let stays_suspect =
                    retry.suspect && kind == FailureKind::SessionLost && level >= Level::Causes;
                retry.fail(at, kind, code, ending.started_at(), ended.consumer, error);
                // A timed lease runs out when its worker has crashed, and any of the worker's messages may be the cause.
                retry.suspect = level >= Level::Accounting
                    && kind == FailureKind::ProcessingTimeout
                    && ended.run.term.is_some();
                retry.suspect |= stays_suspect;
                self.counters.failed(kind, code);
                sub.counters.failed += 1;
            }
            LeaseEnd::Reject { code, .. } => {
                retry.fail(
                    at,
                    FailureKind::Reject,
                    code,
                    ending.started_at(),
                    ended.consumer,
                    error,
                );
                self.counters.failed(FailureKind::Reject, code);
                sub.counters.failed += 1;
            }
            LeaseEnd::Release { .. } if planted::is(Bug::ReleaseLost) => return,
            LeaseEnd::Release { suspect, .. } => {
                retry.releases += 1;
                retry.suspect = suspect || (retry.suspect && !ended.settled);
                self.counters.released += 1;
            }
            LeaseEnd::Interrupted => {
                retry.releases += 1;
                retry.suspect |= std::mem::replace(&mut retry.was_interrupted, true);
                self.counters.released += 1;
            }
            LeaseEnd::Recall => retry.deliveries = retry.deliveries.saturating_sub(refund),
            LeaseEnd::Uncharged { has_failed, .. } => {
                retry.deliveries = retry.deliveries.saturating_sub(refund);
                // Like any failure, this shows that the message does not crash its consumer. In isolation it would be
                // chosen for every probe.
                retry.suspect &= !has_failed;
                retry.lost &= !has_failed;
            }
        }

        // Step 3: dead-letter the message if it was rejected or has reached a limit.
        let Some(sub) = self.subscriptions.get(&ended.sub) else {
            return;
        };
        if let Some(reason) = self.dead_letter_reason(at.timestamp, sub, offset, &retry, ending) {
            match self.drop_if_expired(ended.sub, offset, reason) {
                true => self.record_attempts(ended.sub, offset, &retry),
                false => self.dead_letter_message(at, ended.sub, offset, *retry, reason),
            }
            return;
        }

        // Step 4: otherwise schedule the redelivery, and pin the record that holds the failure history.
        let due = self.due(at.timestamp, sub, offset, &retry, ending);
        let max_attempts = self.max_attempts(sub, offset, &retry);
        retry.set_due(Some(due));
        self.journal.note_due(ended.sub, offset, due);
        self.pins.pin_record(retry.record_id());
        if due > at.timestamp {
            self.scheduler
                .timers
                .arm(Timer::Subscription(ended.sub), due);
        }
        if let Some(sub) = self.subscriptions.get_mut(&ended.sub) {
            sub.schedule_retry(offset, retry, max_attempts, at.timestamp);
        }
        self.requeue_redriven(ended.sub, offset);
        self.wake(ended.sub);
    }

    /// Returns why a message whose lease has ended must be dead-lettered, or `None` if it is to be redelivered.
    fn dead_letter_reason(
        &self,
        now: Timestamp,
        sub: &Subscription,
        offset: u64,
        retry: &Retry,
        ending: LeaseEnd,
    ) -> Option<DeadReason> {
        if let LeaseEnd::Reject { kind, .. } = ending {
            return Some(policy::reason_of_reject(kind));
        }
        let failed = matches!(ending, LeaseEnd::Failure { .. });
        let more = u32::from(planted::is(Bug::OneAttemptMore));
        if failed && retry.failures >= self.max_attempts(sub, offset, retry) + more {
            return Some(DeadReason::MaxAttempts);
        }
        let is_counted = !matches!(ending, LeaseEnd::Recall | LeaseEnd::Uncharged { .. });
        if is_counted && retry.deliveries >= self.max_deliveries(sub, offset, retry) {
            return Some(DeadReason::MaxDeliveries);
        }
        let topic = self.topics.get(&sub.topic)?;
        if retry.redrives() > 0 {
            return sub.redriven_expiry(offset, topic, now);
        }
        if topic.is_expired(offset, now) {
            return Some(DeadReason::Expired);
        }
        let age = sub.config.max_age_ms?;
        let expires_at = topic.index.reaches_age_at(offset, age)?;
        (expires_at <= now || offset < sub.age_floor).then_some(DeadReason::MaxAge)
    }

    /// Returns the number of deliveries after which the message is dead-lettered.
    fn max_deliveries(&self, sub: &Subscription, offset: u64, retry: &Retry) -> u32 {
        // Most messages are far from the limit, and need no lookup of their overrides.
        if retry.deliveries < sub.config.max_deliveries || !self.has_level(Level::Accounting) {
            return sub.config.max_deliveries;
        }
        policy::max_deliveries(&sub.config, self.overrides(sub, offset, retry).max_attempts)
    }

    /// Returns when a message is due again: after the delay that its settlement specified, otherwise after the backoff
    /// if it failed, and otherwise at once.
    fn due(
        &self,
        now: Timestamp,
        sub: &Subscription,
        offset: u64,
        retry: &Retry,
        ending: LeaseEnd,
    ) -> Timestamp {
        match ending {
            LeaseEnd::Failure {
                delay_ms: Some(delay_ms),
                ..
            }
            | LeaseEnd::Release {
                delay_ms: Some(delay_ms),
                ..
            }
            | LeaseEnd::Uncharged {
                delay_ms: Some(delay_ms),
                ..
            } => policy::due_after_delay(delay_ms, now),
            LeaseEnd::Uncharged { .. }
            | LeaseEnd::Release { .. }
            | LeaseEnd::Reject { .. }
            | LeaseEnd::Interrupted
            | LeaseEnd::Recall => now,
            LeaseEnd::Failure { .. } => {
                let attempt = FailedAttempt {
                    seed: self.options.seed,
                    subscription: sub.id,
                    offset,
                    failures: retry.failures,
                    initial_ms: self.overrides(sub, offset, retry).backoff_initial_ms,
                };
                policy::due_after_failure(&sub.config, attempt, now)
            }
        }
    }
}

fn settlement_kind(settlement: &Settlement) -> Option<SettlementKind> {
    match settlement {
        Settlement::Nack { .. } => Some(SettlementKind::Nack),
        Settlement::Reject { .. } => Some(SettlementKind::Reject),
        Settlement::Release { .. } => Some(SettlementKind::Release),
        Settlement::Extend => None,
    }
}

impl LeaseEnd {
    pub(super) const RELEASE: Self = Self::Release {
        delay_ms: None,
        suspect: false,
    };

    fn settlement_kind(self) -> SettlementKind {
        match self {
            Self::Failure { .. } => SettlementKind::Nack,
            Self::Reject { .. } => SettlementKind::Reject,
            Self::Release { .. } | Self::Interrupted | Self::Recall | Self::Uncharged { .. } => {
                SettlementKind::Release
            }
        }
    }

    pub(super) fn started_at(self) -> Option<Timestamp> {
        match self {
            Self::Failure { started_at, .. } | Self::Reject { started_at, .. } => started_at,
            Self::Release { .. } | Self::Interrupted | Self::Recall | Self::Uncharged { .. } => {
                None
            }
        }
    }
}

impl Retry {
    /// Records a failed attempt.
    fn fail(
        &mut self,
        at: RecordMeta,
        kind: FailureKind,
        code: u32,
        started_at: Option<Timestamp>,
        consumer: &Arc<str>,
        error: Arc<str>,
    ) {
        self.failures += 1 + u32::from(planted::is(Bug::AttemptCountedTwice));
        self.suspect = false;
        self.lost = kind == FailureKind::SessionLost;
        self.set_record_id(Some(at.record_id));
        let first = self.first_attempt_at().or(started_at);
        self.set_first_attempt_at(Some(first.unwrap_or(at.timestamp)));
        self.remember(Failure {
            at: at.timestamp,
            duration_ms: started_at.map_or(0, |start| at.timestamp.ms_since(start)),
            consumer: consumer.clone(),
            kind,
            code,
            error,
        });
    }
}

fn refusal(ordinal: u64, state: MessageState) -> Refusal {
    Refusal {
        ordinal,
        code: ErrorCode::LeaseLost,
        state,
    }
}
