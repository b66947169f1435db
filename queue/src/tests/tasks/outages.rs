//! The fate and the pace of jobs that have outage errors.

use std::ops::Range;

use super::dependency::*;
use super::*;
use crate::policy::mix;

fn shop(rules: SubscriptionRules, max_attempts: u32) -> Shop {
    shop_at(Level::NEWEST, rules, max_attempts)
}

#[test]
fn an_outage_costs_its_task_no_job_and_the_others_no_time() {
    for layout in layouts() {
        let mut shop = shop(layout, 1);
        let sends = |at: u64| match at % 5_000 {
            0 if at < 600_000 => format!("call:c{at} mail:m{at}"),
            _ => String::new(),
        };
        let results = shop.work(&down(Some(0..600_000)), 700_000, sends);
        assert_eq!((results.dead.len(), results.done_at.len()), (0, 240));
        let mut mails = results.done_at.iter().filter(|(offset, _)| *offset % 2 == 1);
        assert!(mails.all(|(offset, at)| at - offset / 2 * 5_000 <= TICK_MS));
        assert!(results.calls < 120 + 200, "{} calls", results.calls);
        shop.rig.check_replay();
    }
}

#[test]
fn an_outage_ends_when_only_delayed_jobs_are_left() {
    let mut shop = shop(rules().breaker_max_ms(60_000), 1);
    shop.publish(vec![Message { delay_ms: 86_400_000, ..job("call") }]);
    shop.send("call");
    assert_eq!(shop.work(&with_bad([1]), 200_000, nothing).dead, [1]);
    shop.send(&"call ".repeat(10));
    assert_eq!(shop.work(&down(Some(0..20_000)), 90_000, nothing).dead, [1]);
    shop.send(&"call ".repeat(100));
    assert_eq!(shop.take(100).len(), 100);
}

#[test]
fn failures_cost_attempts_again_after_breaker_max() {
    let mut shop = shop(rules().breaker_max_ms(60_000), 2);
    shop.send("call");
    assert_eq!(shop.work(&with_bad([0]), 59_000, nothing).dead, NONE);
    assert_eq!(shop.work(&with_bad([0]), 130_000, nothing).dead, [0]);
    assert_eq!(shop.status("call").outage, None);
}

#[test]
fn the_breaker_rules_of_the_queue_open_for_each_task() {
    for rules in [rules().breaker_codes([DOWN]), rules().breaker_after(5)] {
        let mut shop = Shop::on(Rig::large(), rules);
        shop.register("w", 8, &[("call", attempts(3)), ("mail", attempts(1))]);
        shop.send(&"call ".repeat(10));
        let results = shop.work(&down(Some(0..u64::MAX)), 120_000, |_| "mail".to_owned());
        assert_eq!((results.dead.len(), results.done_at.len()), (0, 120));
        assert_eq!(shop.rig.queue.breaker_status(shop.sub).unwrap().state, "open");
        shop.rig.apply(&Record::SubscriptionResume { subscription: shop.sub });
        assert_eq!(shop.rig.queue.breaker_status(shop.sub).unwrap().state, "closed");
    }
}

#[test]
fn generated_outages_kill_no_job() {
    for seed in 0..30 {
        let mut draws = (0..).map(|nth| mix(mix(seed) + nth));
        let mut draw =
            |range: Range<u64>| range.start + draws.next().unwrap() % (range.end - range.start);
        let mut outages = Vec::new();
        let mut at = 0;
        while at < 200_000 {
            let up = draw(100..8_000);
            let length = draw(200..60_000);
            outages.push(at + up..at + up + length);
            at += up + length;
        }
        let mut shop = shop(rules(), 1);
        let period = 1_000 * draw(1..10);
        shop.send(&"call ".repeat(draw(1..200) as usize));
        let sends = |now| if now % period == 0 && now < at { "call" } else { "" }.to_owned();
        let results = shop.work(&down(outages), at + 120_000, sends);
        assert_eq!(results.dead, NONE, "seed {seed}");
        assert_eq!(results.done_at.len(), shop.published.len(), "seed {seed}");
    }
}

fn one_call(_: u64) -> String {
    "call".to_owned()
}

fn surviving() -> TaskRules {
    attempts(1).breaker_codes(vec![DOWN])
}

impl Shop {
    /// Fails every job that a take gets, and returns their number.
    fn fail_all(&mut self, code: u32) -> usize {
        let taken = self.take(100);
        taken.iter().for_each(|offset| self.fail(*offset, code));
        self.rig.run();
        taken.len()
    }

    /// Fails a job with an outage error that asks for a delay.
    fn fail_with_delay(&mut self, offset: u64, delay_ms: u64) {
        let delay_ms = Some(delay_ms);
        let code = DOWN;
        let reason = String::new();
        self.settle(offset, Action::Nack { delay_ms, code, reason });
    }

    fn wait_of(&self, offset: u64) -> u64 {
        let explained = self.rig.queue.explain(self.sub, Offset(offset), self.rig.now);
        explained.unwrap().due.unwrap().ms_since(self.rig.now)
    }
}

#[test]
fn the_successes_of_other_jobs_do_not_shorten_a_jobs_time() {
    for layout in layouts() {
        let mut shop = shop(layout.breaker_max_ms(120_000), 1);
        let patch = SubscriptionPatch {
            max_deliveries: Some(2),
            max_attempts: Some(1),
            ..SubscriptionPatch::default()
        };
        shop.update(patch, rules());
        let results = shop.work(&with_bad(0..3), 119_000, one_call);
        assert_eq!((results.dead.len(), results.done_at.len()), (0, 116));
        assert_eq!(shop.work(&with_bad(0..3), 65_000, one_call).dead, [0, 1, 2]);
        let outage = shop.rig.dead_letters("t", "s")[0].1.outage.clone().unwrap();
        assert_eq!((outage.code, &*outage.error), (DOWN, "Refused: no"));
        assert!(outage.count > 5 && outage.last_at > outage.first_at);
        shop.rig.check_replay();
    }
}

#[test]
fn a_resume_or_a_redrive_restarts_the_clock_and_sorting_again_does_not() {
    let mut shop = shop(rules().breaker_max_ms(60_000), 1);
    let dead_after_failure = |shop: &mut Shop| {
        shop.rig.wait(61_000);
        let [offset] = shop.take(9)[..] else {
            panic!("one job is due");
        };
        shop.fail_with_delay(offset, 60_500);
        shop.rig.queue.check_invariants();
        shop.status("call").dead
    };
    shop.send("call");
    assert_eq!(dead_after_failure(&mut shop), 0);
    shop.pause("call", false);
    assert_eq!(dead_after_failure(&mut shop), 0);
    shop.rig.apply(&Record::SubscriptionResume { subscription: shop.sub });
    assert_eq!(dead_after_failure(&mut shop), 0);
    shop.update(SubscriptionPatch::default(), rules().priorities(true));
    assert_eq!(shop.rig.queue.subscriptions[&shop.sub].tasks().unwrap().failing.len(), 1);
    assert_eq!(dead_after_failure(&mut shop), 1);
    shop.redrive();
    assert_eq!(dead_after_failure(&mut shop), 0);
    shop.rig.check_replay();
}

#[test]
fn any_nack_is_an_outage_error_only_while_its_task_is_held() {
    let mut shop = shop(rules(), 1);
    shop.send(&"call ".repeat(8));
    assert_eq!(shop.take(8).len(), 8);
    (0..5).for_each(|offset| shop.fail(offset, DOWN));
    shop.rig.run();
    shop.fail(5, 0);
    assert_eq!(shop.status("call").dead, 0);
    shop.ack(6);
    shop.fail(7, 0);
    assert_eq!(shop.status("call").dead, 1);
}

#[test]
fn a_free_retry_waits_for_the_first_backoff_or_the_delay_that_it_asked_for() {
    let mut shop = Shop::new(rules());
    let policy = surviving().backoff_initial_ms(300_000).backoff_max_ms(900_000);
    shop.register("w", 8, &[("call", policy)]);
    shop.send("call call");
    shop.take(2);
    shop.fail_with_delay(1, 7_200_000);
    assert_eq!(shop.wait_of(1), 7_200_000);
    for _ in 0..3 {
        shop.fail(0, DOWN);
        assert_eq!(shop.wait_of(0), 300_000);
        shop.rig.wait(300_000);
        assert_eq!(shop.take(2), [0]);
    }
}

#[test]
fn a_total_outage_gets_few_calls_whatever_the_backlog_and_ends_soon() {
    for (layout, jobs) in
        layouts().into_iter().flat_map(|it| [4, 20, 400].map(|jobs| (it.clone(), jobs)))
    {
        let mut shop = shop(layout, 1);
        shop.publish((0..jobs).map(|key| job(&format!("call:{key}"))).collect());
        let calls = shop.work(&down(Some(0..u64::MAX)), 600_000, nothing).calls;
        assert!((40..=200).contains(&calls), "{calls} calls of {jobs} jobs");
        assert_eq!(shop.problems("call")[0], "outage");
        assert_eq!(shop.work(&down(None), 90_000, nothing).done_at.len(), jobs);
        assert!(shop.problems("call").is_empty());
    }
}

#[test]
fn a_hopeless_job_makes_few_calls_before_it_dies() {
    let mut shop = shop(rules(), 1);
    let mut calls = 1;
    let start = shop.rig.now;
    shop.send("call");
    while shop.fail_all(DOWN) == 1 && shop.status("call").dead == 0 {
        shop.rig.wait(shop.wait_of(0) + 1);
        calls += 1;
    }
    assert_eq!(shop.rig.now.ms_since(start) / 120_000, 6 * 30);
    assert!(calls <= 600, "{calls} calls");
}

#[test]
fn jobs_that_are_known_to_fail_delay_no_new_job() {
    let mut shop = shop(rules(), 1);
    shop.send(&"call ".repeat(100));
    shop.fail_all(DOWN);
    shop.work(&with_bad(0..100), 60_000, one_call);
    shop.work(&with_bad(0..100), 60_000, nothing);
    shop.send("call call");
    let results = shop.work(&with_bad(0..100), 1_000, nothing);
    assert_eq!(Vec::from_iter(results.done_at.into_values()), [TICK_MS; 2]);
}

#[test]
fn failing_tasks_take_turns_in_half_of_each_workers_slots() {
    let names = ["a", "b", "c", "d", "e", "f"];
    let tasks = Vec::from_iter(names.iter().chain(&["mail"]).map(|name| (*name, surviving())));
    for (layout, slots) in
        layouts().into_iter().flat_map(|it| [1, 8].map(|slots| (it.clone(), slots)))
    {
        let mut shop = Shop::on(Rig::large(), layout);
        shop.register("w", slots, &tasks);
        for name in names {
            shop.publish((0..6).map(|key| job(&format!("{name}:{name}{key}"))).collect());
        }
        assert_eq!(shop.fail_all(DOWN), 36);
        let mut probed = std::collections::BTreeSet::new();
        let mut hanging = Vec::new();
        for _ in 0..8 {
            hanging.drain(..).for_each(|offset| shop.fail(offset, DOWN));
            for _ in 0..3 {
                shop.rig.wait(30_000);
                hanging.extend(shop.take(8));
            }
            assert_eq!(hanging.len() as u32, slots.div_ceil(2));
            probed.extend(hanging.iter().map(|offset| offset / 6));
        }
        assert_eq!(probed.len(), names.len());
        shop.send("mail");
        assert_eq!(shop.take(8), [36]);
        // A take of the worker that is full keeps no probe from another.
        shop.begin_take(1, &[], 60_000);
        shop.register("other", 2, &tasks);
        assert_eq!(shop.take(2).len(), 1);
    }
}

#[test]
fn the_failures_of_one_fair_key_hold_only_that_key() {
    let mut shop = shop(rules().fair(true), 1);
    shop.send(&"call:down ".repeat(200));
    let calls = shop.work(&with_bad(0..200), 60_000, nothing).calls;
    assert!(calls < 50, "{calls} calls");
    shop.send(&"call:up ".repeat(7));
    let results = shop.work(&with_bad(0..200), 60_000, one_call);
    assert!(results.done_at.range(200..207).all(|(_, at)| *at <= 2 * TICK_MS));
    assert_eq!(results.done_at.len(), 67);
    assert!(results.calls <= 67 + 13, "{} calls", results.calls);
    assert_eq!(shop.work(&down(None), 70_000, nothing).done_at.len(), 200);
    shop.rig.check_replay();
}

#[test]
fn the_codes_of_a_fair_queue_are_outage_errors_of_its_tasks() {
    let mut shop = Shop::on(Rig::large(), rules().fair(true).breaker_codes([DOWN]));
    shop.register("w", 8, &[("call", attempts(1))]);
    shop.send("call");
    shop.fail_all(DOWN);
    assert_eq!(shop.rig.queue.breaker_status(shop.sub).unwrap().open_keys, Some(1));
    assert_eq!(shop.work(&with_bad([0]), 120_000, one_call).dead, NONE);
}

#[test]
fn an_upgrade_keeps_a_hold_and_saves_a_job_that_was_judged_bad() {
    // At level 4, job 0 was judged bad among good ones. Then 50 more jobs met an outage, which has lasted for 30 s.
    let name = "tasks::outages::an_upgrade_keeps_a_hold_and_saves_a_job_that_was_judged_bad";
    let rig = Rig::before_raise(Level::Tasks, name);
    let topic = rig.queue.topic_id("t").unwrap();
    let sub = rig.queue.subscription_id(topic, "s").unwrap();
    assert!(rig.queue.explain(sub, Offset(0), rig.now).unwrap().failures > 0);
    let tasks = rig.queue.subscriptions[&sub].tasks().unwrap();
    let since = tasks.row(tasks.id("call").unwrap()).breaker.outage().unwrap().since;
    let published = vec![job("call"); rig.queue.topics[&topic].next as usize];
    let mut shop = Shop { rig, topic, sub, published, worker: "", takes: 0 };
    shop.rig.apply(&Record::Level(Level::NEWEST.number()));

    let policy = attempts(5).breaker_codes(vec![DOWN]);
    shop.register("w", SLOTS as u32, &[("call", policy), ("mail", attempts(1))]);
    assert_eq!((shop.take(8), shop.status("call").outage.unwrap().since), (vec![], since));
    assert_eq!(shop.work(&with_bad([0]), 200_000, one_call).dead, NONE);
    assert_eq!(shop.rig.queue.subscriptions[&shop.sub].retries.waiting(), 1);
    shop.rig.check_replay();
}

#[test]
fn the_probes_of_failing_jobs_are_free_whatever_their_error() {
    let mut shop = shop(rules(), 1);
    shop.send("call call");
    shop.work(&with_bad(0..2), 120_000, nothing);
    shop.send("call");
    shop.rig.wait(60_000);
    assert_eq!(shop.fail_all(0), 2);
    assert_eq!(shop.work(&down(None), 70_000, nothing).dead, [2]);
}

#[test]
fn max_deliveries_ends_no_job_within_its_time() {
    let mut shop = shop(rules().breaker_max_ms(60_000), 1);
    shop.update(
        SubscriptionPatch {
            max_deliveries: Some(2),
            max_attempts: Some(1),
            ..SubscriptionPatch::default()
        },
        rules(),
    );
    shop.send("call");
    shop.fail_all(DOWN);
    for dead in [0, 0, 0, 1] {
        shop.rig.wait(1_000);
        assert_eq!(shop.take(1), [0]);
        shop.rig.wait(16_000);
        shop.settle(0, Action::Release { delay_ms: None });
        assert_eq!(shop.status("call").dead, dead);
    }
}

#[test]
fn tasks_that_fail_in_part_leave_half_of_the_slots_to_others() {
    let mut shop = Shop::new(rules());
    shop.register("w", 8, &["a", "b", "c", "mail"].map(|name| (name, surviving())));
    shop.send("a b c");
    shop.fail_all(DOWN);
    shop.send(&"a b c ".repeat(4));
    shop.send(&"mail ".repeat(8));
    assert_eq!(shop.take(8).iter().filter(|offset| **offset >= 15).count(), 4);
}

#[test]
fn a_new_step_or_a_changed_value_restarts_a_jobs_clock() {
    let value = millpond_protocol::call::SavedValue::new;
    for (second, dead) in [
        (value("b", "1").step(), 0),
        (value("a", "1").step(), 1),
        (value("a", "1"), 1),
        (value("a", "2"), 0),
        (value("b", "1"), 0),
    ] {
        let mut shop = shop(rules().breaker_max_ms(60_000), 1);
        let dead_after = |shop: &mut Shop, values| {
            shop.rig.wait(61_000);
            assert_eq!(shop.take(1), [0]);
            shop.rig.save(shop.sub, shop.lease(0), values).unwrap();
            shop.fail_with_delay(0, 60_500);
            shop.rig.queue.check_invariants();
            shop.status("call").dead
        };
        shop.send("call");
        assert_eq!(dead_after(&mut shop, vec![value("a", "1").step()]), 0);
        assert_eq!(dead_after(&mut shop, vec![second]), dead);
        if dead == 0 {
            assert_eq!(dead_after(&mut shop, Vec::new()), 1);
        }
        shop.rig.check_replay();
    }
}
