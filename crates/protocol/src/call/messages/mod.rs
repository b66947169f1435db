//! The calls that inspect, search and change stored messages and dead letters, singly or in bulk actions.

pub(super) mod browse;
pub(super) mod counted;
pub(super) mod dead_letters;
pub(super) mod edits;
pub(super) mod error_shape;
pub(super) mod explain;
pub(super) mod failure_cause;
pub(super) mod find;
pub(super) mod history;
pub(super) mod message_id;
pub(super) mod selection;
pub(super) mod text_search;
