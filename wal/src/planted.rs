//! Injected bugs. The simulator must catch each one through the invariant that it breaks.
//!
//! Without `--cfg planted`, which no release has, `is` returns a constant `false` and the bugs are compiled
//! out. With it, one bug is selected at run time for the whole process.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// Every 16th group is treated as durable without a sync.
    AckBeforeSync,
    /// A new segment's name is not made durable.
    NoDirectorySync,
    /// A failed sync is retried, and the retry's result is trusted.
    RetryFailedSync,
    /// Startup does not increment the recovery epoch.
    NoRecoveryEpoch,
    /// Recovery discards valid entries that are not confirmed.
    CutUnvouched,
    /// Recovery reads from the page cache instead of the disk.
    TrustPageCache,
    /// Manifest records are treated as durable without a sync.
    ManifestNotSynced,
    /// A snapshot covers segments that are not sealed.
    SnapshotWithoutDirectory,
    /// Compaction drops a live row.
    CleaningDropsLive,
    /// The checksums of the segment index are not verified.
    TrustDamagedDirectory,
    /// A replica replays entries that are not known to be committed.
    ReplayUncommitted,
    /// A replica reclaims entries that it has not purged.
    ReclaimUnpurged,
    /// An entry confirms the earlier entries of its own write.
    WriteConfirmsItself,
    /// An entry in flight counts as durable once a later one has been written.
    DurableOutOfOrder,
    /// An entry confirms those that are still in flight.
    InFlightConfirmed,
    /// A failed write counts as a good one while other entries are in flight.
    FailureAmongOthersIgnored,
    /// Entries are placed in blocks to which zeros are being written.
    ZerosOverEntries,
}

#[cfg(planted)]
static CHOSEN: std::sync::atomic::AtomicU8 = std::sync::atomic::AtomicU8::new(u8::MAX);

/// Selects the active bug, or none.
#[cfg(planted)]
pub fn choose(bug: Option<Bug>) {
    let bug = bug.map_or(u8::MAX, |bug| bug as u8);
    CHOSEN.store(bug, std::sync::atomic::Ordering::SeqCst);
}

#[cfg(planted)]
pub(crate) fn is(bug: Bug) -> bool {
    CHOSEN.load(std::sync::atomic::Ordering::Relaxed) == bug as u8
}

#[cfg(not(planted))]
pub(crate) const fn is(_: Bug) -> bool {
    false
}
