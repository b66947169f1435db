//! The operations on the data directory of a stopped broker. Each validates the builder's settings, as a start does.

use std::path::Path;

use super::BrokerBuilder;
use crate::backup::{
    self, Backup, BackupError, Location, LostMessages, Moment, Progress, Repository, Restored,
    Selected, Survivor,
};
use crate::cluster::{self, Founded, FoundingPlan, Origin};
use crate::data_dir::cutting::{self, Cut, CutAt};
use crate::data_dir::first_token;
use crate::start_error::StartError;

impl BrokerBuilder {
    /// Founds a cluster whose only member is the data directory, which is empty or a single broker's. All of its data
    /// stays. There is no way back to a single broker. Blocks while it verifies the log.
    ///
    /// If no API token has full rights yet, one is created if `first_token` is set or the advertised address is not on
    /// loopback.
    ///
    /// # Errors
    /// Fails if a broker is running on the directory, if it already belongs to a cluster, or if its log is corrupt.
    pub fn found_cluster(self) -> Result<Founded, StartError> {
        cluster::found_cluster(self.into_checked()?, Origin::SingleBroker)
    }

    /// Founds a new cluster on the data directory of a member whose cluster has lost its majority for good. The other
    /// members cannot rejoin with their data. The log gets a new store ID, so old receipts are refused, consumers get
    /// new sessions, and backups need a new prefix. Messages keep their IDs.
    ///
    /// Acknowledged writes that this member had not received are lost, and writes that were never acknowledged may
    /// take effect.
    ///
    /// # Errors
    /// Fails if a broker is running on the directory, if it is not a member's, or if its log is corrupt.
    pub fn recover_cluster(self) -> Result<Founded, StartError> {
        cluster::found_cluster(self.into_checked()?, Origin::Survivor)
    }

    /// Makes the checks of [`found_cluster`](Self::found_cluster), and changes nothing. Blocks while it verifies the log.
    ///
    /// # Errors
    /// As [`found_cluster`](Self::found_cluster).
    pub fn plan_founding(self) -> Result<FoundingPlan, StartError> {
        cluster::plan_founding(self.into_checked()?, Origin::SingleBroker)
    }

    /// Makes the checks of [`recover_cluster`](Self::recover_cluster), and changes nothing.
    ///
    /// # Errors
    /// As [`recover_cluster`](Self::recover_cluster).
    pub fn plan_recovery(self) -> Result<FoundingPlan, StartError> {
        cluster::plan_founding(self.into_checked()?, Origin::Survivor)
    }
}

/// Like [`BrokerBuilder::found_cluster`], but accepts a log in which some messages are lost.
pub fn found_on_damaged(builder: BrokerBuilder) -> Result<Founded, StartError> {
    cluster::found_cluster(builder.into_checked()?, Origin::DamagedBroker)
}

/// Makes the checks of [`found_on_damaged`], and changes nothing.
pub fn plan_on_damaged(builder: BrokerBuilder) -> Result<FoundingPlan, StartError> {
    cluster::plan_founding(builder.into_checked()?, Origin::DamagedBroker)
}

/// Returns the end of a stopped member's log, compared with `backup`, unless there is no choice between the two.
pub fn inspect_survivor(
    builder: BrokerBuilder,
    backup: Option<&Backup>,
) -> Result<Option<Survivor>, StartError> {
    backup::survivor::inspect(builder.into_checked()?, backup)
}

/// Returns the cut that [`cut_log`] would make, and changes nothing.
pub fn plan_cut(builder: BrokerBuilder, at: CutAt) -> Result<Cut, StartError> {
    cutting::plan_cut(builder.into_checked()?, at)
}

/// Removes the record `at` and all later ones from the log, after saving them.
pub fn cut_log(builder: BrokerBuilder, at: CutAt) -> Result<Cut, StartError> {
    cutting::cut_log(builder.into_checked()?, at)
}

/// Makes a restore with this builder give full rights to the token in `file`, even if the backup has revoked it.
pub fn add_token_at_restore(builder: &mut BrokerBuilder, file: &Path) -> Result<(), StartError> {
    let hash = first_token::load_as("--admin-token-file", file)?;
    builder.cluster_mut().added_token_hash = Some(hash);
    Ok(())
}

/// Restores a backup into the data directory, which must be missing, empty, or left by an unfinished restore.
pub async fn restore(
    builder: BrokerBuilder,
    repository: &Repository,
    selected: &Selected,
    lost: LostMessages,
    progress: Progress<'_>,
) -> Result<Restored, BackupError> {
    backup::restoring::restore(builder.into_checked()?, repository, selected, lost, progress).await
}

/// Restores a backup into the data directory, unless that was already restored from `from`.
pub async fn restore_once(
    builder: BrokerBuilder,
    from: &Location,
    moment: Moment,
    lost: LostMessages,
    progress: Progress<'_>,
) -> Result<(), BackupError> {
    backup::restoring::once::restore_once(builder.into_checked()?, from, moment, lost, progress)
        .await
}
