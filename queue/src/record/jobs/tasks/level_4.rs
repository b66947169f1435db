//! The positional layouts in which level 4 stores a task's settings. They are frozen, and converted when they are read.

use millpond_protocol::rules::TaskRules;
use serde::{Deserialize, Serialize};

/// The settings that a task has in an application's code.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskPolicy {
    pub max_attempts: Option<u32>,
    /// The first and the longest wait, in milliseconds.
    pub backoff_ms: Option<(u64, u64)>,
    pub breaker_codes: Vec<u32>,
    pub rate: TaskRate,
    /// 0 for no limit.
    pub max_in_flight: u32,
}

/// The settings that an operator has overridden.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskLimits {
    pub rate: Option<TaskRate>,
    pub max_in_flight: Option<u32>,
}

#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskRate {
    /// 0 for no limit.
    pub per_day: u64,
    pub burst: Option<u32>,
}

impl From<TaskPolicy> for TaskRules {
    fn from(policy: TaskPolicy) -> Self {
        let mut rules = Self::new();
        rules.max_attempts = policy.max_attempts;
        (rules.backoff_initial_ms, rules.backoff_max_ms) = policy.backoff_ms.unzip();
        rules.breaker_codes = Some(policy.breaker_codes).filter(|codes| !codes.is_empty());
        rules.rate_per_day = Some(policy.rate.per_day).filter(|rate| *rate > 0);
        rules.burst = policy.rate.burst;
        rules.max_in_flight = Some(policy.max_in_flight).filter(|max| *max > 0);
        rules
    }
}

impl From<&TaskRules> for TaskPolicy {
    fn from(rules: &TaskRules) -> Self {
        Self {
            max_attempts: rules.max_attempts,
            backoff_ms: rules.backoff_ms(),
            breaker_codes: rules.breaker_codes.clone().unwrap_or_default(),
            rate: TaskRate { per_day: rules.rate_per_day.unwrap_or(0), burst: rules.burst },
            max_in_flight: rules.max_in_flight.unwrap_or(0),
        }
    }
}

impl From<TaskLimits> for TaskRules {
    fn from(limits: TaskLimits) -> Self {
        let mut rules = Self::new();
        rules.rate_per_day = limits.rate.map(|rate| rate.per_day);
        rules.burst = limits.rate.and_then(|rate| rate.burst);
        rules.max_in_flight = limits.max_in_flight;
        rules
    }
}

impl From<&TaskRules> for TaskLimits {
    fn from(rules: &TaskRules) -> Self {
        let burst = rules.burst;
        Self {
            rate: rules.rate_per_day.map(|per_day| TaskRate { per_day, burst }),
            max_in_flight: rules.max_in_flight,
        }
    }
}
