//! The oracle's rules for timed leases. It checks I12, and I5 to I7 for messages that were taken.
//!
//! A take whose response was lost in a crash may still have leased messages. Such leases show only as gaps in the
//! delivery numbers, and a check that depends on them allows for every way in which they could have ended.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use millpond_protocol::policy::OnLimit;

use super::{Ack, Consumed, SubState};
use crate::history::{Delivery, Event, Receipt, ReceiptUse, SubNo, SubRules, Take};
use crate::oracle::Invariant::{I1, I5, I6, I7, I12};
use crate::oracle::Violations;

/// The batches of receipts that await a response, by ID.
pub type PendingReceipts = BTreeMap<u64, ReceiptBatch>;

#[derive(Debug)]
pub struct ReceiptBatch {
    sub: SubNo,
    items: Vec<Receipt>,
    at: u64,
    event: usize,
}

/// The latest acknowledged timed lease of a message.
#[derive(Debug)]
pub struct TimedLease {
    delivery: Delivery,
    receives: u32,
    is_visibility: bool,
    /// The earliest possible deadline, before any of `uses`.
    deadline: u64,
    event: usize,
    process: u64,
    /// The settlements sent for it and not refused, in order. Any unconfirmed one may have taken effect.
    uses: Vec<SentUse>,
    /// Backpressure has refused its ack.
    is_ack_blocked: bool,
}

#[derive(Copy, Clone, Debug)]
struct SentUse {
    /// The batch ID and the index within the batch.
    id: (u64, usize),
    how: ReceiptUse,
    at: u64,
    is_confirmed: bool,
}

impl SentUse {
    /// Returns the deadline that this settlement sets, if it moves the deadline.
    fn deadline(&self) -> Option<u64> {
        match self.how {
            ReceiptUse::Extend { ms } | ReceiptUse::Hide { ms } => Some(self.at + ms * 1_000),
            _ => None,
        }
    }

    /// Returns when the message is due again, if this settlement ends the lease without finishing the message.
    fn due(&self, backoff_us: u64) -> Option<u64> {
        let wait_us = match self.how {
            ReceiptUse::Nack { delay_ms } => delay_ms.map_or(backoff_us, |ms| ms * 1_000),
            ReceiptUse::Release { delay_ms } => delay_ms.unwrap_or(0) * 1_000,
            ReceiptUse::GiveBack => 0,
            _ => return None,
        };
        Some(self.at + wait_us)
    }
}

impl TimedLease {
    /// Returns the last acknowledged deadline, or an earlier one that a later settlement may have set.
    fn earliest_deadline(&self) -> u64 {
        let step = |deadline: u64, sent: &SentUse| match sent.deadline() {
            Some(new) if sent.is_confirmed => new,
            new => deadline.min(new.unwrap_or(u64::MAX)),
        };
        self.uses.iter().fold(self.deadline, step)
    }

    /// Returns whether a matching settlement was sent, and whether one was confirmed.
    fn was(&self, matches: impl Fn(ReceiptUse) -> bool) -> (bool, bool) {
        let mut sent = self.uses.iter().filter(|sent| matches(sent.how)).peekable();
        (sent.peek().is_some(), sent.any(|sent| sent.is_confirmed))
    }

    fn was_nacked(&self) -> (bool, bool) {
        self.was(|how| matches!(how, ReceiptUse::Nack { .. }))
    }

    fn was_released(&self) -> (bool, bool) {
        self.was(|how| matches!(how, ReceiptUse::Release { .. }))
    }

    /// Returns whether it may have been released after backpressure had refused its ack. That delivery is not counted.
    fn may_be_released_for_room(&self, process: u64) -> bool {
        let (has_sent_ack, _) = self.was(|how| how == ReceiptUse::Ack);
        let may_lack_response = has_sent_ack && self.process != process;
        let (may_be_released, _) = self.was_released();
        may_be_released && (self.is_ack_blocked || may_lack_response)
    }

    /// Returns the number of failures that the end of this lease may have added.
    fn failures(&self, process: u64, rules: &SubRules) -> RangeInclusive<u32> {
        let (may_be_released, is_released) = self.was_released();
        let (may_be_given_back, _) = self.was(|how| how == ReceiptUse::GiveBack);
        if self.is_visibility || is_released {
            return 0..=0;
        }
        // A timeout is a failure, unless it spans a restart or ends the last attempt of a message in a batch. A client
        // cannot rule out a batch, because other records may have taken the rest of it away.
        let is_last = self.delivery.attempt == rules.max_attempts;
        let may_be_free =
            may_be_released || may_be_given_back || self.process != process || is_last;
        u32::from(self.was_nacked().1 || !may_be_free)..=1
    }

    /// Checks that the next delivery is not early. `due_changed` is the last event that may have cut a wait short.
    fn check_end(
        &self,
        now: usize,
        rules: &SubRules,
        due_changed: Option<usize>,
        new: Delivery,
        violations: &mut Violations,
    ) {
        let backoff_us = rules.least_wait_us(self.delivery.attempt);
        let is_cut_short = due_changed > Some(self.event);
        let dues = self.uses.iter().filter_map(|sent| {
            let due = sent.due(backoff_us)?;
            Some(if is_cut_short { sent.at } else { due })
        });
        let due = dues.min().unwrap_or(u64::MAX);
        let (earliest, invariant) = if self.was_nacked().1 || self.was_released().1 {
            (due, I5)
        } else {
            (due.min(self.earliest_deadline()), I12)
        };
        violations.check(new.at >= earliest, invariant, || {
            format!("event {now}: {new:?} comes before {earliest}, despite {self:?}")
        });
        violations.check(new.delivery > self.delivery.delivery, I12, || {
            format!("event {now}: {new:?} reuses the number of the acknowledged {self:?}")
        });
        let (_, is_rejected) = self.was(|how| how == ReceiptUse::Reject);
        violations.check(!is_rejected, I6, || {
            format!("event {now}: rejected and delivered again: {self:?}, {new:?}")
        });
    }
}

impl Consumed {
    pub(super) fn observe_timed(&mut self, now: usize, event: &Event, violations: &mut Violations) {
        match event {
            Event::TakeAsked { sub } => self.subs[*sub].has_takes = true,
            Event::Taken(take) => {
                for (new, receives) in &take.messages {
                    self.taken(now, take, *new, *receives, violations);
                }
            }
            Event::TookNothing { until, at } => {
                violations.check(until.is_none_or(|until| until <= *at), I12, || {
                    format!("event {now}: a take that waits until {until:?} ended at {at}")
                });
            }
            Event::ReceiptsSent { id, sub, items, at } => {
                for (index, item) in items.iter().enumerate() {
                    self.subs[*sub].receipt_sent(now, (*id, index), *item, *at);
                }
                let batch = ReceiptBatch { sub: *sub, items: items.clone(), at: *at, event: now };
                self.receipts.insert(*id, batch);
            }
            Event::ReceiptsSettled { id, refused, at } => {
                let Some(batch) = self.receipts.remove(id) else {
                    return;
                };
                let sub = &mut self.subs[batch.sub];
                for index in 0..batch.items.len() {
                    if refused.contains(&index) {
                        sub.receipt_refused(now, (*id, index), &batch, *at, violations)
                    } else {
                        sub.receipt_accepted((*id, index), &batch, *at)
                    }
                }
            }
            Event::AckBlocked { id } => {
                if let Some(batch) = self.receipts.remove(id) {
                    self.subs[batch.sub].ack_blocked(*id, &batch);
                }
            }
            _ => {}
        }
    }

    fn taken(
        &mut self,
        now: usize,
        take: &Take,
        new: Delivery,
        receives: u32,
        violations: &mut Violations,
    ) {
        let process = self.process;
        let sub = &mut self.subs[new.sub];
        violations.check(new.digest.is_some() && !sub.is_paused, I1, || {
            format!("event {now}: taken without a body or while paused: {new:?}")
        });
        sub.check_not_banned(now, new, violations);
        let rules = &sub.rules;
        let is_in_limit = new.attempt <= rules.max_attempts && receives <= rules.max_deliveries;
        let is_possible = new.attempt <= receives && receives <= new.delivery;
        violations.check(is_in_limit && is_possible, I6, || {
            format!("event {now}: receive {receives} is impossible for {new:?}")
        });
        if let Some(before) = sub.end_timed_lease(now, process, new, violations) {
            let unseen = new.delivery.saturating_sub(before.delivery.delivery + 1);
            let (may_be_given_back, _) = before.was(|how| how == ReceiptUse::GiveBack);
            let may_have_waited = before.may_be_released_for_room(process);
            let least = before.receives + u32::from(!may_be_given_back && !may_have_waited);
            let is_counted = (least..=before.receives + 1 + unseen).contains(&receives);
            violations.check(is_counted, I6, || {
                format!("event {now}: {new:?} is receive {receives} after {before:?}")
            });
        }
        let last_admin = sub.last_admin;
        let exclusivity = sub.exclusivity;
        let message = sub.messages.entry(new.offset).or_default();
        violations.check(message.ack != Ack::Done, I7, || {
            format!("event {now}: acknowledged and taken again: {new:?}")
        });
        if let Some(last) = message.last.take() {
            let is_held = last.process == process
                && last_admin < Some(last.event)
                && last.settlements.is_empty()
                && last.holds(&self.left);
            violations.check(!is_held, exclusivity, || {
                format!("event {now}: taken while a session holds it: {last:?}, {new:?}")
            });
        }
        message.deliveries += 1;
        message.may_be_overtaken = false;
        message.timed = Some(TimedLease {
            delivery: new,
            receives,
            is_visibility: take.is_visibility,
            deadline: take.deadline,
            event: now,
            process,
            uses: Vec::new(),
            is_ack_blocked: false,
        });
    }
}

impl SubState {
    /// Checks any delivery against the message's last timed lease, and returns that lease if it is still relevant.
    pub(super) fn end_timed_lease(
        &mut self,
        now: usize,
        process: u64,
        new: Delivery,
        violations: &mut Violations,
    ) -> Option<TimedLease> {
        let message = self.messages.get_mut(&new.offset)?;
        let deleted = message.deleted;
        let before = message.timed.take();
        let due_changed = message.due_changed;
        let is_deleted = deleted.is_some_and(|event| self.is_undisturbed_since(event));
        violations.check(!is_deleted, I7, || {
            format!("event {now}: deleted and delivered again: {new:?}")
        });
        let before = before.filter(|before| self.is_undisturbed_since(before.event))?;
        before.check_end(now, &self.rules, due_changed, new, violations);
        let old = before.delivery;
        let failures = before.failures(process, &self.rules);
        let unseen = new.delivery.saturating_sub(old.delivery + 1);
        let attempts = old.attempt + failures.start()..=old.attempt + failures.end() + unseen;
        violations.check(attempts.contains(&new.attempt), I6, || {
            format!("event {now}: {new:?} must be attempt {attempts:?} after {before:?}")
        });
        Some(before)
    }

    /// Returns whether no seek, purge or redrive can have taken effect since this event.
    pub(super) fn is_undisturbed_since(&self, event: usize) -> bool {
        !self.was_redriven && self.last_admin < Some(event)
    }

    fn receipt_sent(&mut self, now: usize, id: (u64, usize), item: Receipt, at: u64) {
        let message = self.messages.entry(item.offset).or_default();
        match item.how {
            ReceiptUse::Ack | ReceiptUse::Delete if message.ack == Ack::None => {
                message.ack = Ack::Maybe;
            }
            ReceiptUse::Reject => message.was_rejected = true,
            // A late receipt leases a waiting message again, which is then due when that lease ends.
            ReceiptUse::Hide { .. } => message.last_hide = Some(now),
            _ => {}
        }
        let lease = message.timed.as_mut();
        if let Some(lease) = lease.filter(|lease| lease.delivery.delivery == item.delivery) {
            lease.uses.push(SentUse { id, how: item.how, at, is_confirmed: false });
        }
    }

    /// Returns whether the settlement certainly found its lease current when it was applied, at `at` or earlier.
    fn was_current(&self, id: (u64, usize), item: Receipt, at: u64) -> bool {
        let lease = self.messages[&item.offset].timed.as_ref();
        lease.is_some_and(|lease| {
            // An ack that publishes may wait for the next commit, so a later request can overtake it. The history
            // does not say which acks publish, so this allows it for all.
            let has_overtaken = |sent: &&SentUse| item.how == ReceiptUse::Ack && sent.is_confirmed;
            let earlier = lease.uses.iter().take_while(|sent| sent.id != id);
            let mut earlier = earlier.chain(lease.uses.iter().filter(has_overtaken));
            let is_kept = |sent: &SentUse| sent.deadline().is_some_and(|deadline| at < deadline);
            self.is_undisturbed_since(lease.event)
                && self.on_limit == OnLimit::RefusePublish
                && lease.uses.iter().any(|sent| sent.id == id)
                && at < lease.deadline
                && earlier.all(is_kept)
        })
    }

    fn receipt_refused(
        &mut self,
        now: usize,
        id: (u64, usize),
        batch: &ReceiptBatch,
        at: u64,
        violations: &mut Violations,
    ) {
        let item = batch.items[id.1];
        let was_current = self.was_current(id, item, at);
        let message = self.messages.entry(item.offset).or_default();
        // The holder of an earlier receipt may have deleted the message.
        let may_be_deleted = message.ack != Ack::None && item.how != ReceiptUse::Ack;
        let Some(lease) = &mut message.timed else {
            return;
        };
        violations.check(!was_current || may_be_deleted, I12, || {
            format!("event {now}: {item:?} was refused at {at}, despite {lease:?}")
        });
        lease.uses.retain(|sent| sent.id != id);
    }

    fn ack_blocked(&mut self, id: u64, batch: &ReceiptBatch) {
        for item in &batch.items {
            let message = self.messages.get_mut(&item.offset);
            if let Some(lease) = message.and_then(|it| it.timed.as_mut()) {
                lease.is_ack_blocked |= lease.uses.iter().any(|sent| sent.id.0 == id);
            }
        }
    }

    fn receipt_accepted(&mut self, id: (u64, usize), batch: &ReceiptBatch, at: u64) {
        let item = batch.items[id.1];
        let is_clear = self.last_admin < Some(batch.event);
        let was_current = self.was_current(id, item, at);
        let message = self.messages.entry(item.offset).or_default();
        match item.how {
            ReceiptUse::Ack if is_clear => message.confirm_ack(),
            ReceiptUse::Delete if was_current => message.confirm_ack(),
            // A late delete also succeeds if the message is already a dead letter.
            ReceiptUse::Delete => message.deleted = Some(batch.event),
            _ => {}
        }
        let Some(lease) = &mut message.timed else {
            return;
        };
        if let Some(sent) = lease.uses.iter_mut().find(|sent| sent.id == id) {
            sent.is_confirmed = true;
        } else if let (ReceiptUse::Hide { ms }, []) = (item.how, &lease.uses[..]) {
            // An earlier receipt has moved the deadline later.
            lease.deadline = lease.deadline.max(batch.at + ms * 1_000);
        }
    }
}
