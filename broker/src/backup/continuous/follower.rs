//! Checks that a follower's `backup.to` is the place where its leader writes.
//!
//! Equal settings do not prove that: each machine may have its own directory at that path. The backups would then be
//! split among the leaders, and a stale directory would look complete.

use std::time::Duration;

use tokio::time::sleep;

use super::Stored;
use crate::backup::{Location, Repository};
use crate::health::Health;
use crate::status::cluster_state::BackupId;

/// How often the leader's report is looked at.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The number of failed reads in a row that are reported. A backup may be deleted just after it was announced.
const MISSES_MIN: u32 = 3;

/// Reads each backup that the leader announces, notes it in `stored`, and reports whether that works. Never returns.
pub(super) async fn check(
    health: &Health,
    location: &Location,
    retry_wait: Duration,
    stored: &mut Stored,
) {
    let mut repository = None;
    let mut found = None;
    let mut misses = 0_u32;
    loop {
        sleep(POLL_INTERVAL).await;
        let Some(announced) = health.leaders_backup().filter(|&id| Some(id) != found) else {
            continue;
        };
        match read(repository.take(), location, announced).await {
            Ok((opened, backup)) => {
                *stored = backup;
                repository = Some(opened);
                found = Some(announced);
                misses = 0;
                health.set_backup_unshared(None);
            }
            Err(error) => {
                misses = misses.saturating_add(1);
                if misses >= MISSES_MIN {
                    health.set_backup_unshared(Some(error));
                    sleep(retry_wait).await;
                }
            }
        }
    }
}

/// Reads a backup, and returns the repository for the next time.
async fn read(
    repository: Option<Repository>,
    location: &Location,
    BackupId { number, time }: BackupId,
) -> Result<(Repository, Stored), String> {
    let repository = repository.map_or_else(|| Repository::open(location), Ok);
    let repository = repository.map_err(|error| error.to_string())?;
    let backup = repository.backup(number).await;
    let backup = backup.map_err(|error| error.to_string())?;
    if backup.time == time {
        Ok((repository, Stored::of(&backup)))
    } else {
        Err(format!("backup {number} at {location} is another one"))
    }
}
