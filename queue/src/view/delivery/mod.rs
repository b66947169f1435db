//! Queries about takers, and about what their jobs produce: groups, reports and saved values.

pub(super) mod groups;
pub(super) mod reports;
pub(super) mod saved_values;
pub(super) mod takers;
