//! The rules that `apply` shares with admission, planning, dispatch, views and snapshots.
//!
//! Recovery runs them again on old logs, and every member of a cluster must get the same results from them. A released rule
//! therefore never changes: its replacement applies only from a new [`Level`](crate::level::Level) on.
//!
//! `apply` uses nothing but its own modules, these rules and the layers below them. `tests/e2e/layering/` checks that, so
//! the other modules can change without changing how a log is replayed.

pub(crate) mod admin;
pub(crate) mod capacity;
pub(crate) mod errors;
pub(crate) mod jobs;
pub(crate) mod messages;
pub(crate) mod storage;
