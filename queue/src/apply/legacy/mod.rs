//! Rules that exist only to replay the records of levels that are no longer served.
//!
//! Every entry point starts with `legacy_`, so that a caller shows which of its branches are old.

mod breaker;
mod delays;
mod evict;
pub(super) mod lease_end;
mod levels;
mod limit;
mod moves;
mod redrive;
mod seek;
pub(super) mod sort;
pub(super) mod unseen;
