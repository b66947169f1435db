//! Verifies the newest backup by reading back what it has added, so that pruning can keep one that restores.
//!
//! Each byte is downloaded once, and needs no temporary space. Every piece must pass its checksum, and the entries of a
//! segment must fit across the joins of its pieces. `verify.rs` has the full check, which restores.
//!
//! The result is the object `verified`. If the store has no room for it, only this process remembers the result.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use millpond_wal::storage::BLOCK_BYTES;
use millpond_wal::{JoinCheck, JoinDefect, JoinPoint};
use serde::{Deserialize, Serialize};

use super::piece::Tile;
use super::record::{Backup, Part};
use super::{BackupError, Progress, Repository};
use crate::status::cluster_state::BackupId;

pub(super) const VERIFIED: &str = "verified";
/// The most downloads in flight. Each holds one piece in memory.
const READS_MAX: usize = 2;

/// Verifies the backups at one location.
pub struct Verifier<'a> {
    repository: &'a Repository,
    state: Verification,
    /// The state as the store has it, once that has been read.
    stored: Option<Verification>,
    /// The highest number seen, which shortens the next listing.
    newest: u64,
}

/// A backup that has failed its verification. It is stored, so no field may be renamed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unverified {
    pub number: u64,
    pub problem: String,
    /// Whether a listing shows the problem, so that the next upload after one cures it.
    #[serde(default)]
    pub(super) is_incomplete: bool,
}

/// The contents of the object `verified`. No field may be renamed.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Verification {
    /// The newest backup that has passed.
    passed: Option<BackupId>,
    /// The newest backup that was verified, if it has failed, and the file at which it did.
    failed: Option<Unverified>,
    failed_file: Option<String>,
    /// The files that have passed and can no longer grow, each by the keys of its parts.
    files: BTreeSet<String>,
    /// How far the entries of segments have been read, by their key.
    points: BTreeMap<String, JoinPoint>,
}

impl<'a> Verifier<'a> {
    #[must_use]
    pub fn new(repository: &'a Repository) -> Self {
        Self { repository, state: Verification::default(), stored: None, newest: 0 }
    }

    /// Verifies the newest backup. `progress` counts its bytes. An error says nothing about the backup.
    pub async fn verify_newest(&mut self, progress: Progress<'_>) -> Result<(), BackupError> {
        self.load().await?;
        self.newest = self.repository.newest_number(self.newest).await?;
        let number = self.newest;
        match self.verify(number, progress).await {
            Ok(()) => self.state.failed = None,
            Err(error) if !error.is_corruption() => return Err(error),
            Err(error) if self.repository.is_pruned(number).await? => return Err(error),
            Err(error) => {
                let problem = error.to_string();
                let is_incomplete = matches!(error, BackupError::Incomplete(_));
                self.state.failed = Some(Unverified { number, problem, is_incomplete });
            }
        }
        self.save().await;
        Ok(())
    }

    /// Verifies the newest backup, and returns the newest that has passed.
    ///
    /// After a failure it checks that one again, because it may need the same pieces. If it fails too, or if none has
    /// passed, it tries each earlier backup.
    pub async fn newest_verified(
        &mut self,
        progress: Progress<'_>,
    ) -> Result<Option<u64>, BackupError> {
        self.verify_newest(progress).await?;
        if self.state.failed.is_some() {
            let passed = self.state.passed.map(|passed| passed.number);
            let numbers = self.repository.numbers().await?;
            for number in passed.into_iter().chain(numbers.into_iter().rev()) {
                match self.verify(number, progress).await {
                    Ok(()) => break,
                    Err(error) if error.is_corruption() => {}
                    Err(error) => return Err(error),
                }
            }
            self.save().await;
        }
        Ok(self.state.passed.map(|passed| passed.number))
    }

    /// Returns the newest backup that was verified, if it has failed.
    #[must_use]
    pub fn failure(&self) -> Option<&Unverified> {
        self.state.failed.as_ref()
    }

    /// Adopts the stored result, if another process has changed it.
    async fn load(&mut self) -> Result<(), BackupError> {
        let stored = self.repository.verification().await?;
        if self.stored.as_ref() != Some(&stored) {
            self.state = stored.clone();
            self.stored = Some(stored);
        }
        Ok(())
    }

    /// Stores the result. A full store must still be pruned, so a failure only leaves that to the next call.
    async fn save(&mut self) {
        if self.stored.as_ref() != Some(&self.state)
            && self.repository.write(VERIFIED, &self.state).await.is_ok()
        {
            self.stored = Some(self.state.clone());
        }
    }

    /// Verifies one backup, and notes it if it passes.
    async fn verify(&mut self, number: u64, progress: Progress<'_>) -> Result<(), BackupError> {
        let backup = self.repository.backup(number).await?;
        let mut checks = JoinCheck::all_of(&backup.description.0).unwrap_or_default();
        // The file that failed last comes first, so that a lasting failure costs few requests.
        let mut files: Vec<_> = backup.files().collect();
        files.sort_by_key(|file| Some(&file[0].file) != self.state.failed_file.as_ref());
        let total = backup.bytes();
        let mut done = 0;
        for file in files {
            let name = &file[0].file;
            if let Err(error) = self.verify_file(&backup, file, checks.remove(name)).await {
                self.state.failed_file = Some(name.clone());
                return Err(error);
            }
            done += file.iter().map(Part::bytes).sum::<u64>();
            progress(done, total);
        }
        let ids: BTreeSet<_> = backup.files().map(file_id).collect();
        self.state.files.retain(|id| ids.contains(id));
        // The key of a segment's entries is the whole ID of a file that still grows.
        self.state.points.retain(|key, _| ids.contains(key));
        self.state.failed_file = None;
        self.state.passed = Some(backup.id());
        Ok(())
    }

    /// Verifies the bytes of a file that have not passed before. Only a segment with whole entries has a `check`.
    async fn verify_file(
        &mut self,
        backup: &Backup,
        file: &[Part],
        check: Option<JoinCheck>,
    ) -> Result<(), BackupError> {
        let id = file_id(file);
        if self.state.files.contains(&id) {
            return Ok(());
        }
        let repository = self.repository;
        let Some(check) = check else {
            for part in file {
                repository.read_part(part, part.range.start, |_| Ok(())).await?;
            }
            self.state.files.insert(id);
            return Ok(());
        };

        let entries = &file[0];
        let unusable = |defect| BackupError::Misfit {
            object: repository.part_url(&entries.key),
            file: entries.file.clone(),
            defect,
        };
        let point = self.state.points.entry(entries.key.clone()).or_default();
        let mut check = check.after(*point);
        let start = point.position;
        let push = |bytes: Bytes| {
            let pushed = check.push(&bytes);
            *point = check.point();
            pushed.map_err(unusable)
        };
        repository.read_part(entries, start, push).await?;

        // A sealed segment has a second part, which ends with the footer.
        let mut last_block = None;
        if let Some(index) = file.get(1) {
            let keep_end = |bytes: Bytes| {
                last_block = Some(bytes.slice(bytes.len().saturating_sub(BLOCK_BYTES)..));
                Ok(())
            };
            repository.read_part(index, index.range.start, keep_end).await?;
        }
        // A loss that the broker has reported has its hold, and uploading the log again would not cure it.
        let is_known_loss = backup.corrupt.contains(&entries.key) || !backup.losses.is_empty();
        match check.finish(entries.range.end, last_block.as_deref()) {
            Err(JoinDefect::Corrupt(_)) if is_known_loss => {}
            verdict => verdict.map_err(unusable)?,
        }
        if last_block.is_some() {
            self.state.files.insert(id);
        }
        Ok(())
    }
}

impl Repository {
    /// Returns the newest backup that was verified, if it has failed.
    pub(super) async fn failed_verification(&self) -> Result<Option<Unverified>, BackupError> {
        Ok(self.verification().await?.failed)
    }

    /// Reads the object `verified`. If it is lost or unreadable, as another user's may be, everything is verified again.
    async fn verification(&self) -> Result<Verification, BackupError> {
        match self.read(VERIFIED).await {
            Err(error) if !error.is_retriable() => Ok(Verification::default()),
            read => read,
        }
    }

    /// Passes the bytes of a part from `start` on to `visit`, in order. It also fails if an earlier piece is missing.
    async fn read_part(
        &self,
        part: &Part,
        start: u64,
        mut visit: impl FnMut(Bytes) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        let mut tiles = self.tiles(&part.key, part.range.clone()).await?;
        let is_gap = |tile: &&Tile| matches!(tile, Tile::Gap(..));
        if let Some(Tile::Gap(range, claimant)) = tiles.iter().find(is_gap) {
            let error = self.gap_error(&part.key, range.start, claimant.as_ref());
            return Err(BackupError::Incomplete(Box::new(error)));
        }
        tiles.retain(|tile| !matches!(tile, Tile::Stored(_, range) if range.end <= start));
        let reads = stream::iter(tiles).map(|tile| self.read_tile(&part.key, tile));
        let mut reads = reads.buffered(READS_MAX);
        while let Some(read) = reads.next().await {
            let (position, bytes) = read?;
            visit(bytes.slice(start.saturating_sub(position) as usize..))?;
        }
        Ok(())
    }
}

fn file_id(file: &[Part]) -> String {
    file.iter().map(|part| part.key.as_str()).collect::<Vec<_>>().join("+")
}
