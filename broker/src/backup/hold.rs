//! Keeps the backups that may have something which the broker has lost.
//!
//! A writer places a *hold* before it stores a log with a new loss. While that object exists, no backup is pruned, and
//! the broker reports it. Only an operator removes it, so it outlasts restarts, failovers, and the loss's last trace in
//! the log.

use std::fmt;

use millpond_api::timestamp::rfc3339;
use millpond_protocol::Timestamp;
use serde::{Deserialize, Serialize};

use super::{BackupError, Repository};

pub(super) const HOLD: &str = "hold";

/// The reason why the backups at a location are not pruned. It is stored, so no field may be renamed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// The last backup from before the first loss was found.
    pub backup: u64,
    /// The time of that backup.
    pub time: Timestamp,
    /// A description of that loss.
    pub loss: String,
}

impl Repository {
    /// Returns the hold, if there is one.
    pub async fn hold(&self) -> Result<Option<Hold>, BackupError> {
        match self.read(HOLD).await {
            Err(BackupError::Missing { .. }) => Ok(None),
            hold => hold.map(Some),
        }
    }

    /// Fails if no backup may be deleted.
    pub(super) async fn check_not_held(&self) -> Result<(), BackupError> {
        self.hold().await?.map_or(Ok(()), |hold| Err(BackupError::Held(hold)))
    }

    /// Places a hold. An earlier one stays, because it names the older backup.
    pub(super) async fn place_hold(&self, hold: &Hold) -> Result<(), BackupError> {
        match self.hold().await {
            Ok(Some(_)) => Ok(()),
            Ok(None) | Err(BackupError::Corrupt { .. }) => self.write(HOLD, hold).await,
            Err(error) => Err(error),
        }
    }

    pub(super) async fn release_hold(&self) -> Result<(), BackupError> {
        self.delete(&[HOLD.to_owned()]).await
    }
}

impl fmt::Display for Hold {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "the broker has lost data ({}), and backup {} of {} is the last from before that was found",
            self.loss,
            self.backup,
            rfc3339(self.time)
        )
    }
}
