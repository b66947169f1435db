//! The calls by which workers take and settle jobs, start groups and save values.

pub(super) mod groups;
pub(super) mod saved_values;
pub(super) mod worker;
