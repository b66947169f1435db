//! Runs push delivery, and a task's breaker, against generated receivers on a simulated clock.
//!
//! The queue, its dispatcher, its breakers and the pusher's controller are the real ones. Each run must show that:
//!
//! - no healthy message dies;
//! - with push, all of them arrive, and `COUNTED` of them no later than an ideal sender would be done at half its speed.
//!   A task's lateness is only reported, because its pace is no promise.
//!
//! `MILLPOND_RECEIVERS` sets the number of receivers, and `MILLPOND_RECEIVERS_SEED` the first seed. A failure prints the
//! receiver and a timeline.

mod receiver;
mod senders;
mod table;
mod world;

use std::collections::BTreeMap;
use std::fmt::Write as _;

use self::receiver::{Bad, Capacity, Fault, Receiver, Servers};
use self::senders::{Push, Sender, Task};

/// The other healthy messages may still be waiting for their retries.
const COUNTED: f64 = 0.9;
/// The time that a sender gets to tell one cause from another, and to notice the end of an outage.
const DETECTION_S: f64 = 15.0;
/// The time after the deadline by which the last healthy message must have arrived.
const TAIL_S: f64 = 4_000.0;
const TIMELINE_ROWS: f64 = 20.0;

#[derive(Default)]
struct Run {
    calls: Vec<Call>,
    /// When each healthy message was accepted, in that order.
    accepted: Vec<f64>,
    dead: Vec<u64>,
}

struct Call {
    at: f64,
    offset: u64,
    has_failed: bool,
    is_probe: bool,
}

/// Runs until `end_s`, or until `is_done`.
fn run<S: Sender>(receiver: &Receiver, end_s: f64, is_done: impl Fn(&Run) -> bool) -> Run {
    let (mut sender, mut world) = S::new(receiver);
    let mut server = receiver.start();
    // The requests in flight, by their end in microseconds and their offset.
    let mut run = Run::default();
    let mut running = BTreeMap::<(u64, u64), _>::new();
    let published_at = |offset: u64| offset as f64 * receiver.gap_s;
    while world.now_s() < end_s && !is_done(&run) {
        let now = world.now_s();
        let due = (world.published..receiver.messages).take_while(|at| published_at(*at) <= now);
        if let Some(last) = due.last() {
            world.publish_until(last + 1);
        }
        while let Some(first) = running.first_entry()
            && first.key().0 as f64 / 1e6 <= now
        {
            let (message, fault): (_, Option<Fault>) = first.remove();
            let settlement = sender.finish(&message, fault, now);
            world.settle(message.lease, settlement);
            run.accepted.extend(fault.is_none().then_some(now));
        }

        let (room, turn) = sender.room(running.len(), now);
        let taken = match room {
            0 => Default::default(),
            _ => world.take(room),
        };
        let next = match room {
            0 => Some(turn).filter(|turn| *turn >= now),
            _ if taken.is_empty() => world.next_wakeup_s(),
            _ => Some(now),
        };
        let concurrency = running.len() + taken.len();
        for message in taken {
            let offset = message.lease.offset.0;
            if let Some(settlement) = sender.start(offset, running.len(), now) {
                world.settle(message.lease, settlement);
                continue;
            }
            let (took_s, fault) = server.call(offset, now, concurrency);
            running.insert((((now + took_s) * 1e6) as u64, offset), (message, fault));
            run.calls.push(Call {
                at: now,
                offset,
                has_failed: fault.is_some(),
                is_probe: world.is_breaker_open(),
            });
        }
        let response = running.keys().next().map(|(end, _)| *end as f64 / 1e6);
        let publish = (world.published < receiver.messages).then(|| published_at(world.published));
        let events = [next, response, publish].into_iter().flatten();
        world.advance_to(events.fold(end_s, f64::min));
    }
    run.dead = world.dead();
    run
}

/// Returns a description of the failure, if there is one.
fn check_push(receiver: &Receiver) -> Result<(), String> {
    let healthy = receiver.healthy_messages();
    let counted = (healthy as f64 * COUNTED) as usize;
    let deadline_s =
        receiver.deadline_s(0.5, DETECTION_S, 1.0) + DETECTION_S + receiver.slowest_s();
    let run = run::<Push>(receiver, deadline_s + TAIL_S, |run| {
        // A run that is far too late is not continued, because it could take long.
        let is_late = run.calls.last().is_some_and(|it| it.at > 2.0 * deadline_s);
        run.accepted.len() == healthy || (is_late && run.accepted.len() <= counted)
    });
    let killed = Vec::from_iter(run.dead.iter().filter(|at| !receiver.is_bad(**at)));
    let took_s = run.accepted.get(counted).copied().unwrap_or(f64::INFINITY);
    if run.accepted.len() == healthy && took_s <= deadline_s {
        return Ok(());
    }
    Err(format!(
        "seed {}: took {took_s:.1} s of {deadline_s:.1}, {} requests; {} of {healthy} healthy messages arrived, and {} died: {:?}\n{receiver:?}\n{}",
        receiver.seed,
        run.calls.len(),
        run.accepted.len(),
        killed.len(),
        &killed[..killed.len().min(5)],
        timeline(receiver, &run, took_s.min(2.0 * deadline_s)),
    ))
}

/// Fails if a job dies that had only outage errors. No run lasts for `outage_max`.
fn check_task(receiver: &Receiver) -> Result<(), String> {
    let seed = receiver.seed;
    let healthy = receiver.healthy_messages();
    let deadline_s = receiver.deadline_s(0.5, DETECTION_S, 2.0)
        + receiver.heals_at_s.unwrap_or(0.0)
        + DETECTION_S
        + receiver.slowest_s();
    let run = run::<Task>(receiver, deadline_s.min(TAIL_S), |run| run.accepted.len() == healthy);
    if (run.accepted.len() as f64) < healthy as f64 * COUNTED {
        eprintln!(
            "seed {seed} is late: {} of {healthy} healthy jobs in {:.0} s",
            run.accepted.len(),
            deadline_s.min(TAIL_S)
        );
    }
    let has_own_error = matches!(receiver.bad, Some((_, Fault::Late(500))));
    match run.dead.iter().find(|at| !(has_own_error && receiver.is_bad(**at))) {
        Some(offset) => Err(format!("seed {seed}: job {offset} died\n{receiver:?}")),
        None if run.calls.is_empty() => Err(format!("seed {seed}: no job ran")),
        None => Ok(()),
    }
}

fn timeline(receiver: &Receiver, run: &Run, end_s: f64) -> String {
    let step_s = end_s / TIMELINE_ROWS;
    let row_of = |call: &Call| (call.at / step_s).floor().min(TIMELINE_ROWS);
    let mut text = "  from s  accepted  failed healthy  failed bad  probes  offsets\n".to_owned();
    for calls in run.calls.chunk_by(|one, other| row_of(one) == row_of(other)) {
        let count = |test: &dyn Fn(&Call) -> bool| calls.iter().filter(|call| test(call)).count();
        let accepted = count(&|it| !it.has_failed);
        let bad = count(&|it| receiver.is_bad(it.offset));
        let offsets = || calls.iter().map(|call| call.offset);
        let _ = writeln!(
            text,
            "{:8.1}  {accepted:8}  {:14}  {bad:10}  {:6}  {} to {}",
            calls[0].at,
            calls.len() - accepted - bad,
            count(&|it| it.is_probe),
            offsets().min().unwrap_or(0),
            offsets().max().unwrap_or(0),
        );
    }
    text
}

fn generated() -> impl Iterator<Item = Receiver> {
    let number = |name, default| std::env::var(name).map_or(default, |it| it.parse().expect(name));
    let first = number("MILLPOND_RECEIVERS_SEED", 0);
    (first..first + number("MILLPOND_RECEIVERS", 3)).map(Receiver::generate)
}

/// Checks every receiver before it fails.
fn check_all(results: impl Iterator<Item = Result<(), String>>) {
    let failures = results.filter_map(Result::err);
    let count = failures.inspect(|failure| eprintln!("{failure}")).count();
    assert_eq!(count, 0, "this many receivers have failed");
}

#[test]
#[ignore = "computes for long; .ci/run runs it"]
fn push_serves_generated_receivers() {
    check_all(generated().map(|receiver| check_push(&receiver)));
}

#[test]
#[ignore = "computes for long; .ci/run runs it"]
fn a_task_serves_generated_receivers() {
    check_all(generated().map(|it| check_task(&Receiver::generate_for_task(it.seed))));
}

#[test]
#[ignore = "computes for long; .ci/run runs it"]
fn limiters_dead_servers_and_crowds_of_bad_jobs_kill_no_job() {
    let seeds = [8, 11, 42, 233, 5057, 5131, 9019, 9099, 31067].into_iter();
    check_all(seeds.map(|seed| check_task(&Receiver::generate(seed))));
}

#[test]
#[ignore = "computes for long; .ci/run runs it"]
fn a_batch_of_bad_messages_or_a_dead_server_stops_no_others() {
    let batch = |length| {
        let first = 50;
        let period = u64::MAX;
        let bad = Bad { first, length, period };
        Receiver { bad: Some((bad, Fault::Late(502))), ..Receiver::healthy(length + 400, 0.2) }
    };
    let servers = Servers { all: 2, dead: 1, take_turns: true };
    let half_dead = Receiver {
        dead: Some((servers, Fault::Prompt(502))),
        max_attempts: 1,
        ..Receiver::healthy(1_000, 0.2)
    };
    let first = 2;
    let length = 1;
    let period = 5;
    let bad = Bad { first, length, period };
    let scattered =
        Receiver { bad: Some((bad, Fault::Prompt(502))), ..Receiver::healthy(1_000, 0.2) };
    let receivers = [batch(20), batch(600), half_dead, scattered];
    let both = |it| [check_push(it), check_task(it)];
    check_all(receivers.iter().flat_map(both));
}

#[test]
#[ignore = "computes for long; .ci/run runs it"]
fn unlucky_messages_do_not_wait_behind_a_batch_of_bad_ones() {
    check_all([check_push(&Receiver::generate(16))].into_iter());
}

#[test]
#[ignore = "computes for long; .ci/run runs it"]
fn a_slow_limiter_gets_no_flood_of_retries() {
    let receiver = Receiver {
        capacity: Capacity::Concurrency { max: 2, status: 503 },
        max_attempts: 1,
        ..Receiver::healthy(100, 4.0)
    };
    let run = run::<Task>(&receiver, TAIL_S, |run| run.accepted.len() == 100);
    assert_eq!((run.accepted.len(), run.dead.len()), (100, 0));
    assert!(run.calls.len() < 3_000, "{} calls", run.calls.len());
}

#[test]
#[ignore = "computes for long; .ci/run runs it"]
fn no_healthy_message_dies_before_slow_retries_have_succeeded() {
    check_all([17, 119].into_iter().map(|seed| check_push(&Receiver::generate(seed))));
}

#[test]
#[ignore = "computes for long; .ci/run runs it"]
fn an_outage_kills_no_message_that_has_failed_before_it() {
    check_all([21, 31].into_iter().map(|seed| check_push(&Receiver::generate(seed))));
}

#[test]
#[ignore = "computes for long; .ci/run runs it"]
fn hanging_messages_leave_the_others_half_of_the_receiver() {
    check_all([25, 26].into_iter().map(|seed| check_push(&Receiver::generate(seed))));
}

#[test]
#[ignore = "computes for long; .ci/run runs it"]
fn a_single_timeout_among_successes_costs_no_attempt() {
    let receiver = Receiver {
        gap_s: 2.0,
        max_attempts: 1,
        outages: vec![(19.0..21.0, Fault::Hang)],
        ..Receiver::healthy(40, 0.2)
    };
    check_all([check_push(&receiver)].into_iter());
}

#[test]
#[ignore = "computes for long; .ci/run runs it"]
fn a_dead_server_beside_a_limiter_does_not_keep_slowing_push() {
    check_all([check_push(&Receiver::generate(5107))].into_iter());
}

#[test]
#[ignore = "computes for long; .ci/run runs it"]
fn dead_servers_do_not_keep_the_pace_of_fair_keys_slow() {
    check_all([check_push(&Receiver::generate(9075))].into_iter());
}

#[test]
#[ignore = "computes for long; .ci/run runs it"]
fn a_bad_batch_does_not_hide_that_a_server_hangs() {
    check_all([check_push(&Receiver::generate(9087))].into_iter());
}

#[test]
#[ignore = "computes for long; .ci/run runs it"]
fn quick_failures_do_not_wait_behind_requests_that_hung() {
    check_all([check_push(&Receiver::generate(30273))].into_iter());
}
