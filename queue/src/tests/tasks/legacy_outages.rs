//! The breaker that tasks have at level 4.

use super::dependency::*;
use super::*;
use crate::policy::mix;

fn shop(rules: SubscriptionRules, max_attempts: u32) -> Shop {
    shop_at(Level::Tasks, rules, max_attempts)
}

#[test]
fn a_backlog_gets_only_probes_during_an_outage() {
    for layout in layouts() {
        let mut shop = shop(layout, 1);
        shop.publish((0..300).map(|key| job(&format!("call:{key}"))).collect());
        let results = shop.work(&down(Some(0..u64::MAX)), 60_000, nothing);
        assert!((15..40).contains(&results.calls), "{} calls", results.calls);
        assert_eq!((shop.problems("call"), shop.runnable()), (vec!["outage"], 1));
        let results = shop.work(&down(None), 12_000, nothing);
        assert_eq!((results.done_at.len(), shop.problems("call").len()), (300, 0));
    }
}

#[test]
fn a_few_bad_jobs_die_and_hold_up_none() {
    for max_attempts in [1, 3] {
        let mut shop = shop(rules(), max_attempts);
        shop.send(&"call ".repeat(43));
        let results = shop.work(&with_bad(0..3), 15_000, nothing);
        assert_eq!(results.dead, [0, 1, 2]);
        assert!(results.done_at.values().all(|at| *at <= 6 * TICK_MS));
    }
}

/// Returns a shop in which the task `sync` is paused with this many failed jobs.
fn shop_with_failed_jobs(rules: SubscriptionRules, count: u64) -> Shop {
    let mut shop = Shop::on(large_rig(Level::Tasks), rules);
    let policy = attempts(1).breaker_codes(vec![DOWN]);
    shop.register("w", 100, &[("call", policy.clone()), ("sync", policy)]);
    for key in 0..count {
        shop.send(&format!("sync:s{key}"));
    }
    let taken = shop.take(100);
    assert_eq!(taken.len() as u64, count);
    for offset in taken {
        shop.fail(offset, DOWN);
    }
    shop.pause("sync", true);
    shop
}

#[test]
fn the_failed_jobs_of_another_task_change_nothing_for_a_bad_job() {
    for layout in layouts() {
        let [alone, beside] = [0, 40].map(|others| {
            let mut shop = shop_with_failed_jobs(layout.clone(), others);
            let jobs = |at| String::from_iter((0..64).map(|nth| format!("call:{} ", at + nth)));
            let results = shop.work(&with_bad([others]), 6_000, jobs);
            shop.rig.check_replay();
            let failures = results.calls - results.done_at.len() as u64;
            (failures, results.dead.len())
        });
        assert_eq!((alone, beside), ((3, 1), (3, 1)), "failures and deaths");
    }
}

#[test]
fn a_bad_job_dies_among_slow_ones() {
    let mut shop = shop(rules(), 3);
    let mut running = Vec::new();
    let mut runs = 0;
    shop.send("call");
    for second in 0..60 {
        shop.send("call");
        for offset in shop.take(SLOTS as u32) {
            if offset == 0 {
                runs += 1;
                shop.fail(0, DOWN);
            } else {
                running.push((second + 6, offset));
            }
        }
        shop.rig.wait(1_000);
        for (_, offset) in running.extract_if(.., |(end, _)| *end == second) {
            shop.ack(offset);
        }
    }
    assert_eq!(shop.status("call").dead, 1);
    assert!(runs <= 12, "{runs} runs");
}

#[test]
fn long_jobs_from_before_an_outage_do_not_keep_its_probes_waiting() {
    let mut shop = shop(rules(), 3);
    shop.send(&"call ".repeat(8));
    for offset in shop.take(8).split_off(3) {
        shop.fail(offset, DOWN);
    }
    shop.send(&"call ".repeat(50));
    let probes = [shop.take(8), shop.take(8), shop.take(8)].concat();
    assert_eq!(probes.len(), 2);
}

#[test]
fn the_bad_jobs_of_a_quiet_task_wait_for_one_success() {
    let mut shop = shop(rules(), 2);
    shop.send("call call");
    assert_eq!(shop.work(&with_bad(0..2), 600_000, nothing).dead, NONE);
    assert_eq!(shop.problems("call"), ["outage"]);
    shop.send("call call call");
    let results = shop.work(&with_bad(0..2), 5_000, nothing);
    assert_eq!(Vec::from_iter(results.done_at.into_values()), [TICK_MS; 3]);
    assert_eq!(results.dead, [0, 1]);
}

#[test]
fn generated_bad_jobs_leave_the_others_half_of_the_workers_rate() {
    const JOBS: u64 = 600;
    for seed in 0..12 {
        let cluster = [1, 5, 20, 60][seed as usize % 4];
        let one_in = 5 + mix(seed) % 10;
        let is_bad = |offset: &u64| {
            offset / cluster == 0 || mix(mix(seed) + offset / cluster).is_multiple_of(one_in)
        };
        let dependency = with_bad((0..JOBS).filter(is_bad));
        let mut shop = shop(rules(), 2);
        shop.send(&"call ".repeat(JOBS as usize));
        let results = shop.work(&dependency, 300_000, |_| "call".to_owned());
        let backlog_ms = results.done_at.range(..JOBS).map(|(_, at)| *at).max().unwrap();
        let ideal_ms = JOBS / SLOTS as u64 * TICK_MS;
        assert!(backlog_ms <= 2 * ideal_ms, "seed {seed}: {backlog_ms} ms, ideally {ideal_ms}");
        assert_eq!(results.dead, dependency.bad, "seed {seed}");
    }
}
