//! The routes that inspect and change stored messages and dead letters, singly or in bulk actions.

pub(super) mod dead_letters;
pub(super) mod edits;
pub(super) mod find;
pub(super) mod finished;
pub(super) mod lookup;
