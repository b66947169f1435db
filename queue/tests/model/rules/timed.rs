//! The model's rules for timed leases: takes, every kind of settlement including late ones, and timeouts.

use millpond_protocol::control::{LeaseName, Outcome as SettleOutcome};
use millpond_protocol::{ErrorCode, SubscriptionId, Timestamp};
use millpond_queue::{
    Applied, FailureKind, LeaseKind, LoggedSettlement, Refusal, SESSION_GRACE_MS,
    SettleTakenRecord, TakeRecord, TakenMessage, TimedOutRecord,
};

use crate::coverage::Rule;
use crate::rules::apply::{Observed, reasons};
use crate::rules::settle::{Settled, names};
use crate::state::*;

/// The longest time from a take to the end of its lease.
pub const TERM_MS_MAX: u64 = 12 * 3_600_000;

/// The reach of a visibility timeout's receipt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reach {
    /// Its own lease is current.
    Current,
    /// A later visibility timeout hides the message.
    Later,
    Waiting,
    /// The message waits, but a session or a native take had it last.
    WaitingAfterOther,
    Finished,
    Nothing,
}

impl Model {
    pub fn take(&mut self, take: &TakeRecord, applied: &Observed<'_>) {
        let id = take.subscription;
        if !applied.accepted(&self.unknown_sub(id)) {
            return;
        }
        let Applied::Taken(taken) = applied.outcome else {
            panic!("a take must return its messages: {:?}", applied.outcome);
        };
        let mut taken = taken.iter().peekable();
        for lease in names(&take.ranges) {
            let message = taken.next_if(|message| message.lease == lease);
            let may_be_leased = !self.is_barred(id, &take.ranges, lease, applied.stamp)
                && self.may_be_leased(id, lease, applied.stamp, message.is_none());
            assert_eq!(message.is_some(), may_be_leased, "{lease:?} of {take:?}");
            let Some(message) = message else {
                self.reached.insert(Rule::TakeOvertaken);
                continue;
            };
            self.grant_lease(id, take.kind.holder(), lease, applied.stamp);
            let item = self.item(id, lease.offset.0);
            item.first_taken.get_or_insert(applied.stamp);
            item.term = Term {
                taken_at: applied.stamp,
                deadline: applied.stamp.plus_ms(take.lease_ms),
                lease_ms: take.lease_ms,
                is_batch: names(&take.ranges).len() > 1,
                restarted_at: None,
            };
            self.check_taken(id, message, applied.stamp);
        }
        assert_eq!(taken.next(), None, "taken, but not in {take:?}");
    }

    /// Checks the counts of a taken message. A dead letter goes on counting from the subscription in which it failed.
    fn check_taken(&mut self, id: SubscriptionId, taken: &TakenMessage, now: Timestamp) {
        let sub = &self.subs[&id];
        let offset = taken.lease.offset.0;
        let item = &sub.items[offset as usize];
        let letter = self.message(sub, offset).letter.as_ref();
        let lives: Vec<_> = letter.iter().map(|l| &l.item).chain([item]).collect();
        let receives: u32 = lives.iter().map(|item| item.receives()).sum();
        assert_eq!(
            (taken.attempt, taken.receives),
            (item.failures + 1, receives),
            "{taken:?}: {lives:?}"
        );
        assert!(taken.first_received_at <= now, "{taken:?}");
        // The first receive is left open if it went to a session, or its lease was revoked.
        let mut leases = lives.iter().flat_map(|item| &item.leases);
        if leases.all(|past| past.kind().is_some() && past.ending != Some(Ending::Revoked)) {
            let first = lives.iter().find_map(|item| item.first_taken);
            assert_eq!(Some(taken.first_received_at), first, "{lives:?}");
        }
        if letter.is_some() {
            self.reached.insert(Rule::DeadLetterTaken);
        }
    }

    pub fn settle_taken(&mut self, record: &SettleTakenRecord, applied: &Observed<'_>) {
        let id = record.subscription;
        let sub = self.subs.get(&id);
        if !applied.accepted(&reasons(&[
            (sub.is_none(), ErrorCode::UnknownSubscription),
            (sub.is_some_and(|sub| !sub.is_queue()), ErrorCode::WrongMode),
        ])) {
            return;
        }
        let Applied::Settled { count, refused } = applied.outcome else {
            panic!("expected a Settled outcome: {:?}", applied.outcome);
        };
        assert_eq!(*count, record.items.len() as u64);
        let mut refused = refused.iter().peekable();
        for (ordinal, item) in (0..).zip(&record.items) {
            let refusal = refused.next_if(|refusal| refusal.ordinal == ordinal);
            let lease = item.lease;
            let settlement = &item.settlement;
            let result = match *settlement {
                LoggedSettlement::Extend { lease_ms } => {
                    self.extend_taken(id, lease, lease_ms, applied)
                }
                LoggedSettlement::Delete => self.delete(id, lease, refusal, applied),
                LoggedSettlement::Hide { ms } => self.hide(id, lease, ms, refusal, applied),
                LoggedSettlement::GiveBack => self.give_back(id, lease, applied),
                LoggedSettlement::SetAside { delay_ms } => {
                    self.set_aside(id, lease, delay_ms, applied)
                }
                // The others follow the same rules as a session's settlements.
                _ => {
                    let holder = LeaseKind::Native.holder();
                    let outcome = outcome_of(settlement);
                    if self.holds(id, holder, lease) {
                        self.reached.insert(Rule::NativeSettled);
                    }
                    self.settle_one(
                        id,
                        holder,
                        Settled {
                            lease,
                            was_started: item.taken_at.is_some(),
                            settlement: outcome.as_ref(),
                        },
                        refusal,
                        applied,
                    );
                    continue;
                }
            };
            let known = self.subs[&id].items.get(lease.offset.0 as usize);
            let code = refusal.map(|refusal| refusal.code);
            assert_eq!(code, result.err(), "{item:?}: {known:?}");
            if let Some(refusal) =
                refusal.filter(|_| known.is_some() && code == Some(ErrorCode::LeaseLost))
            {
                self.check_state(id, lease.offset.0, refusal.state, applied.stamp);
            }
        }
        assert_eq!(refused.next(), None, "a refusal matches no settlement");
    }

    fn extend_taken(
        &mut self,
        id: SubscriptionId,
        lease: LeaseName,
        lease_ms: Option<u64>,
        applied: &Observed<'_>,
    ) -> Result<(), ErrorCode> {
        if !self.holds(id, LeaseKind::Native.holder(), lease) {
            return Err(ErrorCode::LeaseLost);
        }
        self.reached.insert(Rule::Extended);
        let term = self.item(id, lease.offset.0).term;
        let mut deadline = applied.stamp.plus_ms(lease_ms.unwrap_or(term.lease_ms));
        if lease_ms.is_none() {
            // A renewal never shortens the lease, and is refused only if it can add nothing.
            let latest = term.taken_at.plus_ms(TERM_MS_MAX);
            deadline = deadline.max(term.deadline);
            if term.deadline < latest {
                deadline = deadline.min(latest);
            }
        }
        self.set_deadline(id, lease, deadline)
    }

    fn set_deadline(
        &mut self,
        id: SubscriptionId,
        lease: LeaseName,
        deadline: Timestamp,
    ) -> Result<(), ErrorCode> {
        let term = &mut self.item(id, lease.offset.0).term;
        if deadline > term.taken_at.plus_ms(TERM_MS_MAX) {
            self.reached.insert(Rule::TooLong);
            return Err(ErrorCode::InvalidPolicy);
        }
        term.deadline = deadline;
        Ok(())
    }

    fn delete(
        &mut self,
        id: SubscriptionId,
        lease: LeaseName,
        refusal: Option<&Refusal>,
        applied: &Observed<'_>,
    ) -> Result<(), ErrorCode> {
        let reach = self.reach(id, lease, refusal);
        self.reached.insert(match reach {
            Reach::Current => Rule::DeleteCurrent,
            Reach::Later => Rule::DeleteLater,
            Reach::Waiting | Reach::WaitingAfterOther => Rule::DeleteWaiting,
            Reach::Finished => Rule::DeleteFinished,
            Reach::Nothing => Rule::DeleteRefused,
        });
        match reach {
            Reach::Nothing => return Err(ErrorCode::LeaseLost),
            Reach::Finished => return Ok(()),
            _ => {}
        }
        let item = self.item(id, lease.offset.0);
        // A restored lease was no new delivery.
        let held = item.lease().filter(|_| !item.is_restored);
        let held = held.map(|(_, delivery)| name(lease.offset.0, delivery));
        item.end(Some(Ending::Ack));
        item.state = State::Acked;
        self.counts.acked += 1;
        self.note_ack(id, lease.offset.0, held, applied);
        Ok(())
    }

    fn hide(
        &mut self,
        id: SubscriptionId,
        lease: LeaseName,
        ms: u64,
        refusal: Option<&Refusal>,
        applied: &Observed<'_>,
    ) -> Result<(), ErrorCode> {
        let offset = lease.offset.0;
        let now = applied.stamp;
        let deadline = now.plus_ms(ms);
        match self.reach(id, lease, refusal) {
            Reach::Current if ms == 0 => {
                self.reached.insert(Rule::HideZero);
                self.item(id, offset).end(Some(Ending::Release));
                self.settle_release(id, offset, true, None, applied);
                Ok(())
            }
            Reach::Current => {
                self.reached.insert(Rule::HideCurrent);
                self.set_deadline(id, lease, deadline)
            }
            Reach::Later => {
                self.reached.insert(Rule::HideLater);
                let current = self.item(id, offset).term.deadline;
                self.set_deadline(id, lease, deadline.max(current))
            }
            Reach::Waiting if ms > TERM_MS_MAX => Err(ErrorCode::InvalidPolicy),
            Reach::Waiting if ms == 0 => Ok(()),
            Reach::Waiting => {
                self.reached.insert(Rule::HideWaiting);
                let item = self.item(id, offset);
                let last = *item.leases.last().unwrap();
                item.end(None);
                item.is_restored = true;
                item.state =
                    State::Leased { session: last.session, delivery: last.delivery, at: now };
                item.term = Term { taken_at: now, deadline, ..Term::default() };
                Ok(())
            }
            Reach::WaitingAfterOther | Reach::Finished | Reach::Nothing => {
                self.reached.insert(Rule::HideRefused);
                Err(ErrorCode::LeaseLost)
            }
        }
    }

    /// Returns the row of the table of late receipts that applies. Where the table leaves that open, follows the core.
    fn reach(&self, id: SubscriptionId, lease: LeaseName, refusal: Option<&Refusal>) -> Reach {
        let item = self.subs[&id].items.get(lease.offset.0 as usize);
        let Some(item) = item.filter(|item| !item.is_finished()) else {
            return Reach::Finished;
        };
        let since_seek = &item.leases[item.leases_before_seek..];
        let named = |past: &PastLease| past.delivery == lease.delivery;
        let Some(at) = since_seek.iter().position(named) else {
            return Reach::Nothing;
        };
        // No client holds a receipt that was given back, and a redrive starts the message's life anew.
        if item.receives() == 0 && item.leases_at_spared_take <= item.leases_before_redrive {
            return Reach::Nothing;
        }
        let is_visibility = |past: &PastLease| past.kind() == Some(LeaseKind::Visibility);
        // After a seek, an earlier receipt counts only if the message's history has it, which omits uncounted deliveries.
        let may_be_uncounted = since_seek[at].ending == Some(Ending::Taken)
            || item.leases_before_seek + at < item.leases_at_spared_take;
        let is_forgotten =
            self.subs[&id].was_moved && at + 1 < since_seek.len() && may_be_uncounted;
        let is_open = !is_visibility(&since_seek[at])
            || is_forgotten
            || item.leases_before_seek + at < item.leases_before_redrive;
        if is_open && refusal.is_some_and(|refusal| refusal.code == ErrorCode::LeaseLost) {
            return Reach::Nothing;
        }
        let last = since_seek.last().unwrap();
        match (item.lease().is_some(), is_visibility(last)) {
            (true, true) if named(last) => Reach::Current,
            (true, true) => Reach::Later,
            (true, false) => Reach::Nothing,
            (false, true) => Reach::Waiting,
            (false, false) => Reach::WaitingAfterOther,
        }
    }

    fn give_back(
        &mut self,
        id: SubscriptionId,
        lease: LeaseName,
        applied: &Observed<'_>,
    ) -> Result<(), ErrorCode> {
        if self.timed_lease(id, lease).is_some() {
            self.reached.insert(Rule::GivenBack);
            let item = self.item(id, lease.offset.0);
            item.first_taken.take_if(|at| *at == item.term.taken_at);
            item.end(Some(Ending::Taken));
            self.recall(id, lease.offset.0, applied);
        }
        Ok(())
    }

    /// Gives a message back, and makes it wait.
    fn set_aside(
        &mut self,
        id: SubscriptionId,
        lease: LeaseName,
        delay_ms: u64,
        applied: &Observed<'_>,
    ) -> Result<(), ErrorCode> {
        let is_current = self.timed_lease(id, lease).is_some();
        self.give_back(id, lease, applied)?;
        if is_current && matches!(self.item(id, lease.offset.0).state, State::Ready) {
            let due = applied.stamp.plus_ms(delay_ms);
            self.item(id, lease.offset.0).state = State::Scheduled { from: due, to: due };
        }
        Ok(())
    }

    /// Ends the named leases, except those that were settled or extended since the record was proposed.
    pub fn time_out(&mut self, record: &TimedOutRecord, applied: &Observed<'_>) {
        let id = record.subscription;
        if !applied.accepted(&self.unknown_sub(id)) {
            return;
        }
        let failed = record.failed.iter().map(|item| (item.lease, true));
        let released = record.released.iter().map(|lease| (*lease, false));
        for (lease, is_charged) in failed.chain(released) {
            let Some((_, term)) = self.timed_lease(id, lease) else {
                continue;
            };
            if term.deadline > applied.stamp {
                self.reached.insert(Rule::TimeoutOvertaken);
                continue;
            }
            let offset = lease.offset.0;
            self.item(id, offset).end(Some(Ending::Taken));
            if !is_charged {
                self.release(id, offset, None, applied);
                continue;
            }
            let failures = self.item(id, offset).failures;
            let is_last = failures + 1 >= self.max_attempts(&self.subs[&id], offset);
            let is_excused = is_last && term.is_batch;
            if is_excused {
                self.count_release(id, offset, None, applied)
            } else {
                self.fail(id, offset, FailureKind::ProcessingTimeout, 0, None, applied)
            }
            let item = self.item(id, offset);
            if is_excused || item.failures > failures {
                item.is_suspect = true;
            }
        }
    }

    /// Returns the kind and the term of this lease, if it is a current timed lease.
    pub fn timed_lease(&self, id: SubscriptionId, lease: LeaseName) -> Option<(LeaseKind, Term)> {
        let item = self.subs.get(&id)?.items.get(lease.offset.0 as usize)?;
        let (holder, delivery) = item.lease()?;
        let kind = LeaseKind::of(holder)?;
        (delivery == lease.delivery).then_some((kind, item.term))
    }
}

impl Sub {
    /// Returns the deadlines of the current timed leases.
    pub fn deadlines(&self) -> impl Iterator<Item = Timestamp> {
        let is_timed = |item: &&Item| item.lease().is_some_and(|it| LeaseKind::of(it.0).is_some());
        self.items.iter().filter(is_timed).map(|item| item.term.runs_out_at())
    }
}

impl Term {
    /// Returns the deadline, which is not within the grace period after a restart.
    pub fn runs_out_at(self) -> Timestamp {
        match self.restarted_at {
            Some(at) => self.deadline.max(at.plus_ms(SESSION_GRACE_MS)),
            None => self.deadline,
        }
    }
}

/// Returns a native settlement as a session would send it, or `None` for an ack.
fn outcome_of(settlement: &LoggedSettlement) -> Option<SettleOutcome> {
    match settlement.clone() {
        LoggedSettlement::Ack => None,
        LoggedSettlement::Nack { delay_ms, code, reason } => {
            Some(SettleOutcome::Nack { delay_ms, code, reason })
        }
        LoggedSettlement::Reject { kind, code, reason } => {
            Some(SettleOutcome::Reject { kind, code, reason })
        }
        LoggedSettlement::Release { delay_ms } => Some(SettleOutcome::Release { delay_ms }),
        other => panic!("a session cannot send {other:?}"),
    }
}
