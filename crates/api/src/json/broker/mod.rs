//! A broker as a whole: its status, problems, disk space, cluster, tokens and clock.

pub(crate) mod attention;
pub(crate) mod clock;
pub(crate) mod cluster;
pub(crate) mod overview;
pub(crate) mod status;
pub(crate) mod tokens;
