//! The calls for the broker as a whole: its health, statistics, cluster, backups and tokens, and dry runs.

pub(super) mod alerts;
pub(super) mod backup;
pub(super) mod cluster;
pub(super) mod dry_run;
pub(super) mod health;
pub(super) mod space;
pub(super) mod stats;
pub(super) mod token;
