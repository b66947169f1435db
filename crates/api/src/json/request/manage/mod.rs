//! An operator's requests about messages: searches, edits, bulk actions and removals.

pub(crate) mod conditions;
pub(crate) mod edits;
pub(crate) mod finished;
pub(crate) mod jobs;
