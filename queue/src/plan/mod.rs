//! Plans the records that need input from the owner of the log: a calendar, or the bodies of messages.
//!
//! These are the records of schedules, of operators' edits and bulk actions, of the steps of large seeks, purges and
//! deletions, of sorting, and of the policies of tasks. The broker's `calendar` supplies cron expressions and time zones.

pub(crate) mod bulk_actions;
pub(crate) mod edits;
pub(crate) mod erase;
pub(crate) mod finished;
mod groups;
mod reset;
pub(crate) mod schedule;
pub(crate) mod sort;
mod task_index;
mod tasks;
