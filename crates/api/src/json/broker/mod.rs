//! A broker as a whole: its status, problems, disk space, cluster, tokens and clock.

pub(crate) mod attention;
pub(super) mod clock;
pub(super) mod cluster;
pub(super) mod overview;
pub(crate) mod space;
pub(super) mod tokens;
