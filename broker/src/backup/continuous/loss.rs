//! Detects that a broker has lost data that its own backups contain, because it was started on an
//! empty volume or on an old copy of its directory.
//!
//! The evidence is in the backup store and in the log. The finding therefore needs no saved state,
//! and is raised again after a restart or a failover.

use crate::backup::Repository;
use crate::service::Context;
use crate::status::cluster_state::BackupId;

/// Checks for data loss after an upload was refused because backup `number` came from a different
/// writer.
///
/// If this log was restored or recovered from the log behind that backup, nothing is lost, and the
/// broker only needs a new backup prefix. Otherwise the backup holds data that this log lacks, and
/// a loss is reported. If the backup cannot be read, the finding stays as it is.
pub(super) async fn check(context: &Context, repository: &Repository, number: u64) {
    let Ok(backup) = repository.backup(number).await else {
        return;
    };
    let Ok(store_id) = u128::from_str_radix(&backup.store_id, 16).map(u128::to_be_bytes) else {
        return;
    };
    let descends = context.shard.inspect(move |shard| shard.engine().may_descend_from(&store_id));
    if let Ok(descends) = descends.await {
        let time = backup.time;
        let found = (repository.location(), BackupId { number, time });
        context.health.set_data_lost((!descends).then_some(found));
    }
}
