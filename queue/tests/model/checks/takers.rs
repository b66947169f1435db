//! Checks dispatch for takes and timed leases. A take gets one result: messages as soon as any is ready, or nothing
//! once its time is up. A lease times out at its deadline and not before.

use millpond_protocol::control::LeaseName;
use millpond_protocol::limits::HISTORY_MAX;
use millpond_protocol::{SubscriptionId, Timestamp};
use millpond_queue::{
    DeliveryRange, Effect, FailureKind, HistoryItem, LeaseKind, LeaseRange, Record,
    SESSION_GRACE_MS, TakeRecord, Taker, TimedOutRecord,
};

use crate::checks::proposals::DispatchPass;
use crate::coverage::Rule;
use crate::rules::apply::Observed;
use crate::rules::settle::names;
use crate::state::*;

/// How long an overdue take may go on waiting after deliveries were suspended.
const SUSPENDED_SLACK_MS: u64 = 100;

/// A take that has no result yet.
#[derive(Clone, Copy, Debug)]
pub struct WaitingTake {
    pub sub: SubscriptionId,
    pub taker: Taker,
    /// The last time at which a take of its subscription was overdue but had to wait for a timeout. They share a timer.
    pub deferred_at: Timestamp,
}

impl Model {
    /// Returns when a take must end, unless it waits for a timeout.
    pub fn latest_end(&self, waiting: &WaitingTake) -> Timestamp {
        let until = waiting.taker.until;
        if self.leases_suspended {
            until.max(waiting.deferred_at.plus_ms(SUSPENDED_SLACK_MS))
        } else {
            until
        }
    }

    /// Checks that a take is served in its turn and gets only what it asked for, and adds the proposal to the model.
    pub fn check_take(
        &mut self,
        record: &Record<'static>,
        taker: Taker,
        now: Timestamp,
        turn: &mut DispatchPass,
    ) {
        let Record::Take(take) = record else {
            panic!("not a take: {record:?}");
        };
        let id = take.subscription;
        let oldest = self.takers_of(id).next().map(|waiting| waiting.taker);
        assert_eq!(oldest, Some(taker), "the oldest take is served first");
        assert_eq!((take.kind, take.lease_ms), (taker.kind, taker.lease_ms));
        self.takers.remove(&taker.id);

        let leases = names(&take.ranges);
        let mark = self.pending.len();
        let count = leases.len();
        assert!((1..=taker.count as usize).contains(&count), "{take:?}");
        assert!(taker.bytes > 1 || count == 1, "too many bytes: {take:?}");
        for lease in leases {
            let offset = lease.offset;
            let delivery = lease.delivery;
            let sub = &self.subs[&id];
            let is_isolated = self.must_be_isolated(sub, offset.0) == Some(true);
            assert!(!is_isolated || count == 1, "{lease:?} must be isolated");
            let run = DeliveryRange {
                offset,
                count: 1,
                delivery,
                attempt: sub.items[offset.0 as usize].failures + 1,
            };
            self.check_delivery(id, taker.kind.holder(), &run, 0, now, turn);
            // Add each lease separately for now, so that the check of the next one sees it.
            self.pending.push(Record::Take(TakeRecord {
                ranges: vec![LeaseRange { offset, count: 1, delivery }],
                ..*take
            }));
        }
        self.pending.truncate(mark);
        self.pending.push(record.clone());
        self.proposed_takers.push_back(taker);
        self.check_take_is_full(id, taker, count, now, turn);
    }

    /// Checks that a take which shares its subscription with no session leaves no ready message behind.
    fn check_take_is_full(
        &mut self,
        id: SubscriptionId,
        taker: Taker,
        count: usize,
        now: Timestamp,
        turn: &DispatchPass,
    ) {
        if !self.sessions_of(id).is_empty() {
            self.reached.insert(Rule::TakeBesideSession);
            return;
        }
        let sub = &self.subs[&id];
        let delivered: usize = turn.counts.values().map(|(again, new)| again + new).sum();
        let may_isolate = |at| self.must_be_isolated(sub, at) != Some(false);
        let is_limited = count == taker.count as usize
            || taker.bytes < u64::MAX
            || delivered >= turn.budget
            || (0..sub.items.len() as u64).any(may_isolate);
        assert!(
            is_limited || self.deliverable(sub, now).is_empty(),
            "{taker:?} got only {count}: {sub:?}"
        );
    }

    /// Checks that a take is told that there is nothing only when its time is up and nothing is ready.
    pub fn check_nothing_to_take(&mut self, taker: u64, now: Timestamp) {
        let waiting = self.takers.remove(&taker).expect("the take is waiting");
        let sub = &self.subs[&waiting.sub];
        assert!(waiting.taker.until <= now, "{waiting:?} ends at {now:?}");
        let ready = self.deliverable(sub, now);
        assert!(ready.is_empty(), "{waiting:?} missed {ready:?}");
        assert!(
            self.leases_suspended || !self.awaits_timeout(&waiting),
            "{waiting:?} missed a message whose lease is overdue: {sub:?}"
        );
        self.reached.insert(Rule::NothingToTake);
    }

    /// Checks that no take waits in vain or too long, and that the end of every overdue lease is on its way.
    pub fn check_no_take_left(&mut self, now: Timestamp) {
        for waiting in self.takers.values().copied().collect::<Vec<_>>() {
            let ready = self.deliverable(&self.subs[&waiting.sub], now);
            assert!(ready.is_empty(), "{waiting:?} waits beside {ready:?}");
            if waiting.taker.until > now {
                continue;
            }
            if self.leases_suspended {
                let latest = self.latest_end(&waiting);
                assert!(now < latest, "{waiting:?} is overdue at {now:?}");
                continue;
            }
            assert!(self.awaits_timeout(&waiting), "{waiting:?} is overdue at {now:?}");
            for other in self.takers.values_mut().filter(|it| it.sub == waiting.sub) {
                other.deferred_at = now;
            }
            self.reached.insert(Rule::TakeAwaitsTimeout);
        }
        for sub in self.subs.values() {
            let is_proposed = self.pending.iter().any(
                |record| matches!(record, Record::TimedOut(timed_out) if timed_out.subscription == sub.id),
            );
            assert!(
                is_proposed || sub.deadlines().all(|deadline| deadline > now),
                "a timed lease is overdue at {now:?}: {sub:?}"
            );
        }
    }

    /// Returns whether a lease ran out during the take's wait. Its message counts as ready.
    fn awaits_timeout(&self, waiting: &WaitingTake) -> bool {
        let sub = &self.subs[&waiting.sub];
        !sub.paused && sub.deadlines().any(|at| at <= waiting.taker.until)
    }

    /// Returns the messages that a take would certainly get now.
    fn deliverable(&self, sub: &Sub, now: Timestamp) -> Vec<u64> {
        if self.delivers(sub, now) { self.waiting(sub, now) } else { Vec::new() }
    }

    /// Checks that only overdue leases time out. A native one is charged, unless a restart kept its client away.
    pub fn check_timed_out(&mut self, record: &TimedOutRecord, now: Timestamp) {
        let id = record.subscription;
        let failed = record.failed.iter().map(|item| (item.lease, true));
        let released = record.released.iter().map(|lease| (*lease, false));
        for (lease, is_charged) in failed.chain(released) {
            let (kind, term) = self.timed_lease(id, lease).expect("the lease is current");
            assert!(term.runs_out_at() <= now, "I12: {lease:?} has {term:?}");
            let spans_restart = term.taken_at < self.started_at
                && term.deadline <= self.started_at.plus_ms(SESSION_GRACE_MS);
            let rule = match kind {
                LeaseKind::Visibility => Rule::VisibilityTimedOut,
                LeaseKind::Native if spans_restart => Rule::TimedOutAcrossRestart,
                LeaseKind::Native => Rule::NativeTimedOut,
            };
            assert_eq!(is_charged, rule == Rule::NativeTimedOut, "{record:?}");
            self.reached.insert(rule);
        }
        for item in &record.failed {
            let (_, term) = self.timed_lease(id, item.lease).unwrap();
            assert_eq!(item.story.begun_at, Some(term.taken_at));
            let failure = (FailureKind::ProcessingTimeout, 0);
            self.check_history(id, item.lease, failure, &item.story.history);
        }
    }

    /// Checks that a failure's record lists the message's recent failures, ending with this one.
    pub fn check_history(
        &self,
        id: SubscriptionId,
        lease: LeaseName,
        failure: (FailureKind, u32),
        history: &[HistoryItem],
    ) {
        let item = &self.subs[&id].items[lease.offset.0 as usize];
        let earlier = item.history.iter().map(|(_, kind, code)| (*kind, *code));
        let all: Vec<_> = earlier.chain([failure]).collect();
        let reported: Vec<_> = history.iter().map(|was| (was.outcome, was.code)).collect();
        assert_eq!(reported, all[all.len().saturating_sub(HISTORY_MAX)..]);
    }

    /// Ends the takes of a deleted subscription.
    pub fn end_takers(&mut self, id: SubscriptionId, applied: &Observed<'_>) {
        for waiting in self.takers_of(id).copied().collect::<Vec<_>>() {
            let taker = waiting.taker.id;
            assert!(applied.effects.contains(&Effect::TakerEnded { taker }));
            self.takers.remove(&taker);
            self.reached.insert(Rule::TakeEndedByDelete);
        }
    }

    /// Returns a subscription's waiting takes, oldest first.
    pub fn takers_of(&self, id: SubscriptionId) -> impl Iterator<Item = &WaitingTake> {
        self.takers.values().filter(move |take| take.sub == id)
    }
}
