//! Compares the log of a stopped member with a backup, before a cluster is recovered from that member.

use std::ops::ControlFlow;

use millpond_protocol::Timestamp;
use millpond_wal::{DumpItem, LogIndex, OpenError};

use super::Backup;
use crate::config::Config;
use crate::data_dir::{Store, check_finished, lock_storage};
use crate::start_error::StartError;

/// The number of committed entries that are read too, because the last few may have no records.
const EARLIER_ENTRIES: u64 = 16;

/// The end of a stopped member's log.
#[derive(Copy, Clone, Debug)]
pub struct Survivor {
    /// The time of its last record. `None` if it has only a snapshot of the latest entries.
    pub last_write: Option<Timestamp>,
    /// `None` if there is no backup, or if that is of another log.
    pub better_source: Option<RecoverySource>,
}

/// The data from which a cluster can be brought back.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum RecoverySource {
    /// It has all that the backup has.
    Survivor,
    /// It has committed entries that the survivor lacks.
    Backup,
}

/// Reads the end of a member's log, and changes nothing. Fails if a broker is running on it.
///
/// Returns `None` if the log is no member's or cannot be read, which the recovery reports. It does the same after a cut,
/// whose purpose is to lack what the backup has, and for a recovery that has begun.
pub(crate) fn inspect(
    mut config: Config,
    backup: Option<&Backup>,
) -> Result<Option<Survivor>, StartError> {
    let storage = lock_storage(&mut config)?;
    if check_finished(&config.data).is_err() {
        return Ok(None);
    }
    Ok(read_end(&storage, backup).ok().flatten())
}

fn read_end(storage: &Store, backup: Option<&Backup>) -> Result<Option<Survivor>, OpenError> {
    let Some(replica) = millpond_wal::replica_state(storage)? else {
        return Ok(None);
    };
    let store_id = hex::encode(millpond_wal::store_id(storage)?);
    let backup = backup.filter(|backup| backup.store_id == store_id);
    let mut last_index = replica.committed.0;
    let mut last_write = None;
    let mut fingerprint = None;
    let from = LogIndex(last_index.saturating_sub(EARLIER_ENTRIES).max(1));
    millpond_wal::dump(storage, from, |item| {
        if let DumpItem::Entry { header, .. } = item {
            last_index = last_index.max(header.index.0);
            last_write = last_write.max((header.stamp > 0).then_some(Timestamp(header.stamp)));
            if backup.is_some_and(|backup| header.index.0 <= backup.index) {
                fingerprint = header.fingerprint().or(fingerprint);
            }
        }
        ControlFlow::Continue(())
    })?;
    let better_source = backup.map(|backup| {
        // The log of a deposed leader may end in entries that were never committed, and that the others have replaced.
        let differs = backup.fingerprint.zip(fingerprint).is_some_and(|(its, own)| its != own);
        let has_diverged = backup.index > replica.committed.0 && differs;
        if backup.index > last_index || has_diverged {
            RecoverySource::Backup
        } else {
            RecoverySource::Survivor
        }
    });
    Ok(Some(Survivor { last_write, better_source }))
}
