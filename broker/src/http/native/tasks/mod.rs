//! The routes for an application's tasks: declarations, workers' registrations, controls and schedules.

pub(super) mod declare;
pub(super) mod registration;
pub(super) mod schedules;
pub(super) mod task_status;
