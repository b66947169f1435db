//! The shard in a cluster.
//!
//! `replica` leads or follows, `member` stores the vote and the membership, and `digest` hashes the state, which the
//! members compare.

pub(super) mod digest;
pub mod member;
pub mod replica;
