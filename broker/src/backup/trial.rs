//! Proves that backups can be restored, by restoring them in a scratch directory with the code of a real restore.
//!
//! Restoring each of thousands of backups in full would take too long, so two shortcuts are taken:
//! - A backup that the next one only continues is an earlier state of the same files, and the later trial covers it.
//! - Replay does not read a sealed segment that the snapshot covers, and the findings in it depend on no other file. It
//!   therefore takes part in only one trial. A backup with more such segments than fit is restored in several rounds.

use std::collections::{BTreeMap, BTreeSet};

use millpond_wal::captured_segments;

use super::record::{Backup, Part};
use super::{BackupError, Progress, Repository, Selected};

/// The size up to which a round is always filled, if there is space.
const ROUND_BYTES_MIN: u64 = 1 << 30;
/// Each round downloads the snapshot and the later entries again, so it is filled to this many times their size.
const ROUND_FACTOR: u64 = 5;

/// Messages that are lost in one file of a restored log.
pub(crate) struct Loss {
    pub file: String,
    pub description: String,
}

/// A place where logs can be restored and discarded.
pub(crate) trait Scratch {
    /// Returns the free space, if it is known.
    fn free_bytes(&self) -> Option<u64>;

    /// Restores a log, and returns its losses. Each file that the backup does not have counts as one.
    async fn restore(
        &self,
        repository: &Repository,
        selected: &Selected,
        progress: Progress<'_>,
    ) -> Result<Vec<Loss>, BackupError>;
}

/// The trials of one verification.
pub(super) struct Trials<'a> {
    repository: &'a Repository,
    /// The losses in each file that was restored, by the keys of its parts.
    losses: BTreeMap<Vec<String>, Vec<String>>,
    /// The end of the bytes that were downloaded and found intact, by key.
    pub intact: BTreeMap<String, u64>,
    /// The number of those bytes.
    pub intact_bytes: u64,
}

impl<'a> Trials<'a> {
    pub fn new(repository: &'a Repository) -> Self {
        Self { repository, losses: BTreeMap::new(), intact: BTreeMap::new(), intact_bytes: 0 }
    }

    /// Restores a backup, and describes its losses. `progress` gets the bytes that all trials have found intact.
    pub async fn run(
        &mut self,
        backup: &Backup,
        scratch: &impl Scratch,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Result<Vec<String>, BackupError> {
        let segments = captured_segments(&backup.description.0).unwrap_or_default();
        let (optional, required): (Vec<_>, Vec<_>) =
            backup.files().partition(|file| segments.get(&file[0].file) == Some(&true));
        let mut losses = BTreeSet::new();
        let mut untried = Vec::new();
        for &file in &optional {
            match self.losses.get(&keys(file)) {
                Some(known) => losses.extend(known.iter().cloned()),
                None => untried.push(file),
            }
        }

        // Half of the free space is left for the files that a restore writes, and for other programs.
        let required = required.concat();
        let wanted = ROUND_BYTES_MIN.max(bytes(&required).saturating_mul(ROUND_FACTOR));
        let limit = (scratch.free_bytes()).map_or(wanted, |free| wanted.min(free / 2));
        let mut untried = untried.into_iter().peekable();
        loop {
            let mut parts = required.clone();
            parts.extend_from_slice(untried.next().unwrap_or_default());
            while let Some(file) = untried.next_if(|file| bytes(&parts) + bytes(file) <= limit) {
                parts.extend_from_slice(file);
            }
            let mut omitted: BTreeSet<_> = optional.iter().map(|file| &file[0].file).collect();
            for part in &parts {
                omitted.remove(&part.file);
            }
            let found = self.round(backup, parts, scratch, progress).await?;
            let real = found.into_iter().filter(|loss| !omitted.contains(&loss.file));
            losses.extend(real.map(|loss| loss.description));
            if untried.peek().is_none() {
                return Ok(losses.into_iter().collect());
            }
        }
    }

    /// Restores a backup with only these parts, and remembers what that has shown about them.
    async fn round(
        &mut self,
        backup: &Backup,
        parts: Vec<Part>,
        scratch: &impl Scratch,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Result<Vec<Loss>, BackupError> {
        let unread = |part: &Part| {
            let start = self.intact.get(&part.key).unwrap_or(&part.range.start);
            part.range.end.saturating_sub(*start)
        };
        let before = self.intact_bytes;
        let new_bytes = parts.iter().map(unread).sum::<u64>();
        let advance = |done: u64, total: u64| {
            let share = u128::from(new_bytes) * u128::from(done) / u128::from(total.max(1));
            progress(before + share as u64);
        };
        let mut base = backup.clone();
        base.parts = parts;
        let selected = Selected::of(base);
        let found = scratch.restore(self.repository, &selected, &advance).await?;

        self.intact_bytes += new_bytes;
        for part in &selected.base.parts {
            let end = self.intact.entry(part.key.clone()).or_default();
            *end = part.range.end.max(*end);
        }
        for file in selected.base.files() {
            let own = found.iter().filter(|loss| loss.file == file[0].file);
            let descriptions = own.map(|loss| loss.description.clone());
            self.losses.insert(keys(file), descriptions.collect());
        }
        Ok(found)
    }
}

/// Returns whether `later` has every byte and every segment of `earlier`, so that its trial covers both.
pub(super) fn continues(later: &Backup, earlier: &Backup) -> bool {
    let ends = later.parts.iter().map(|part| (&part.key, part.range.end));
    let ends: BTreeMap<_, _> = ends.collect();
    let has_bytes = |part: &Part| ends.get(&part.key) >= Some(&part.range.end);
    // A segment that the broker had lost is in the description, but has no part.
    let segments = |backup: &Backup| captured_segments(&backup.description.0).ok();
    earlier.parts.iter().all(has_bytes)
        && (segments(earlier).zip(segments(later)))
            .is_some_and(|(earlier, later)| earlier.keys().all(|file| later.contains_key(file)))
}

fn keys(file: &[Part]) -> Vec<String> {
    file.iter().map(|part| part.key.clone()).collect()
}

fn bytes(parts: &[Part]) -> u64 {
    parts.iter().map(Part::bytes).sum()
}
