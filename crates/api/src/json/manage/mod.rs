//! What an operator sees of messages and does to them: listings, searches, edits, dead letters and bulk actions.

pub(crate) mod dead_letters;
pub(crate) mod edits;
pub(crate) mod find;
pub(crate) mod jobs;
