//! Monitors free disk space and manages the disk reserve, a preallocated file that is deleted when the disk fills up.
//!
//! ```text
//! spare = free space, minus the reserve's size while the reserve is released
//!
//! spare >= soft                                  Normal
//! spare <  max(1.25 * soft, 2 * hard)                         the history of finished messages is shortened
//! spare <  soft                                  Soft         producers get less credit
//! spare <  hard                                  Hard         publishes are refused
//! free  <  min(hard, reserve)                                 the reserve is released for settlements and compaction
//! free  <  reserve / 4, reserve released         ReserveGone  deliveries stop and the broker is not ready
//! ```
//!
//! The hard limit is at least the size of a new segment or the largest message. Released space does not count as spare,
//! or publishes would be admitted and consume it. The reserve is recreated once it fits above the hard limit. Failing
//! to create it does not prevent startup, which needs no new space.
//!
//! A quota can limit the broker although the file system reports free space. So the reserve is also released when the
//! log runs out of space, and publishes are refused until it can be recreated. If a quota cannot hold the whole
//! reserve, startup creates the smallest one that lets the log continue.
//!
//! A file system that reports a size of 0 is treated like a quota: the level rises only when the log runs out of space.
//!
//! This module only reports the level and the sizes of the files. Its callers decide what to refuse, and it deletes nothing but the reserve.

mod directory;
mod file_system;
mod reserve;
mod reserve_file;

use std::io;
use std::path::{Path, PathBuf};

use millpond_protocol::limits::FRAME_BYTES_MAX;
use parking_lot::Mutex;
use rustix::fs::statvfs;

pub(crate) use self::file_system::IN_MEMORY_WARNING;
pub use self::reserve::Reserve;
pub(crate) use self::reserve::remove_reserve;
use self::reserve::{ReserveKeeper, existing_reserve, reserve_path};
use crate::config::DiskConfig;
use crate::shard::GROUP_BYTES_TARGET;
use crate::shard::maintain::account::{DirectorySizes, DiskReading};

/// Operators filter logs by this name, so it does not follow the module's path.
const LOG_TARGET: &str = "millpond_broker::internal::disk";

/// How full the disk is. Each level includes the restrictions of the previous ones.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskLevel {
    #[default]
    Normal,
    /// Producers get less credit.
    Soft,
    /// Publishes are refused. Deliveries, settlements and compaction continue.
    Hard,
    /// Deliveries stop, and the broker reports that it is not ready.
    ReserveGone,
}

impl DiskLevel {
    /// Returns the warning for operators, unless the level is `Normal`.
    #[must_use]
    pub fn warning(self) -> Option<String> {
        let text = match self {
            Self::Normal => return None,
            Self::Soft => "the disk is filling up: producers are slowed down",
            Self::Hard => "the disk is nearly full: publishes are refused",
            Self::ReserveGone => {
                "the disk is full and its reserve is used up: deliveries are paused"
            }
        };
        Some(format!("{text}; free some space"))
    }
}

/// A file system's space, in bytes.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct Space {
    pub total_bytes: u64,
    /// The space available to this user.
    pub free_bytes: u64,
}

impl Space {
    /// Returns false for a file system that reports no size, as ramfs and many FUSE file systems do.
    const fn is_known(self) -> bool {
        self.total_bytes > 0
    }
}

/// Whether the log has space for the next commit.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Commits {
    /// Commits succeed.
    GoOn,
    /// A full disk is blocking the open group.
    Held,
}

/// The next action on the reserve.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum ReserveAction {
    Keep,
    Release,
    Recreate,
}

fn level(space: Space, reserve: Reserve, limits: &Limits) -> DiskLevel {
    if !space.is_known() {
        return match reserve {
            Reserve::Refused => DiskLevel::Hard,
            Reserve::Held | Reserve::Released => DiskLevel::Normal,
        };
    }
    let spare = spare_bytes(space, reserve, &limits.config);
    if reserve != Reserve::Held && space.free_bytes < limits.config.reserve_bytes / 4 {
        DiskLevel::ReserveGone
    } else if reserve == Reserve::Refused || spare < hard_bytes(space, limits) {
        DiskLevel::Hard
    } else if spare < soft_bytes(space, &limits.config) {
        DiskLevel::Soft
    } else {
        DiskLevel::Normal
    }
}

/// Returns the spare space below which the history of finished messages gives way. On a small disk the hard limit is above
/// the soft one.
fn wanted_bytes(space: Space, limits: &Limits) -> u64 {
    let soft = soft_bytes(space, &limits.config);
    (soft + soft / 4).max(2 * hard_bytes(space, limits))
}

fn reading(files: DirectorySizes, space: Space, reserve: Reserve, limits: &Limits) -> DiskReading {
    let hard = hard_bytes(space, limits);
    let is_quota =
        reserve == Reserve::Refused && spare_bytes(space, reserve, &limits.config) >= hard;
    if is_quota || !space.is_known() {
        return DiskReading {
            files,
            hard_bytes: log_minimum_bytes(limits),
            ..DiskReading::default()
        };
    }
    DiskReading {
        files,
        total_bytes: space.total_bytes,
        free_bytes: Some(space.free_bytes),
        reserve_bytes: limits.config.reserve_bytes,
        hard_bytes: hard,
        soft_bytes: soft_bytes(space, &limits.config),
        wanted_bytes: wanted_bytes(space, limits),
    }
}

fn reserve_action(space: Space, reserve: Reserve, limits: &Limits) -> ReserveAction {
    let hard = hard_bytes(space, limits);
    match reserve {
        Reserve::Held if !space.is_known() => ReserveAction::Keep,
        _ if !space.is_known() => ReserveAction::Recreate,
        Reserve::Held if space.free_bytes < hard.min(limits.config.reserve_bytes) => {
            ReserveAction::Release
        }
        // Require a margin, so that the reserve is not repeatedly created and released at the limit.
        Reserve::Released | Reserve::Refused
            if spare_bytes(space, reserve, &limits.config)
                >= hard + limits.config.reserve_bytes / 8 =>
        {
            ReserveAction::Recreate
        }
        _ => ReserveAction::Keep,
    }
}

fn spare_bytes(space: Space, reserve: Reserve, config: &DiskConfig) -> u64 {
    match reserve {
        Reserve::Held => space.free_bytes,
        Reserve::Released | Reserve::Refused => {
            space.free_bytes.saturating_sub(config.reserve_bytes)
        }
    }
}

fn soft_bytes(space: Space, config: &DiskConfig) -> u64 {
    config.soft_bytes.min(percent(space, config.soft_percent))
}

/// Returns the hard limit, which is at least the space that the log needs to continue. Below that nothing can be
/// committed, so the reserve must be released by then.
fn hard_bytes(space: Space, limits: &Limits) -> u64 {
    let config = &limits.config;
    let configured = config.hard_bytes.min(percent(space, config.hard_percent));
    configured.max(log_minimum_bytes(limits))
}

/// Returns the space that the log needs to continue: one new segment plus a margin. If segments are small, the largest
/// message needs an oversized one.
fn log_minimum_bytes(limits: &Limits) -> u64 {
    limits.segment_bytes.max(ENTRY_BYTES) + MARGIN_BYTES
}

fn percent(space: Space, percent: u8) -> u64 {
    space.total_bytes / 100 * u64::from(percent)
}

/// The settings from which the level is computed.
#[derive(Debug)]
struct Limits {
    config: DiskConfig,
    /// The size of a new segment.
    segment_bytes: u64,
}

/// Monitors the data directory's file system and manages the disk reserve.
#[derive(Debug)]
pub struct DiskMonitor {
    directory: PathBuf,
    limits: Limits,
    latest: Mutex<Measurement>,
    keeper: ReserveKeeper,
    warnings: Vec<String>,
}

#[derive(Copy, Clone, Debug)]
struct Measurement {
    space: Space,
    reserve: Reserve,
    level: DiskLevel,
}

impl DiskMonitor {
    /// Measures the file system of `directory`, and creates the reserve if there is space.
    ///
    /// # Errors
    /// Fails if the file system cannot be queried. Low space is not an error.
    pub fn open(directory: &Path, config: &DiskConfig, segment_bytes: u64) -> io::Result<Self> {
        let reserve = existing_reserve(&reserve_path(directory), config);
        if reserve == Reserve::Released {
            // Remove a reserve of another size, which would occupy space without being accounted for.
            remove_reserve(directory)?;
        }
        let space = space_of(directory)?;
        let limits = Limits { config: config.clone(), segment_bytes };
        let warnings = file_system::warnings(directory, space);
        for warning in &warnings {
            tracing::warn!(target: LOG_TARGET, "{warning}");
        }
        let mut monitor = Self {
            directory: directory.to_path_buf(),
            latest: Mutex::new(Measurement {
                space,
                reserve,
                level: level(space, reserve, &limits),
            }),
            limits,
            keeper: ReserveKeeper::new(directory),
            warnings,
        };
        monitor.refresh(Commits::GoOn);
        monitor.fit_quota();
        Ok(monitor)
    }

    /// Creates a smaller reserve if a quota cannot hold the configured one, since it may never be able to.
    fn fit_quota(&mut self) {
        if self.latest.get_mut().reserve == Reserve::Refused {
            let minimum = log_minimum_bytes(&self.limits);
            let config = &mut self.limits.config;
            config.reserve_bytes = config.reserve_bytes.min(minimum);
            self.keeper.skip_retry_delay();
            self.refresh(Commits::GoOn);
        }
    }

    /// Measures the disk again, releases or recreates the reserve, and returns the new level.
    ///
    /// This blocks on disk I/O, but readers are not blocked: they get the previous measurement, which is also kept if
    /// this one fails. Must not be called concurrently.
    pub fn refresh(&self, commits: Commits) -> DiskLevel {
        let reserve = self.latest.lock().reserve;
        match self.measure(reserve, commits) {
            Ok(found) => *self.latest.lock() = found,
            Err(error) => {
                tracing::warn!(target: LOG_TARGET, %error, "cannot determine the free disk space")
            }
        }
        self.level()
    }

    /// Returns the level at the last refresh.
    #[must_use]
    pub fn level(&self) -> DiskLevel {
        self.latest.lock().level
    }

    /// Measures the files of the data directory, and the space beside them. This blocks on disk I/O.
    pub(crate) fn read(&self) -> DiskReading {
        let latest = *self.latest.lock();
        let files = directory::measure(&self.directory);
        let space = space_of(&self.directory).unwrap_or(latest.space);
        reading(files, space, latest.reserve, &self.limits)
    }

    /// Returns the space at the last refresh.
    #[must_use]
    pub fn space(&self) -> Space {
        self.latest.lock().space
    }

    /// Returns the limits of this file system that an operator should know. They do not affect readiness.
    pub(crate) fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Returns the size of the reserve in bytes, or 0 while it is released.
    #[must_use]
    pub fn reserve_bytes(&self) -> u64 {
        match self.latest.lock().reserve {
            Reserve::Held => self.limits.config.reserve_bytes,
            Reserve::Released | Reserve::Refused => 0,
        }
    }

    fn measure(&self, reserve: Reserve, commits: Commits) -> io::Result<Measurement> {
        let before = space_of(&self.directory)?;
        let reserve = match (reserve_action(before, reserve, &self.limits), commits) {
            (ReserveAction::Release, _) => self.keeper.release(Reserve::Released)?,
            (_, Commits::Held) if reserve == Reserve::Held => {
                self.keeper.release(Reserve::Refused)?
            }
            (ReserveAction::Recreate, Commits::GoOn) => {
                self.keeper.recreate(self.limits.config.reserve_bytes)
            }
            (ReserveAction::Keep | ReserveAction::Recreate, _) => reserve,
        };
        let space = space_of(&self.directory)?;
        Ok(Measurement { space, reserve, level: level(space, reserve, &self.limits) })
    }
}

/// Returns the space of the file system that holds `directory`.
pub(crate) fn space_of(directory: &Path) -> io::Result<Space> {
    let found = statvfs(directory)?;
    Ok(Space {
        total_bytes: found.f_blocks.saturating_mul(found.f_frsize),
        free_bytes: found.f_bavail.saturating_mul(found.f_frsize),
    })
}

/// The largest log entry: a nearly full group plus a message of the maximum size.
const ENTRY_BYTES: u64 = (GROUP_BYTES_TARGET + FRAME_BYTES_MAX) as u64;
/// Free space required beyond a new segment, for file system metadata and other writers.
const MARGIN_BYTES: u64 = 1 << 20;

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::MetadataExt;

    use proptest::prelude::*;

    use super::reserve::{BLOCK_BYTES, state_after_failure};
    use super::*;
    use crate::config::Config;

    const GIB: u64 = 1 << 30;
    const MIB: u64 = 1 << 20;

    fn limits() -> Limits {
        Limits { config: DiskConfig::default(), segment_bytes: 72 * MIB }
    }

    fn space(total_bytes: u64, free_bytes: u64) -> Space {
        Space { total_bytes, free_bytes }
    }

    #[test]
    fn the_history_gives_way_before_publishers_are_held_back() {
        let limits = limits();
        for total in [GIB / 2, 20 * GIB, 1_000 * GIB] {
            let mut falling = (0..=1_000).rev().map(|nth| space(total, total / 1_000 * nth));
            let first = falling.find(|space| space.free_bytes < wanted_bytes(*space, &limits));
            let first = first.unwrap();
            assert!(first.free_bytes < total / 2);
            assert_eq!(level(first, Reserve::Held, &limits), DiskLevel::Normal);
        }
    }

    #[test]
    fn byte_limits_apply_on_a_large_disk_and_percentages_on_a_small_one() {
        let limits = limits();
        for (total, free, expected) in [
            (1_000 * GIB, 10 * GIB, DiskLevel::Normal),
            (1_000 * GIB, 10 * GIB - 1, DiskLevel::Soft),
            (1_000 * GIB, 2 * GIB, DiskLevel::Soft),
            (1_000 * GIB, 2 * GIB - 1, DiskLevel::Hard),
            (20 * GIB, 3 * GIB, DiskLevel::Normal),
            (20 * GIB, 2 * GIB, DiskLevel::Soft),
            (20 * GIB, GIB - MIB, DiskLevel::Hard),
        ] {
            let found = level(space(total, free), Reserve::Held, &limits);
            assert_eq!(found, expected, "{free} of {total}");
        }
    }

    #[test]
    fn a_file_system_that_reports_no_size_is_full_only_when_the_log_finds_no_room() {
        let unknown = space(0, 0);
        let limits = limits();
        assert_eq!(reserve_action(unknown, Reserve::Released, &limits), ReserveAction::Recreate);
        assert_eq!(reserve_action(unknown, Reserve::Held, &limits), ReserveAction::Keep);
        assert_eq!(level(unknown, Reserve::Held, &limits), DiskLevel::Normal);
        assert_eq!(level(unknown, Reserve::Refused, &limits), DiskLevel::Hard);
        let mut config = Config::default();
        config.fit_disk(0);
        assert_eq!(config.log, Config::default().log);
    }

    #[test]
    fn released_space_does_not_let_publishes_in_again() {
        let limits = limits();
        let disk = 4 * GIB;
        let hard = hard_bytes(space(disk, 0), &limits);
        let full = space(disk, hard - 1);
        assert_eq!(reserve_action(full, Reserve::Held, &limits), ReserveAction::Release);
        let relieved = space(disk, hard - 1 + limits.config.reserve_bytes);
        assert_eq!(level(relieved, Reserve::Released, &limits), DiskLevel::Hard);
        assert_eq!(reserve_action(relieved, Reserve::Released, &limits), ReserveAction::Keep);
    }

    /// Otherwise nothing could ever be committed again, not even the records that free space.
    #[test]
    fn the_reserve_is_released_while_a_new_segment_does_not_fit() {
        let limits = limits();
        let small = |free| reserve_action(space(GIB, free), Reserve::Held, &limits);
        assert_eq!(small(60 * MIB), ReserveAction::Release);
        assert_eq!(small(74 * MIB), ReserveAction::Keep);
    }

    #[test]
    fn publishes_are_refused_where_the_largest_message_does_not_fit() {
        let limits = Limits { segment_bytes: MIB, ..limits() };
        let small = |free| level(space(200 * MIB, free), Reserve::Held, &limits);
        assert_eq!(small(12 * MIB), DiskLevel::Hard);
        assert_eq!(small(20 * MIB), DiskLevel::Soft);
    }

    /// Besides the reserve and the spare segments, up to three segments exist before two snapshots cover the first.
    #[test]
    fn on_a_small_disk_the_log_leaves_room_for_messages() {
        for disk in [512 * MIB, 675 * MIB, GIB, 4 * GIB] {
            let mut config = Config::default();
            config.log.snapshot_every_bytes = 2 * GIB;
            config.fit_disk(disk);
            config.check().unwrap();
            let Config { log, disk: kept, .. } = config;
            let segments = 3 * log.segment_bytes.max(log.snapshot_every_bytes);
            let spares = log.spare_segments as u64 * log.segment_bytes;
            // Assume that the file system's overhead is a tenth.
            let free = disk / 10 * 9 - segments - spares - kept.reserve_bytes;
            let limits = Limits { config: kept, segment_bytes: log.segment_bytes };
            let found = level(space(disk, free), Reserve::Held, &limits);
            assert_eq!(found, DiskLevel::Normal, "{disk}");
        }
    }

    #[test]
    fn a_used_up_reserve_stops_deliveries_until_space_returns() {
        let limits = limits();
        let disk = 1_000 * GIB;
        let at = |free| level(space(disk, free), Reserve::Released, &limits);
        assert_eq!(at(80 * MIB - 1), DiskLevel::ReserveGone);
        assert_eq!(at(80 * MIB), DiskLevel::Hard);
        let enough = 2 * GIB + limits.config.reserve_bytes + limits.config.reserve_bytes / 8;
        let action_at = |free| reserve_action(space(disk, free), Reserve::Released, &limits);
        assert_eq!(action_at(enough - 1), ReserveAction::Keep);
        assert_eq!(action_at(enough), ReserveAction::Recreate);
    }

    proptest! {
        #[test]
        fn less_space_never_allows_more_and_the_reserve_does_not_flap(
            total in MIB..10_000 * GIB,
            free in 0..10_000 * GIB,
            less in 0..10_000 * GIB,
        ) {
            let limits = limits();
            let more = space(total, free.max(less));
            let less = space(total, free.min(less));
            for reserve in [Reserve::Held, Reserve::Released] {
                prop_assert!(level(more, reserve, &limits) <= level(less, reserve, &limits));
            }
            if reserve_action(more, Reserve::Held, &limits) == ReserveAction::Release {
                let after = space(total, more.free_bytes + limits.config.reserve_bytes);
                prop_assert_eq!(reserve_action(after, Reserve::Released, &limits), ReserveAction::Keep);
            }
            if reserve_action(more, Reserve::Released, &limits) == ReserveAction::Recreate {
                let after = space(total, more.free_bytes - limits.config.reserve_bytes);
                prop_assert_eq!(reserve_action(after, Reserve::Held, &limits), ReserveAction::Keep);
            }
        }
    }

    /// Returns limits that every test machine's disk satisfies.
    fn low_limits() -> DiskConfig {
        DiskConfig { soft_percent: 0, hard_percent: 0, reserve_bytes: MIB, ..DiskConfig::default() }
    }

    #[test]
    fn the_reserve_takes_real_space_and_is_found_again() {
        let data = tempfile::tempdir().unwrap();
        let monitor = DiskMonitor::open(data.path(), &low_limits(), 0).unwrap();
        assert_eq!(monitor.level(), DiskLevel::Normal);
        assert_eq!(monitor.reserve_bytes(), MIB);
        assert!(monitor.space().free_bytes <= monitor.space().total_bytes);
        let meta = reserve_path(data.path()).metadata().unwrap();
        assert_eq!(meta.len(), MIB);
        assert!(meta.blocks() * BLOCK_BYTES >= MIB);
        assert_eq!(existing_reserve(&reserve_path(data.path()), &low_limits()), Reserve::Held);
    }

    #[test]
    fn a_sparse_or_short_reserve_is_made_again() {
        let data = tempfile::tempdir().unwrap();
        let path = reserve_path(data.path());
        File::create(&path).unwrap().set_len(MIB).unwrap();
        assert_eq!(existing_reserve(&path, &low_limits()), Reserve::Released);
        DiskMonitor::open(data.path(), &low_limits(), 0).unwrap();
        assert_eq!(existing_reserve(&path, &low_limits()), Reserve::Held);
    }

    /// This happens under a quota, for example.
    #[test]
    fn a_blocked_log_releases_the_reserve_despite_reported_free_space() {
        let data = tempfile::tempdir().unwrap();
        let monitor = DiskMonitor::open(data.path(), &low_limits(), 0).unwrap();
        assert_eq!(monitor.refresh(Commits::Held), DiskLevel::Hard);
        assert!(!reserve_path(data.path()).exists());
        assert_eq!(monitor.refresh(Commits::GoOn), DiskLevel::Normal);
        assert_eq!(monitor.reserve_bytes(), MIB);
    }

    #[test]
    fn startup_creates_a_smaller_reserve_if_the_whole_one_does_not_fit() {
        let data = tempfile::tempdir().unwrap();
        let config = DiskConfig { reserve_bytes: 32 * MIB, ..low_limits() };
        let mut monitor = DiskMonitor::open(data.path(), &config, 0).unwrap();
        assert_eq!(monitor.reserve_bytes(), 32 * MIB);
        monitor.refresh(Commits::Held);
        monitor.fit_quota();
        assert_eq!(monitor.level(), DiskLevel::Normal);
        let meta = reserve_path(data.path()).metadata().unwrap();
        assert_eq!(meta.len(), ENTRY_BYTES + MARGIN_BYTES);
        assert_eq!(monitor.reserve_bytes(), meta.len());
    }

    #[test]
    fn a_quota_without_room_for_any_reserve_lets_no_publishes_in() {
        let reserve = state_after_failure(io::ErrorKind::QuotaExceeded);
        let found = level(space(1_000 * GIB, 500 * GIB), reserve, &limits());
        assert_eq!(found, DiskLevel::Hard);
    }

    #[test]
    fn a_disk_below_the_hard_limit_starts_without_a_reserve_and_releases_one() {
        let data = tempfile::tempdir().unwrap();
        drop(DiskMonitor::open(data.path(), &low_limits(), 0).unwrap());
        // No disk has this much free space, so every disk counts as nearly full.
        let tight = DiskConfig {
            soft_percent: 90,
            soft_bytes: u64::MAX,
            hard_percent: 90,
            hard_bytes: u64::MAX,
            reserve_bytes: u64::MAX / 2,
        };
        let monitor = DiskMonitor::open(data.path(), &tight, 0).unwrap();
        assert_eq!(monitor.reserve_bytes(), 0);
        assert_eq!(monitor.level(), DiskLevel::ReserveGone);
        assert!(monitor.level().warning().is_some());
        monitor.keeper.release(Reserve::Released).unwrap();
        assert!(!reserve_path(data.path()).exists());
    }

    #[test]
    fn the_free_space_under_a_quota_is_unknown() {
        let free = |bytes, reserve| {
            let files = DirectorySizes::default();
            reading(files, space(1_000 * GIB, bytes), reserve, &limits()).free_bytes
        };
        assert_eq!(free(500 * GIB, Reserve::Refused), None);
        assert_eq!(free(500 * GIB, Reserve::Held), Some(500 * GIB));
        assert_eq!(free(MIB, Reserve::Refused), Some(MIB));
    }

    #[test]
    fn a_missing_directory_is_an_error() {
        assert!(DiskMonitor::open(Path::new("/nowhere/at/all"), &low_limits(), 0).is_err());
    }
}
