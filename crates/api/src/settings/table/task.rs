//! The settings of a task. `TaskRules` has their ranges, and says which of them an operator may override.

use crate::settings::setting::Field;
use crate::settings::task::{TaskSetting, TaskSettingKind};

macro_rules! row {
    ($name:literal, $field:ident, $kind:ident, $label:literal, $help:literal) => {
        TaskSetting {
            name: $name,
            field: stringify!($field),
            kind: TaskSettingKind::$kind,
            label: $label,
            help: $help,
            get: |rules| rules.$field.as_ref().map(Field::to_value),
            set: |rules, value| rules.$field = Some(Field::from_value(value)),
        }
    };
}

#[rustfmt::skip]
pub const TASK_SETTINGS: &[TaskSetting] = &[
    row!("max_attempts", max_attempts, Count, "Attempts",
        "The attempts of a job whose send has chosen none. The subscription's `max_attempts` caps them."),
    row!("backoff_initial", backoff_initial_ms, Duration, "First wait",
        "The first wait, which doubles. Default: the subscription's backoff, or 1 s if the longest wait is given."),
    row!("backoff_max", backoff_max_ms, Duration, "Longest wait",
        "The longest wait. Default: 10 minutes, or the first wait if that is longer."),
    row!("breaker_codes", breaker_codes, Codes, "Outage codes",
        "The codes of the nacks that mean an outage of this task."),
    row!("rate", rate_per_day, Rate, "Rate",
        "The most jobs to start in a period, such as `10/s` or `500/day`."),
    row!("burst", burst, Count, "Burst",
        "The most jobs to start at once under the rate. Default: one second's worth, and at least 1."),
    row!("max_in_flight", max_in_flight, Limit, "Max running at once",
        "The most jobs that run at once on all workers together."),
    row!("outage_max", outage_max_ms, Duration, "Outage errors are free for",
        "How long a job may keep failing with outage errors before they cost it attempts, from 1s to 30d. Default: the \
         subscription's `breaker_max`."),
];
