//! Messages from their publish to their end: batches, groups, takes, settlements and lookups.

pub(crate) mod batches;
pub(crate) mod coalesce;
pub(crate) mod delivery;
pub(crate) mod groups;
pub(crate) mod lookup;
pub(crate) mod reports;
pub(crate) mod saved_values;
