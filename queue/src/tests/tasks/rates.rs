//! Changes of a rate, for the queue, for each key and for a task.

use super::*;
use crate::policy::mix;

#[derive(Copy, Clone, Debug)]
enum Scope {
    Queue,
    Key,
    Task,
}

impl Shop {
    fn set_rate(&mut self, scope: Scope, per_day: u64, burst: u32) {
        let rules = match scope {
            Scope::Queue => rules().rate_per_day(per_day).rate_burst(burst),
            Scope::Key => rules().rate_per_key_per_day(per_day).burst_per_key(burst),
            Scope::Task => {
                return self
                    .control("a", |it| (it.rate_per_day, it.burst) = (Some(per_day), Some(burst)));
            }
        };
        assert_eq!(self.rig.set_rules(self.sub, rules), Applied::Done);
        self.sort();
    }

    /// Takes and acknowledges all jobs that may run now, and returns their number.
    fn run_allowed(&mut self) -> u64 {
        let taken = self.take(100);
        taken.iter().for_each(|offset| self.ack(*offset));
        taken.len() as u64
    }
}

/// I14: whatever the changes, the deliveries are those of a bucket that keeps its tokens, up to the burst in force.
#[test]
fn a_changed_rate_keeps_its_tokens_and_gains_none() {
    for (scope, seed) in [Scope::Queue, Scope::Key, Scope::Task]
        .into_iter()
        .flat_map(|it| (1..=4).map(move |seed| (it, seed)))
    {
        let mut state: u64 = seed;
        let mut pick = |choices: &[u64]| {
            state = mix(state);
            choices[(state % choices.len() as u64) as usize]
        };
        let mut shop = Shop::with(rules(), &["a"]);
        let mut per_day = 14_400;
        let mut burst = 10;
        let mut waiting = 0;
        shop.set_rate(scope, per_day, burst as u32);
        let mut tokens = burst as f64;
        let mut since = shop.rig.now;
        for step in 0..60 {
            shop.rig.run_for(pick(&[0, 700, 7_000, 130_000, 18_000_000]));
            tokens += (shop.rig.now.0 - since.0) as f64 * per_day as f64 / 86_400e6;
            tokens = tokens.min(burst as f64);
            since = shop.rig.now;
            for _ in 0..pick(&[0, 1, 1, 3]) {
                per_day = pick(&[3, 47, 1_440, 14_400, 86_400]);
                burst = pick(&[1, 3, 10, 10]);
                shop.set_rate(scope, per_day, burst as u32);
                tokens = tokens.min(burst as f64);
            }
            if pick(&[0, 0, 0, 1]) == 1 {
                shop.rig.restart_from_snapshot();
                shop.register("w", 16, &[("a", TaskRules::new())]);
            }
            for _ in 0..pick(&[0, 0, 1, 4]) {
                shop.send("a:key");
                waiting += 1;
            }
            shop.heartbeat("w");
            let count = shop.run_allowed();
            // Each record moves the clock a little.
            let [least, most] = [-0.01, 0.01].map(|error| waiting.min((tokens + error) as u64));
            assert!(
                (least..=most).contains(&count),
                "{scope:?}, seed {seed}, step {step}: {count} of {waiting} jobs for {tokens} tokens"
            );
            tokens -= count as f64;
            waiting -= count;
        }
    }
}

#[test]
fn a_job_that_its_worker_cannot_run_returns_the_token_of_its_key() {
    for is_ordered in [false, true] {
        let mut shop =
            Shop::with(rules().rate_per_key_per_hour(1).order_by_key(is_ordered), &["a"]);
        shop.send("a:1 a:1");
        for _ in 0..3 {
            let [offset] = shop.take(5)[..] else {
                panic!("the key has one token");
            };
            let lease = (shop.lease(offset), "it does not fit".to_owned());
            let record = shop.rig.queue.unrunnable_record(shop.sub, [lease].into_iter());
            shop.rig.apply(&record.unwrap());
            shop.settle(offset, Action::Release { delay_ms: Some(0) });
            // The second refund is to a bucket that has outlasted a change.
            shop.set_rate(Scope::Key, 3, 1);
        }
        assert_eq!([shop.run_allowed(), shop.run_allowed()], [1, 0]);
    }
}
