//! The calls that count, show and control tasks, and that manage schedules.

pub(super) mod schedule;
pub(super) mod task_counts;
pub(super) mod task_status;
