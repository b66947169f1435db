//! Queries about stored messages and dead letters: their states and IDs, why they wait, searches, and the progress of
//! bulk actions.

pub(super) mod browse;
pub(super) mod bulk_actions;
pub(super) mod dead_letters;
pub(super) mod explain;
pub(super) mod history;
pub(super) mod ids;
pub(super) mod lookup;
pub(super) mod stored;
pub(super) mod unfinished;
