//! The plan of a world of tasks: its queue, the policies of each version of the application, and the outages.

use std::ops::Range;

use millpond_broker::shard::io::Target;
use millpond_protocol::SubscriptionConfig;
use millpond_protocol::policy::Jitter;
use millpond_protocol::rules::{SubscriptionRules, TaskOrder};

use super::policy::{Policy, Rate};
use crate::plan::Plan;
use crate::rng::Rng;

/// An index into [`TASKS`].
pub type TaskNo = usize;

pub const TASKS: [&str; 3] = ["mail", "charge", "index"];
/// The task that has no outages and no coalesce keys.
pub const PLAIN_TASK: TaskNo = 0;
/// Percentage of worlds that run tasks.
const TASKS_PERCENT: u64 = 20;
/// Percentage of those that have long jobs, polling jobs and a night.
const LASTING_PERCENT: u64 = 30;

#[derive(Clone, Debug)]
pub struct TasksPlan {
    pub config: SubscriptionConfig,
    pub rules: SubscriptionRules,
    /// Without a retention, the topic keeps only a history.
    pub has_retention: bool,
    /// A worker starts with the first version, and may be replaced by a worker of either.
    pub versions: [[Policy; TASKS.len()]; 2],
    pub workers: usize,
    pub sends: u64,
    pub coalesce_percent: u64,
    /// Percentage of runs that fail with an ordinary error.
    pub error_percent: u64,
    /// Typical length of a run, in microseconds.
    pub run_us: u64,
    /// Typical delay between the operator's commands, in microseconds.
    pub command_us: u64,
    pub outages: Vec<Outage>,
    /// The world stays at level 7 until this time, in microseconds.
    pub upgrade_at_us: u64,
    /// The workers take no job in this period.
    pub night_us: Range<u64>,
    /// Some jobs poll by releasing themselves, and some run for long and save their positions.
    pub has_lasting_jobs: bool,
    /// The application also starts groups and saves values, and its operator has more commands.
    pub has_groups: bool,
}

/// A period in which some jobs of a task fail with its outage code. The others succeed meanwhile.
#[derive(Clone, Debug)]
pub struct Outage {
    pub task: TaskNo,
    pub during_us: Range<u64>,
    /// It hits one job in this many, and always the same ones.
    pub one_in: u64,
}

pub fn target() -> Target {
    Target { topic: "tasks".to_owned(), subscription: "run".to_owned() }
}

/// Returns a second queue, which has no workers. Only commands end the parts in it.
pub fn idle_target() -> Target {
    Target { topic: "idle".to_owned(), subscription: "run".to_owned() }
}

impl TasksPlan {
    /// Replaces the topics and clients of some plans. It draws from a generator of its own, so that it does not affect the
    /// other worlds.
    pub fn add_to(plan: &mut Plan, rng: &Rng) {
        let rng = &mut Rng::new(rng.clone().next() ^ 0xa406);
        if !rng.percent(TASKS_PERCENT) {
            return;
        }
        plan.remove_clients();
        plan.chaos_us = rng.between(4_000_000, 8_000_000);
        let faults = &mut plan.faults;
        faults.crash_every_us = plan.chaos_us / rng.between(4, 24);
        faults.disk_error_every_us = faults.crash_every_us * *rng.pick(&[4, 1_000, 1_000]);
        // A jump ends most waits at once, so most of these worlds have none.
        if rng.percent(70) {
            faults.clock_jump_every_us = 10 * plan.chaos_us;
            faults.wall_jump_percent = 0;
        }
        let mut tasks = Self::draw(rng, plan.chaos_us);
        if rng.percent(LASTING_PERCENT) {
            tasks.add_lasting_jobs(rng, plan.chaos_us);
        }
        plan.tasks = Some(tasks);
    }

    /// Makes jobs outlive their `outage_max`: by polling, by running, or by waiting for the end of a night.
    fn add_lasting_jobs(&mut self, rng: &mut Rng, chaos_us: u64) {
        self.has_lasting_jobs = true;
        self.rules = self.rules.clone().breaker_max_ms(1_000);
        let dusk_us = rng.between(chaos_us / 5, chaos_us / 2);
        self.night_us = dusk_us..dusk_us + rng.between(1_000_000, 2_000_000);
        // One outage lasts through the night, and the other task's comes and goes.
        let spans = (0..chaos_us).step_by(1_500_000);
        let brief = spans.map(|at| (PLAIN_TASK + 2, at..at + 700_000));
        let periods = brief.chain([(PLAIN_TASK + 1, dusk_us / 2..chaos_us)]);
        let one_in = *rng.pick(&[1, 2]);
        self.outages =
            Vec::from_iter(periods.map(|(task, during_us)| Outage { task, during_us, one_in }));
        if rng.percent(40) {
            self.upgrade_at_us = rng.between(dusk_us / 2, chaos_us);
        }
    }

    fn draw(rng: &mut Rng, chaos_us: u64) -> Self {
        let rules = SubscriptionRules::new()
            .breaker_probe_ms(*rng.pick(&[100, 100, 500]))
            .breaker_max_ms(*rng.pick(&[1_000, 2_000, 3_600_000]));
        let outages = (PLAIN_TASK + 1..TASKS.len()).filter_map(|task| {
            let during_us = rng.below(chaos_us / 3)..rng.between(chaos_us / 2, chaos_us * 2);
            let one_in = *rng.pick(&[1, 2, 4]);
            rng.percent(60).then_some(Outage { task, during_us, one_in })
        });
        Self {
            outages: outages.collect(),
            config: SubscriptionConfig {
                lease_ms: rng.between(1_000, 2_000),
                jitter: *rng.pick(&[Jitter::None, Jitter::Equal]),
                max_attempts: 5,
                max_deliveries: *rng.pick(&[6, 1_000]),
                max_in_flight: *rng.pick(&[3, 100, 100]),
                ..SubscriptionConfig::default()
            },
            rules: match rng.below(10) {
                0 => rules.order_by_key(true),
                1 => rules.fair(true),
                2 => rules.max_in_flight_per_key(2),
                3 => rules.priorities(true),
                4..8 => rules.task_order(TaskOrder::Fair),
                _ => rules,
            },
            has_retention: rng.percent(60),
            versions: [(); 2].map(|()| TASKS.map(|_| policy(rng))),
            workers: rng.between(2, 3) as usize,
            sends: rng.between(40, 100),
            coalesce_percent: *rng.pick(&[0, 40, 90]),
            error_percent: *rng.pick(&[10, 30, 60]),
            run_us: *rng.pick(&[30_000, 100_000, 300_000]),
            command_us: *rng.pick(&[20_000, 50_000, 300_000]),
            upgrade_at_us: rng.between(chaos_us / 4, chaos_us / 2) * u64::from(rng.percent(25)),
            has_groups: rng.percent(50),
            night_us: 0..0,
            has_lasting_jobs: false,
        }
    }
}

fn policy(rng: &mut Rng) -> Policy {
    let first_ms = *rng.pick(&[10, 50, 200, 1_500]);
    Policy {
        attempts: rng.between(1, 3) as u32,
        backoff_ms: (first_ms, first_ms * rng.between(1, 3)),
        rate: rng.percent(25).then(|| rate(rng)),
        max_in_flight: *rng.pick(&[None, None, Some(1), Some(2)]),
        outage_max_ms: *rng.pick(&[None, None, Some(1_000), Some(86_400_000)]),
    }
}

pub fn rate(rng: &mut Rng) -> Rate {
    Rate { per_second: *rng.pick(&[2, 5, 20]), burst: rng.between(1, 3) as u32 }
}
