//! The properties for subscriptions whose circuit breaker, rate limit and `max_retrying` change during the run, and the
//! cases that have broken them.

use millpond_protocol::policy::{SubscriptionMode, SubscriptionPatch};
use millpond_protocol::rules::SubscriptionRules;
use millpond_queue::{LeaseKind, Record, Rules, Settlement};
use proptest::prelude::*;

use crate::ops::{Kind, Op};
use crate::state::name;
use crate::taking::short_config;
use crate::world::World;
use crate::{Profile, ops, run};

/// Sessions fail and recover under changing rules.
const THROTTLING: Profile = &[
    (12, Kind::Turn),
    (10, Kind::Append),
    (7, Kind::Settle),
    (6, Kind::Fail),
    (8, Kind::Probe),
    (7, Kind::Credit),
    (5, Kind::Ack),
    (4, Kind::Rules),
    (4, Kind::Advance),
    (4, Kind::Wake),
    (4, Kind::Dispatch),
    (3, Kind::Late),
    (2, Kind::ApplyPending),
    (2, Kind::Attach),
    (1, Kind::SessionOpen),
    (1, Kind::Detach),
    (1, Kind::Lag),
    (1, Kind::Restart),
    (1, Kind::Snapshot),
    (1, Kind::Resume),
    (1, Kind::Seek),
    (1, Kind::SubUpdate),
    (1, Kind::SubCreate),
    (1, Kind::Redrive),
    (1, Kind::TopicUpdate),
];

/// The same for takes.
const THROTTLED_TAKING: Profile = &[
    (18, Kind::Take),
    (10, Kind::Append),
    (7, Kind::SettleTaken),
    (6, Kind::Fail),
    (10, Kind::LateReceipt),
    (4, Kind::Overdue),
    (6, Kind::Rehide),
    (4, Kind::Probe),
    (3, Kind::Rules),
    (3, Kind::Turn),
    (3, Kind::Advance),
    (2, Kind::Wake),
    (2, Kind::CancelTake),
    (2, Kind::GiveBack),
    (1, Kind::ApplyPending),
    (1, Kind::Restart),
    (1, Kind::Snapshot),
    (1, Kind::Pause),
    (2, Kind::Resume),
    (1, Kind::Hold),
    (1, Kind::Seek),
    (1, Kind::Redrive),
    (1, Kind::TopicPurge),
    (1, Kind::Damaged),
];

/// Returns operations that begin by giving the subscription a breaker.
fn with_breaker(first: Op, profile: Profile) -> impl Strategy<Value = Vec<Op>> {
    (any::<u8>(), ops(profile, 70))
        .prop_map(move |(c, ops)| [&[first, Op(Kind::Rules, 0, 0, c)], &ops[..]].concat())
}

pub fn throttling() -> impl Strategy<Value = Vec<Op>> {
    with_breaker(Op(Kind::Append, 0, 0, 23), THROTTLING)
}

pub fn throttled_taking() -> impl Strategy<Value = Vec<Op>> {
    with_breaker(Op(Kind::Close, 0, 0, 0), THROTTLED_TAKING)
}

impl World {
    /// Changes the rules that `b` selects to the values that `c` selects.
    pub fn change_rules(&mut self, a: u8, b: u8, c: u8) {
        let none = SubscriptionRules::new();
        let c = usize::from(c);
        let codes: [&[u32]; 3] = [&[1, 2], &[], &[1]];
        let rules = match b % 8 {
            0 | 1 => none
                .breaker_after([2, 2, 3, 0][c % 4])
                .breaker_codes(codes[c / 4 % 3])
                .breaker_probe_ms([100, 0, 90_000][c / 12 % 3])
                .breaker_max_ms([0, 1_000][c / 36 % 2]),
            // The value 1 is out of range.
            2 => none.breaker_after([0, 0, 0, 1][c % 4]).breaker_codes([]),
            3..6 => none
                .rate_per_hour([36_000, 3_600, 600, 3_600_000, 0][c % 5])
                .rate_burst([0, 1, 3][c / 5 % 3]),
            _ => none.max_retrying([1, 2, 4, 0][c % 4]),
        };
        let update = Record::SubscriptionUpdate {
            subscription: self.sub(a),
            patch: SubscriptionPatch::default(),
        };
        self.commit(&update.with_rules(Rules::Subscription(rules)).unwrap());
    }

    /// Nacks what the sessions hold, or else one or two messages of a new take, with a code that may open the breaker.
    pub fn fail_deliveries(&mut self, a: u8, b: u8) {
        let id = self.sub(a);
        if b >= 192 {
            // Let the nacks overtake a proposed lease.
            self.step(Op(Kind::Append, a, 0, 20));
            self.dispatch(64);
        }
        let sessions = self.model.sessions_of(id);
        for session in &sessions {
            let mut leases = self.model.applied_leases(*session);
            leases.truncate(1 + usize::from(b % 3));
            self.settle(id, *session, &leases, 3, 1);
        }
        if !sessions.is_empty() || !self.model.subs.contains_key(&id) {
            return;
        }
        self.step(Op(Kind::Take, a, b % 2 * 4, 0));
        let nack = Settlement::Nack { delay_ms: None, code: 1, reason: "down".to_owned() };
        let taken = (0..).zip(&self.model.subs[&id].items).filter_map(|(at, item)| {
            let (holder, delivery) = item.lease()?;
            (holder == LeaseKind::Native.holder()).then(|| (name(at, delivery), nack.clone()))
        });
        self.settle_taken(id, taken.collect());
    }

    /// Waits for up to four probes, and lets sessions settle each in the way that `b` selects. Most succeed.
    pub fn run_probes(&mut self, a: u8, b: u8, c: u8) {
        let id = self.sub(a);
        for _ in 0..=c % 4 {
            self.apply_all_pending();
            let Some(outage) = self.model.subs.get(&id).and_then(|sub| sub.breaker.outage) else {
                return;
            };
            self.now = self.now.max(outage.probe_at);
            let mut sessions = self.model.sessions_of(id);
            sessions.retain(|session| self.model.sessions[session].attached);
            for session in &sessions {
                self.grant(*session, 1, u64::MAX, 0);
            }
            self.turn();
            let outage = self.model.subs[&id].breaker.outage;
            let Some(probe) = outage.and_then(|outage| outage.probe) else {
                return;
            };
            let holder = sessions.into_iter().find(|session| self.model.holds(id, *session, probe));
            if let Some(session) = holder {
                self.settle(id, session, &[probe], (b % 12).saturating_sub(5), c);
            }
        }
    }
}

proptest! {
    #![proptest_config(short_config())]

    #[test]
    fn throttling_matches_the_model(shape: u8, ops in throttling()) {
        run(SubscriptionMode::Queue, shape, &ops);
    }

    #[test]
    fn throttled_taking_matches_the_model(shape: u8, ops in throttled_taking()) {
        run(SubscriptionMode::Queue, shape, &ops);
    }
}

#[test]
fn a_message_that_its_slow_consumer_cannot_take_is_not_merely_queued() {
    let ops = [
        Op(Kind::Append, 0, 0, 23),
        Op(Kind::Append, 20, 72, 210),
        Op(Kind::Turn, 0, 0, 0),
        Op(Kind::Advance, 101, 0, 0),
        Op(Kind::Lag, 0, 31, 0),
    ];
    run(SubscriptionMode::Queue, 189, &ops);
}

#[test]
fn a_message_past_its_topics_ttl_is_explained_as_expired_before_a_record_removes_it() {
    let ops = [
        Op(Kind::Append, 0, 0, 23),
        Op(Kind::Turn, 0, 0, 0),
        Op(Kind::TopicUpdate, 6, 0, 35),
        Op(Kind::Advance, 161, 0, 0),
    ];
    run(SubscriptionMode::Queue, 0, &ops);
}

#[test]
fn a_receipt_from_before_a_seek_meets_a_later_visibility_timeout() {
    let ops = [
        Op(Kind::Close, 0, 0, 0),
        Op(Kind::Rules, 0, 0, 72),
        Op(Kind::Append, 188, 156, 207),
        Op(Kind::Fail, 0, 31, 0),
        Op(Kind::Probe, 0, 0, 0),
        Op(Kind::Take, 0, 37, 111),
        Op(Kind::Resume, 0, 0, 0),
        Op(Kind::Seek, 0, 44, 0),
        Op(Kind::Take, 0, 1, 63),
        Op(Kind::Overdue, 0, 0, 0),
        Op(Kind::Take, 0, 16, 0),
        Op(Kind::Take, 0, 41, 3),
        Op(Kind::Rehide, 0, 220, 0),
    ];
    run(SubscriptionMode::Queue, 0, &ops);
}

#[test]
fn an_outage_recalls_a_batch_whose_first_message_is_being_leased_again() {
    let ops = [
        Op(Kind::Append, 0, 0, 23),
        Op(Kind::Rules, 0, 0, 0),
        Op(Kind::Turn, 0, 0, 0),
        Op(Kind::Fail, 0, 0, 0),
        Op(Kind::Turn, 0, 0, 0),
        Op(Kind::Rules, 0, 42, 32),
        Op(Kind::Turn, 0, 0, 0),
        Op(Kind::Turn, 0, 0, 0),
        Op(Kind::Append, 2, 0, 5),
        Op(Kind::Advance, 0, 0, 0),
        Op(Kind::Append, 134, 0, 20),
        Op(Kind::Credit, 0, 14, 0),
        Op(Kind::Turn, 0, 0, 0),
        Op(Kind::Rules, 0, 184, 0),
        Op(Kind::Append, 92, 12, 149),
        Op(Kind::SubUpdate, 0, 0, 0),
        Op(Kind::Turn, 0, 0, 0),
        Op(Kind::Settle, 0, 207, 114),
        Op(Kind::Fail, 0, 192, 0),
        Op(Kind::Fail, 0, 192, 0),
    ];
    run(SubscriptionMode::Queue, 30, &ops);
}

#[test]
fn a_refused_lease_is_not_started_when_its_name_is_used_again() {
    let ops = [
        Op(Kind::Append, 0, 0, 23),
        Op(Kind::Rules, 0, 0, 72),
        Op(Kind::SessionOpen, 0, 0, 0),
        Op(Kind::SessionOpen, 0, 0, 0),
        Op(Kind::Wake, 0, 0, 0),
        Op(Kind::Credit, 139, 1, 0),
        Op(Kind::Advance, 101, 0, 0),
        Op(Kind::Wake, 0, 0, 0),
        Op(Kind::Detach, 55, 0, 0),
        Op(Kind::Credit, 0, 6, 0),
        Op(Kind::Fail, 104, 192, 0),
        Op(Kind::Probe, 0, 12, 0),
        Op(Kind::Turn, 0, 0, 0),
        Op(Kind::Credit, 0, 0, 106),
        Op(Kind::Settle, 138, 0, 0),
    ];
    run(SubscriptionMode::Queue, 182, &ops);
}

#[test]
fn a_take_behind_an_overdue_one_ends_with_it_when_deliveries_are_suspended() {
    let ops = [
        Op(Kind::Close, 0, 0, 0),
        Op(Kind::Rules, 0, 0, 0),
        Op(Kind::Take, 0, 96, 0),
        Op(Kind::Take, 0, 0, 5),
        Op(Kind::Take, 0, 89, 237),
        Op(Kind::Take, 0, 0, 200),
        Op(Kind::Append, 116, 84, 13),
        Op(Kind::Fail, 0, 0, 0),
        Op(Kind::Overdue, 0, 0, 0),
        Op(Kind::Take, 0, 0, 135),
        Op(Kind::Hold, 6, 0, 0),
        Op(Kind::Take, 0, 0, 5),
    ];
    run(SubscriptionMode::Queue, 0, &ops);
}

#[test]
fn a_seek_forgets_an_earlier_receipt_that_an_outage_left_uncounted() {
    let ops = [
        Op(Kind::Close, 0, 0, 0),
        Op(Kind::Rules, 0, 0, 60),
        Op(Kind::Append, 188, 120, 98),
        Op(Kind::Take, 0, 57, 2),
        Op(Kind::LateReceipt, 42, 2, 0),
        Op(Kind::Fail, 0, 0, 0),
        Op(Kind::SettleTaken, 0, 105, 64),
        Op(Kind::Take, 0, 57, 5),
        Op(Kind::Take, 0, 0, 0),
        Op(Kind::Probe, 0, 0, 41),
        Op(Kind::Fail, 0, 0, 0),
        Op(Kind::Seek, 0, 10, 0),
        Op(Kind::LateReceipt, 56, 224, 0),
    ];
    run(SubscriptionMode::Queue, 45, &ops);
}

#[test]
fn the_clock_of_a_refused_lease_does_not_release_a_later_one_of_its_name() {
    let ops = [
        Op(Kind::Append, 0, 0, 23),
        Op(Kind::Rules, 0, 0, 36),
        Op(Kind::Wake, 0, 0, 0),
        Op(Kind::Fail, 30, 192, 0),
        Op(Kind::Attach, 0, 9, 0),
        Op(Kind::Probe, 0, 0, 0),
    ];
    run(SubscriptionMode::Queue, 224, &ops);
}
