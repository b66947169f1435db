//! Deletes old backups, and the pieces that no other backup needs.
//!
//! A writer may be about to commit a backup that reuses such a piece. So the pruner writes a marker with the keys that it
//! may delete, and then reads the writers' claims. A writer writes its claim, and then reads the markers. Either the
//! pruner spares the claimed keys, or the writer waits. Both objects expire, by the store's clock, and their owners stop
//! well before that.
//!
//! A writer waits only if it needs a key in a marker. A new backup hardly ever does, so a prune that is slow, fails or is
//! killed does not hold up backups.
//!
//! A prune that is dropped leaves its marker, as a killed one does, because the store may still carry out its last deletion.
//! [`Repository::stop_pruning`] waits for that deletion, and for the removal of the marker.
//!
//! The newest verified backup stays, however old it is. It is then *spared*, and an empty object says that the gap after it
//! is no loss.
//!
//! A full disk has no room for a marker. The pruner then writes an empty file instead, which stands for all keys.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::{Duration, SystemTime};

use futures_util::TryStreamExt;
use millpond_protocol::Timestamp;
use object_store::ObjectMeta;

use super::piece::Piece;
use super::repository::{DATA, PENDING, PRUNING, backup_name, spared_name};
use super::{BackupError, Progress, Repository};
use crate::host::random_id;

/// How long the claim of an unfinished backup protects its pieces.
pub(super) const PENDING_LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// How long a marker is in force. This exceeds [`MARKER_AGE_MAX`] by more than a request with its retries.
const MARKER_LIFETIME: Duration = Duration::from_secs(600);
/// A pruner deletes nothing once its marker is older than this.
const MARKER_AGE_MAX: Duration = Duration::from_secs(240);
const MARKER_RENEWAL: Duration = Duration::from_secs(30);
/// The age at which the temporary file of an upload counts as abandoned. Writing a piece takes seconds.
const STAGED_LIFETIME: Duration = Duration::from_secs(600);
/// The most objects that are deleted in one step, which is also S3's limit for one request.
const DELETE_BATCH_MAX: usize = 1_000;
/// The most keys in a marker, which then has 35 MB. Further ones are left to the next prune.
const MARKED_KEYS_MAX: usize = 1_000_000;
/// The number of steps in which a kept period is measured.
const PERIOD_STEPS: u32 = 4;

/// The backups that pruning keeps. The newest is always among them.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Keep {
    Newest(usize),
    /// Those that are needed to restore any moment of this period, which ends at the newest backup.
    Period(Duration),
}

/// The result of pruning.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct Pruned {
    pub removed_backups: usize,
    pub kept_backups: usize,
    pub removed_objects: u64,
    pub removed_bytes: u64,
    /// The old backup that was kept only because no later one is verified.
    pub spared: Option<u64>,
}

/// The backups at the start of a prune.
struct Plan {
    old: Vec<u64>,
    rest: Vec<u64>,
    spared: Option<u64>,
    /// The keys of the spared backup, and of those in `rest`.
    needed: BTreeSet<String>,
}

/// The object that keeps writers from reusing the keys that a pruner may delete.
struct Marker<'a> {
    repository: &'a Repository,
    name: String,
    keys: BTreeSet<String>,
    written: SystemTime,
}

impl Repository {
    /// Returns the numbers of the backups that [`Self::prune`] would remove, and of those that it would keep.
    pub async fn plan_prune(&self, keep: Keep) -> Result<(Vec<u64>, Vec<u64>), BackupError> {
        let mut numbers = self.some_numbers().await?;
        let old = match keep {
            Keep::Newest(count) => numbers.len().saturating_sub(count.max(1)),
            Keep::Period(period) => self.count_before(&numbers, period).await?,
        };
        let kept = numbers.split_off(old);
        Ok((numbers, kept))
    }

    /// Removes the backups before the first of `kept`, apart from the `verified` one, and all pieces that the others do
    /// not need. It deletes nothing if one of those cannot be read, or if the old ones are held. `progress` counts the
    /// backups that have been read.
    pub async fn prune(
        &self,
        kept: &[u64],
        verified: Option<u64>,
        progress: Progress<'_>,
    ) -> Result<Pruned, BackupError> {
        let plan = self.read_kept(kept, verified, progress).await?;
        if !plan.old.is_empty() {
            self.check_not_held().await?;
        }
        self.remove(plan).await
    }

    /// Like [`Self::prune`], but also removes backups that may have what the broker has lost, and ends their hold.
    pub async fn prune_accepting_loss(
        &self,
        kept: &[u64],
        verified: Option<u64>,
        progress: Progress<'_>,
    ) -> Result<Pruned, BackupError> {
        let pruned = self.remove(self.read_kept(kept, verified, progress).await?).await?;
        self.release_hold().await?;
        Ok(pruned)
    }

    /// Makes every prune fail before it deletes further pieces, and waits until their markers are removed. The caller must
    /// keep polling the prunes meanwhile.
    pub(super) async fn stop_pruning(&self) {
        self.sweeps.close();
        self.sweeps.wait().await;
    }

    /// Returns whether the backups directly after this one were pruned before it.
    pub(super) async fn is_spared(&self, number: u64) -> bool {
        self.head(&spared_name(number)).await.is_ok()
    }

    /// Fails if a pruner may delete one of `keys`. `claim` is the object that the caller has just written.
    pub(super) async fn check_not_pruning(
        &self,
        claim: &str,
        keys: &[&String],
    ) -> Result<(), BackupError> {
        let mut markers = self.list(PRUNING);
        let mut now = None;
        while let Some((name, marker)) = markers.try_next().await? {
            let now = match &mut now {
                Some(now) => now,
                unknown => unknown.insert(self.head(claim).await?),
            };
            if age(&marker, now) >= MARKER_LIFETIME {
                continue;
            }
            let marked = self.read::<Option<BTreeSet<String>>>(&format!("{PRUNING}/{name}")).await;
            let is_in_the_way = match marked {
                Ok(Some(marked)) => keys.iter().any(|key| marked.contains(*key)),
                Err(BackupError::Missing { .. }) => false,
                // The markers of older releases and of a full disk have no list, and stand for all keys.
                Ok(None) | Err(BackupError::Corrupt { .. }) => true,
                Err(error) => return Err(error),
            };
            if is_in_the_way {
                let location = self.location.clone();
                return Err(BackupError::Pruning { location });
            }
        }
        Ok(())
    }

    /// Returns how many of the backups with these numbers are too old to restore any moment of the period.
    ///
    /// Only the times in the backups count, and not this machine's clock. The broker's time can still jump, after a reboot
    /// with a wrong clock. So the period is measured in steps, each from one backup back to the newest that is at least a
    /// step older. However long a jump is, it uses up only one step.
    async fn count_before(&self, numbers: &[u64], period: Duration) -> Result<usize, BackupError> {
        let step_us = period.as_micros().div_ceil(PERIOD_STEPS.into());
        let step_us = u64::try_from(step_us).unwrap_or(u64::MAX);
        let mut oldest_kept = numbers.len() - 1;
        for _ in 0..PERIOD_STEPS {
            let time = self.backup(numbers[oldest_kept]).await?.time;
            let until = Timestamp(time.0.saturating_sub(step_us));
            let older = self.count_until(&numbers[..oldest_kept], until).await?;
            oldest_kept = older.saturating_sub(1);
        }
        Ok(oldest_kept)
    }

    async fn read_kept(
        &self,
        kept: &[u64],
        verified: Option<u64>,
        progress: Progress<'_>,
    ) -> Result<Plan, BackupError> {
        let mut needed = BTreeSet::new();
        self.add_keys(kept, &mut needed, progress).await?;
        let (mut old, rest) = self.add_new_backups(kept, &mut needed).await?;
        let spared = verified.filter(|number| old.contains(number));
        old.retain(|&number| Some(number) != spared);
        self.add_keys(spared.as_slice(), &mut needed, &|_, _| ()).await?;
        Ok(Plan { old, rest, spared, needed })
    }

    async fn remove(&self, plan: Plan) -> Result<Pruned, BackupError> {
        let Plan { old, rest, spared, needed } = plan;
        // Backups go before their pieces, so that an interruption leaves no incomplete backup. They also go before the
        // marker, which may need their space.
        let mut names: Vec<_> = old.iter().copied().map(backup_name).collect();
        // Only the oldest can have been spared, and only if a gap follows it.
        let oldest = old.first().filter(|&&oldest| old.get(1) != Some(&(oldest + 1)));
        let oldest = oldest.filter(|&&oldest| rest.first() != Some(&(oldest + 1)));
        names.extend(oldest.copied().map(spared_name));
        for names in names.chunks(DELETE_BATCH_MAX) {
            self.delete(names).await?;
        }
        if let Some(number) = spared.filter(|&number| rest.first() != Some(&(number + 1))) {
            self.write_empty(&spared_name(number)).await?;
        }
        let _sweeping = self.sweeps.token();
        let mut marker = Marker {
            repository: self,
            name: format!("{PRUNING}/{:016x}", random_id()),
            keys: BTreeSet::new(),
            written: SystemTime::now(),
        };
        marker.write().await?;
        let swept = self.sweep(&rest, needed, &mut marker).await;
        let unmarked = marker.remove().await;
        let swept = swept?;
        let kept_backups = rest.len() + usize::from(spared.is_some());
        unmarked.map(|()| Pruned { removed_backups: old.len(), kept_backups, spared, ..swept })
    }

    /// Deletes the pieces that are not `needed` by the backups in `rest`, by newer ones or by writers.
    async fn sweep(
        &self,
        rest: &[u64],
        mut needed: BTreeSet<String>,
        marker: &mut Marker<'_>,
    ) -> Result<Pruned, BackupError> {
        // 1. Delete what killed writers and pruners have left.
        let expired = self.add_claims(marker, &mut needed).await?;
        marker.delete(&expired).await?;
        let now = SystemTime::from(self.head(&marker.name).await?.last_modified);
        let removed_bytes = self.remove_staged(now - STAGED_LIFETIME).await?;
        let mut pruned = Pruned { removed_bytes, ..Pruned::default() };

        // 2. Mark the keys that nothing needs so far.
        let mut unneeded = BTreeSet::new();
        let mut objects = self.list(DATA);
        while let Some((name, object)) = objects.try_next().await? {
            let key = key_of(&name, &object).filter(|key| !needed.contains(*key));
            if unneeded.len() < MARKED_KEYS_MAX {
                unneeded.extend(key.map(str::to_owned));
            }
            marker.renew().await?;
        }
        if unneeded.is_empty() {
            return Ok(pruned);
        }
        marker.keys = unneeded;
        marker.write().await?;

        // 3. Spare those that writers have claimed before they could see the marker. The claims are read before the
        //    backups, because a writer withdraws its claim after it has committed.
        self.add_claims(marker, &mut needed).await?;
        self.add_new_backups(rest, &mut needed).await?;
        let mut batch = Vec::new();
        let mut objects = self.list(DATA);
        while let Some((name, object)) = objects.try_next().await? {
            let is_unneeded = |key: &str| marker.keys.contains(key) && !needed.contains(key);
            if key_of(&name, &object).is_some_and(is_unneeded) {
                batch.push(format!("{DATA}/{name}"));
                pruned.removed_objects += 1;
                pruned.removed_bytes += object.size;
            }
            if batch.len() == DELETE_BATCH_MAX {
                marker.delete(&std::mem::take(&mut batch)).await?;
            }
            marker.renew().await?;
        }
        marker.delete(&batch).await?;
        Ok(pruned)
    }

    /// Adds the keys that writers have claimed, and returns the names of the claims and markers that have expired.
    async fn add_claims(
        &self,
        marker: &Marker<'_>,
        keys: &mut BTreeSet<String>,
    ) -> Result<Vec<String>, BackupError> {
        let now = self.head(&marker.name).await?;
        let mut expired = Vec::new();
        for (directory, lifetime) in [(PENDING, PENDING_LIFETIME), (PRUNING, MARKER_LIFETIME)] {
            let mut objects = self.list(directory);
            while let Some((name, object)) = objects.try_next().await? {
                if name.len() != 16 || u64::from_str_radix(&name, 16).is_err() {
                    continue;
                }
                let name = format!("{directory}/{name}");
                if age(&object, &now) > lifetime {
                    expired.push(name);
                } else if directory == PENDING {
                    match self.read::<Vec<String>>(&name).await {
                        Ok(claimed) => keys.extend(claimed),
                        Err(BackupError::Missing { .. }) => {}
                        Err(error) => return Err(error),
                    }
                }
            }
        }
        Ok(expired)
    }

    /// Adds the keys of the backups that were written since `kept` was listed. Returns the numbers of the backups before
    /// `kept`, and of all others.
    async fn add_new_backups(
        &self,
        kept: &[u64],
        keys: &mut BTreeSet<String>,
    ) -> Result<(Vec<u64>, Vec<u64>), BackupError> {
        let mut old = self.some_numbers().await?;
        let first_kept = kept.first().copied().unwrap_or(0);
        let rest = old.split_off(old.partition_point(|&number| number < first_kept));
        let mut unread = rest.clone();
        unread.retain(|number| kept.binary_search(number).is_err());
        self.add_keys(&unread, keys, &|_, _| ()).await?;
        Ok((old, rest))
    }

    async fn add_keys(
        &self,
        numbers: &[u64],
        keys: &mut BTreeSet<String>,
        progress: Progress<'_>,
    ) -> Result<(), BackupError> {
        let mut backups = pin!(self.backups(numbers));
        let mut done = 0;
        while let Some(backup) = backups.try_next().await? {
            keys.extend(backup.parts.into_iter().map(|part| part.key));
            done += 1;
            progress(done, numbers.len() as u64);
        }
        Ok(())
    }
}

impl Marker<'_> {
    /// Writes the marker. Fails if it may have been taken for expired meanwhile.
    async fn write(&mut self) -> Result<(), BackupError> {
        let previous = std::mem::replace(&mut self.written, SystemTime::now());
        match self.repository.write(&self.name, &self.keys).await {
            Err(error) if !error.is_retriable() => self.repository.write_empty(&self.name).await?,
            written => written?,
        }
        if elapsed(previous) > MARKER_AGE_MAX { Err(BackupError::PruneStalled) } else { Ok(()) }
    }

    /// Rewrites the marker if that is due. Fails if the prune is to stop.
    async fn renew(&mut self) -> Result<(), BackupError> {
        if self.repository.sweeps.is_closed() {
            return Err(BackupError::PruneStopped);
        }
        if elapsed(self.written) > MARKER_RENEWAL { self.write().await } else { Ok(()) }
    }

    async fn delete(&mut self, names: &[String]) -> Result<(), BackupError> {
        self.renew().await?;
        // A store without `DeleteObjects` gets a request for each name, which together may outlast the wait for a stop.
        let sweeps = self.repository.sweeps.clone();
        self.repository.delete_while(names, move || !sweeps.is_closed()).await?;
        if self.repository.sweeps.is_closed() { Err(BackupError::PruneStopped) } else { Ok(()) }
    }

    /// Deletes the marker. If the store refuses that, the marker is emptied, so that it is in no writer's way.
    async fn remove(mut self) -> Result<(), BackupError> {
        let deleted = self.repository.delete(std::slice::from_ref(&self.name)).await;
        if deleted.is_err() && !self.keys.is_empty() {
            self.keys.clear();
            let _ = self.write().await;
        }
        deleted
    }
}

/// Returns the key of a piece, given its name within `data/`. Objects that this program did not write have none, and
/// neither have those of a prefix within this one.
fn key_of<'a>(name: &'a str, object: &ObjectMeta) -> Option<&'a str> {
    let (key, piece) = name.split_once('/')?;
    Piece::parse(piece, object.size).map(|_| key)
}

/// Returns the time that has passed. Unlike `Instant`, the wall clock counts the time for which the machine was suspended.
fn elapsed(since: SystemTime) -> Duration {
    since.elapsed().unwrap_or_else(|stepped| stepped.duration())
}

/// Returns how much earlier `object` was written than `now`.
fn age(object: &ObjectMeta, now: &ObjectMeta) -> Duration {
    let age = now.last_modified - object.last_modified;
    age.to_std().unwrap_or(Duration::ZERO)
}
