//! A table of receivers: parallel or queueing, fast or slow, with some messages or all failing in each way, with and
//! without keys.
//!
//! The test prints a line for each row, so that two versions of the controller can be compared. It runs a sample, unless
//! `MILLPOND_RECEIVER_ROWS` is set. It then runs the rows whose names contain that text.

use super::receiver::Fault::{Hang, Late, Prompt, RetryAfter, Unreachable};
use super::receiver::{Bad, Capacity, Fault, Keys, Receiver, Servers};
use super::senders::Push;
use super::{COUNTED, run};

const FAILING: [Failing; 7] = [
    Failing::LoneMessage,
    Failing::FirstOfTen,
    Failing::OneOfMany,
    Failing::BatchOfSixty,
    Failing::TwoInThree,
    Failing::OneServerOfTwo,
    Failing::Everything,
];
const FAULTS: [Fault; 9] = [
    Prompt(404),
    RetryAfter(429),
    Late(500),
    Late(502),
    Prompt(503),
    Late(504),
    Prompt(530),
    Unreachable,
    Hang,
];
/// The capacity and the latency of each kind of server. The first four meet every fault, and the others only timeouts.
const SERVERS: [(Capacity, f64); 10] = [
    (Capacity::Unlimited, 0.2),
    (Capacity::Unlimited, 13.0),
    (Capacity::Workers(1), 0.2),
    (Capacity::Workers(1), 13.0),
    (Capacity::Unlimited, 7.5),
    (Capacity::Workers(1), 7.5),
    (Capacity::Workers(4), 7.5),
    (Capacity::Workers(4), 13.0),
    (Capacity::Shared, 7.5),
    (Capacity::Shared, 13.0),
];
const KEYS: [Keys; 3] = [Keys::None, Keys::FewOrdered(20), Keys::Fair(5)];
const MESSAGES: u64 = 200;
const OUTAGE_S: f64 = 600.0;
/// A run ends at either of these. The time is above `breaker_max`.
const END_S: f64 = 30_000.0;
const REQUESTS_MAX: usize = 3_000;
const SAMPLE_EVERY: usize = 47;

#[derive(Copy, Clone, Debug, PartialEq)]
enum Failing {
    Nothing,
    LoneMessage,
    /// With order by key, all ten have the same key.
    FirstOfTen,
    OneOfMany,
    BatchOfSixty,
    TwoInThree,
    OneServerOfTwo,
    /// An outage of `OUTAGE_S`.
    Everything,
}

#[derive(Copy, Clone)]
struct Row {
    failing: Failing,
    fault: Fault,
    capacity: Capacity,
    latency_s: f64,
    keys: Keys,
}

#[derive(Debug)]
struct Outcome {
    /// The healthy messages that have died, and those that were still waiting at the end.
    lost: usize,
    waiting: usize,
    /// When `COUNTED` of the other healthy messages had arrived. For a lone bad message, when it died.
    took_s: f64,
    requests: usize,
}

impl Row {
    fn parallel(failing: Failing, fault: Fault, latency_s: f64) -> Self {
        Self { failing, fault, capacity: Capacity::Unlimited, latency_s, keys: Keys::None }
    }

    fn name(self) -> String {
        let Self { failing, fault, capacity, latency_s, keys } = self;
        let fault = (failing != Failing::Nothing).then(|| format!("{fault:?}"));
        format!("{failing:?} {} {capacity:?} {latency_s} {keys:?}", fault.as_deref().unwrap_or("-"))
    }

    fn outcome(self) -> Outcome {
        let receiver = self.receiver();
        let healthy = receiver.healthy_messages();
        let run = run::<Push>(&receiver, END_S, |run| {
            (healthy > 0 && run.accepted.len() == healthy) || run.calls.len() > REQUESTS_MAX
        });
        let lost = run.dead.iter().filter(|offset| !receiver.is_bad(**offset)).count();
        let took_s = match healthy {
            0 => run.calls.last().map(|call| call.at),
            _ => run.accepted.get(((healthy - lost) as f64 * COUNTED) as usize).copied(),
        };
        Outcome {
            lost,
            waiting: healthy - lost - run.accepted.len(),
            took_s: took_s.unwrap_or(END_S),
            requests: run.calls.len(),
        }
    }

    fn is_acceptable(self, outcome: &Outcome) -> bool {
        let lost_max = match (self.failing, self.fault) {
            // These statuses cost attempts while other requests succeed.
            (Failing::OneServerOfTwo, Prompt(404 | 530) | Late(500)) => MESSAGES as usize / 4,
            _ => 0,
        };
        // Bad messages at the head of every key look like an outage, and a 429 never counts against its message.
        let may_wait = match self.failing {
            Failing::BatchOfSixty | Failing::TwoInThree => {
                matches!(self.keys, Keys::FewOrdered(_)) || self.fault == RetryAfter(429)
            }
            _ => false,
        };
        outcome.lost <= lost_max && (outcome.waiting == 0 || may_wait)
    }

    fn receiver(self) -> Receiver {
        let Self { failing, fault, capacity, latency_s, keys } = self;
        let healthy =
            Receiver { capacity, keys, max_attempts: 3, ..Receiver::healthy(MESSAGES, latency_s) };
        let bad = |first, length, period| Some((Bad { first, length, period }, fault));
        match failing {
            Failing::Nothing => healthy,
            Failing::LoneMessage => Receiver { messages: 1, bad: bad(0, 1, u64::MAX), ..healthy },
            Failing::FirstOfTen => {
                let is_ordered = matches!(keys, Keys::FewOrdered(_));
                let keys = if is_ordered { Keys::FewOrdered(1) } else { keys };
                Receiver { messages: 10, keys, bad: bad(0, 1, u64::MAX), ..healthy }
            }
            Failing::OneOfMany => Receiver { bad: bad(20, 1, u64::MAX), ..healthy },
            Failing::BatchOfSixty => Receiver { bad: bad(1, 60, u64::MAX), ..healthy },
            Failing::TwoInThree => Receiver { bad: bad(1, 2, 3), ..healthy },
            Failing::OneServerOfTwo => {
                let servers = Servers { all: 2, dead: 1, take_turns: false };
                Receiver { dead: Some((servers, fault)), ..healthy }
            }
            Failing::Everything => Receiver { outages: vec![(0.1..OUTAGE_S, fault)], ..healthy },
        }
    }
}

fn rows() -> Vec<Row> {
    let faulty = FAILING.into_iter().flat_map(|failing| FAULTS.map(|fault| (failing, fault)));
    let mut rows = Vec::new();
    for (failing, fault) in [(Failing::Nothing, Hang)].into_iter().chain(faulty) {
        let servers = match (failing, fault) {
            (Failing::OneServerOfTwo | Failing::Everything, Unreachable) => &SERVERS[..4],
            // No message causes a failed connection.
            (_, Unreachable) => continue,
            (Failing::LoneMessage, _) => &SERVERS[..2],
            (_, Hang) => &SERVERS[..],
            _ => &SERVERS[..4],
        };
        for &(capacity, latency_s) in servers {
            rows.extend(KEYS.map(|keys| Row { failing, fault, capacity, latency_s, keys }));
        }
    }
    rows
}

#[test]
#[ignore = "computes for long; .ci/run runs it"]
fn push_serves_the_table_of_receivers() {
    let chosen = std::env::var("MILLPOND_RECEIVER_ROWS").ok();
    let step = if chosen.is_some() { 1 } else { SAMPLE_EVERY };
    let chosen = chosen.unwrap_or_default();
    let mut failed = Vec::new();
    for row in rows().into_iter().step_by(step).filter(|row| row.name().contains(&chosen)) {
        let outcome = row.outcome();
        let Outcome { lost, waiting, took_s, requests } = outcome;
        eprintln!("{}|{lost}|{took_s:.1}|{waiting}|{requests}", row.name());
        if !row.is_acceptable(&outcome) {
            failed.push(row.name());
        }
    }
    assert!(failed.is_empty(), "{failed:#?}");
}

#[track_caller]
fn assert_done_within(row: Row, limit_s: f64) {
    let outcome = row.outcome();
    let is_done = outcome.lost + outcome.waiting == 0 && outcome.took_s < limit_s;
    assert!(is_done, "{}: {outcome:?}", row.name());
}

#[test]
#[ignore = "computes for long; .ci/run runs it"]
fn an_outage_kills_no_backlog_although_the_application_responds() {
    for status in [400, 404, 500, 524, 530] {
        let row = Row::parallel(Failing::Everything, Late(status), 0.2);
        assert_done_within(row, OUTAGE_S + 30.0);
    }
}

#[test]
#[ignore = "computes for long; .ci/run runs it"]
fn messages_that_get_413_or_422_use_up_their_attempts_and_free_their_keys() {
    for status in [413, 422] {
        for keys in [Keys::FewOrdered(5), Keys::FewOrdered(20), Keys::Fair(5), Keys::None] {
            let row = Row { keys, ..Row::parallel(Failing::BatchOfSixty, Late(status), 0.2) };
            assert_done_within(row, 120.0);
        }
    }
}

#[test]
#[ignore = "computes for long; .ci/run runs it"]
fn messages_that_get_422_after_an_outage_free_their_keys() {
    let row = Row::parallel(Failing::BatchOfSixty, Late(422), 0.2);
    let outages = vec![(0.1..OUTAGE_S, Prompt(503))];
    let receiver = Receiver { keys: Keys::FewOrdered(5), outages, ..row.receiver() };
    let healthy = receiver.healthy_messages();
    let run = run::<Push>(&receiver, OUTAGE_S + 300.0, |run| run.accepted.len() == healthy);
    assert_eq!(run.accepted.len(), healthy);
}

#[test]
#[ignore = "computes for long; .ci/run runs it"]
fn one_message_that_gets_500_dies_as_soon_as_its_backoff_allows() {
    let lone = Row::parallel(Failing::LoneMessage, Late(500), 0.2);
    assert_eq!(lone.outcome().requests, 3);
    let first = Row { failing: Failing::FirstOfTen, keys: Keys::FewOrdered(1), ..lone };
    assert_done_within(first, 10.0);
}

#[test]
#[ignore = "computes for long; .ci/run runs it"]
fn messages_that_hang_do_not_throttle_a_parallel_receiver() {
    assert_done_within(Row::parallel(Failing::BatchOfSixty, Hang, 7.5), 600.0);
    assert_done_within(Row::parallel(Failing::TwoInThree, Hang, 13.0), 600.0);
}

#[test]
#[ignore = "computes for long; .ci/run runs it"]
fn a_receiver_that_slows_down_under_load_keeps_its_small_window() {
    for capacity in [Capacity::Workers(1), Capacity::Shared] {
        let row = Row { capacity, ..Row::parallel(Failing::OneOfMany, Hang, 7.5) };
        assert_done_within(row, 1.25 * 7.5 * MESSAGES as f64);
    }
}

#[test]
#[ignore = "computes for long; .ci/run runs it"]
fn one_message_that_gets_429_does_not_hold_the_others_at_each_retry() {
    assert_done_within(Row::parallel(Failing::OneOfMany, RetryAfter(429), 13.0), 330.0);
}
