//! What an operator sees of messages and does to them: listings, searches, edits, dead letters and bulk actions.

pub(super) mod dead_letters;
pub(super) mod edits;
pub(super) mod find;
pub(crate) mod jobs;
pub(crate) mod listings;
