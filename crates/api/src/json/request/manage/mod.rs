//! An operator's requests about messages: searches, edits, bulk actions and removals.

pub(super) mod edits;
pub(crate) mod find;
pub(crate) mod finished;
pub(crate) mod jobs;
