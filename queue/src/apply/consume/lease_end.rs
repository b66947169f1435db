//! Decides what happens to a message when its lease ends without an ack: it is retried, or it becomes a dead letter.
//!
//! A [`LeaseEnd`] describes what has happened, and a [`Cost`] describes how that counts towards the
//! message's limits. Each is decided once.

use std::sync::Arc;

use millpond_protocol::control::{DeadReason, KEEP_CODE, RejectKind};
use millpond_protocol::error_text::compared_error;
use millpond_protocol::{Delivery, SubscriptionId, Timestamp};

use super::cost::Cost;
use crate::apply::legacy::lease_end::{
    legacy_keeps_by_reason, legacy_kept_error, legacy_never_suspects,
};
use crate::level::Level;
use crate::limits::SUSPECT_RELEASES;
use crate::planted::{self, Bug};
use crate::policy::{self, FailedAttempt};
use crate::queue::{Queue, RecordMeta};
use crate::record::{Excuse, FailureKind};
use crate::state::dirty;
use crate::state::subscription::Subscription;
use crate::state::subscription::lease::LeaseRun;
use crate::state::subscription::redelivery::{Failure, Retry, SettlementKind, Wait};
use crate::state::volatile::journal::{EndedAttempt, JournalEvent};
use crate::state::volatile::timers::Timer;
use crate::table::shared_text;

/// A lease that has ended and has been removed from the subscription's leases.
#[derive(Copy, Clone, Debug)]
pub(in crate::apply) struct EndedLease<'a> {
    pub sub: SubscriptionId,
    pub offset: u64,
    pub run: LeaseRun,
    pub consumer: &'a Arc<str>,
    /// Whether a settlement from the lease's own session ended it.
    pub settled: bool,
    /// The reason that a nack or reject gave, or the text for a lost worker.
    pub error: &'a str,
    /// The reason why this nack costs no attempt, if the pusher sent one.
    pub excuse: Option<Excuse>,
}

impl EndedLease<'_> {
    /// Describes the end of this lease for the journal. A failure is reported as a failure even if
    /// an outage waives its cost.
    fn event(&self, ending: LeaseEnd) -> JournalEvent {
        JournalEvent::Ended(EndedAttempt {
            session: self.run.session,
            delivery: Delivery(self.run.delivery),
            consumer: self.consumer.clone(),
            failure: ending.failure(),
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
        cause: ReleaseCause,
    },
    /// The worker was lost, perhaps because of another message. If that happens twice in a row, the
    /// message becomes a suspect.
    Interrupted,
    /// Taken back from a prefetch buffer; the delivery is not counted.
    Recall,
    /// The broker could not read the message; the delivery is not counted.
    SetAside {
        delay_ms: u64,
    },
    /// The pusher gave the message back, because it is slowing down the message's key or the
    /// endpoint responded with 410 Gone.
    Unsent,
    /// The push failed through no fault of the message, and the subscription has no circuit breaker
    /// to decide the cost.
    Deferred {
        delay_ms: Option<u64>,
    },
}

/// Why a message was released, which decides whether its delivery counts towards `max_deliveries`.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(in crate::apply) enum ReleaseCause {
    /// The delivery counts. Below `Level::Failures`, every release has this cause.
    Other,
    /// The worker could not run the job. The delivery counts.
    Misfit,
    /// The handler has succeeded, but a full topic refused its ack. The delivery does not count.
    FullTopic,
    /// The session was lost before it reported that the handler had started. The delivery normally
    /// does not count.
    ///
    /// A message that crashes its consumer immediately looks the same, however. Repeated losses
    /// therefore make the message a suspect, and a suspect's delivery does count. A suspect that is
    /// short of deliveries is the only one in its session.
    Unstarted,
}

impl LeaseEnd {
    pub(in crate::apply) const RELEASE: Self =
        Self::Release { delay_ms: None, suspect: false, cause: ReleaseCause::Other };

    fn settlement_kind(self) -> SettlementKind {
        match self {
            Self::Failure { .. } | Self::Unsent | Self::Deferred { .. } => SettlementKind::Nack,
            Self::Reject { .. } => SettlementKind::Reject,
            Self::Release { .. } | Self::Interrupted | Self::Recall | Self::SetAside { .. } => {
                SettlementKind::Release
            }
        }
    }

    /// Returns the kind and the code of a failure or a rejection.
    fn failure(self) -> Option<(FailureKind, u32)> {
        match self {
            Self::Failure { kind, code, .. } => Some((kind, code)),
            Self::Reject { code, .. } => Some((FailureKind::Reject, code)),
            _ => None,
        }
    }

    /// Returns the delay that its settlement has asked for.
    pub(super) fn delay_ms(self) -> Option<u64> {
        match self {
            Self::Failure { delay_ms, .. }
            | Self::Release { delay_ms, .. }
            | Self::Deferred { delay_ms } => delay_ms,
            Self::SetAside { delay_ms } => Some(delay_ms),
            _ => None,
        }
    }

    pub(super) fn started_at(self) -> Option<Timestamp> {
        match self {
            Self::Failure { started_at, .. } | Self::Reject { started_at, .. } => started_at,
            _ => None,
        }
    }

    /// Returns the reason why the message now waits. Returns `None` if this ending reveals nothing
    /// about the message, in which case it keeps its previous reason.
    fn wait(self, cost: &Cost, is_settled: bool, before: Wait) -> Option<Wait> {
        match (self, cost) {
            (_, Cost::Attempt) => Some(Wait::Backoff),
            (Self::Failure { .. } | Self::Deferred { .. }, _) => Some(Wait::Outage),
            (Self::SetAside { .. }, _) => Some(Wait::Released),
            (Self::Release { cause, .. }, _) if is_settled => Some(match cause {
                ReleaseCause::Misfit => before.after_misfit(self.delay_ms().unwrap_or(0)),
                _ => Wait::Released,
            }),
            _ => None,
        }
    }
}

impl Queue {
    /// Removes the lease of one message and ends it with `end_lease`.
    pub(in crate::apply) fn cut_and_end(
        &mut self,
        at: RecordMeta,
        sub_id: SubscriptionId,
        offset: u64,
        ending: LeaseEnd,
        settled: bool,
    ) {
        self.cut_and_end_with(at, sub_id, offset, ending, settled, "");
    }

    /// Like `cut_and_end`, with the text of a failure.
    pub(super) fn cut_and_end_with(
        &mut self,
        at: RecordMeta,
        sub_id: SubscriptionId,
        offset: u64,
        ending: LeaseEnd,
        settled: bool,
        error: &str,
    ) {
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
        let consumer = match (&self.applying.acting_consumer, sub.leases.taker_of(&run)) {
            (None, Some(taker)) => Some(Arc::from(taker)),
            _ => self.consumer_name(run.session),
        };
        let mut ended = EndedLease {
            sub: sub_id,
            offset,
            run,
            consumer: &consumer.unwrap_or_default(),
            settled,
            error,
            excuse: None,
        };
        let ending = self.read_excuse(&mut ended, ending, at.timestamp);
        self.end_lease(at, ended, ending);
    }

    /// Schedules a message for redelivery or dead-letters it, after its lease has ended without an ack.
    pub(super) fn end_lease(&mut self, at: RecordMeta, ended: EndedLease<'_>, ending: LeaseEnd) {
        let offset = ended.offset;
        let now = at.timestamp;
        self.add_to_journal(ended.sub, offset..offset + 1, |_| ended.event(ending));
        self.restart_idle_time(ended.sub);
        let cost = self.cost_of(&ended, ending, now);
        let Some(sub) = self.subscriptions.get_mut(&ended.sub) else {
            return;
        };
        if ending.failure().is_some() {
            sub.tally.note_attempts(&ended.run, 1, now);
        }
        let first = || Box::new(Retry::first(ended.run.session, ended.run.delivery));
        let mut retry = sub.retries.take(offset).unwrap_or_else(first);
        self.pins.unpin_record(retry.record_id());
        if planted::is(Bug::ReleaseLost) && matches!(ending, LeaseEnd::Release { .. }) {
            return;
        }
        self.charge(at, &ended, ending, &cost, &mut retry);

        let sub = &self.subscriptions[&ended.sub];
        match self.dead_letter_reason(now, sub, offset, &retry, ending, &cost) {
            Some(reason) => {
                if self.drop_if_expired(ended.sub, offset, reason) {
                    self.record_attempts(ended.sub, offset, &retry)
                } else {
                    self.dead_letter_message(at, ended.sub, offset, *retry, reason)
                }
            }
            None => {
                let due = self.due(now, sub, offset, &retry, ending, &cost);
                self.redeliver_at(due, &ended, retry, now);
            }
        }
    }

    /// Enters the end of a lease and its cost in the message's retry entry, and in the counters.
    fn charge(
        &mut self,
        at: RecordMeta,
        ended: &EndedLease<'_>,
        ending: LeaseEnd,
        cost: &Cost,
        retry: &mut Retry,
    ) {
        // A restored lease did not count as a new delivery, so there is no delivery to subtract.
        if matches!(cost, Cost::Nothing | Cost::Waived { .. }) && !retry.is_restored() {
            retry.deliveries = retry.deliveries.saturating_sub(1);
        }
        retry.settled = ended.settled.then_some(ending.settlement_kind());
        retry.was_interrupted &= !ended.settled;
        let was_seen =
            !matches!(ending, LeaseEnd::Recall | LeaseEnd::SetAside { .. } | LeaseEnd::Unsent);
        let taken_at = ended.run.logged_start().filter(|_| was_seen);
        let started_at = (ending.started_at()).filter(|_| matches!(cost, Cost::Attempt));
        retry.set_first_attempt_at(retry.first_attempt_at().or(started_at).or(taken_at));
        if self.has_level(Level::Failures)
            && let Some(wait) = ending.wait(cost, ended.settled, retry.wait())
        {
            retry.set_wait(wait);
        }

        match (ending, cost) {
            (LeaseEnd::Release { .. }, Cost::Waived { .. }) => {}
            (_, Cost::Waived { summary, .. }) => {
                if let Some(summary) = summary {
                    retry.set_outage(Box::new(summary.clone()));
                }
                // Like any other failure, this shows that the message does not crash its consumer.
                // If it remained a suspect, it would be delivered in isolation, and so be chosen
                // for every probe.
                retry.suspect = false;
                retry.lost = false;
            }
            (LeaseEnd::Failure { .. } | LeaseEnd::Reject { .. }, _) => {
                self.charge_attempt(at, ended, ending, retry);
            }
            (LeaseEnd::Release { suspect, cause, .. }, _) => {
                retry.releases += 1;
                retry.suspect = suspect
                    || (retry.suspect && !ended.settled)
                    || (cause == ReleaseCause::Unstarted && retry.releases >= SUSPECT_RELEASES);
                self.stats.counters.released += 1;
            }
            (LeaseEnd::Interrupted, _) => {
                retry.releases += 1;
                retry.suspect |= std::mem::replace(&mut retry.was_interrupted, true);
                self.stats.counters.released += 1;
            }
            (
                LeaseEnd::Recall
                | LeaseEnd::SetAside { .. }
                | LeaseEnd::Unsent
                | LeaseEnd::Deferred { .. },
                _,
            ) => {}
        }
    }

    /// Adds a failure or a rejection to the message's history.
    fn charge_attempt(
        &mut self,
        at: RecordMeta,
        ended: &EndedLease<'_>,
        ending: LeaseEnd,
        retry: &mut Retry,
    ) {
        let level = self.rule_level();
        let sub = self.subscriptions.get_mut(&ended.sub);
        let Some((sub, (kind, code))) = sub.zip(ending.failure()) else {
            return;
        };
        let is_suspect = match kind {
            // A timed lease runs out when its worker has crashed, and any of the worker's messages may be the cause.
            FailureKind::ProcessingTimeout => ended.run.term.is_some(),
            FailureKind::SessionLost => retry.suspect,
            FailureKind::Nack | FailureKind::Reject => false,
        };
        retry.suspect = is_suspect && !legacy_never_suspects(level, kind);
        let error = legacy_kept_error(level, ended.error);
        let error = shared_text(error.unwrap_or_else(|| compared_error(ended.error)));
        retry.fail(at, kind, code, ending.started_at(), ended.consumer, error);
        if kind != FailureKind::Reject || !sub.keeps_dead_letter(code, ended.error, level) {
            self.stats.counters.failed(kind, code);
            sub.counters.failed += 1;
        }
    }

    /// Schedules a message's redelivery, and pins the record that holds its failure history.
    fn redeliver_at(
        &mut self,
        due: Timestamp,
        ended: &EndedLease<'_>,
        mut retry: Box<Retry>,
        now: Timestamp,
    ) {
        let id = ended.sub;
        let offset = ended.offset;
        let max_attempts = self.max_attempts(&self.subscriptions[&id], offset, &retry);
        retry.set_due(Some(due));
        self.stats.journal.note_due(id, offset, due);
        self.pins.pin_record(retry.record_id());
        if due > now {
            self.scheduler.timers.arm(Timer::Subscription(id), due);
        }
        if let Some(sub) = self.subscriptions.get_mut(&id) {
            sub.schedule_retry(offset, retry, max_attempts, now);
        }
        self.requeue_redriven(id, offset);
        self.note_sibling_waiting(id, offset);
        self.wake(id);
    }

    /// Returns why a message whose lease has ended must be dead-lettered, or `None` if it is to be redelivered.
    fn dead_letter_reason(
        &self,
        now: Timestamp,
        sub: &Subscription,
        offset: u64,
        retry: &Retry,
        ending: LeaseEnd,
        cost: &Cost,
    ) -> Option<DeadReason> {
        if let LeaseEnd::Reject { kind, .. } = ending {
            return Some(policy::reason_of_reject(kind));
        }
        let failed = matches!(cost, Cost::Attempt);
        let more = u32::from(planted::is(Bug::OneAttemptMore));
        if failed && retry.failures >= self.max_attempts(sub, offset, retry) + more {
            return Some(DeadReason::MaxAttempts);
        }
        if matches!(cost, Cost::Attempt | Cost::Delivery)
            && retry.deliveries >= self.max_deliveries(sub, offset, retry)
            && !sub.is_within_outage_max(offset, retry, now)
        {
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
        cost: &Cost,
    ) -> Timestamp {
        let delay_ms = match cost {
            Cost::Waived { delay_ms, .. } => *delay_ms,
            _ => ending.delay_ms(),
        };
        match (delay_ms, cost) {
            (Some(delay_ms), _) => policy::due_after_delay(delay_ms, now),
            (None, Cost::Attempt) => {
                self.due_after_failures(now, sub, offset, retry, retry.failures)
            }
            (None, _) => now,
        }
    }

    /// Returns the end of a message's backoff after this many failures.
    pub(super) fn due_after_failures(
        &self,
        now: Timestamp,
        sub: &Subscription,
        offset: u64,
        retry: &Retry,
        failures: u32,
    ) -> Timestamp {
        let attempt = FailedAttempt {
            seed: self.options.seed,
            subscription: sub.id,
            offset,
            failures,
            initial_ms: self.overrides(sub, offset, retry).backoff_initial_ms,
        };
        match sub.task(offset) {
            Some(task) => {
                let stated = task.policy.as_ref().and_then(|it| it.backoff_ms());
                policy::due_after_failure_of_task(&sub.config, stated, attempt, now)
            }
            None => policy::due_after_failure(&sub.config, attempt, self.rule_level(), now),
        }
    }
}

impl Subscription {
    /// Returns whether a rejection only serves to keep a dead letter that this subscription has
    /// handled. Such a rejection counts as a success.
    pub(in crate::apply) fn keeps_dead_letter(
        &self,
        code: u32,
        reason: &str,
        level: Level,
    ) -> bool {
        self.dead_topic.is_none()
            && legacy_keeps_by_reason(level, reason).unwrap_or(code == KEEP_CODE)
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
