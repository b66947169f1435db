//! Queries for the broker as a whole: its status, statistics, traces and tokens, and what compaction must keep.

pub(super) mod journal;
pub(super) mod retention;
pub(super) mod stats;
pub(super) mod status;
pub(super) mod tokens;
