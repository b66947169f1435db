//! The consumer side of the oracle. It follows each message through its deliveries and settlements to an ack or a dead
//! letter, and checks I5 to I7 and C3. It also checks that streams are read in order (I4) and that pauses hold (I1).
//!
//! Seeks, redrives and purges reset counters and revoke leases. Checks that depend on those are skipped when such an
//! operation may have intervened. `timed` has the rules for messages that are taken without a session,
//! `edited` those for an operator's edits, and `explained` those for explanations.

mod edited;
mod explained;
mod timed;

use std::collections::{BTreeMap, BTreeSet};

use millpond_protocol::control::DeadReason;
use millpond_protocol::policy::OnLimit;

use self::edited::{Ban, Edits};
use self::timed::{PendingReceipts, TimedLease};
use super::Invariant::{self, C3, I1, I4, I5, I6, I7};
use super::Violations;
use super::published::Published;
use crate::history::{
    Admin, DeadLetterSeen, Delivery, End, Event, History, LaneEvent, SettleKind, Settlement,
    SubEnd, SubNo, SubRules,
};

#[derive(Debug)]
pub struct Consumed {
    subs: Vec<SubState>,
    /// Settlement batches awaiting a response, by ID.
    settling: BTreeMap<u64, PendingBatch>,
    receipts: PendingReceipts,
    edits: Edits,
    /// Commits awaiting a response, by ID: the subscription, the offset and the event index.
    committing: BTreeMap<u64, (SubNo, u64, usize)>,
    sessions: BTreeSet<u64>,
    /// The highest session that an earlier process has opened.
    old_session: Option<u64>,
    /// For each session, the index of its latest `SessionLeft` event.
    left: BTreeMap<u64, usize>,
    /// Number of times that the broker has stopped or a leader epoch has ended.
    process: u64,
}

#[derive(Debug)]
struct SubState {
    rules: SubRules,
    keeps_all: bool,
    on_limit: OnLimit,
    /// The invariant that two simultaneous leases on one message violate.
    exclusivity: Invariant,
    /// Offsets that all other subscriptions may have finished when this one was created or last moved by a seek. They
    /// may have been reclaimed, so this one is allowed to skip them.
    maybe_reclaimed: BTreeSet<u64>,
    /// Another subscription had been moved by a seek or purge by then, so `maybe_reclaimed` may be incomplete.
    is_reclaim_unknown: bool,
    /// It came after another subscription, which may have expired messages that have a TTL without delivering them.
    may_lack_expired: bool,
    messages: BTreeMap<u64, MessageState>,
    /// The event index of the last seek, redrive or topic purge.
    last_admin: Option<usize>,
    /// A seek or a topic purge has moved this subscription.
    was_moved: bool,
    /// A seek has been received but not applied. Each seek is recorded twice, and each record toggles this flag.
    seek_pending: bool,
    was_redriven: bool,
    letters_were_purged: bool,
    is_paused: bool,
    /// A take has been received, so a message may have had leases that the history does not show.
    has_takes: bool,
    /// It has a circuit breaker, so a settlement may cost nothing. `throttled` checks when it must not.
    has_breaker: bool,
    /// Its deliveries leave only once their leases are durable.
    is_throttled: bool,
    /// It runs one message at a time, or one of each key, and so keeps a replay in order with a running message.
    is_ordered: bool,
    /// For each offset that was explained as not due, the index of that event and the due time.
    explained_due: BTreeMap<u64, (usize, u64)>,
    /// The first observed ack floor. Messages below it never belonged to this subscription.
    start: Option<u64>,
    floor: u64,
    /// Stream mode: the active session and the next offset expected.
    reading: Option<(u64, u64)>,
    /// The highest offset that a commit has requested. Reading may resume from there.
    commit_requested: u64,
}

#[derive(Debug, Default)]
struct MessageState {
    last: Option<LastDelivery>,
    timed: Option<TimedLease>,
    /// The event at which an acknowledged late delete was received.
    deleted: Option<usize>,
    /// The last event at which the shard received an edit of its due time.
    due_changed: Option<usize>,
    /// The last event at which the shard received a change of its visibility.
    last_hide: Option<usize>,
    ban: Option<Ban>,
    deliveries: u64,
    /// Deliveries that were settled or failed. Any other may have been recalled, which does not count toward
    /// `max_deliveries`.
    counted: u32,
    /// Confirmed nacks: a lower bound on the message's failures.
    nacked: u64,
    was_rejected: bool,
    ack: Ack,
    /// Its subscription is ordered and a seek has come since its last delivery, so it may be replayed after its ack.
    may_be_overtaken: bool,
    /// The leases, as (session, delivery number), for which a nack, reject or release was sent.
    ended: BTreeSet<(u64, u32)>,
}

impl MessageState {
    fn confirm_ack(&mut self) {
        self.ack = if self.may_be_overtaken { Ack::Maybe } else { Ack::Done };
    }
}

#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
enum Ack {
    #[default]
    None,
    /// Sent, but not confirmed.
    Maybe,
    Done,
}

/// The latest delivery of a message, and the settlements sent for it.
#[derive(Clone, Debug)]
struct LastDelivery {
    delivery: Delivery,
    event: usize,
    process: u64,
    started: bool,
    /// Its session was notified that the lease is lost.
    lost: bool,
    /// In the order received. Any unconfirmed one may have taken effect.
    settlements: Vec<SentSettlement>,
}

impl LastDelivery {
    /// Returns whether the lease was not reported lost and its session has not left since the delivery.
    fn holds(&self, left: &BTreeMap<u64, usize>) -> bool {
        let left = left.get(&self.delivery.session);
        !self.lost && left.is_none_or(|left| *left < self.event)
    }
}

/// One settlement sent for a lease.
#[derive(Copy, Clone, Debug)]
struct SentSettlement {
    /// The batch ID and the index within the batch. A batch can settle the same lease more than once.
    settle: (u64, usize),
    how: SettleKind,
    at: u64,
    is_confirmed: bool,
}

impl SentSettlement {
    /// Returns `None` unless this is a nack, and otherwise the delay that it requested, if any.
    fn nack_delay_us(&self) -> Option<Option<u64>> {
        match self.how {
            SettleKind::Nack { delay_ms } => Some(delay_ms.map(|ms| ms * 1_000)),
            _ => None,
        }
    }

    fn is_failure(&self) -> bool {
        self.is_confirmed && self.nack_delay_us().is_some()
    }
}

#[derive(Debug)]
struct PendingBatch {
    sub: SubNo,
    session: u64,
    items: Vec<Settlement>,
    /// Indexes of the items that are the first nack, reject or release of their lease.
    fresh: Vec<usize>,
    event: usize,
}

impl Consumed {
    pub fn new(history: &History, serial: &[SubNo]) -> Self {
        let subs = history.subs.iter().enumerate().map(|(no, rules)| SubState {
            rules: rules.clone(),
            keeps_all: history.topics[rules.topic].keeps_all,
            on_limit: history.topics[rules.topic].on_limit,
            exclusivity: I6,
            maybe_reclaimed: BTreeSet::new(),
            is_reclaim_unknown: false,
            may_lack_expired: false,
            messages: BTreeMap::new(),
            last_admin: None,
            was_moved: false,
            seek_pending: false,
            was_redriven: false,
            letters_were_purged: false,
            is_paused: false,
            has_takes: false,
            has_breaker: false,
            is_throttled: false,
            is_ordered: serial.contains(&no),
            explained_due: BTreeMap::new(),
            start: None,
            floor: 0,
            reading: None,
            commit_requested: 0,
        });
        Self {
            subs: subs.collect(),
            settling: BTreeMap::new(),
            receipts: PendingReceipts::new(),
            edits: Edits::default(),
            committing: BTreeMap::new(),
            sessions: BTreeSet::new(),
            old_session: None,
            left: BTreeMap::new(),
            process: 0,
        }
    }

    pub fn stopped(&mut self) {
        self.process += 1;
        self.old_session = self.sessions.last().copied();
        for sub in &mut self.subs {
            sub.reading = None;
            // The seek may have become durable, and floors observed since it was received predate it.
            if std::mem::take(&mut sub.seek_pending) {
                sub.note_seek();
            }
        }
    }

    pub fn observe(&mut self, now: usize, event: &Event, violations: &mut Violations) {
        match event {
            Event::Founded => self.subs.iter_mut().for_each(|sub| sub.exclusivity = C3),
            Event::Throttled(rules) => {
                self.subs[rules.sub].has_breaker = rules.breaker_max_us.is_some();
                self.subs[rules.sub].is_throttled = true;
            }
            Event::Lanes(LaneEvent::Rules(rules)) => {
                let sub = &mut self.subs[rules.sub];
                sub.is_throttled = true;
                sub.is_ordered |= rules.is_ordered || rules.key_leases_max == Some(1);
            }
            Event::Lanes(LaneEvent::MayBeFiltered { sub, offset }) => {
                self.subs[*sub].messages.entry(*offset).or_default().ack = Ack::Maybe;
            }
            Event::SessionOpened { session } => {
                // The queue recognizes a lease from before a restart by the epoch in the upper half of its session's ID.
                let is_later = self.old_session.is_none_or(|old| old >> 32 < session >> 32);
                violations.check(self.sessions.insert(*session) && is_later, I6, || {
                    format!("event {now}: session {session} repeats an ID or an earlier epoch")
                });
            }
            Event::SessionLeft { session } => {
                self.left.insert(*session, now);
            }
            Event::Delivered(delivery) => self.delivered(now, *delivery, violations),
            Event::HandlerStarted { sub, offset, delivery } => {
                let message = self.subs[*sub].messages.get_mut(offset);
                let last = message.and_then(|message| message.last.as_mut());
                if let Some(last) = last.filter(|last| last.delivery.delivery == *delivery) {
                    last.started = true;
                }
            }
            Event::LeasesLost { sub, session, leases } => {
                for (offset, delivery) in leases {
                    let message = self.subs[*sub].messages.get_mut(offset);
                    let last = message.and_then(|message| message.last.as_mut());
                    let this = (*session, *delivery);
                    if let Some(last) = last
                        && (last.delivery.session, last.delivery.delivery) == this
                    {
                        last.lost = true;
                    }
                }
            }
            Event::SettleTaken { id, sub, session, items, at } => {
                let mut fresh = Vec::new();
                for (ordinal, item) in items.iter().enumerate() {
                    if self.subs[*sub].record_settlement((*id, ordinal), *session, *item, *at) {
                        fresh.push(ordinal);
                    }
                }
                let settle = PendingBatch {
                    sub: *sub,
                    session: *session,
                    items: items.clone(),
                    fresh,
                    event: now,
                };
                self.settling.insert(*id, settle);
            }
            Event::Settled { id, refused } => {
                if let Some(settle) = self.settling.remove(id) {
                    let sub = &mut self.subs[settle.sub];
                    sub.check_stale_refused(
                        now,
                        self.process,
                        &self.left,
                        &settle,
                        refused,
                        violations,
                    );
                    sub.check_holder_accepted(
                        now,
                        self.process,
                        &self.left,
                        &settle,
                        refused,
                        violations,
                    );
                    sub.settled(*id, &settle, refused);
                }
            }
            Event::Active { sub, session, from } => {
                self.subs[*sub].reading = Some((*session, *from));
            }
            Event::CommitTaken { id, sub, next } => {
                self.committing.insert(*id, (*sub, *next, now));
                let sub = &mut self.subs[*sub];
                sub.commit_requested = sub.commit_requested.max(*next);
            }
            Event::Committed { id, refused } => {
                if let Some((sub, next, taken)) = self.committing.remove(id)
                    && !refused
                    && self.subs[sub].last_admin.is_none_or(|last_admin| last_admin < taken)
                {
                    let sub = &mut self.subs[sub];
                    sub.floor = sub.floor.max(next);
                }
            }
            Event::Floor { sub, floor } => {
                if self.subs[*sub].start.is_none() {
                    self.note_reclaimable(*sub);
                }
                self.subs[*sub].check_floor(now, *sub, *floor, violations);
            }
            Event::Explained(seen) => self.explained(now, seen, violations),
            Event::EditTaken { .. } | Event::Edited { .. } | Event::BulkAction(_) => {
                self.observe_edits(now, event, violations)
            }
            Event::Admin(admin) => self.admin_operation(now, *admin),
            Event::Paused { sub } => self.subs[*sub].is_paused = true,
            Event::Resuming { sub } => self.subs[*sub].is_paused = false,
            _ => self.observe_timed(now, event, violations),
        }
    }

    pub fn end(&mut self, end: &End, published: &Published, violations: &mut Violations) {
        self.check_jobs_finished(violations);
        for seen in &end.subs {
            let sub = &mut self.subs[seen.sub];
            sub.check_floor(usize::MAX, seen.sub, seen.floor, violations);
            if sub.rules.is_stream {
                sub.check_nothing_skipped(seen, published, violations);
            } else {
                sub.check_dead_letters(seen, published, violations);
                if end.stuck.is_empty() {
                    sub.check_all_finished(seen, published, violations);
                }
            }
            sub.check_publish_delays(seen.sub, published, violations);
        }
    }

    fn delivered(&mut self, now: usize, delivery: Delivery, violations: &mut Violations) {
        let process = self.process;
        let left = &self.left;
        let sub = &mut self.subs[delivery.sub];
        violations.check(delivery.digest.is_some(), I1, || {
            format!("event {now}: delivered without a body: {delivery:?}")
        });
        violations.check(!sub.is_paused, I1, || {
            format!("event {now}: delivered while paused: {delivery:?}")
        });
        if sub.rules.is_stream {
            sub.check_stream_order(now, delivery, violations);
        } else {
            sub.check_not_banned(now, delivery, violations);
            sub.end_timed_lease(now, process, delivery, violations);
            sub.check_lease(now, process, left, delivery, violations);
            self.check_explained_due(now, delivery, violations);
        }
    }

    fn admin_operation(&mut self, now: usize, admin: Admin) {
        for (no, sub) in self.subs.iter_mut().enumerate() {
            let is_affected = match admin {
                Admin::Seek { sub } | Admin::Redrive { sub } | Admin::DeadPurge { sub } => {
                    sub == no
                }
                Admin::Purge { topic } => sub.rules.topic == topic,
            };
            if is_affected {
                sub.admin_operation(now, admin);
            }
        }
        if let Admin::Seek { sub } = admin {
            self.note_reclaimable(sub);
        }
    }

    /// Notes which offsets may already be reclaimed when a subscription is created or moved by a seek. It may skip
    /// those and no others.
    fn note_reclaimable(&mut self, no: SubNo) {
        let this = &self.subs[no];
        let others = self.subs.iter().enumerate().filter(|(other, sub)| {
            *other != no && sub.rules.topic == this.rules.topic && sub.start.is_some()
        });
        let is_reclaim_unknown = others.clone().any(|(_, sub)| sub.was_moved);
        let mut others = others.map(|(_, sub)| sub.may_have_finished());
        let Some(first) = others.next().filter(|_| !this.keeps_all) else {
            return;
        };
        let all = others.fold(first, |all, more| &all & &more);
        let this = &mut self.subs[no];
        this.is_reclaim_unknown |= is_reclaim_unknown;
        this.may_lack_expired = true;
        this.maybe_reclaimed.extend(all);
    }
}

impl SubState {
    fn admin_operation(&mut self, now: usize, admin: Admin) {
        match admin {
            Admin::Seek { .. } => {
                self.was_moved = true;
                self.seek_pending = !self.seek_pending;
                self.note_seek();
                self.reading = None;
            }
            Admin::Purge { .. } => {
                self.was_moved = true;
                self.reading = None;
            }
            Admin::Redrive { .. } => self.was_redriven = true,
            Admin::DeadPurge { .. } => {
                self.letters_were_purged = true;
                return;
            }
        }
        self.last_admin = Some(now);
        for message in self.messages.values_mut() {
            if message.ack == Ack::Done && self.was_moved {
                message.ack = Ack::Maybe;
            }
        }
    }

    fn note_seek(&mut self) {
        self.floor = 0;
        for message in self.messages.values_mut() {
            message.may_be_overtaken = self.is_ordered;
        }
    }

    fn may_have_finished(&self) -> BTreeSet<u64> {
        if self.rules.is_stream {
            return (0..self.commit_requested).collect();
        }
        let may_be_dead = |m: &MessageState| {
            m.was_rejected
                || m.deliveries >= u64::from(self.rules.max_attempts.min(self.rules.max_deliveries))
        };
        let finished = self.messages.iter().filter(|(_, m)| m.ack != Ack::None || may_be_dead(m));
        finished.map(|(offset, _)| *offset).collect()
    }

    /// Returns whether a full topic may drop messages that this subscription has not finished.
    fn may_lose(&self) -> bool {
        match self.on_limit {
            OnLimit::RefusePublish => false,
            OnLimit::DeadLetter => self.rules.is_stream,
            OnLimit::Drop => true,
        }
    }

    /// Checks that a stream delivers consecutive offsets.
    fn check_stream_order(&mut self, now: usize, delivery: Delivery, violations: &mut Violations) {
        self.messages.entry(delivery.offset).or_default();
        let Some((session, next)) = self.reading else {
            return;
        };
        // A seek in progress can move the position without a notice, so it clears `reading` and skips this check.
        if session == delivery.session {
            let is_reclaim_unknown = self.is_reclaim_unknown || self.may_lose();
            let may_lack = |offset| {
                offset < self.commit_requested
                    || is_reclaim_unknown
                    || self.maybe_reclaimed.contains(&offset)
            };
            let skips_allowed = delivery.offset > next && (next..delivery.offset).all(may_lack);
            violations.check(delivery.offset == next || skips_allowed, I4, || {
                format!("event {now}: the stream should continue at {next}, but got {delivery:?}")
            });
            self.reading = Some((session, delivery.offset + 1));
        }
    }

    /// Checks a queue-mode delivery against the limits and against the message's previous delivery.
    fn check_lease(
        &mut self,
        now: usize,
        process: u64,
        left: &BTreeMap<u64, usize>,
        new: Delivery,
        violations: &mut Violations,
    ) {
        let last_admin = self.last_admin;
        let message = self.messages.entry(new.offset).or_default();
        violations.check(message.ack != Ack::Done, I7, || {
            format!("event {now}: acknowledged and delivered again: {new:?}")
        });
        violations.check(new.attempt <= self.rules.max_attempts, I6, || {
            format!("event {now}: more than {} attempts: {new:?}", self.rules.max_attempts)
        });
        let was_counted = |last: &LastDelivery| {
            !self.has_breaker && last.settlements.iter().any(|sent| sent.is_confirmed)
                || new.attempt > last.delivery.attempt
        };
        message.counted += u32::from(message.last.as_ref().is_some_and(was_counted));
        // A seek resets the count.
        let is_in_limit = last_admin.is_some() || message.counted < self.rules.max_deliveries;
        violations.check(is_in_limit, I6, || {
            format!("event {now}: more than {} deliveries: {new:?}", self.rules.max_deliveries)
        });
        let before = message.last.replace(LastDelivery {
            delivery: new,
            event: now,
            process,
            started: false,
            lost: false,
            settlements: Vec::new(),
        });
        message.deliveries += 1;
        message.may_be_overtaken = false;
        let Some(before) = before else {
            if last_admin.is_none() && !self.has_takes {
                violations.check(new.attempt == 1, I6, || {
                    format!("event {now}: the first delivery is not attempt 1: {new:?}")
                });
            }
            return;
        };
        violations.check(
            // A delivery that never took effect leaves its number to the next one. After a redrive or a late
            // receipt this can happen without a `LeasesLost` event, because the first holder may leave before it is
            // notified.
            before.process != process
                || before.lost
                || self.was_redriven
                || self.has_takes
                || new.delivery > before.delivery.delivery,
            I6,
            || format!("event {now}: the lease {:?} was reused: {new:?}", before.delivery),
        );
        // An admin operation since the previous delivery may have reset counters and revoked leases.
        if last_admin.is_none_or(|last_admin| last_admin < before.event) {
            let is_held =
                before.process == process && before.settlements.is_empty() && before.holds(left);
            violations.check(!is_held, self.exclusivity, || {
                format!("event {now}: leased while another lease is active: {before:?}, {new:?}")
            });
            // A take whose response was lost may have come between the two.
            if !self.has_takes
                || new.delivery == before.delivery.delivery + 1 && before.process == process
            {
                self.check_redelivery(now, &before, new, violations);
            }
        }
    }

    /// Checks that a redelivery has the right attempt number and is not early.
    fn check_redelivery(
        &self,
        now: usize,
        before: &LastDelivery,
        new: Delivery,
        violations: &mut Violations,
    ) {
        let old = before.delivery;
        let attempt = new.attempt;
        let is_reject = |sent: &SentSettlement| sent.is_confirmed && sent.how == SettleKind::Reject;
        violations.check(!before.settlements.iter().any(is_reject), I6, || {
            format!("event {now}: rejected and delivered again: {before:?}, {new:?}")
        });
        // A confirmed nack adds exactly one attempt. An unconfirmed nack, or a handler that had started, may add one.
        // So may any nack under a circuit breaker. Otherwise the attempt number must not change.
        let mut nacks = before.settlements.iter().filter(|sent| sent.nack_delay_us().is_some());
        let may_have_failed = before.started || nacks.clone().next().is_some();
        let is_valid = match !self.has_breaker && nacks.clone().any(|sent| sent.is_confirmed) {
            true => attempt == old.attempt + 1,
            false if may_have_failed => attempt == old.attempt || attempt == old.attempt + 1,
            false => attempt == old.attempt,
        };
        violations.check(is_valid, I6, || {
            format!(
                "event {now}: wrong attempt number after attempt {} of {before:?}: {new:?}",
                old.attempt
            )
        });
        if self.messages[&new.offset].due_changed > Some(before.event) {
            return;
        }
        if let [sent] = before.settlements.as_slice()
            && sent.is_confirmed
            && let SettleKind::Release { delay_ms: Some(ms) } = sent.how
        {
            violations.check(new.at >= sent.at + ms * 1_000, I5, || {
                format!("event {now}: released at {} for {ms} ms, delivered {new:?}", sent.at)
            });
        }
        if attempt != old.attempt + 1 {
            return;
        }
        let backoff_us = self.rules.least_wait_us(old.attempt);
        let due =
            |sent: &SentSettlement| sent.at + sent.nack_delay_us().flatten().unwrap_or(backoff_us);
        let is_sure = matches!(before.settlements.as_slice(), [sent] if sent.is_confirmed);
        let due = match (is_sure, nacks.next()) {
            (true, Some(sent)) => due(sent),
            // Any of the nacks may have taken effect, or the lease may have ended earlier for another reason. Use the
            // shortest possible wait, counted from the delivery.
            _ => {
                let least = nacks.filter_map(|sent| sent.nack_delay_us().flatten()).min();
                let first = before
                    .settlements
                    .iter()
                    .filter_map(|sent| sent.nack_delay_us().flatten())
                    .min();
                let least = least.into_iter().chain(first).chain([backoff_us]).min();
                old.at + least.unwrap_or(0)
            }
        };
        violations.check(new.at >= due, I5, || {
            format!("event {now}: not due before {due} after {before:?}, but got {new:?}")
        });
    }

    /// Records a settlement that the shard received. Returns true if it is the lease's first nack, reject or release.
    fn record_settlement(
        &mut self,
        settle: (u64, usize),
        session: u64,
        item: Settlement,
        at: u64,
    ) -> bool {
        let Some(message) = self.messages.get_mut(&item.offset) else {
            return false;
        };
        let is_ending = !matches!(item.how, SettleKind::Ack | SettleKind::Extend);
        let is_fresh = is_ending && message.ended.insert((session, item.delivery));
        match item.how {
            SettleKind::Ack if message.ack == Ack::None => message.ack = Ack::Maybe,
            SettleKind::Reject => message.was_rejected = true,
            _ => {}
        }
        let last = message.last.as_mut();
        let last = last.filter(|last| {
            (last.delivery.session, last.delivery.delivery) == (session, item.delivery)
        });
        let Some(last) = last else {
            return is_fresh;
        };
        // Extending a lease implies that processing has started.
        if item.how == SettleKind::Extend {
            last.started = true;
        } else {
            last.settlements.push(SentSettlement {
                settle,
                how: item.how,
                at,
                is_confirmed: false,
            });
        }
        is_fresh
    }

    /// Checks that no nack, reject or release was accepted for a lease that a newer one had replaced.
    fn check_stale_refused(
        &self,
        now: usize,
        process: u64,
        left: &BTreeMap<u64, usize>,
        settle: &PendingBatch,
        refused: &[usize],
        violations: &mut Violations,
    ) {
        if self.last_admin.is_some() {
            return;
        }
        for (ordinal, item) in settle.items.iter().enumerate() {
            let lease = (settle.session, item.delivery);
            let is_ending = !matches!(item.how, SettleKind::Ack | SettleKind::Extend);
            let Some(message) = self.messages.get(&item.offset) else {
                continue;
            };
            let Some(last) = &message.last else {
                continue;
            };
            // A lease can be granted on a connection that has just closed. The consumer learns of it when it resumes.
            let is_unseen =
                item.delivery > last.delivery.delivery && left.contains_key(&settle.session);
            let is_replaced = !is_unseen
                && (last.delivery.session, last.delivery.delivery) != lease
                && last.process == process
                && last.event < settle.event
                && !last.lost;
            // Repeating an earlier settlement is allowed.
            let is_new = settle.fresh.contains(&ordinal);
            let is_accepted = refused.binary_search(&ordinal).is_err();
            violations.check(!(is_ending && is_replaced && is_new && is_accepted), I6, || {
                format!(
                    "event {now}: stale {item:?} from session {} was accepted despite {last:?}",
                    lease.0
                )
            });
        }
    }

    /// Checks that no settlement from the current lease holder was refused.
    fn check_holder_accepted(
        &self,
        now: usize,
        process: u64,
        left: &BTreeMap<u64, usize>,
        settle: &PendingBatch,
        refused: &[usize],
        violations: &mut Violations,
    ) {
        if self.last_admin.is_some() {
            return;
        }
        for ordinal in refused {
            let item = settle.items[*ordinal];
            let message = self.messages.get(&item.offset);
            let Some(last) = message.and_then(|message| message.last.as_ref()) else {
                continue;
            };
            let lease = (settle.session, item.delivery);
            let is_holder = (last.delivery.session, last.delivery.delivery) == lease
                && last.process == process
                && last.event < settle.event;
            // If a lease is settled more than once, only one settlement counts and the others may be refused.
            let is_only = item.how != SettleKind::Extend && last.settlements.len() == 1;
            violations.check(!(is_holder && is_only && last.holds(left)), I6, || {
                format!("event {now}: {item:?} from the lease holder was refused: {last:?}")
            });
        }
    }

    fn settled(&mut self, id: u64, settle: &PendingBatch, refused: &[usize]) {
        let is_clear = self.last_admin.is_none_or(|last_admin| last_admin < settle.event);
        for (ordinal, item) in settle.items.iter().enumerate() {
            let Some(message) = self.messages.get_mut(&item.offset) else {
                continue;
            };
            let is_accepted = refused.binary_search(&ordinal).is_err();
            if is_accepted && item.how == SettleKind::Ack && is_clear {
                message.confirm_ack();
            }
            let last = message.last.as_mut().filter(|last| {
                (last.delivery.session, last.delivery.delivery) == (settle.session, item.delivery)
            });
            let Some(last) = last else {
                continue;
            };
            if !is_accepted {
                last.settlements.retain(|sent| sent.settle != (id, ordinal));
                continue;
            }
            let was_failed = last.settlements.iter().any(|sent| sent.is_failure());
            let Some(sent) = last.settlements.iter_mut().find(|sent| sent.settle == (id, ordinal))
            else {
                continue;
            };
            sent.is_confirmed = true;
            // A repeated nack counts once.
            message.nacked += u64::from(sent.nack_delay_us().is_some() && !was_failed);
        }
    }

    fn check_floor(&mut self, now: usize, no: SubNo, floor: u64, violations: &mut Violations) {
        violations.check(floor >= self.floor, I7, || {
            format!(
                "event {now}: the floor of subscription {no} moved back to {floor} from {}",
                self.floor
            )
        });
        self.floor = floor;
        self.start.get_or_insert(floor);
    }

    /// Checks that no message is dead-lettered twice, and that each dead letter has a valid reason.
    fn check_dead_letters(
        &self,
        seen: &SubEnd,
        published: &Published,
        violations: &mut Violations,
    ) {
        let no = seen.sub;
        let mut offsets: Vec<_> = seen.letters.iter().map(|letter| letter.offset).collect();
        offsets.sort_unstable();
        for pair in offsets.windows(2) {
            violations.check(pair[0] != pair[1], I6, || {
                format!("offset {} of subscription {no} was dead-lettered twice", pair[0])
            });
        }
        for letter in &seen.letters {
            self.check_dead_letter(no, letter, published, violations);
        }
    }

    fn check_dead_letter(
        &self,
        no: SubNo,
        letter: &DeadLetterSeen,
        published: &Published,
        violations: &mut Violations,
    ) {
        let none = MessageState::default();
        let message = self.messages.get(&letter.offset).unwrap_or(&none);
        violations.check(message.ack != Ack::Done, I6, || {
            format!("subscription {no}: both acknowledged and dead-lettered: {letter:?}")
        });
        if self.last_admin.is_none() {
            let possible = (self.has_takes || u64::from(letter.failures) <= message.deliveries)
                && (self.has_breaker || u64::from(letter.failures) >= message.nacked);
            violations.check(possible, I6, || {
                format!(
                    "subscription {no}: {} nacks and {} deliveries cannot explain {letter:?}",
                    message.nacked, message.deliveries
                )
            });
        }
        let sent = published.sent_at(self.rules.topic, letter.offset);
        let is_valid = match letter.reason {
            DeadReason::MaxAttempts => letter.failures == self.rules.max_attempts,
            DeadReason::Rejected => message.was_rejected,
            DeadReason::MaxDeliveries => letter.deliveries >= self.rules.max_deliveries,
            DeadReason::Expired if self.on_limit == OnLimit::DeadLetter => true,
            DeadReason::Expired => sent.is_none_or(|(sent, taken)| {
                sent.ttl_ms > 0 && letter.dead_at >= taken + sent.ttl_ms * 1_000
            }),
            DeadReason::MaxAge | DeadReason::Undecodable | DeadReason::Damaged => false,
        };
        violations.check(is_valid, I6, || {
            format!(
                "subscription {no}: dead-lettered without cause: {letter:?}, max_attempts {}",
                self.rules.max_attempts
            )
        });
    }

    /// Checks that a stream delivered every message below its final offset, wherever its readers resumed.
    fn check_nothing_skipped(
        &self,
        seen: &SubEnd,
        published: &Published,
        violations: &mut Violations,
    ) {
        let topic = self.rules.topic;
        let is_unknown = self.was_moved || self.is_reclaim_unknown || self.may_lose();
        if published.is_purged(topic) || is_unknown {
            return;
        }
        let below = self.start.unwrap_or(0)..seen.floor;
        for offset in published.offsets(topic).filter(|at| below.contains(at)) {
            let is_known =
                self.messages.contains_key(&offset) || self.maybe_reclaimed.contains(&offset);
            violations.check(is_known, I4, || {
                format!(
                    "subscription {}: offset {offset} is committed but was never delivered",
                    seen.sub
                )
            });
        }
    }

    /// Checks that every message ended up acknowledged or dead-lettered.
    fn check_all_finished(
        &self,
        seen: &SubEnd,
        published: &Published,
        violations: &mut Violations,
    ) {
        let topic = self.rules.topic;
        let is_unknown = self.letters_were_purged || self.was_moved || self.is_reclaim_unknown;
        if published.is_purged(topic) || is_unknown || self.may_lose() {
            return;
        }
        let mut dead: Vec<_> = seen.letters.iter().map(|letter| letter.offset).collect();
        dead.sort_unstable();
        let start = self.start.unwrap_or(0);
        for offset in published.offsets(topic).filter(|offset| *offset >= start) {
            let ack = self.messages.get(&offset).map_or(Ack::None, |message| message.ack);
            let is_dead = dead.binary_search(&offset).is_ok();
            let has_ttl =
                || published.sent_at(topic, offset).is_some_and(|(sent, _)| sent.ttl_ms > 0);
            let is_undelivered = self.messages.get(&offset).is_none_or(|it| it.deliveries == 0);
            let is_gone = self.maybe_reclaimed.contains(&offset)
                || self.may_lack_expired && is_undelivered && has_ttl();
            violations.check(ack != Ack::None || is_dead || is_gone, I6, || {
                format!(
                    "subscription {}: offset {offset} is finished but was neither acknowledged nor \
                     dead-lettered",
                    seen.sub
                )
            });
        }
    }

    /// Checks that delayed messages were not delivered early.
    fn check_publish_delays(&self, no: SubNo, published: &Published, violations: &mut Violations) {
        // A redriven message is due immediately.
        if self.rules.is_stream || self.was_redriven {
            return;
        }
        for (offset, message) in &self.messages {
            let sent = published.sent_at(self.rules.topic, *offset);
            if let (Some((sent, taken)), Some(last), None) =
                (sent, &message.last, message.due_changed)
            {
                violations.check(last.delivery.at >= taken + sent.delay_ms * 1_000, I5, || {
                    format!(
                        "subscription {no}: {sent:?}, received at {taken}, came too early: {last:?}"
                    )
                });
            }
        }
    }
}
