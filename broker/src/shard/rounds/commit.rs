//! Commits the open group: decides when, appends and syncs it, and applies its records. A full disk blocks it.

use millpond_protocol::{LogIndex, Timestamp};
use millpond_queue::{Applied, Record, RecordId};
use millpond_wal::LogError;
use millpond_wal::storage::Storage;

use super::group::Pending;
use crate::host::clock::{BootTime, Clock};
use crate::shard::io::Outbox;
use crate::shard::records::applying;
use crate::shard::respond::Origin;
use crate::shard::{CommitStats, Fatal, Shard, tables};

/// Interval between attempts to commit while the disk is full, in microseconds.
pub(in crate::shard) const DISK_FULL_RETRY_US: u64 = 20_000;
/// If no other commit follows within this many microseconds, the last one is confirmed with a commit marker.
pub const CONFIRM_AFTER_US: u64 = 10_000;

impl<S: Storage, C: Clock> Shard<S, C> {
    /// Returns false while the open group is full and blocked by a full disk. More input would make it too large for
    /// one log entry.
    #[must_use]
    pub fn accepts_input(&self) -> bool {
        self.blocked_until.is_none() || !self.is_group_full()
    }

    /// Returns whether a full disk is blocking the open group.
    #[must_use]
    pub fn is_blocked_on_disk(&self) -> bool {
        self.blocked_until.is_some()
            || self.replica.as_ref().is_some_and(|replica| replica.is_disk_full)
    }

    /// Appends and syncs the open group, applies its records, and puts the responses in `out`. No write may be in flight.
    ///
    /// # Errors
    /// Every error is fatal, including a full disk. The log is then poisoned and no record of the group has been
    /// acknowledged.
    pub fn commit_group(&mut self, out: &mut Outbox<S>) -> Result<(), Fatal> {
        if self.group.is_empty() {
            return Ok(());
        }
        tables::check(&self.queue)?;
        if self.replica.is_some() {
            self.propose_group(out);
            return Ok(());
        }
        // 1. Close the group and start an empty one. Applying a record may add follow-up records to the new group.
        self.add_recovery_hint();
        let group = self.close_group();
        let stats = group.stats();
        // 2. Write the group as one log entry and block until it is synced. Input that arrives meanwhile waits in the
        //    inbox and forms the next group, so groups grow with the load.
        let before = self.timestamper.boot_time();
        let appended = self.log.append_durable(group.buffer)?;
        let after = self.timestamper.boot_time();
        let sync_us = after.us_since(before);
        out.commits.push(CommitStats { sync_us, ..stats });
        self.group_scale.record_commit(stats.bytes, sync_us);
        self.committed_at = after;
        self.unconfirmed_since = Some(after);
        // 3. The records are durable, so they may now change the queue and be acknowledged.
        self.apply_group(group.pending, &appended, out)?;
        self.log.set_applied(appended.index);
        Ok(())
    }

    /// Returns whether the open group must be committed in this round, regardless of its deadline.
    pub(in crate::shard) fn is_commit_wanted(&self) -> bool {
        self.group.awaited || self.is_group_full() || self.is_group_full_of_proposals()
    }

    pub(super) fn is_commit_due(&self) -> bool {
        self.is_commit_wanted()
            || self.group.commit_by.is_some_and(|at| self.timestamper.boot_time() >= at)
    }

    /// Commits the open group if a client is waiting for it, it is full, or its deadline has passed. Before that, the
    /// sessions that resume and a command that waits for its counts take their steps for this round.
    ///
    /// If commits overlap, this may only begin the commit, or leave the group open until its turn.
    pub fn commit_group_if_due(&mut self, out: &mut Outbox<S>) -> Result<(), Fatal> {
        self.continue_resumes(out);
        self.continue_counting(out);
        if !self.is_commit_due() {
            return Ok(());
        }
        if self.may_overlap() {
            return self.begin_commit(out);
        }
        if self.log.has_writes_in_flight() {
            return Ok(());
        }
        self.commit_if_space(out)
    }

    /// Commits the open group, unless the disk has no space for it.
    ///
    /// A full disk is not fatal here, because nothing has been written yet. The group stays open, publishes are refused
    /// and nothing is delivered until an operator, compaction or the disk reserve frees space.
    fn commit_if_space(&mut self, out: &mut Outbox<S>) -> Result<(), Fatal> {
        if self.replica.is_some() {
            // A member finds out about its disk when it appends the entry.
            return self.commit_group(out);
        }
        let now = self.timestamper.boot_time();
        if self.blocked_until.is_some_and(|until| now < until) {
            return Ok(());
        }
        self.add_recovery_hint();
        match self.log.reserve_for(&self.group.buffer) {
            Err(LogError::DiskFull) => {
                if self.blocked_until.replace(now.plus_us(DISK_FULL_RETRY_US)).is_none() {
                    tracing::warn!("the disk is full: nothing is committed until space is freed");
                    self.refuse_waiting_takes(out);
                }
                Ok(())
            }
            Err(error) => Err(error.into()),
            Ok(()) => {
                if self.blocked_until.take().is_some() {
                    tracing::warn!("disk space is available again: commits resume");
                    // Report the stall before applying the group, so that sessions and leases that start in it are not
                    // credited with time from before they existed.
                    self.detect_stall();
                }
                self.commit_group(out)
            }
        }
    }

    /// Writes a commit marker if no other commit has followed the last one for a while.
    ///
    /// Any later entry proves that an earlier one was synced. With the marker, recovery can tell corruption of the last
    /// commit from a torn write.
    pub fn confirm_if_due(&mut self) -> Result<(), Fatal> {
        let now = self.timestamper.boot_time();
        if self.confirm_at().is_some_and(|at| now >= at) {
            self.unconfirmed_since = None;
            match self.log.write_commit_marker() {
                Err(LogError::DiskFull) => self.unconfirmed_since = Some(now),
                result => result?,
            }
        }
        Ok(())
    }

    /// Returns when the next commit marker is due. None is while writes are in flight.
    pub(super) fn confirm_at(&self) -> Option<BootTime> {
        let since = self.unconfirmed_since.filter(|_| !self.log.has_writes_in_flight())?;
        Some(since.plus_us(CONFIRM_AFTER_US))
    }

    /// Applies the last closed group, which has become durable, and handles the requests that have waited for it.
    pub(in crate::shard) fn apply_group(
        &mut self,
        pending: Vec<Pending>,
        appended: &millpond_wal::Appended,
        out: &mut Outbox<S>,
    ) -> Result<(), Fatal> {
        self.apply_pending(pending, appended, out)?;
        self.queue.forget_expected();
        self.send_refusals(out);
        self.start_deferred_acks(out);
        Ok(())
    }

    /// Applies the records of a durable entry in order, and produces their responses.
    pub(super) fn apply_pending(
        &mut self,
        pending: Vec<Pending>,
        appended: &millpond_wal::Appended,
        out: &mut Outbox<S>,
    ) -> Result<(), Fatal> {
        let index = LogIndex(appended.index.0);
        for (number, Pending { mut origin, kind, stamp }) in pending.into_iter().enumerate() {
            let place = RecordId { index, record: number as u32 };
            // Decode from the bytes that were written, exactly as recovery would.
            let body = appended.record_body(place.record).ok_or(Fatal::Vanished(place))?;
            let record = Record::decode(kind, &body)?;
            if let Origin::Command(command) = &mut origin {
                // Count here, after the group's earlier records have been applied, so that the counts are exact.
                let survey = command.survey.take().map(|survey| *survey);
                command.effects.impact = self.queue.surveyed_impact(&record, survey, stamp);
            }
            let outcome = self.apply(place, stamp, &record);
            tables::check(&self.queue)?;
            self.index_appended(place, stamp, kind, &body, &outcome, out);
            self.respond(origin, outcome, out);
            self.route_effects(out);
        }
        Ok(())
    }

    /// Applies a durable record, and counts its work towards the next snapshot, because a restart would repeat it.
    pub(in crate::shard) fn apply(
        &mut self,
        place: RecordId,
        stamp: Timestamp,
        record: &Record<'_>,
    ) -> Applied {
        let previous = self.queue.last_timestamp();
        self.clock_steps.note(previous, place, stamp, record);
        let before = self.queue.work();
        let outcome = applying::apply(&mut self.queue, place, stamp, record, &mut self.effects);
        self.maintenance.note_replay(self.queue.work() - before);
        self.digest_after(place, stamp, record);
        outcome
    }
}
