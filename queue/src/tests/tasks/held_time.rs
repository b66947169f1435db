//! A job's wait counts towards its `outage_max` while its task is held and the probes keep failing.

use millpond_protocol::policy::TopicPatch;

use super::dependency::*;
use super::*;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;

/// Returns a shop whose task `call` has one attempt. It is probed only once a minute, so that a few jobs make a long wait.
fn shop(level: Level, outage_max_ms: u64) -> Shop {
    shop_at(level, rules().breaker_max_ms(outage_max_ms).breaker_probe_ms(MINUTE_MS), 1)
}

/// Returns one with 20 jobs that have each failed once, and an `outage_max` of 30 minutes.
fn with_dead_links(level: Level) -> Shop {
    let mut shop = shop(level, 30 * MINUTE_MS);
    shop.send(&"call:dead ".repeat(20));
    let running = shop.take(20);
    assert_eq!(running.len(), 20);
    running.iter().for_each(|it| shop.fail(*it, DOWN));
    shop
}

impl Shop {
    /// Runs a worker that asks for jobs once in each tick, and fails those whose key `is_down` selects.
    fn serve(&mut self, ms: u64, tick_ms: u64, is_down: impl Fn(&[u8]) -> bool) {
        for _ in 0..ms / tick_ms {
            while let taken @ [_, ..] = &self.take(64)[..] {
                for &offset in taken {
                    if is_down(&self.published[offset as usize].key) {
                        self.fail(offset, DOWN)
                    } else {
                        self.ack(offset)
                    }
                }
            }
            self.rig.wait(tick_ms);
        }
    }

    fn fail_calls(&mut self, ms: u64) {
        self.serve(ms, MINUTE_MS, |_| true);
    }

    /// Sends a job that cannot succeed at each interval, and returns the number that wait after `ms`.
    fn waiting_of_hopeless(&mut self, interval_ms: u64, ms: u64) -> u64 {
        for _ in 0..ms / interval_ms {
            self.send("call:dead");
            self.fail_calls(interval_ms);
        }
        ms / interval_ms - self.dead_calls()
    }

    fn restart(&mut self) {
        self.rig.restart_from_snapshot();
        self.register("w", SLOTS as u32, &[("call", attempts(1).breaker_codes(vec![DOWN]))]);
    }

    fn dead_calls(&self) -> u64 {
        self.status("call").dead
    }
}

#[test]
fn a_trickle_of_hopeless_jobs_does_not_pile_up() {
    let waiting =
        shop(Level::NEWEST, 6 * HOUR_MS).waiting_of_hopeless(30 * MINUTE_MS, 24 * HOUR_MS);

    // Six hours' worth is 12.
    assert!(matches!(waiting, 12..=15));
}

#[test]
fn many_dead_links_die_within_a_few_times_their_limit() {
    let mut shop = with_dead_links(Level::NEWEST);
    shop.fail_calls(29 * MINUTE_MS);
    assert_eq!(shop.dead_calls(), 0);
    shop.restart();
    shop.fail_calls(3 * HOUR_MS);
    assert_eq!(shop.dead_calls(), 20);
}

#[test]
fn healthy_jobs_outlive_a_long_wait_behind_a_dead_tenant() {
    let mut shop = shop(Level::NEWEST, 6 * HOUR_MS);
    shop.send(&"call:dead call:ok call:ok ".repeat(300));
    shop.serve(MINUTE_MS, 1_000, |key| key == b"dead");
    let first = shop.published.len() as u64;
    shop.send(&"call:healthy call:ok call:ok ".repeat(30));
    shop.serve(1_000, 1_000, |key| key != b"ok");
    shop.serve(7 * HOUR_MS, MINUTE_MS, |key| key == b"dead");
    for _ in 0..36 {
        shop.send("call:ok");
        shop.serve(5_000, 5_000, |key| key != b"ok");
    }
    let letters = shop.rig.dead_letters("t", "s");
    assert!(letters.iter().all(|(_, it)| it.source_offset.0 < first));
}

#[test]
fn a_night_without_probes_does_not_count() {
    let breaks: [fn(&mut Shop); 2] = [
        |shop| shop.rig.wait(8 * HOUR_MS),
        |shop| {
            shop.rig.wait(8 * HOUR_MS);
            shop.restart();
        },
    ];
    for night in breaks {
        let mut shop = shop(Level::NEWEST, 6 * HOUR_MS);
        shop.send(&"call:dead ".repeat(20));
        shop.fail_calls(5 * HOUR_MS);
        night(&mut shop);
        shop.fail_calls(50 * MINUTE_MS);
        assert_eq!(shop.dead_calls(), 0);
    }
}

#[test]
fn hopeless_jobs_die_even_if_they_come_faster_than_the_probes_can_end_them() {
    let waiting = shop(Level::NEWEST, HOUR_MS).waiting_of_hopeless(3 * MINUTE_MS, 6 * HOUR_MS);

    // An hour's worth is 20. Each job needs about five probes, and there are only three for each.
    assert!(matches!(waiting, 20..120));
}

#[test]
fn only_the_time_after_an_upgrade_counts() {
    let mut shop = with_dead_links(Level::Failures);
    shop.fail_calls(2 * HOUR_MS);
    shop.rig.apply(&Record::Level(Level::Holds.number()));
    shop.fail_calls(10 * MINUTE_MS);
    assert_eq!(shop.dead_calls(), 0);
    shop.fail_calls(3 * HOUR_MS);
    assert_eq!(shop.dead_calls(), 20);
    shop.rig.check_replay();
}

#[test]
fn a_job_that_starts_afresh_inherits_no_held_time() {
    let returns: [fn(&mut Shop); 3] = [
        |shop| shop.pause("call", false),
        |shop| {
            shop.fail_calls(3 * HOUR_MS);
            assert_eq!(shop.dead_calls(), 20);
            shop.redrive();
        },
        |shop| {
            for to in [StartPosition::Latest, StartPosition::Earliest] {
                shop.rig.apply(&Record::SubscriptionSeek { subscription: shop.sub, to });
                shop.rig.run();
                shop.sort();
            }
        },
    ];
    for start_afresh in returns {
        let mut shop = with_dead_links(Level::NEWEST);
        let patch = TopicPatch { retention_ms: Some(24 * HOUR_MS), ..TopicPatch::default() };
        shop.rig.apply(&Record::TopicUpdate { topic: shop.topic, patch });
        shop.fail_calls(28 * MINUTE_MS);
        start_afresh(&mut shop);
        shop.fail_calls(29 * MINUTE_MS);
        assert_eq!((shop.dead_calls(), shop.rig.view(shop.sub).backlog), (0, 20));
        shop.fail_calls(4 * HOUR_MS);
        assert_eq!(shop.dead_calls(), 20);
    }
}
