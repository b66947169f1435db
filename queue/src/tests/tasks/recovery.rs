//! Evidence of a failure expires: for a job's clock, and for its task's pace.

use millpond_protocol::call::SavedValue;

use super::dependency::*;
use super::*;

const MINUTE_MS: u64 = 60_000;
const NIGHT_MS: u64 = 8 * 60 * MINUTE_MS;

/// Returns a shop whose task `call` has one attempt, and an `outage_max` of an hour.
fn shop(level: Level, rules: SubscriptionRules) -> Shop {
    shop_at(level, rules.breaker_max_ms(60 * MINUTE_MS), 1)
}

fn surviving() -> TaskRules {
    attempts(1).breaker_codes(vec![DOWN])
}

impl Shop {
    /// Takes job 0 as soon as it is due.
    fn start_when_due(&mut self) {
        let explained = self.rig.queue.explain(self.sub, Offset(0), self.rig.now);
        let due = explained.unwrap().due.unwrap_or_default();
        self.rig.wait(due.ms_since(self.rig.now) + 1);
        assert_eq!(self.take(1), [0]);
    }

    /// Repeats a run of job 0 until the time is over or the job is dead. Returns the number of runs.
    fn repeat_for(&mut self, ms: u64, mut run: impl FnMut(&mut Self)) -> u64 {
        let end = self.rig.now.plus_ms(ms);
        let mut runs = 0;
        while self.rig.now < end && !self.has_dead() {
            self.start_when_due();
            run(self);
            runs += 1;
        }
        self.rig.queue.check_invariants();
        runs
    }

    fn fail_for(&mut self, ms: u64) {
        self.repeat_for(ms, |shop| shop.fail(0, DOWN));
    }

    fn save(&mut self, offset: u64, value: SavedValue) {
        let lease = self.lease(offset);
        self.rig.save(self.sub, lease, vec![value]).unwrap();
    }

    fn release(&mut self, offset: u64, delay_ms: Option<u64>) {
        self.settle(offset, Action::Release { delay_ms });
    }

    fn has_dead(&self) -> bool {
        self.status("call").dead > 0
    }

    /// Returns whether job 0 is a listed problem, and checks that `give-up` selects it exactly then.
    fn is_listed(&self) -> bool {
        let sub = &self.rig.queue.subscriptions[&self.sub];
        let now = self.rig.now;
        let since = sub.failing_since(0, Level::NEWEST, now);
        let is_selected = since.is_some_and(|at| now.ms_since(at) >= 10 * MINUTE_MS);
        assert_eq!(self.problems("call").contains(&"failing_jobs"), is_selected);
        is_selected
    }
}

#[test]
fn a_job_that_releases_itself_has_recovered() {
    for layout in [rules(), rules().fair(true)] {
        let mut shop = shop(Level::NEWEST, layout);
        shop.send("call:a");
        shop.fail_for(15 * MINUTE_MS);
        assert!(shop.is_listed());
        shop.repeat_for(NIGHT_MS, |shop| shop.release(0, Some(60 * MINUTE_MS)));
        shop.update(SubscriptionPatch::default(), rules().priorities(true));
        assert!(!shop.is_listed() && shop.problems("call").is_empty());
        shop.fail_for(1);
        assert!(!shop.is_listed(), "its second outage has just begun");
        shop.fail_for(58 * MINUTE_MS);
        assert!(shop.is_listed() && !shop.has_dead());
        shop.fail_for(3 * MINUTE_MS);
        assert!(shop.has_dead());
        shop.rig.check_replay();
    }
}

#[test]
fn a_drain_is_no_sign_of_work() {
    let mut shop = shop(Level::NEWEST, rules());
    shop.send("call");
    shop.fail_for(40 * MINUTE_MS);
    shop.repeat_for(1, |shop| shop.release(0, None));
    shop.fail_for(22 * MINUTE_MS);
    assert!(shop.has_dead());
}

#[test]
fn a_job_that_saves_a_counter_and_fails_is_listed_and_makes_few_calls() {
    let mut shop = shop(Level::NEWEST, rules());
    let mut count = 0;
    shop.send("call");
    let runs = shop.repeat_for(120 * MINUTE_MS, |shop| {
        count += 1;
        shop.save(0, SavedValue::new("count", count.to_string()));
        shop.fail(0, DOWN);
    });
    assert!(!shop.has_dead() && shop.is_listed());
    assert!(runs < 170, "{runs} runs");
    shop.rig.check_replay();
}

#[test]
fn a_backfill_that_saves_new_positions_is_not_failing() {
    let mut shop = shop(Level::NEWEST, rules());
    shop.send("call");
    shop.fail_for(50 * MINUTE_MS);
    shop.start_when_due();
    shop.save(0, SavedValue::new("page", "1"));
    assert!(!shop.is_listed());
    shop.rig.wait(30 * MINUTE_MS);
    shop.save(0, SavedValue::new("page", "2"));
    assert!(shop.problems("call").is_empty());
    shop.fail(0, DOWN);
    assert!(!shop.has_dead() && !shop.is_listed());
    shop.rig.check_replay();
}

#[test]
fn a_long_run_is_not_failing_and_counts_for_ten_minutes() {
    let mut shop = shop(Level::NEWEST, rules());
    shop.send("call");
    shop.fail_for(1);
    for run in 1..=6 {
        assert!(!shop.has_dead());
        shop.start_when_due();
        shop.rig.wait(50 * MINUTE_MS);
        assert!(!shop.is_listed());
        shop.fail(0, DOWN);
        assert!(run == 6 || shop.is_listed());
    }
    assert!(shop.has_dead());
}

#[test]
fn a_night_without_workers_does_not_count_even_before_an_upgrade() {
    for level in [Level::Outages, Level::NEWEST] {
        let mut shop = shop(level, rules());
        shop.send("call");
        shop.fail_for(30 * MINUTE_MS);
        shop.rig.wait(NIGHT_MS);
        shop.rig.apply(&Record::Level(Level::NEWEST.number()));
        shop.fail_for(28 * MINUTE_MS);
        assert!(!shop.has_dead());
        shop.fail_for(3 * MINUTE_MS);
        assert!(shop.has_dead());
        shop.rig.check_replay();
    }
}

/// Returns a shop in which the twelve jobs of `call` have failed, so that it is held.
fn held_shop() -> Shop {
    let mut shop = shop(Level::NEWEST, rules());
    shop.send(&"call ".repeat(12));
    shop.take(12).iter().for_each(|it| shop.fail(*it, DOWN));
    shop.rig.wait(2_000);
    shop
}

#[test]
fn a_failing_job_that_finishes_a_step_or_releases_itself_ends_the_hold() {
    for is_step in [true, false] {
        let mut shop = held_shop();
        let [probe] = shop.take(8)[..] else {
            panic!("one job probes");
        };
        if is_step {
            shop.save(probe, SavedValue::new("a", "1").step())
        } else {
            shop.release(probe, Some(MINUTE_MS))
        }
        assert_eq!(shop.status("call").outage, None);
        assert_eq!(shop.take(8).len(), SLOTS / 2);
    }
}

#[test]
fn a_release_by_a_job_that_never_failed_restores_the_speed_but_keeps_failures_free() {
    let mut shop = shop(Level::NEWEST, rules());
    shop.send(&"call ".repeat(13));
    assert_eq!(shop.take(13).len(), 13);
    (0..12).for_each(|offset| shop.fail(offset, DOWN));
    shop.rig.wait(2_000);
    shop.release(12, Some(MINUTE_MS));
    assert_eq!(shop.problems("call"), ["outage"]);

    let running = shop.take(8);
    assert_eq!(running.len(), SLOTS / 2);
    running.iter().for_each(|it| shop.fail(*it, DOWN + 1));
    assert!(!shop.has_dead(), "the hold makes any failure free");
    assert_eq!(shop.take(8), NONE, "a failure revives the hold");
    shop.rig.check_replay();
}

#[test]
fn probes_that_save_make_room_for_the_next_but_end_no_hold() {
    let mut shop = held_shop();
    for _ in 0..SLOTS {
        let [probe] = shop.take(8)[..] else {
            panic!("one job probes");
        };
        shop.save(probe, SavedValue::new("page", "1"));
        assert_eq!(shop.take(8), NONE);
        shop.rig.wait(1_000);
    }
}

#[test]
fn long_runs_that_do_not_fail_end_the_hold_and_free_their_slots() {
    let mut shop = held_shop();
    let running = [1_000, 1_000, 100_000, 20_000, 120_000, 120_000].map(|wait_ms| {
        shop.rig.wait(wait_ms);
        shop.take(12);
        shop.status("call").running
    });
    assert_eq!(running, [1, 2, 2, 6, 10, 12]);
    assert_eq!(shop.problems("call"), ["outage"]);
    shop.rig.wait(10 * MINUTE_MS);
    assert!(shop.problems("call").is_empty());

    shop.fail(0, DOWN);
    shop.send("call call");
    assert_eq!(shop.take(8), NONE, "a failure revives the hold");
}

#[test]
fn calls_that_hang_as_long_as_the_last_keep_to_half_of_the_slots() {
    let mut shop = Shop::new(rules());
    let names = ["a", "b", "c", "d"];
    shop.register("w", 4, &names.map(|name| (name, surviving())));
    shop.send(&"a b c d ".repeat(6));
    let mut hanging = shop.take(24);
    shop.rig.wait(5 * MINUTE_MS);
    hanging.drain(..).for_each(|it| shop.fail(it, DOWN));
    for _ in 0..6 {
        shop.rig.wait(MINUTE_MS);
        hanging.extend(shop.take(4));
    }
    assert_eq!(hanging.len(), 2);
}

#[test]
fn healthy_jobs_among_hopeless_ones_run_soon() {
    for healthy in [1_000..1_200, 500..700] {
        let mut shop = shop(Level::NEWEST, rules());
        shop.send(&"call ".repeat(1_201));
        let bad = with_bad((0..1_201).filter(|it| !healthy.contains(it)));
        let results = shop.work(&bad, 2 * MINUTE_MS, nothing);
        assert_eq!(results.done_at.len(), 200, "{healthy:?}");
        assert!(results.calls < 1_000, "{} calls", results.calls);
    }
}

#[test]
fn neither_an_outage_nor_a_few_bad_jobs_reorder_the_others() {
    for trouble in [down(Some(0..20_000)), with_bad(0..8)] {
        let mut shop = shop(Level::NEWEST, rules());
        shop.send(&"call ".repeat(400));
        let done_at = shop.work(&trouble, MINUTE_MS, nothing).done_at;
        let times = Vec::from_iter(done_at.range(8..).map(|(_, at)| at));
        let overtaken = times.windows(2).filter(|it| it[0] > it[1]).count();
        assert!(times.len() == 392 && overtaken < 25, "{overtaken}");
    }
}
