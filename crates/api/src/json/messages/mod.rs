//! Messages from their publish to their end: contents, deliveries, states, results and history.

pub(crate) mod content;
pub(crate) mod delivery;
pub(crate) mod groups;
pub(crate) mod history;
pub(crate) mod identity;
pub(crate) mod outage;
pub(crate) mod published;
pub(crate) mod reports;
pub(crate) mod saved_values;
pub(crate) mod summary;
pub(crate) mod taken;
