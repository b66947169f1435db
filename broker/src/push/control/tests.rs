//! Runs the controller against simulated receivers, in simulated time.

use std::collections::BTreeSet;

use super::Signal::{Accepted, Broken, Refused, TimedOut, Unavailable, Unreachable};
use super::*;

const LIMITS: Limits = Limits {
    concurrency: 16,
    timeout: Duration::from_secs(30),
    outage_after: Duration::from_secs(5),
    patience: Duration::from_secs(6 * 3_600),
};
/// The charged failures that make a dead letter.
const ATTEMPTS: u32 = 3;

/// A request as a receiver sees it. Times are in seconds.
#[derive(Copy, Clone)]
struct Call {
    at: f64,
    offset: u64,
}

/// The result of a request, its latency, and its `Retry-After`.
type Reply = (Signal, f64, Option<f64>);

struct Scenario {
    limits: Limits,
    /// When each message is published.
    published: Vec<f64>,
    /// With fair sharing, the number of tenants over which the offsets are spread.
    tenants: Option<u64>,
}

#[derive(Debug, Default)]
struct Outcome {
    accepted_at: BTreeMap<u64, f64>,
    charged: BTreeMap<u64, u32>,
    requests: usize,
    outage_at: Option<f64>,
}

impl Scenario {
    fn backlog(messages: usize) -> Self {
        Self { limits: LIMITS, published: vec![0.0; messages], tenants: None }
    }

    /// Pushes until every message is accepted or dead. Retries go first, and an outage stops all requests for 5 s.
    fn run(&self, mut receiver: impl FnMut(Call) -> Reply) -> Outcome {
        let zero = Instant::now();
        let seconds = Duration::from_secs_f64;
        let mut controller = Controller::new(self.limits, 0, zero);
        let mut outcome = Outcome::default();
        let mut now = zero;
        let mut open_until = zero;
        // Each tenant's messages and retries, as (due time, offset).
        let mut lines =
            vec![[BTreeSet::new(), BTreeSet::new()]; self.tenants.unwrap_or(1) as usize];
        let tenant_of = |offset: u64| self.tenants.map(|count| offset % count);
        let line_of = |offset| tenant_of(offset).unwrap_or(0) as usize;
        for (offset, at) in (0..).zip(&self.published) {
            lines[line_of(offset)][1].insert((zero + seconds(*at), offset));
        }
        let mut running: BTreeMap<(Instant, u64), (Ticket, Reply)> = BTreeMap::new();
        loop {
            let turn = |line: usize, due: Instant| {
                let own = self.tenants.and_then(|_| controller.tenant_turn(line as u64, 0, now));
                due.max(own.unwrap_or(now)).max(controller.next_start()).max(open_until)
            };
            let heads = (0..lines.len()).flat_map(|line| [(line, 0), (line, 1)]);
            let heads = heads.filter_map(|(line, kind)| {
                let (due, offset) = *lines[line][kind].first()?;
                Some((turn(line, due), kind, offset, line))
            });
            let next = heads.min().filter(|_| running.len() < controller.concurrency());
            let end = running.keys().next().map(|(end, _)| *end);
            if let Some((at, kind, offset, line)) =
                next.filter(|next| end.is_none_or(|end| next.0 < end))
            {
                // Timers have a resolution of a millisecond.
                let late = if at > now { random(outcome.requests as u64) * 0.001 } else { 0.0 };
                now = at + seconds(late + 0.000_01);
                lines[line][kind].pop_first();
                let ticket = controller.start(offset, tenant_of(offset), running.len(), now);
                let mut reply = receiver(Call { at: (now - zero).as_secs_f64(), offset });
                if seconds(reply.1) > self.limits.timeout {
                    reply = (TimedOut, self.limits.timeout.as_secs_f64(), None);
                }
                running.insert((now + seconds(reply.1), offset), (ticket, reply));
                outcome.requests += 1;
                continue;
            }
            let Some(((end, offset), (ticket, (signal, _, retry_after)))) = running.pop_first()
            else {
                return outcome;
            };
            now = now.max(end);
            let retry_after = retry_after.map(seconds);
            let others = running.len();
            let report = Report {
                ticket,
                signal,
                retry_after,
                others,
                is_retry: outcome.charged.contains_key(&offset),
            };
            let elapsed = (now - zero).as_secs_f64();
            let wait = match controller.finish(report, now) {
                Decision::Settle if signal == Accepted => {
                    outcome.accepted_at.insert(offset, elapsed);
                    continue;
                }
                decision @ (Decision::Settle | Decision::Postpone(_)) => {
                    match outcome.charged.entry(offset).and_modify(|count| *count += 1).or_insert(1)
                    {
                        &mut ATTEMPTS => continue,
                        _ => match decision {
                            Decision::Postpone(wait) => wait,
                            _ => seconds(1.0),
                        },
                    }
                }
                Decision::Defer(wait) => wait.max(retry_after.unwrap_or_default()),
                Decision::Outage => {
                    outcome.outage_at.get_or_insert(elapsed);
                    open_until = now + seconds(5.0);
                    Duration::ZERO
                }
            };
            lines[line_of(offset)][0].insert((now + wait, offset));
        }
    }
}

impl Outcome {
    /// Returns when the last of these messages was accepted.
    fn end_of(&self, is_counted: impl Fn(u64) -> bool) -> f64 {
        let counted = self.accepted_at.iter().filter(|(offset, _)| is_counted(**offset));
        counted.map(|(_, at)| *at).fold(0.0, f64::max)
    }

    /// Returns the rate of the first 98% of the messages. The others may only be waiting for their retries.
    fn rate(&self) -> f64 {
        let mut times = Vec::from_iter(self.accepted_at.values().copied());
        times.sort_by(f64::total_cmp);
        let count = times.len() * 98 / 100;
        count as f64 / times[count]
    }

    /// Checks that the rate is at least 0.8 of the receiver's capacity, and that no message has paid for that.
    #[track_caller]
    fn assert_fills(&self, capacity: f64, requests_per_message_max: f64) {
        let share = self.rate() / capacity;
        let requests = self.requests as f64 / self.accepted_at.len() as f64;
        let facts = format!(
            "{share:.2} of {capacity}/s, {requests:.2} requests each, {:?} charged",
            self.charged
        );
        assert!(
            share >= 0.8 && requests <= requests_per_message_max && self.charged.is_empty(),
            "{facts}"
        );
    }
}

/// Returns a number from 0 to 1 that depends only on the seed.
fn random(seed: u64) -> f64 {
    let mix = |bits: u64| (bits ^ bits >> 31).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mix(mix(mix(seed + 1))) >> 11) as f64 / (1_u64 << 53) as f64
}

const fn after(seconds: f64, signal: Signal) -> Reply {
    (signal, seconds, None)
}

/// Fails a share of the requests at random.
fn flaky(share: f64, signal: Signal) -> impl FnMut(Call) -> Reply {
    let mut count = 0;
    move |_| {
        count += 1;
        after(0.02, if random(count << 20) < share { signal } else { Accepted })
    }
}

/// A leaky bucket, like nginx's `limit_req`. Without a burst, it refuses a request that follows another too closely.
fn limiter(rate: f64, burst: f64, latency: f64, refusal: Reply) -> impl FnMut(Call) -> Reply {
    let mut empty_at = 0.0_f64;
    move |call| {
        if empty_at - call.at > burst / rate {
            return refusal;
        }
        empty_at = empty_at.max(call.at) + 1.0 / rate;
        after(latency, Accepted)
    }
}

/// Returns the requests that a message may need under a limit. Unless it sends 429, the limit has to be proved.
fn requests_max(refusal: Signal) -> f64 {
    if refusal == Refused { 1.5 } else { 2.0 }
}

/// Workers behind one queue. They also process the requests that have timed out.
fn workers(count: usize, service: f64) -> impl FnMut(Call) -> Reply {
    let mut free_at = vec![0.0_f64; count];
    move |call| {
        free_at.sort_by(f64::total_cmp);
        free_at[0] = free_at[0].max(call.at) + service;
        after(free_at[0] - call.at, Accepted)
    }
}

#[test]
fn rare_failures_of_any_kind_leave_the_rate_as_it_is() {
    let scenario = Scenario::backlog(20_000);
    let healthy = scenario.run(flaky(0.0, Broken)).rate();
    for signal in [Broken, Unavailable, Refused, TimedOut, Unreachable] {
        let outcome = scenario.run(flaky(0.02, signal));
        let share = outcome.rate() / healthy;
        assert!(share >= 0.9 && outcome.outage_at.is_none(), "{signal:?}: {share}");
        assert_eq!(outcome.accepted_at.len(), 20_000);
    }
}

#[test]
fn frequent_failures_that_do_not_depend_on_the_pace_do_not_stop_it() {
    let scenario = Scenario::backlog(20_000);
    let healthy = scenario.run(flaky(0.0, Broken)).rate();
    for (share, signal) in [(0.1, Broken), (0.33, Broken), (0.1, Unavailable), (0.2, Refused)] {
        let kept = scenario.run(flaky(share, signal)).rate() / healthy;
        assert!(kept >= 0.25, "{share} of {signal:?}: {kept}");
    }
}

#[test]
fn the_pace_settles_just_below_a_rate_limit() {
    for signal in [Refused, Unavailable] {
        for (rate, burst, latency, round_trip) in [
            (2.0, 0.0, 0.002, 0.001),
            (50.0, 0.0, 0.002, 0.001),
            (50.0, 0.0, 0.2, 0.001),
            (50.0, 0.0, 0.06, 0.05),
            (50.0, 20.0, 0.002, 0.001),
            (50.0, 100.0, 0.1, 0.05),
            (1_000.0, 10.0, 0.002, 0.001),
        ] {
            let receiver = limiter(rate, burst, latency, after(round_trip, signal));
            let messages = 1_000.max(rate as usize * 20);
            Scenario::backlog(messages).run(receiver).assert_fills(rate, requests_max(signal));
        }
    }
}

#[test]
fn a_short_backlog_does_not_flood_a_limiter_however_busy_its_machine_is() {
    for signal in [Refused, Unavailable] {
        for (seed, service) in
            (0..60).zip([0.000_1, 0.000_5, 0.001, 0.002, 0.004, 0.008].repeat(10))
        {
            let mut limited = limiter(50.0, 0.0, 0.0, after(0.0, signal));
            let mut at = 0.0_f64;
            let mut draws = (seed << 20..).map(random);
            // The machine serves one request at a time, and now and then stalls.
            let outcome = Scenario::backlog(100).run(|call| {
                let draw = draws.next().unwrap();
                at = at.max(call.at) + service * if draw < 0.02 { 12.0 } else { 2.0 * draw };
                after(at - call.at, limited(Call { at, ..call }).0)
            });
            let requests = outcome.requests;
            let charged = outcome.charged;
            assert!(
                requests < 320 && charged.is_empty(),
                "{signal:?}, {service} s, seed {seed}: {requests} requests, {charged:?}"
            );
        }
    }
}

#[test]
fn a_limiter_that_sends_retry_after_is_rarely_provoked() {
    for burst in [0.0, 50.0] {
        let receiver = limiter(50.0, burst, 0.002, (Refused, 0.001, Some(1.0)));
        Scenario::backlog(10_000).run(receiver).assert_fills(50.0, 1.2);
    }
}

#[test]
fn a_quota_for_each_period_is_used_up() {
    for (quota, period, says_when) in
        [(10, 0.5, false), (100, 1.0, false), (100, 60.0, false), (100, 60.0, true)]
    {
        let mut used = BTreeMap::new();
        let outcome = Scenario::backlog(3_000).run(|call| {
            let count = used.entry((call.at / period) as u64).or_insert(0);
            *count += 1;
            if *count <= quota {
                after(0.002, Accepted)
            } else {
                (Refused, 0.001, says_when.then_some(period - call.at % period))
            }
        });
        outcome.assert_fills(f64::from(quota) / period, 2.5);
    }
}

#[test]
fn a_receiver_that_refuses_a_fifth_request_at_once_is_kept_busy() {
    for signal in [Refused, Unavailable, Broken] {
        let mut ends = Vec::new();
        let outcome = Scenario::backlog(2_000).run(|call| {
            ends.retain(|end| *end > call.at);
            if ends.len() == 4 {
                return after(0.001, signal);
            }
            ends.push(call.at + 0.1);
            after(0.1, Accepted)
        });
        outcome.assert_fills(40.0, requests_max(signal));
    }
}

#[test]
fn the_pace_recovers_when_a_limit_is_lifted() {
    let mut limited = limiter(10.0, 0.0, 0.02, after(0.001, Refused));
    let outcome = Scenario::backlog(10_000)
        .run(|call| if call.at < 60.0 { limited(call) } else { after(0.02, Accepted) });
    // The backlog takes 12 s without a limit.
    assert!(outcome.end_of(|_| true) < 85.0, "{}", outcome.end_of(|_| true));
}

#[test]
fn slow_workers_are_kept_busy_with_few_timeouts() {
    for (count, service) in [(1, 5.0), (1, 12.0), (1, 18.0), (4, 10.0), (16, 21.0)] {
        let outcome = Scenario::backlog(500).run(workers(count, service));
        outcome.assert_fills(count as f64 / service, 1.15);
    }
}

#[test]
fn requests_that_overtake_the_others_do_not_hide_their_queue() {
    // One worker needs 5 s for each request, and serves the first 16 in an order that is rotated by `shift`.
    let wasted = |shift: u64| {
        let mut free_at = 80.0_f64;
        let outcome = Scenario::backlog(200).run(|call| {
            if call.at < 1.0 {
                return after(5.0 * ((call.offset + shift) % 16 + 1) as f64, Accepted);
            }
            free_at = free_at.max(call.at) + 5.0;
            after(free_at - call.at, Accepted)
        });
        assert_eq!(outcome.accepted_at.len(), 200);
        outcome.requests - 200
    };
    let in_order = wasted(0);
    let overtaken = Vec::from_iter((1..16).map(wasted));
    assert!(
        overtaken.iter().all(|&count| count <= in_order * 2),
        "{in_order} in order, and otherwise {overtaken:?}"
    );
}

#[test]
fn slow_responses_that_do_not_queue_keep_the_concurrency() {
    let outcome =
        Scenario::backlog(1_000).run(|call| after(10.0 + 15.0 * random(call.offset), Accepted));
    outcome.assert_fills(16.0 / 17.5, 1.0);
}

#[test]
fn an_outage_that_returns_after_one_success_costs_no_attempts() {
    for returns_at in [2.0, 60.0] {
        let mut has_accepted = false;
        let outcome = Scenario::backlog(5).run(|call| {
            let is_up = call.at > 10_000.0 || (call.at > returns_at && !has_accepted);
            has_accepted |= is_up;
            after(0.001, if is_up { Accepted } else { Broken })
        });
        assert_eq!((outcome.accepted_at.len(), outcome.charged.len()), (5, 0));
    }
}

#[test]
fn bad_messages_become_dead_letters_and_delay_no_others() {
    let healthy = Scenario::backlog(5_000).run(flaky(0.0, Broken)).end_of(|_| true);
    for (failure, every) in [
        (after(0.02, Broken), 5_000),
        (after(0.02, Broken), 100),
        (after(0.02, Unavailable), 100),
        (after(60.0, Accepted), 5_000),
    ] {
        let is_bad = |offset| offset % every == 7;
        let outcome = Scenario::backlog(5_000)
            .run(|call| if is_bad(call.offset) { failure } else { after(0.02, Accepted) });
        let dead = (0..5_000).filter(|offset| is_bad(*offset)).map(|offset| (offset, ATTEMPTS));
        assert_eq!((&outcome.charged, outcome.outage_at), (&dead.collect(), None));
        assert!(outcome.end_of(|_| true) < 1.1 * healthy, "{failure:?}");
        assert!(outcome.requests <= 5_000 + 5 * outcome.charged.len(), "{failure:?}");
    }
}

#[test]
fn a_bad_message_on_a_quiet_subscription_is_no_outage() {
    for failure in [after(0.02, Broken), after(0.02, Unavailable), after(60.0, Accepted)] {
        let published = Vec::from_iter((0..10).map(|nth| f64::from(nth) * 100.0));
        let scenario = Scenario { published, ..Scenario::backlog(0) };
        let outcome =
            scenario.run(|call| if call.offset == 0 { failure } else { after(0.02, Accepted) });
        assert_eq!((&outcome.charged, outcome.outage_at), (&[(0, ATTEMPTS)].into(), None));
        for (offset, at) in outcome.accepted_at {
            assert!(at < scenario.published[offset as usize] + 0.1, "{failure:?}");
        }
    }
}

/// Returns when the last request for a bad message started. The good ones follow, `gap` seconds apart.
fn end_of_bad_messages(bad: usize, good: u32, gap: f64, signal: Signal) -> f64 {
    let mut scenario = Scenario::backlog(bad);
    let later = (1..=good).map(|nth| f64::from(nth) * gap);
    scenario.published.extend(later);
    let mut last = 0.0;
    let outcome = scenario.run(|call| {
        if call.offset >= bad as u64 {
            return after(0.02, Accepted);
        }
        last = call.at;
        after(0.02, signal)
    });
    let dead = (0..bad as u64).map(|offset| (offset, ATTEMPTS));
    assert_eq!(outcome.charged, dead.collect());
    last
}

#[test]
fn one_or_two_bad_messages_need_no_other_traffic_to_become_dead_letters() {
    for signal in [Broken, Unavailable] {
        for (bad, good) in [(1, 0), (2, 0), (1, 1), (2, 2)] {
            let end = end_of_bad_messages(bad, good, 1.0, signal);
            assert!(end < 60.0, "{bad} of {signal:?}, {good} good: {end}");
        }
    }
}

#[test]
fn bad_messages_that_outlast_several_outages_become_dead_letters() {
    let end = end_of_bad_messages(3, 20, 100.0, Broken);
    assert!(end < 1_000.0, "{end}");
}

#[test]
fn a_restart_of_the_receiver_costs_a_single_message_no_attempt() {
    let outcome = Scenario::backlog(1)
        .run(|call| after(0.001, [Broken, Accepted][usize::from(call.at > 14.0)]));
    assert_eq!((outcome.accepted_at.len(), outcome.charged.len()), (1, 0));
}

#[test]
fn a_long_outage_of_a_quiet_subscription_costs_nothing_from_its_third_message_on() {
    let mut scenario = Scenario::backlog(0);
    scenario.published = vec![0.0, 100.0, 200.0, 300.0];
    let outcome = scenario
        .run(|call| if call.at < 10_000.0 { after(0.001, Broken) } else { after(0.001, Accepted) });
    assert_eq!(Vec::from_iter(outcome.charged.into_keys()), [0, 1]);
    assert_eq!(Vec::from_iter(outcome.accepted_at.into_keys()), [2, 3]);
}

#[test]
fn subscriptions_that_are_refused_together_do_not_retry_together() {
    let now = Instant::now();
    let waits = (0..50).map(|seed| {
        let mut controller = Controller::new(LIMITS, seed, now);
        let report = Report {
            ticket: controller.start(0, None, 0, now),
            signal: Refused,
            retry_after: None,
            others: 0,
            is_retry: false,
        };
        match controller.finish(report, now) {
            Decision::Defer(wait) => wait.as_millis(),
            other => panic!("{other:?}"),
        }
    });
    let waits = BTreeSet::from_iter(waits);
    assert!(waits.len() >= 25, "{waits:?}");
}

#[test]
fn an_outage_costs_no_attempts_and_the_rate_returns_after_it() {
    for failure in [
        after(0.001, Unreachable),
        after(0.001, Broken),
        after(0.001, Unavailable),
        after(60.0, Accepted),
    ] {
        let outcome = Scenario::backlog(5_000).run(|call| {
            if (1.0..600.0).contains(&call.at) { failure } else { after(0.02, Accepted) }
        });
        assert!(outcome.charged.is_empty(), "{failure:?}");
        assert!(outcome.outage_at.is_some_and(|at| (6.0..62.0).contains(&at)), "{failure:?}");
        assert!(outcome.end_of(|_| true) < 645.0, "{failure:?}");
    }
}

#[test]
fn a_short_gap_is_no_outage() {
    let outcome = Scenario::backlog(5_000).run(|call| {
        if (1.0..4.0).contains(&call.at) { after(0.001, Broken) } else { after(0.02, Accepted) }
    });
    assert_eq!((outcome.charged.len(), outcome.outage_at), (0, None));
    assert!(outcome.end_of(|_| true) < 12.0, "{}", outcome.end_of(|_| true));
}

#[test]
fn failures_that_no_message_causes_cost_attempts_only_when_patience_ends() {
    for signal in [Refused, Unreachable] {
        let mut last = 0.0;
        let outcome = Scenario::backlog(1).run(|call| {
            last = call.at;
            after(0.001, signal)
        });
        assert_eq!(outcome.charged, [(0, ATTEMPTS)].into());
        assert_eq!((last / 3_600.0) as u32, 6);
        assert_eq!(outcome.outage_at.is_some(), signal == Unreachable);
    }
}

#[test]
fn a_limit_on_one_tenant_slows_only_that_tenant() {
    let scenario = Scenario { tenants: Some(4), ..Scenario::backlog(4_000) };
    let healthy = scenario.run(flaky(0.0, Broken)).end_of(|_| true);
    for refusal in [after(0.001, Refused), after(0.001, Unavailable), (Refused, 0.001, Some(1.0))] {
        let mut limited = limiter(5.0, 5.0, 0.02, refusal);
        let outcome = scenario.run(|call| match call.offset % 4 {
            0 => limited(call),
            _ => after(0.02, Accepted),
        });
        assert!(outcome.end_of(|offset| offset % 4 > 0) < healthy, "{refusal:?}");
        outcome.assert_fills(4.0 * 5.0, 1.2);
    }
}

#[test]
fn a_limit_on_all_tenants_together_slows_them_all() {
    for tenants in [3, 50] {
        let scenario = Scenario { tenants: Some(tenants), ..Scenario::backlog(1_500) };
        let outcome = scenario.run(limiter(50.0, 10.0, 0.002, after(0.001, Refused)));
        outcome.assert_fills(50.0, 2.5);
    }
}

#[test]
fn refusals_at_the_end_of_an_outage_slow_the_pace_before_any_success() {
    let zero = Instant::now();
    let mut controller = Controller::new(LIMITS, 0, zero);
    let later = zero + LIMITS.outage_after * 2;
    for offset in 0..100 {
        let (signal, now) = [(Broken, zero), (Refused, later)][usize::from(offset >= 3)];
        let report = Report {
            ticket: controller.start(offset, None, 0, now),
            signal,
            retry_after: None,
            others: 0,
            is_retry: false,
        };
        controller.finish(report, now);
    }
    assert!(controller.next_start() > later);
}
