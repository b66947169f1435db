//! The rules of tasks, groups, schedules and saved values. A change needs a new [`Level`](crate::level::Level).

pub(crate) mod duplicates;
pub(crate) mod groups;
pub(crate) mod saved_values;
mod schedules;
pub(crate) mod tasks;
