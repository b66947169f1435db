//! Pause, rate and concurrency per task, in every layout of the lanes.

use super::*;
use crate::policy::mix;
use crate::{Change, Collection};

#[test]
fn a_paused_task_keeps_its_jobs_and_holds_up_no_other() {
    for layout in layouts() {
        let mut shop = Shop::with(layout, &["a", "b"]);
        shop.pause("a", true);
        shop.send("a:1 a:2 a b:3 a:1 b");
        assert_eq!(shop.runnable(), 2);
        assert_eq!(sorted(shop.drain()), [3, 5]);
        assert_eq!((shop.counts("a"), shop.runnable()), ([4, 0, 0, 0, 0], 0));
        assert_eq!(shop.problems("a"), ["paused"]);
        assert!(shop.rig.reasons(shop.sub, 0).contains(&"task_paused".to_owned()));
        shop.pause("a", false);
        assert!(shop.runnable() >= 3);
        assert_eq!(sorted(shop.drain()), [0, 1, 2, 4]);
    }
}

#[test]
fn a_paused_job_keeps_its_place_in_an_ordered_key() {
    let mut shop = Shop::with(rules().order_by_key(true), &["a", "b"]);
    shop.pause("a", true);
    shop.send("b:k a:k b:k");
    assert_eq!(shop.drain(), [0]);
    shop.pause("a", false);
    assert_eq!(shop.drain(), [1, 2]);
}

#[test]
fn jobs_of_an_ordered_key_that_return_out_of_order_during_a_pause_run_after_it() {
    let mut shop = Shop::with(rules().order_by_key(true), &["a"]);
    let patch = millpond_protocol::policy::TopicPatch {
        retention_ms: Some(3_600_000),
        ..Default::default()
    };
    shop.rig.apply(&Record::TopicUpdate { topic: shop.topic, patch });
    shop.send("a:k a:k");
    assert_eq!(shop.drain(), [0, 1]);
    shop.pause("a", true);
    for offset in [1, 0] {
        let jobs = Collection::Subscription(shop.sub);
        shop.rig.edit(&jobs, Change::RunAgain, &[offset]);
        shop.sort();
        assert_eq!(shop.take(1), NONE);
    }
    shop.pause("a", false);
    assert_eq!(shop.drain(), [0, 1]);
}

#[test]
fn keys_keep_their_shares_within_a_limited_task() {
    let mut shop = Shop::with(rules().fair(true), &["a"]);
    shop.pause("a", true);
    shop.send(&"a:flood ".repeat(20));
    shop.send("a:quiet");
    assert_eq!(shop.take(1), NONE);
    shop.pause("a", false);
    assert!(shop.drain()[..2].contains(&20));
}

#[test]
fn a_job_of_a_held_task_that_fails_again_goes_behind_the_other_retries() {
    let mut shop = Shop::with(rules().fair(true), &["a"]);
    shop.send("a:k a:k");
    assert_eq!(shop.take(2), [0, 1]);
    shop.pause("a", true);
    for offset in [1, 0] {
        shop.fail(offset, 1);
        shop.rig.run_for(5_000);
        assert_eq!(shop.take(1), NONE);
    }
    shop.rig.restart_from_snapshot();
    shop.register("new", 8, &[("a", TaskRules::new())]);
    shop.pause("a", false);
    assert_eq!(shop.drain(), [1, 0]);
}

#[test]
fn the_jobs_of_a_resumed_task_fill_a_take_up_to_the_limit_of_their_key() {
    for (rules, word, count) in
        [(rules().max_in_flight_per_key(10), "a:k ", 10), (rules().order_by_key(true), "a ", 16)]
    {
        let mut shop = Shop::with(rules, &["a"]);
        shop.pause("a", true);
        shop.send(&word.repeat(20));
        assert_eq!(shop.take(1), NONE);
        shop.pause("a", false);
        assert_eq!(shop.take(16).len(), count);
    }
}

#[test]
fn a_task_runs_at_most_its_limit_at_once() {
    for layout in layouts() {
        let mut shop = Shop::new(layout);
        let policy = TaskRules::new().max_in_flight(2);
        shop.register("w", 16, &[("a", policy), ("b", attempts(1))]);
        shop.send("a:1 a:2 a:3 a:4 a:5 b:6");
        assert_eq!(sorted(shop.take(9)), [0, 1, 5]);
        shop.ack(0);
        assert_eq!(shop.take(9).len(), 1);
        shop.control("a", |it| it.max_in_flight = Some(3));
        assert_eq!(shop.take(9).len(), 1);
        assert_eq!(shop.status("a").overridden, ["max_in_flight"]);
        shop.control("a", |it| it.reset = true);
        shop.ack(1);
        assert_eq!(shop.take(9), NONE);
    }
}

#[test]
fn a_cancelled_job_keeps_its_place_until_its_handler_has_stopped() {
    for layout in layouts() {
        let mut shop = Shop::with(layout, &["a"]);
        shop.control("a", |it| it.max_in_flight = Some(1));
        shop.send("a:1 a:2");
        assert_eq!(shop.take(2), [0]);
        let lease = shop.lease(0);
        let jobs = Collection::Subscription(shop.sub);
        shop.rig.edit(&jobs, Change::CancelRunning, &[0]);
        assert_eq!((shop.take(1), shop.runnable()), (vec![], 0));
        let items = [(lease, Action::Ack)];
        let record = shop.rig.queue.settle_taken_record(shop.sub, items);
        shop.rig.apply(&record);
        assert_eq!(shop.take(1), [1]);
    }
}

#[test]
fn a_waiting_take_gets_each_job_of_a_rated_task_on_time() {
    for layout in layouts() {
        let mut shop = Shop::new(layout);
        shop.register("w", 16, &[("a", attempts(1).rate_per_day(86_400).burst(2))]);
        shop.send("a:1 a:2 a:3 a:4 a:5");
        assert_eq!(shop.take(9).len(), 2);
        let start = shop.rig.now;
        for second in 1..=3 {
            shop.begin_take(9, &[], 60_000);
            while shop.taken().is_empty() {
                shop.rig.now = shop.rig.queue.next_wakeup(shop.rig.now).unwrap();
            }
            assert_eq!((shop.rig.now.ms_since(start) + 1) / 1_000, second);
            assert_eq!(shop.counts("a")[1], 2 + second);
        }
    }
}

#[test]
fn no_change_of_a_rate_grants_a_burst() {
    let mut shop = Shop::with(rules(), &["a"]);
    let limit = |shop: &mut Shop, per_s: u64| {
        shop.control("a", |it| it.rate_per_day = Some(per_s * 86_400));
    };
    limit(&mut shop, 10);
    shop.send(&"a ".repeat(30));
    assert_eq!(shop.take(30).len(), 10);
    limit(&mut shop, 5);
    assert_eq!(shop.take(30), NONE);
    shop.rig.wait(400);
    limit(&mut shop, 10);
    assert_eq!(shop.take(30).len(), 2);
}

#[test]
fn controls_outlast_deployments_seeks_purges_and_new_rules() {
    let mut shop = Shop::with(rules(), &["a"]);
    shop.pause("a", true);
    shop.send("a a");
    shop.register("next", 16, &[("a", attempts(2))]);
    shop.update(SubscriptionPatch::default(), rules().fair(true));
    assert_eq!((shop.take(1).len(), shop.counts("a")[0]), (0, 2));
    shop.update(SubscriptionPatch::default(), rules().fair(false));
    let subscription = shop.sub;
    let to = StartPosition::Latest;
    shop.rig.apply(&Record::SubscriptionSeek { subscription, to });
    shop.send("a");
    shop.rig.apply(&Record::TopicPurge { topic: shop.topic });
    shop.send("a");
    assert_eq!((shop.take(1).len(), shop.counts("a")[0]), (0, 1));
    shop.pause("a", false);
    assert_eq!(shop.drain(), [3]);
}

/// The rig checks the invariants after each record, and the replay at the end.
#[test]
fn random_histories_respect_the_controls_and_drain() {
    const TASKS: [&str; 3] = ["a", "b", "c"];
    let all = layouts().into_iter().chain([
        rules().max_in_flight_per_key(1).priorities(true),
        rules().rate_per_key_per_hour(3_600),
    ]);
    for (seed, layout) in (0..21).zip(all.cycle()) {
        let mut draws = (0..).map(|nth| mix(mix(seed) + nth));
        let mut draw = |end: usize| (draws.next().unwrap() % end as u64) as usize;
        let mut shop = Shop::new(layout);
        let policy = attempts(2).breaker_codes(vec![DOWN]);
        shop.send("a:1 b:1 c:2");
        shop.register("w", 16, &TASKS.map(|name| (name, policy.clone())));
        let mut running = Vec::new();
        let mut paused = [false; 3];
        for _ in 0..150 {
            let task = draw(3);
            match draw(12) {
                0..3 => shop.send(&format!("{}:{}:{}", TASKS[task], draw(3), draw(2))),
                3..6 => {
                    for offset in shop.take(1 + draw(4) as u32) {
                        let name = shop.rig.queue.task_of(shop.sub, Offset(offset));
                        assert!(!paused[TASKS.iter().position(|it| Some(*it) == name).unwrap()]);
                        running.push(offset);
                    }
                }
                6..9 if !running.is_empty() => {
                    let offset = running.swap_remove(draw(running.len()));
                    match draw(3) {
                        0 => shop.ack(offset),
                        kind => shop.fail(offset, DOWN * (kind as u32 - 1)),
                    }
                }
                9 => {
                    paused[task] ^= true;
                    shop.pause(TASKS[task], paused[task]);
                }
                10 => shop.control(TASKS[task], |it| {
                    it.max_in_flight = Some(draw(3) as u32);
                    it.rate_per_day = Some(86_400 * draw(2) as u64);
                }),
                _ => shop.rig.wait(700),
            }
        }
        running.into_iter().for_each(|offset| shop.ack(offset));
        TASKS.into_iter().for_each(|task| shop.pause(task, false));
        shop.redrive();
        for _ in 0..200 {
            shop.rig.wait(1_000);
            shop.drain();
        }
        assert_eq!(shop.rig.view(shop.sub).backlog, 0, "seed {seed}");
        assert_eq!(TASKS.map(|task| shop.counts(task)), [[0; 5]; 3]);
    }
}
