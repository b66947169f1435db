//! The data structures that make up the state. Each maintains its own invariants. Rules that involve several of them
//! belong in `apply/` or `rules/`.
//!
//! They are grouped by owner: `topic`, `subscription`, `session`, `dead_letter`, `groups` and `bulk_actions`.
//! `topics`, `subscriptions`, `dedup` and `declarations` have the tables of the whole queue, which keep their indexes private.
//! `volatile` has the counters, the timers and the journal, and `identities` keeps the IDs of messages apart.

pub mod bulk_actions;
pub mod dead_letter;
pub mod declarations;
pub mod dedup;
pub mod dirty;
pub mod groups;
pub mod history;
pub mod identities;
pub mod offsets;
pub mod pins;
pub mod session;
pub mod subscription;
pub mod subscriptions;
pub mod token;
pub mod topic;
pub mod topics;
pub mod volatile;
