//! The rules by which messages enter a topic: producers, keys, delays, groups, schedules and sorting.

mod ack_and_publish;
mod claims;
mod coalesce;
mod delays;
mod groups;
pub(super) mod producers;
mod schedules;
mod sort;
mod task_index;
