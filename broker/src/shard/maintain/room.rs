//! Makes room on the disk. After each complete scan of the segments, this module uses the disk's
//! `Account` to decide whether to take snapshots and how far to limit the history.
//!
//! Space that nothing needs is freed first, by a *renewal*: two snapshots in a row. They replace
//! both generations, which frees the rows that were dropped since those were written. They also
//! cover the recent log, which can then be compacted.
//!
//! The history is limited only to free the space that is still missing after that, and only if
//! dropping all of it would be enough. An *urgent* limit ends a current refusal, and a *lasting*
//! limit restores the spare space:
//!
//! | goal | capacity | limit |
//! |---|---|---|
//! | publishes are accepted again | as it is now | urgent |
//! | a copy fits on the member that has refused it | as that member reports it | urgent |
//! | the wanted spare space, or else the soft or the hard limit | the highest of the last 30 to 60 s | lasting |
//! | on a member, room for a copy beside the log | the same | lasting |
//!
//! If another program fills the disk for a moment, the broker therefore drops only as much history
//! as it takes to accept publishes again.

use millpond_protocol::call::LogSpace;
use millpond_wal::storage::Storage;
use millpond_wal::{LogIndex, SegmentInfo, SnapshotSize};

use super::reclaim::measure;
use crate::host::clock::Clock;
use crate::shard::maintain::account::{Account, COPY_MARGIN_BYTES, DiskReading, Savings, Size};
use crate::shard::{Shard, tables};
use crate::status::cluster_state::HistoryLimits;
use crate::status::finding::{Finding, Kind};

/// The length of the periods over which the highest capacity is tracked, in microseconds. A lower
/// capacity counts as lasting only after one or two such periods.
const CAPACITY_PERIOD_US: u64 = 30_000_000;
/// How long a member's refusal of a copy stays in effect, in microseconds. A member that is still
/// waiting for a copy repeats its refusal.
const COPY_REFUSAL_US: u64 = 15_000_000;
/// If a shortage makes no progress for this many microseconds, the shard stops counting on the
/// space that maintenance was expected to free.
const STALL_US: u64 = 10_000_000;
/// During a shortage, a renewal is tried at this interval even if it is not expected to free
/// anything. The account cannot predict everything that a renewal frees.
const BLIND_RENEWAL_US: u64 = 60_000_000;
/// The pause after a renewal that has failed, in microseconds.
const FAILED_RENEWAL_US: u64 = 10_000_000;
/// The minimum number of bytes for which a renewal or shortening the history is worthwhile.
const WORTHWHILE_BYTES: u64 = 256 << 10;

/// The state of the decisions. Times are readings of the boot clock.
#[derive(Debug, Default)]
pub(super) struct Room {
    reading: Option<DiskReading>,
    /// The highest capacity in the previous period and in the current one. The current period ends
    /// at `period_end_us`.
    capacities: [u64; 2],
    period_end_us: u64,
    /// After a member has refused a copy: the largest copy that it has room for, and the time at
    /// which the refusal expires.
    refused_copy: Option<(u64, u64)>,
    /// Set during a pass of the scan if space was tight when it began.
    pass: Option<Pass>,
    /// The sizes of the two retained snapshots. They are measured once after each snapshot.
    snapshot_sizes: Option<[SnapshotSize; 2]>,
    /// The snapshots that the running renewal still needs.
    snapshots_left: u8,
    /// When the last renewal began, and the end of the log at that time.
    renewed: Option<(u64, LogIndex)>,
    /// While publishes or a copy are refused: the time of the last progress, and the size of the files at the last pass.
    shortage: Option<(u64, u64)>,
    limits: HistoryLimits,
    /// True if a copy would not fit on this member's disk, even without any history.
    lacks_copy_room: bool,
}

/// The results of one pass of the scan for the segments that cannot be reclaimed yet.
#[derive(Debug, Default)]
struct Pass {
    /// The size of the history when the pass began. The history may be shortened during the pass,
    /// and a later size would not match the segments that were scanned before that.
    history_bytes: u64,
    savings: Savings,
    /// The part of the unused bytes that snapshots would release. The rest is being kept for other
    /// members.
    renewable_bytes: u64,
}

impl Room {
    pub fn wants_snapshot(&self) -> bool {
        self.snapshots_left > 0
    }

    /// Returns the space that the next snapshot may take, if it is part of a renewal.
    pub fn for_snapshot(&self) -> Option<u64> {
        let reading = self.reading.filter(|_| self.wants_snapshot())?;
        // Unless publishes or a copy are already being refused, the snapshot must leave enough
        // space to keep accepting publishes.
        let kept = self.shortage.map_or(reading.hard_bytes, |_| 0);
        Some(reading.free_bytes?.saturating_sub(kept))
    }

    /// Notes that a snapshot has been written, or has failed.
    pub fn note_snapshot(&mut self, is_written: bool) {
        self.snapshot_sizes = None;
        self.snapshots_left = if is_written { self.snapshots_left.saturating_sub(1) } else { 0 };
    }

    /// Returns the size of both generations of snapshots at the last reading.
    pub fn snapshot_bytes(&self) -> u64 {
        self.reading.map_or(0, |reading| reading.files.snapshots)
    }

    fn copy_room(&self, clock_us: u64) -> Option<u64> {
        let (room_bytes, until_us) = self.refused_copy?;
        (clock_us < until_us).then_some(room_bytes)
    }
}

impl<S: Storage, C: Clock> Shard<S, C> {
    /// Returns a breakdown of the used disk space, as of the last scan and the last reading.
    pub fn log_space(&self) -> LogSpace {
        let mut space = self.maintenance.space.report(&self.log.stats());
        if let Some(reading) = self.maintenance.room.reading {
            let (results, stack_bytes) = self.queue.report_bytes();
            let report_bytes = results.values().sum::<u64>() + stack_bytes;
            reading.files.complete(&mut space, report_bytes);
            if self.replica.is_some() {
                // A copy includes only one of the two snapshots.
                space.copy_bytes =
                    space.log_bytes() + reading.files.snapshots / 2 + COPY_MARGIN_BYTES;
            }
        }
        space
    }

    /// Records a new measurement of the disk. Until it has one, the shard takes no special action
    /// to free space.
    pub(crate) fn set_disk_reading(&mut self, reading: DiskReading) {
        let clock_us = self.timestamper.clock().boottime_us();
        let room = &mut self.maintenance.room;
        if room.reading.replace(reading).is_none() {
            // The other files on the disk may have just arrived, so do not treat the space that
            // they take as lost yet.
            room.capacities[1] = reading.capacity_alone();
        }
        let capacity = reading.capacity().unwrap_or(u64::MAX);
        if clock_us >= room.period_end_us {
            room.capacities = [room.capacities[1], capacity];
            room.period_end_us = clock_us + CAPACITY_PERIOD_US;
        }
        room.capacities[1] = room.capacities[1].max(capacity);
    }

    /// Notes that a member has refused a copy, because it has room for only `room_bytes`.
    pub(crate) fn note_refused_copy(&mut self, room_bytes: u64) {
        let until_us = self.timestamper.clock().boottime_us() + COPY_REFUSAL_US;
        self.maintenance.room.refused_copy = Some((room_bytes, until_us));
    }

    /// Returns whether a member has recently refused a copy for lack of space.
    pub(crate) fn is_copy_refused(&self) -> bool {
        let clock_us = self.timestamper.clock().boottime_us();
        self.maintenance.room.copy_room(clock_us).is_some()
    }

    /// Returns the limits that this broker's disk sets on the history.
    pub(crate) fn history_limits(&self) -> HistoryLimits {
        self.maintenance.room.limits
    }

    pub(in crate::shard) fn measures_disk(&self) -> bool {
        self.maintenance.room.reading.is_some()
    }

    /// Returns whether writes are refused for lack of space, or the running pass of the scan has found space to be tight.
    pub(in crate::shard) fn is_short_of_disk(&self) -> bool {
        let is_full = self.replica.as_ref().is_some_and(|it| it.is_disk_full);
        self.maintenance.room.pass.is_some()
            || self.admission.disk_low
            || self.is_blocked_on_disk()
            || is_full
    }

    /// Returns whether a file of this size can be written without causing publishes to be refused.
    pub(super) fn can_spare(&self, bytes: u64) -> bool {
        let has_room = |reading: DiskReading| {
            let needed = bytes.saturating_add(reading.hard_bytes);
            reading.free_bytes.is_none_or(|free| free >= needed)
        };
        let is_full = self.replica.as_ref().is_some_and(|it| it.is_disk_full);
        !(is_full
            || self.admission.disk_low
            || self.admission.no_leases
            || self.is_blocked_on_disk())
            && self.maintenance.room.reading.is_none_or(has_room)
    }

    pub(in crate::shard) fn copy_room_finding(&self) -> Option<Finding> {
        self.maintenance.room.lacks_copy_room.then(|| {
            Kind::CopyRoomLow.finding(
                "this member has no room for a copy of the log, which it needs for a repair or after a long absence",
                "add disk space, or reduce the backlog or a retention",
            )
        })
    }

    /// Begins to count what the scan finds, if space is tight.
    pub(super) fn begin_pass(&mut self, clock_us: u64) {
        let room = &self.maintenance.room;
        let is_tight = room.reading.is_some_and(|reading| {
            let files = reading.files;
            let copy = files.segments + files.snapshots + self.copy_slack();
            let wanted = reading.wanted_bytes.max(self.replica.as_ref().map_or(0, |_| copy));
            let is_low = |capacity| files.log_files().saturating_add(wanted) > capacity;
            let is_refused = self.admission.disk_low || room.copy_room(clock_us).is_some();
            is_refused || reading.capacity().is_some_and(is_low)
        });
        self.maintenance.room.pass = is_tight
            .then(|| Pass { history_bytes: self.queue.remembered().bytes, ..Pass::default() });
    }

    /// Counts what could be freed in those of the `scanned` segments that cannot be reclaimed yet.
    pub(super) fn count_recent(&mut self, scanned: &[SegmentInfo]) {
        let Some(pass) = &mut self.maintenance.room.pass else {
            return;
        };
        for segment in scanned.iter().filter(|segment| !segment.covered) {
            let savings = measure(&self.queue, segment).savings(segment.bytes);
            pass.savings = pass.savings.plus(savings);
            if segment.last > self.log.purgeable() {
                pass.renewable_bytes += savings.unused;
            }
        }
    }

    /// Ends a pass of the scan: sets the history's limits, and begins a renewal if one is
    /// worthwhile.
    pub(super) fn end_pass(&mut self, clock_us: u64) {
        let room = &mut self.maintenance.room;
        let Some(reading) = room.reading else {
            return;
        };
        let Some(pass) = room.pass.take() else {
            room.limits = HistoryLimits::default();
            room.shortage = None;
            room.lacks_copy_room = false;
            return self.renew_if_mostly_dropped(&reading, clock_us);
        };
        let account = self.account(pass.savings);
        self.set_lasting_limit(&reading, &account, pass.history_bytes);
        let (freed, added) = account.snapshot_change();
        let gain = (freed + pass.renewable_bytes).checked_sub(added);
        let every = self.maintenance.snapshot_every_bytes;
        let is_worthwhile = if self.admission.disk_low || self.is_copy_refused() {
            let wanted = self.wanted_gain(&reading, clock_us);
            let room = &mut self.maintenance.room;
            // When a shortage begins, first let a renewal show how much can be freed without losing
            // history. The urgent limit is set only after that.
            if room.shortage.is_none() {
                room.shortage = Some((clock_us, 0));
            } else if !room.wants_snapshot() {
                self.set_urgent_limit(&reading, &account, pass.history_bytes, clock_us);
            }
            gain >= Some(wanted)
        } else {
            let room = &mut self.maintenance.room;
            room.limits.urgent = None;
            room.shortage = None;
            gain >= Some(every.max(WORTHWHILE_BYTES)) || freed >= (every / 4).max(WORTHWHILE_BYTES)
        };
        if is_worthwhile && self.can_afford_renewal(&reading, &account, gain.unwrap_or(0)) {
            self.renew(clock_us);
        }
    }

    /// Begins a renewal although space is not tight, if it would at least halve the snapshots. It
    /// then writes no more than it frees.
    fn renew_if_mostly_dropped(&mut self, reading: &DiskReading, clock_us: u64) {
        let bytes = reading.files.snapshots;
        let every = self.maintenance.snapshot_every_bytes;
        let wanted = every.max(bytes / 2).max(WORTHWHILE_BYTES);
        if bytes >= wanted && self.account(Savings::default()).snapshot_change().0 >= wanted {
            self.renew(clock_us);
        }
    }

    /// Returns the number of bytes that a renewal must be expected to free to be worthwhile, while
    /// publishes or a copy are refused.
    fn wanted_gain(&self, reading: &DiskReading, clock_us: u64) -> u64 {
        let room = &self.maintenance.room;
        let is_overdue =
            |(at_us, index)| clock_us >= at_us + BLIND_RENEWAL_US && index < self.log.durable();
        if room.shortage.is_none() || room.renewed.is_none_or(is_overdue) {
            return 0;
        }
        let lacking = if self.admission.disk_low {
            reading.files.log_files().saturating_sub(reading.room_for_publishes())
        } else {
            u64::MAX
        };
        lacking.min(self.maintenance.snapshot_every_bytes / 8).max(WORTHWHILE_BYTES)
    }

    fn account(&mut self, recent: Savings) -> Account {
        let sizes = &mut self.maintenance.room.snapshot_sizes;
        let snapshots = *sizes.get_or_insert_with(|| self.log.snapshot_sizes(tables::is_page));
        Account {
            log_bytes: self.log.stats().log_bytes,
            savings: self.maintenance.space.savings().plus(recent),
            snapshots,
            page_bytes: self.queue.page_bytes(),
            history_page_bytes: self.queue.remembered_table_bytes(),
            preallocated_bytes: self.log.preallocated_bytes(),
        }
    }

    /// Sets the lasting limit on the history, for the most demanding goal that shortening the
    /// history can reach.
    fn set_lasting_limit(&mut self, reading: &DiskReading, account: &Account, history_bytes: u64) {
        let [before, now] = self.maintenance.room.capacities;
        let capacity = before.max(now);
        let files = account.files();
        // The account omits the unused part of the recent log, but that builds up again after each
        // renewal. Leave room for it.
        let wanted = reading.wanted_bytes.saturating_add(self.maintenance.snapshot_every_bytes);
        let goals = [wanted, reading.soft_bytes, reading.hard_bytes].map(|spare| (files, spare));
        let with_copy = self.replica.as_ref().map(|_| files.plus(account.copy()));
        let copy_goals = with_copy
            .into_iter()
            .flat_map(|size| [(size, self.copy_slack()), (size, COPY_MARGIN_BYTES)]);
        let limits = goals.into_iter().chain(copy_goals).filter_map(|(size, spare)| {
            self.limit_for(size, capacity.saturating_sub(spare), history_bytes)
        });
        let limit = limits.min();
        let room = &mut self.maintenance.room;
        room.limits.lasting = limit;
        room.lacks_copy_room = with_copy.is_some_and(|size| {
            size.settled.saturating_sub(size.history) + COPY_MARGIN_BYTES > capacity
        });
    }

    /// Limits the history so that refused publishes or a refused copy fit. The limit stays in force
    /// until they do.
    fn set_urgent_limit(
        &mut self,
        reading: &DiskReading,
        account: &Account,
        history_bytes: u64,
        clock_us: u64,
    ) {
        let room = &self.maintenance.room;
        let files_bytes = reading.files.log_files();
        let progress_us = match room.shortage {
            Some((at_us, before)) if files_bytes + WORTHWHILE_BYTES > before => at_us,
            _ => clock_us,
        };
        let is_stalled = clock_us >= progress_us + STALL_US;
        let own_room = self.admission.disk_low.then(|| reading.room_for_publishes());
        let copy_bytes = account.log_bytes + account.snapshots[0].file_bytes;
        let goals = [
            (account.files(), files_bytes, own_room),
            (account.copy(), copy_bytes, room.copy_room(clock_us)),
        ];
        let limits = goals.into_iter().filter_map(|(mut size, bytes_now, room_bytes)| {
            if is_stalled {
                size.settled = bytes_now;
            }
            self.limit_for(size, room_bytes?, history_bytes)
        });
        let limit = limits.min();
        let room = &mut self.maintenance.room;
        room.shortage = Some((limit.map_or(progress_us, |_| clock_us), files_bytes));
        room.limits.urgent = room.limits.urgent.into_iter().chain(limit).min();
    }

    fn limit_for(&self, size: Size, room_bytes: u64, history_bytes: u64) -> Option<u64> {
        let limit = size.history_limit(room_bytes, history_bytes, self.log.segment_bytes() / 2);
        limit.filter(|_| size.history >= WORTHWHILE_BYTES)
    }

    /// Returns the spare space that a member keeps in addition to the size of a copy. It allows for
    /// the entries since the last snapshot, both in the member's own log and in the copy.
    fn copy_slack(&self) -> u64 {
        let recent_bytes = self.maintenance.snapshot_every_bytes.saturating_mul(2);
        let total_bytes = self.maintenance.room.reading.map_or(0, |it| it.total_bytes);
        recent_bytes.min(total_bytes) + COPY_MARGIN_BYTES
    }

    /// Returns whether commits could continue after a renewal.
    ///
    /// A renewal closes the active segment, and on a full disk that segment is the only space left
    /// for commits. There must therefore be room for a new segment, whether the renewal fails or
    /// succeeds.
    fn can_afford_renewal(&self, reading: &DiskReading, account: &Account, gain: u64) -> bool {
        let Some(free) = reading.free_bytes.filter(|_| !self.is_blocked_on_disk()) else {
            return true;
        };
        // Sealing frees the unwritten part of the active segment.
        let room = free + reading.files.segments.saturating_sub(account.log_bytes);
        let segment = self.log.segment_bytes();
        let (_, added) = account.snapshot_change();
        // A snapshot writes roughly the rows that were logged since the older of the two retained
        // snapshots.
        let recent = self.log.bytes_after(self.log.purgeable());
        let written = account.state_bytes().min(recent);
        // The renewal must also leave the last quarter of the reserve, because using that up would
        // pause deliveries.
        let needed = segment + free.min(reading.reserve_bytes / 4);
        room >= needed + added || (written < room && room + gain >= needed)
    }

    fn renew(&mut self, clock_us: u64) {
        let maintenance = &mut self.maintenance;
        let room = &mut maintenance.room;
        let is_recent = |(at_us, _)| clock_us < at_us + FAILED_RENEWAL_US;
        if room.wants_snapshot()
            || maintenance.has_snapshot_failed && room.renewed.is_some_and(is_recent)
        {
            return;
        }
        // A snapshot that is already running captures an older state, so it does not count as one
        // of the two.
        room.snapshots_left = 2 + u8::from(maintenance.snapshot_running);
        room.renewed = Some((clock_us, self.log.durable()));
    }
}
