//! A task's settings as the manual describes them, and their conversions to and from the broker's own types.

use millpond_protocol::call::ControlTask;
use millpond_protocol::rules::TaskRules;
use millpond_queue::{Statement, TaskChange};

use super::plan::{TASKS, TaskNo, target};

/// The code that every task states for its outage errors.
pub const OUTAGE_CODE: u32 = 69;
const SECONDS_PER_DAY: u64 = 86_400;

#[derive(Copy, Clone, Debug)]
pub struct Policy {
    pub attempts: u32,
    /// The first and the longest wait.
    pub backoff_ms: (u64, u64),
    pub rate: Option<Rate>,
    pub max_in_flight: Option<u32>,
    pub outage_max_ms: Option<u64>,
}

#[derive(Copy, Clone, Debug)]
pub struct Rate {
    pub per_second: u64,
    pub burst: u32,
}

/// An operator's command for one task.
#[derive(Copy, Clone, Debug)]
pub enum Control {
    Pause,
    Resume,
    Rate(Rate),
    MaxInFlight(u32),
    /// Returns to the stated limits.
    Reset,
}

impl Control {
    pub fn call(self, task: TaskNo) -> ControlTask {
        let mut call = ControlTask::default();
        let at = target();
        call.topic = at.topic;
        call.subscription = at.subscription;
        call.task = TASKS[task].to_owned();
        match self {
            Self::Pause => call.paused = Some(true),
            Self::Resume => call.paused = Some(false),
            Self::Rate(rate) => {
                call.rate_per_day = Some(rate.per_second * SECONDS_PER_DAY);
                call.burst = Some(rate.burst);
            }
            Self::MaxInFlight(max) => call.max_in_flight = Some(max),
            Self::Reset => call.reset = true,
        }
        call
    }

    /// Returns the command that a record logs, if it logs one.
    pub fn logged_by(change: &TaskChange) -> Option<(TaskNo, Self)> {
        let (task, paused, rules): (_, _, TaskRules) = match change.clone() {
            TaskChange::Control { task, paused, limits, .. } => (task, paused, limits.into()),
            TaskChange::ControlRules { task, paused, overrides, .. } => (task, paused, overrides.0),
            _ => return None,
        };
        let control = match (paused, rate_of(&rules), rules.max_in_flight) {
            (Some(true), ..) => Self::Pause,
            (Some(false), ..) => Self::Resume,
            (_, Some(rate), _) => Self::Rate(rate),
            (.., Some(max)) => Self::MaxInFlight(max),
            _ => Self::Reset,
        };
        Some((number_of(&task), control))
    }
}

impl Policy {
    /// Returns the policies that a record logs.
    pub fn logged_by(change: &TaskChange) -> Vec<(TaskNo, Self)> {
        let read = |name: &str, rules: TaskRules| (number_of(name), Self::of(&rules));
        match change {
            TaskChange::State { policies, .. } => {
                policies.iter().map(|(name, it)| read(name, it.clone().into())).collect()
            }
            TaskChange::StateRules { policies, .. } => {
                policies.iter().map(|(name, it)| read(name, it.0.clone())).collect()
            }
            _ => Vec::new(),
        }
    }

    fn of(rules: &TaskRules) -> Self {
        Self {
            attempts: rules.max_attempts.expect("every task states its attempts"),
            backoff_ms: rules.backoff_ms().expect("every task states its backoff"),
            rate: rate_of(rules),
            max_in_flight: rules.max_in_flight,
            outage_max_ms: rules.outage_max_ms,
        }
    }

    fn stated(&self) -> TaskRules {
        let mut rules = TaskRules::new()
            .max_attempts(self.attempts)
            .backoff_initial_ms(self.backoff_ms.0)
            .backoff_max_ms(self.backoff_ms.1)
            .breaker_codes(vec![OUTAGE_CODE]);
        rules.rate_per_day = self.rate.map(|rate| rate.per_second * SECONDS_PER_DAY);
        rules.burst = self.rate.map(|rate| rate.burst);
        rules.max_in_flight = self.max_in_flight;
        rules.outage_max_ms = self.outage_max_ms;
        rules
    }
}

pub fn statement(policies: &[Policy]) -> Statement {
    let names = TASKS.into_iter().map(str::to_owned);
    Statement {
        default_attempts: None,
        policies: names.zip(policies.iter().map(Policy::stated)).collect(),
    }
}

fn rate_of(rules: &TaskRules) -> Option<Rate> {
    Some(Rate { per_second: rules.rate_per_day? / SECONDS_PER_DAY, burst: rules.burst? })
}

fn number_of(name: &str) -> TaskNo {
    TASKS.iter().position(|task| *task == name).expect("the task is planned")
}
