//! Chooses the backups for a moment, and downloads them into a log.

use std::cell::Cell;
use std::io;
use std::pin::pin;
use std::sync::Arc;

use futures_util::{TryStreamExt, stream};
use millpond_api::timestamp::rfc3339;
use millpond_protocol::Timestamp;
use millpond_wal::storage::{Storage, StorageFile};
use millpond_wal::{ExtendEnd, LaterSegment, Rebuild};
use tokio::task::spawn_blocking;

use super::record::{Backup, Part};
use super::repository::{DOWNLOADS_MAX, LATEST, backup_name};
use super::trial::continues;
use super::{BackupError, Progress, Repository};

/// The file in the log's directory that holds a segment of the later backup while its entries are copied.
const SCRATCH_FILE: &str = "later.tmp";

/// The state to restore.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Moment {
    Newest,
    Backup(u64),
    At(Timestamp),
}

/// The treatment of messages that were corrupt on the broker's disk when they were backed up.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum LostMessages {
    /// The restore fails.
    Refuse,
    /// All other messages are restored.
    Accept,
}

/// The backups that hold a [`Moment`].
pub struct Selected {
    /// The newest backup that is not after the moment.
    pub base: Backup,
    /// The moment, in broker time.
    pub time: Timestamp,
    /// The next backup, if the moment is after `base`.
    later: Option<Backup>,
}

/// How far [`Repository::download_onward`] came.
pub(crate) struct Reach {
    /// The log is complete up to this time.
    pub time: Timestamp,
    /// Whether the broker had reclaimed the entries that follow before they were backed up.
    pub has_gap: bool,
}

impl LostMessages {
    /// Fails if there are losses that this does not accept. Otherwise returns them, as warnings.
    pub(crate) fn judge(self, losses: Vec<String>) -> Result<Vec<String>, BackupError> {
        match (self, losses.first()) {
            (Self::Refuse, Some(first)) => Err(BackupError::LostMessages(first.clone())),
            _ => Ok(losses),
        }
    }
}

impl Selected {
    /// Selects the state that a backup itself holds.
    pub(super) fn of(base: Backup) -> Self {
        Self { time: base.time, base, later: None }
    }
}

impl Repository {
    /// Finds the backups for a moment. It never settles for an earlier one.
    pub async fn select(&self, moment: Moment) -> Result<Selected, BackupError> {
        let number = match moment {
            Moment::Backup(number) => self.check_exists(number).await?,
            Moment::At(time) => return self.select_at(time).await,
            Moment::Newest => {
                // If the object of the backup that `latest` names is lost, reading it fails below.
                let latest = match self.read::<u64>(LATEST).await {
                    Err(BackupError::Missing { .. }) => 0,
                    latest => latest?,
                };
                self.some_numbers().await?.into_iter().fold(latest, u64::max)
            }
        };
        self.backup(number).await.map(Selected::of)
    }

    /// Writes the log of a moment into an empty directory, and returns its last entry.
    pub(crate) async fn download<S: Storage>(
        &self,
        selected: &Selected,
        storage: &S,
        progress: Progress<'_>,
    ) -> Result<u64, BackupError> {
        let base = &selected.base;
        let mut rebuild = Rebuild::new(storage.clone(), &base.description.0)?;
        let segments = match &selected.later {
            Some(later) => later_segments(&mut rebuild, later)?,
            None => Vec::new(),
        };
        let total = base.bytes() + segments.iter().map(|(_, part)| part.bytes()).sum::<u64>();
        let done = Cell::new(0);
        let advance = |bytes: u64| {
            done.set(done.get() + bytes);
            progress(done.get(), total);
        };

        self.download_files(base, storage, &advance).await?;
        let (rebuild, end) =
            self.extend(rebuild, segments, selected.time, storage, &advance).await?;
        let index = rebuild.index().0;
        // Unless the entries went on past the moment or to the end of the later backup, one that is needed may be gone.
        if let Some(later) = &selected.later
            && end != ExtendEnd::Time
            && index != later.index
        {
            return Err(not_covered(selected.time, Some(base), Some(later)));
        }
        rebuild.finish()?;
        Ok(index)
    }

    /// Returns the newest backup that is not after `time`, and the numbers of those that follow it.
    pub(crate) async fn around(&self, time: Timestamp) -> Result<(Backup, Vec<u64>), BackupError> {
        let mut numbers = self.some_numbers().await?;
        let count = self.count_until(&numbers, time).await?;
        let later = numbers.split_off(count.max(1));
        let base = self.backup(numbers.pop().unwrap_or_default()).await?;
        match count {
            0 => Err(BackupError::Location(format!(
                "the oldest backup is of {}; choose that time or a later one",
                rfc3339(base.time)
            ))),
            _ => Ok((base, later)),
        }
    }

    /// Writes the log of `base` into an empty directory, with the entries of the `later` backups up to the first gap.
    pub(crate) async fn download_onward<S: Storage>(
        &self,
        base: &Backup,
        later: &[u64],
        storage: &S,
        progress: Progress<'_>,
    ) -> Result<Reach, BackupError> {
        let done = Cell::new(0);
        let total = Cell::new(base.bytes());
        let advance = |bytes: u64| {
            done.set(done.get() + bytes);
            progress(done.get(), total.get());
        };
        let mut rebuild = Rebuild::new(storage.clone(), &base.description.0)?;
        self.download_files(base, storage, &advance).await?;
        let mut reach = Reach { time: base.time, has_gap: false };
        let mut backups = pin!(self.backups(later));
        let mut following = backups.try_next().await?;
        while let Some(backup) = following.take().filter(|_| !reach.has_gap) {
            following = backups.try_next().await?;
            // Backups share a growing segment, which is then downloaded only once.
            if following.as_ref().is_some_and(|next| continues(next, &backup)) {
                continue;
            }
            let segments = later_segments(&mut rebuild, &backup)?;
            total.set(total.get() + segments.iter().map(|(_, part)| part.bytes()).sum::<u64>());
            (rebuild, _) =
                self.extend(rebuild, segments, Timestamp(u64::MAX), storage, &advance).await?;
            if rebuild.index().0 >= backup.index {
                reach.time = backup.time
            } else {
                reach.has_gap = true
            }
        }
        rebuild.finish()?;
        Ok(reach)
    }

    async fn download_files<S: Storage>(
        &self,
        base: &Backup,
        storage: &S,
        advance: &impl Fn(u64),
    ) -> Result<(), BackupError> {
        // Each file is synced while the next one is downloaded.
        let mut syncing = None;
        for parts in base.files() {
            let file = Arc::new(storage.create(&parts[0].file)?);
            for part in parts {
                self.download_part(part, &file, advance).await?;
            }
            if let Some(previous) = syncing.replace(spawn_blocking(move || file.sync_data())) {
                previous.await.map_err(io::Error::other)??;
            }
        }
        if let Some(last) = syncing {
            last.await.map_err(io::Error::other)??;
        }
        Ok(())
    }

    /// Appends the entries of `segments` up to the time `until`.
    async fn extend<S: Storage>(
        &self,
        mut rebuild: Rebuild<S>,
        segments: Vec<(LaterSegment, &Part)>,
        until: Timestamp,
        storage: &S,
        advance: &impl Fn(u64),
    ) -> Result<(Rebuild<S>, ExtendEnd), BackupError> {
        let mut end = ExtendEnd::Segment;
        for (segment, part) in segments {
            let file = Arc::new(storage.create(SCRATCH_FILE)?);
            self.download_part(part, &file, advance).await?;
            let extend = move || rebuild.extend(&segment, &file, until.0).map(|end| (rebuild, end));
            (rebuild, end) = spawn_blocking(extend).await.map_err(io::Error::other)??;
            storage.remove(SCRATCH_FILE)?;
            if end == ExtendEnd::Time {
                break;
            }
        }
        Ok((rebuild, end))
    }

    /// Returns `number` if it is that of a backup.
    pub(super) async fn check_exists(&self, number: u64) -> Result<u64, BackupError> {
        let numbers = self.some_numbers().await?;
        let location = self.location.clone();
        let found = numbers.contains(&number).then_some(number);
        found.ok_or(BackupError::UnknownBackup { location, number })
    }

    /// Returns how many of the backups with these numbers are not after `time`.
    pub(super) async fn count_until(
        &self,
        numbers: &[u64],
        time: Timestamp,
    ) -> Result<usize, BackupError> {
        let mut low = 0;
        let mut high = numbers.len();
        while low < high {
            let middle = low.midpoint(high);
            if self.backup(numbers[middle]).await?.time <= time {
                low = middle + 1
            } else {
                high = middle
            }
        }
        Ok(low)
    }

    async fn select_at(&self, time: Timestamp) -> Result<Selected, BackupError> {
        let numbers = self.some_numbers().await?;
        let (before, after) = numbers.split_at(self.count_until(&numbers, time).await?);
        let later = match after.first() {
            Some(&number) => Some(self.backup(number).await?),
            None => None,
        };
        let Some(&number) = before.last() else {
            return Err(not_covered(time, None, later.as_ref()));
        };
        let base = self.backup(number).await?;
        match later {
            _ if base.time == time => Ok(Selected::of(base)),
            None => Err(not_covered(time, Some(&base), None)),
            Some(later) if later.number != number + 1 => {
                if self.is_spared(number).await {
                    return Err(not_covered(time, Some(&base), Some(&later)));
                }
                let object = self.url(&backup_name(number + 1));
                Err(BackupError::Missing { object })
            }
            later => Ok(Selected { base, time, later }),
        }
    }

    async fn download_part<F: StorageFile>(
        &self,
        part: &Part,
        file: &Arc<F>,
        advance: &impl Fn(u64),
    ) -> Result<(), BackupError> {
        let download = |tile| async move {
            let (position, bytes) = self.read_tile(&part.key, tile).await?;
            let file = file.clone();
            let length = bytes.len() as u64;
            let written = spawn_blocking(move || file.write_at(position, &bytes)).await;
            written.map_err(io::Error::other)??;
            advance(length);
            Ok(())
        };
        let tiles = self.tiles(&part.key, part.range.clone()).await?;
        let tiles = stream::iter(tiles.into_iter().map(Ok));
        tiles.try_for_each_concurrent(DOWNLOADS_MAX, download).await
    }
}

/// Returns the segments of a later backup that may continue a log, each with the part that has its entries.
fn later_segments<'a, S: Storage>(
    rebuild: &mut Rebuild<S>,
    later: &'a Backup,
) -> io::Result<Vec<(LaterSegment, &'a Part)>> {
    // A segment's first part has its entries. A lost segment has none.
    let with_part = |segment: LaterSegment| {
        let part = later.parts.iter().find(|part| part.file == segment.file)?;
        Some((segment, part))
    };
    let segments = rebuild.later_segments(&later.description.0)?;
    Ok(segments.into_iter().filter_map(with_part).collect())
}

fn not_covered(wanted: Timestamp, before: Option<&Backup>, after: Option<&Backup>) -> BackupError {
    let [before, after] =
        [before, after].map(|backup| backup.map(|backup| (backup.number, backup.time)));
    BackupError::NotCovered { wanted, before, after }
}
