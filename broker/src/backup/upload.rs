//! Writes one backup: captures the log, uploads the bytes that the store lacks, and commits.
//!
//! An attempt keeps no state of its own. After any interruption the next one finds the uploaded pieces by their names.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant, SystemTime};

use futures_util::{TryStreamExt, stream};
use millpond_protocol::call::{BackupBytes, BackupPlan, BeginBackup, ReadBackup};
use millpond_protocol::{ErrorCode, Timestamp, WireError};

use super::piece::{PIECE_BYTES_MAX, Piece, Tile, split};
use super::prune::PENDING_LIFETIME;
use super::record::{Backup, Part};
use super::repository::{LATEST, PENDING};
use super::{BackupError, Hold, Progress, Repository};
use crate::host::random_id;
use crate::status::cluster_state::BackupId;

/// The most uploads in flight. Each holds one piece in memory.
const UPLOADS_MAX: usize = 4;
/// How often a backup starts over because its capture ended or another backup of the same log came first.
const ATTEMPTS_MAX: u32 = 10;
/// The longest time without a read from the capture, well within the time after which the broker ends an idle one.
const KEEP_ALIVE: Duration = Duration::from_secs(60);
/// The most warnings that one backup reports.
const WARNINGS_MAX: usize = 10;
/// The shortest time between two fresh starts, each of which uploads the whole log.
const FRESH_START_INTERVAL_MS: u64 = 3_600_000;

/// A broker whose log can be read for a backup.
#[expect(
    async_fn_in_trait,
    reason = "a backup runs in one task, so its futures need not be `Send`"
)]
pub trait Source {
    async fn begin(&self, call: BeginBackup) -> Result<BackupPlan, WireError>;
    async fn read(&self, call: ReadBackup) -> Result<BackupBytes, WireError>;
    /// Releases a capture. If this fails, the broker releases it after a while.
    async fn end(&self, capture: u64);
}

/// The evidence on which bytes count as stored.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Trust {
    /// Only a listing of their pieces. This replaces missing and truncated ones, at one request for each part.
    Listing,
    /// Also that the previous backup has them.
    PreviousBackup,
}

/// The result of a backup.
pub struct Created {
    pub backup: Backup,
    /// The size of the pieces that it has added to the store, after compression.
    pub uploaded_bytes: u64,
    /// Whether the backup before it has the private keys.
    pub follows_keys: bool,
    /// Messages that are corrupt on the broker's disk, and so in the backup.
    pub warnings: Vec<String>,
}

/// Writes the backups of one source to one repository.
pub struct Uploader<'a, S> {
    repository: &'a Repository,
    source: S,
    with_keys: bool,
    /// The entry from which on another writer's backup makes this one unnecessary.
    enough: Option<u64>,
    /// The ID of this writer's claim in `pending/`, and when it was last written.
    claim: Cell<(u64, SystemTime)>,
    /// The highest number seen, which shortens the next listing.
    newest: Cell<u64>,
    /// The state at the first capture of the current backup, which any result must have.
    wanted: Cell<Option<Wanted>>,
    /// The backup that the current attempt continues.
    continued: Cell<Option<BackupId>>,
    /// Whether a loss has been found whose hold is not in the store yet.
    lacks_hold: Cell<bool>,
    /// The keys of the parts in which the source has found corrupt entries since the last commit.
    corrupt: RefCell<BTreeSet<String>>,
    uploaded_bytes: Cell<u64>,
    follows_keys: Cell<bool>,
    warnings: RefCell<Vec<String>>,
}

#[derive(Copy, Clone)]
struct Wanted {
    number: u64,
    index: u64,
    time: Timestamp,
}

/// The fingerprint and the identity of the source's log at the last entry of the previous backup.
#[derive(Copy, Clone)]
struct Ancestor {
    fingerprint: Option<u64>,
    identity: Option<u32>,
}

enum Attempt {
    Done(Box<Backup>),
    StartOver(String),
}

impl<'a, S: Source> Uploader<'a, S> {
    pub fn new(repository: &'a Repository, source: S) -> Self {
        Self {
            repository,
            source,
            with_keys: false,
            enough: None,
            claim: Cell::new((random_id(), SystemTime::now())),
            newest: Cell::new(0),
            wanted: Cell::new(None),
            continued: Cell::new(None),
            lacks_hold: Cell::new(false),
            corrupt: RefCell::default(),
            uploaded_bytes: Cell::new(0),
            follows_keys: Cell::new(false),
            warnings: RefCell::default(),
        }
    }

    /// Sets whether the backups include the broker's private keys.
    #[must_use]
    pub fn with_keys(self, with_keys: bool) -> Self {
        Self { with_keys, ..self }
    }

    /// Sets the number of a backup that is known to exist, which saves listing the earlier ones.
    pub(crate) fn after(self, number: u64) -> Self {
        self.newest.set(number);
        self
    }

    /// Accepts any backup of this log that has the entry `index`, even one that is ahead of the source.
    pub(crate) fn content_with(self, index: Option<u64>) -> Self {
        Self { enough: index, ..self }
    }

    /// Writes a backup that has everything that was acknowledged before this call.
    pub async fn create(
        &self,
        trust: Trust,
        progress: Progress<'_>,
    ) -> Result<Created, BackupError> {
        self.uploaded_bytes.set(0);
        self.wanted.set(None);
        let mut reason = String::new();
        for _ in 0..ATTEMPTS_MAX {
            reason = match self.attempt(trust, progress).await {
                Ok(Attempt::Done(backup)) => {
                    return Ok(Created {
                        backup: *backup,
                        uploaded_bytes: self.uploaded_bytes.get(),
                        follows_keys: self.follows_keys.get(),
                        warnings: self.warnings.take(),
                    });
                }
                Ok(Attempt::StartOver(reason)) => reason,
                Err(BackupError::Source(error)) if error.code == ErrorCode::SessionEnded => {
                    error.to_string()
                }
                Err(error) => return Err(error),
            };
        }
        let attempts = ATTEMPTS_MAX;
        Err(BackupError::Restarted { attempts, reason })
    }

    /// Returns whether the last attempt, even if it failed, has shown that the backups are of the source's log, and has
    /// placed a hold for every loss that it found.
    pub(crate) fn has_checked_backups(&self) -> bool {
        self.continued.get().is_some() && !self.lacks_hold.get()
    }

    async fn attempt(&self, trust: Trust, progress: Progress<'_>) -> Result<Attempt, BackupError> {
        self.continued.set(None);
        // The previous backup is read before the capture, so the same log cannot be behind it.
        let previous = match self.newest_number().await? {
            0 => None,
            number => Some(self.repository.backup(number).await?),
        };
        self.follows_keys.set(previous.as_ref().is_some_and(Backup::has_keys));
        let begin = BeginBackup {
            previous_index: previous.as_ref().map_or(0, |previous| previous.index),
            with_keys: self.with_keys,
        };
        let plan = self.source.begin(begin).await.map_err(BackupError::Source)?;
        let capture = plan.capture;
        let result = self.store(plan, previous.as_ref(), trust, progress).await;
        self.source.end(capture).await;
        result
    }

    async fn store(
        &self,
        plan: BackupPlan,
        previous: Option<&Backup>,
        trust: Trust,
        progress: Progress<'_>,
    ) -> Result<Attempt, BackupError> {
        let repository = self.repository;
        let capture = plan.capture;
        let ancestor =
            Ancestor { fingerprint: plan.previous_fingerprint, identity: plan.previous_identity };
        let after = previous.map_or(0, |previous| previous.number);
        let mut backup = Backup::new(after + 1, plan);
        let wanted = self.wanted.get().unwrap_or(Wanted {
            number: backup.number,
            index: backup.index,
            time: backup.time,
        });
        self.wanted.set(Some(wanted));
        if let Some(previous) = previous {
            self.check_same_log(previous, &backup, ancestor)?;
            self.continued.set(Some(previous.id()));
            if let Some(entries) = backup.inherit_losses(previous) {
                self.hold(format!("entries {entries} of its log are missing or corrupt")).await?;
            }
            if self.enough.is_some_and(|index| previous.index >= index) {
                return Ok(Attempt::Done(Box::new(previous.clone())));
            }
            // Under load, a continuous backup could win every race, so its result counts if it has all that was wanted.
            if previous.number >= wanted.number
                && previous.index >= wanted.index
                && previous.time >= wanted.time
                && previous.has_keys() == backup.has_keys()
            {
                return Ok(Attempt::Done(Box::new(previous.clone())));
            }
            // After a restart or a failover, the broker's clock may be behind the last capture, though never behind its
            // last entry. Restoring searches the backups by time.
            backup.time = backup.time.max(previous.time);
            if let Some(start) = self.fresh_start(previous, backup.id()).await? {
                backup.follow_fresh_start(start);
            }
        }

        // 1. Claim the keys, and only then look for a pruner. A pruner does the reverse, so one sees the other.
        let claimed_at = SystemTime::now();
        let keys: Vec<_> = backup.parts.iter().map(|part| &part.key).collect();
        let claim = self.claim_name(claimed_at);
        repository.write(&claim, &keys).await?;
        self.claim.set((self.claim.get().0, claimed_at));
        repository.check_not_pruning(&claim, &keys).await?;

        // 2. Upload. The parts go in order, because reading one releases those before it.
        let trusted = previous.filter(|_| trust == Trust::PreviousBackup);
        let trusted = trusted.iter().flat_map(|previous| &previous.parts);
        let trusted: BTreeMap<_, _> = trusted.map(|part| (&part.key, part.range.end)).collect();
        let done = Cell::new(0);
        let total = backup.bytes();
        let advance = |bytes: u64| {
            done.set(done.get() + bytes);
            progress(done.get(), total);
        };
        let mut kept_alive_at = Instant::now();
        let may_compress = backup.allows_compression();
        for (number, part) in (0..).zip(&backup.parts) {
            // Listing the parts of a large store that has them all can take longer than a capture may be idle.
            if kept_alive_at.elapsed() > KEEP_ALIVE
                && let Some(range) = split(part.range.clone()).next()
            {
                self.upload(capture, number, part, range, may_compress).await?;
                kept_alive_at = Instant::now();
            }
            let gaps = self.gaps(part, trusted.get(&part.key).copied()).await?;
            advance(part.bytes() - gaps.iter().map(|gap| gap.end - gap.start).sum::<u64>());
            let ranges = stream::iter(gaps.into_iter().flat_map(split).map(Ok));
            let advance = &advance;
            let upload = |range| async move {
                self.upload(capture, number, part, range, may_compress).await.map(advance)
            };
            ranges.try_for_each_concurrent(UPLOADS_MAX, upload).await?;
        }

        // 3. Commit, unless the claim may have lapsed or the backup that this one was checked against is not the newest.
        if claimed_at.elapsed().unwrap_or(Duration::ZERO) > PENDING_LIFETIME / 2 {
            return Ok(Attempt::StartOver("it took more than 12 hours".to_owned()));
        }
        let mut corrupt = self.corrupt.borrow().clone();
        corrupt.extend(previous.iter().flat_map(|previous| previous.corrupt.iter().cloned()));
        corrupt.retain(|key| keys.contains(&key));
        backup.corrupt = corrupt;
        if self.newest_number().await? != after || !repository.commit(&backup).await? {
            return Ok(Attempt::StartOver("another backup was written meanwhile".to_owned()));
        }
        self.newest.set(backup.number);
        self.corrupt.take();
        repository.write(LATEST, &backup.number).await?;
        // A writer needs no right to delete. Pruning removes a claim that is left.
        let _ = repository.delete(&[claim]).await;
        Ok(Attempt::Done(Box::new(backup)))
    }

    /// Returns the fresh start that the backup `next` follows. That is `next` itself, if one since the last has failed
    /// its verification. A backup that only lacks pieces causes no fresh start. Uploading those again also repairs the
    /// earlier backups, and needs no room for a second copy.
    async fn fresh_start(
        &self,
        previous: &Backup,
        next: BackupId,
    ) -> Result<Option<BackupId>, BackupError> {
        let last = previous.fresh_start;
        if last.is_some_and(|last| next.time < last.time.plus_ms(FRESH_START_INTERVAL_MS)) {
            return Ok(last);
        }
        let since = last.map_or(0, |last| last.number)..next.number;
        let failure = self.repository.failed_verification().await?;
        if failure.is_some_and(|failure| since.contains(&failure.number) && !failure.is_incomplete)
        {
            return Ok(Some(next));
        }
        Ok(last)
    }

    /// Returns the name under which to write the claim. A pruner may be deleting an old one, so its name is not used again.
    fn claim_name(&self, now: SystemTime) -> String {
        let age = now.duration_since(self.claim.get().1).unwrap_or_default();
        if age > PENDING_LIFETIME / 2 {
            self.claim.set((random_id(), now));
        }
        format!("{PENDING}/{:016x}", self.claim.get().0)
    }

    /// Fails unless `next` continues the log that `previous` holds.
    fn check_same_log(
        &self,
        previous: &Backup,
        next: &Backup,
        ancestor: Ancestor,
    ) -> Result<(), BackupError> {
        let differs = |(stored, own): (u64, u64)| stored != own;
        // The fingerprint is gone once its entry is reclaimed, whereas the identity stays.
        let has_other_identity = previous.index <= next.index
            && previous.identity.is_some_and(|stored| Some(stored) != ancestor.identity);
        let reason = if previous.store_id != next.store_id {
            "is of a different log"
        } else if previous.index > next.index && self.enough.is_none() {
            "is ahead of this broker, whose data directory may be an old copy"
        } else if has_other_identity
            || previous.fingerprint.zip(ancestor.fingerprint).is_some_and(differs)
        {
            "is of a copy of this broker's data directory that has changed in other ways"
        } else {
            return Ok(());
        };
        Err(BackupError::OtherWriter {
            location: self.repository.location.clone(),
            number: previous.number,
            reason,
        })
    }

    /// Keeps the earlier backups from being pruned, if there are any.
    async fn hold(&self, loss: String) -> Result<(), BackupError> {
        let Some(last) = self.continued.get() else {
            return Ok(());
        };
        self.lacks_hold.set(true);
        self.repository.place_hold(&Hold { backup: last.number, time: last.time, loss }).await?;
        self.lacks_hold.set(false);
        Ok(())
    }

    /// Returns the ranges of a part that the store lacks. `trusted` is the end of the bytes that it is known to have.
    async fn gaps(
        &self,
        part: &Part,
        trusted: Option<u64>,
    ) -> Result<Vec<Range<u64>>, BackupError> {
        let start = trusted.unwrap_or(0).clamp(part.range.start, part.range.end);
        let rest = start..part.range.end;
        // A quiet segment has thousands of small pieces, so uploading its end again is cheaper than listing them.
        if trusted.is_some() && rest.end - rest.start <= PIECE_BYTES_MAX {
            return Ok(vec![rest]);
        }
        let tiles = self.repository.tiles(&part.key, rest).await?;
        let gap = |tile| match tile {
            Tile::Gap(range, _) => Some(range),
            Tile::Stored(..) => None,
        };
        Ok(tiles.into_iter().filter_map(gap).collect())
    }

    /// Copies one piece from the source to the store, and returns the size of its range.
    async fn upload(
        &self,
        capture: u64,
        number: u32,
        part: &Part,
        range: Range<u64>,
        may_compress: bool,
    ) -> Result<u64, BackupError> {
        let bytes = range.end - range.start;
        let call = ReadBackup { capture, part: number, start: range.start, bytes: bytes as u32 };
        let read = self.source.read(call).await.map_err(BackupError::Source)?;
        if read.bytes.len() as u64 != bytes {
            let text = format!(
                "the broker sent {} bytes of {} instead of {bytes}",
                read.bytes.len(),
                part.file
            );
            return Err(BackupError::Source(WireError::new(ErrorCode::Malformed, text)));
        }
        // The hold comes before the piece, because a stored piece is not read again.
        if let Some(warning) = &read.warning {
            self.hold(warning.clone()).await?;
            self.corrupt.borrow_mut().insert(part.key.clone());
        }
        if self.warnings.borrow().len() < WARNINGS_MAX {
            self.warnings.borrow_mut().extend(read.warning);
        }
        let (piece, object) = Piece::pack(&part.key, range.start, read.bytes, may_compress);
        self.repository.write_piece(&part.key, &piece, object).await?;
        self.uploaded_bytes.set(self.uploaded_bytes.get() + piece.stored_bytes);
        Ok(bytes)
    }

    /// Returns the number of the newest backup, or 0 if there is none.
    async fn newest_number(&self) -> Result<u64, BackupError> {
        self.newest.set(self.repository.newest_number(self.newest.get()).await?);
        Ok(self.newest.get())
    }
}
