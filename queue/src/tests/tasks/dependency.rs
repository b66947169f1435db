//! A worker whose jobs call a simulated dependency.

use std::ops::Range;

use super::*;

pub(super) const SLOTS: usize = 8;
pub(super) const TICK_MS: u64 = 100;

/// The dependency of the task `call`. The task `mail` always succeeds.
#[derive(Default)]
pub(super) struct Dependency {
    /// The times at which it is down, in milliseconds from the start.
    pub outages: Vec<Range<u64>>,
    /// The offsets of the jobs that always fail.
    pub bad: Vec<u64>,
}

#[derive(Default)]
pub(super) struct Results {
    pub calls: u64,
    /// When each job succeeded.
    pub done_at: BTreeMap<u64, u64>,
    pub dead: Vec<u64>,
}

pub(super) fn shop_at(level: Level, rules: SubscriptionRules, max_attempts: u32) -> Shop {
    let mut shop = Shop::on(large_rig(level), rules);
    let policy = attempts(max_attempts).breaker_codes(vec![DOWN]);
    shop.register("w", SLOTS as u32, &[("call", policy), ("mail", attempts(1))]);
    shop
}

impl Shop {
    /// Runs a worker whose jobs take a tick. Once a second, `sends` returns the jobs to publish.
    pub(super) fn work(
        &mut self,
        dependency: &Dependency,
        ms: u64,
        sends: impl Fn(u64) -> String,
    ) -> Results {
        let mut results = Results::default();
        let mut at = 0;
        while at < ms {
            if at % 1_000 == 0 && !sends(at).is_empty() {
                self.send(&sends(at));
            }
            let taken = self.take(SLOTS as u32);
            // An idle worker skips to the next second.
            let step = if taken.is_empty() { 1_000 - at % 1_000 } else { TICK_MS };
            self.rig.wait(step);
            at += step;
            for offset in taken {
                let is_call = self.rig.queue.task_of(self.sub, Offset(offset)) == Some("call");
                let is_down = dependency.outages.iter().any(|it| it.contains(&at));
                results.calls += u64::from(is_call);
                if is_call && (is_down || dependency.bad.contains(&offset)) {
                    self.fail(offset, DOWN);
                } else {
                    self.ack(offset);
                    results.done_at.insert(offset, at);
                }
            }
        }
        let letters = self.rig.dead_letters("t", "s");
        results.dead = sorted(letters.iter().map(|(_, it)| it.source_offset.0).collect());
        self.rig.queue.check_invariants();
        results
    }
}

pub(super) fn nothing(_: u64) -> String {
    String::new()
}

pub(super) fn down(outages: impl IntoIterator<Item = Range<u64>>) -> Dependency {
    Dependency { outages: outages.into_iter().collect(), ..Dependency::default() }
}

pub(super) fn with_bad(bad: impl IntoIterator<Item = u64>) -> Dependency {
    Dependency { bad: bad.into_iter().collect(), ..Dependency::default() }
}

pub(super) fn large_rig(level: Level) -> Rig {
    let mut rig = Rig::at(level);
    rig.is_large = true;
    rig
}
