//! The routes for the broker as a whole: its status, its cluster, its tokens and its manual clock.

pub(super) mod clock;
pub(super) mod cluster;
pub(super) mod overview;
pub(super) mod tokens;
