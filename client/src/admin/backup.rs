//! The calls behind `millpond backup create`. They are hidden because their replies describe the broker's files.

use millpond_protocol::call::{BackupBytes, BackupPlan, BeginBackup, EndBackup, ReadBackup};

use crate::client::Client;
use crate::error::Error;

#[doc(hidden)]
/// # Backups
impl Client {
    pub async fn begin_backup(&self, call: &BeginBackup) -> Result<BackupPlan, Error> {
        self.call(call).await
    }

    pub async fn read_backup(&self, call: &ReadBackup) -> Result<BackupBytes, Error> {
        self.call(call).await
    }

    pub async fn end_backup(&self, capture: u64) -> Result<(), Error> {
        self.call(&EndBackup { capture }).await.map(drop)
    }
}
