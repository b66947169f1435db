//! Looks into single records: which one is being applied, what it concerns, and which messages it stores.

pub(crate) mod applying;
pub(super) mod messages;
pub(crate) mod subject;
