//! Lets a single broker's commits overlap, so that a request need not wait for the sync in progress before its own.
//!
//! The open group becomes an *entry in flight*: another thread writes it, while the shard goes on with the next group.
//! Entries are applied in order, each once it and all earlier ones are durable.
//!
//! ```text
//! acknowledged <= applied == durable <= appended <= durable + ENTRIES_IN_FLIGHT_MAX
//! ```
//!
//! Only a small group of publishes, leases and acks overlaps (see `Queue::forecast`). Admission and dispatch count those
//! records until they are applied, in whichever entry they are. Any other group waits until nothing is in flight, and is
//! then committed inline, so the rules about the open group need not know of other groups.

use std::collections::VecDeque;

use millpond_queue::{Forecast, Record, RecoveryHint, kind};
use millpond_wal::storage::Storage;
use millpond_wal::{Appended, ENTRIES_IN_FLIGHT_MAX, WriteDone};

use super::group::Pending;
use super::pacer::{Overlap, Pacer};
use crate::host::clock::{BootTime, Clock};
use crate::shard::io::Outbox;
use crate::shard::planted::{self, Bug};
use crate::shard::respond::Origin;
use crate::shard::{CommitStats, Fatal, Shard, tables};

/// A larger group does not overlap, because bandwidth limits its commit. The entries in flight so take about 1 MiB at most.
const OVERLAP_BYTES_MAX: usize = 256 << 10;
/// An upper bound on the bytes that a recovery hint takes for its fixed part, and for each topic with its producer.
const HINT_PART_BYTES_MAX: usize = 1 << 10;
/// Once a write has taken this many microseconds, the shard blocks until it ends. A disk that hangs then counts as a
/// stall, and does not let the leases of consumers run out while they wait for a response.
const WRITE_PATIENCE_US: u64 = 50_000;

/// The entries in flight, and whether the open group may join them.
#[derive(Default)]
pub(in crate::shard) struct Pipeline {
    pacer: Pacer,
    /// Oldest first.
    in_flight: VecDeque<EntryInFlight>,
    /// That of the open group. `None` if the group cannot overlap.
    forecast: Option<Forecast>,
    has_logged_wrong_hint: bool,
}

struct EntryInFlight {
    pending: Vec<Pending>,
    forecast: Forecast,
    /// `sync_us` is set once the entry is written.
    stats: CommitStats,
    begun: BootTime,
    /// Whether it began with no other entry in flight.
    is_lone: bool,
}

impl Pipeline {
    /// Returns whether no entry is in flight.
    pub fn is_empty(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Turns a hint of the current state into one of the state after the entries in flight.
    pub fn advance_hint(&self, hint: &mut RecoveryHint<'_>) {
        if planted::is(Bug::HintIgnoresInFlight) {
            return;
        }
        for entry in &self.in_flight {
            entry.forecast.advance(hint);
        }
    }
}

impl<S: Storage, C: Clock> Shard<S, C> {
    /// Chooses when commits may overlap. Those of a cluster member never do.
    pub fn set_overlap(&mut self, overlap: Overlap) {
        if self.replica.is_none() {
            self.pipeline.pacer.mode = overlap;
        }
    }

    /// Reports that input has arrived during the inline commit that has just ended.
    pub(crate) fn note_waiting_input(&mut self) {
        self.pipeline.pacer.note_waiting_input();
    }

    /// Records the result of a job from `Outbox::writes`, which took `took_us` microseconds. Then call
    /// [`Self::apply_next_durable`] until it returns false, before any other input.
    ///
    /// # Errors
    /// A failed write is fatal. No entry in flight is acknowledged then, whatever its own result.
    pub fn write_done(&mut self, done: WriteDone<S>, took_us: u64) -> Result<(), Fatal> {
        let Some(index) = self.log.finish_write(done)? else {
            return Ok(());
        };
        let oldest = self.log.durable().next();
        assert!(oldest <= index, "an entry in flight is not durable yet");
        let position = (index.0 - oldest.0) as usize;
        let entry = &mut self.pipeline.in_flight[position];
        entry.stats.sync_us = took_us;
        let ended = entry.begun.plus_us(took_us);
        if entry.is_lone {
            self.group_scale.record_commit(entry.stats.bytes, took_us);
            self.pipeline.pacer.note_lone_write(ended);
        } else {
            let lone_us = self.group_scale.lone_us();
            self.pipeline.pacer.note_overlapping_write(took_us, lone_us, ended);
        }
        Ok(())
    }

    /// Applies the oldest entry in flight and puts its responses in `out`, if it is durable. Returns whether it was.
    pub fn apply_next_durable(&mut self, out: &mut Outbox<S>) -> Result<bool, Fatal> {
        let Some(appended) = self.log.next_durable()? else {
            return Ok(false);
        };
        let entry = self.pipeline.in_flight.pop_front().expect("the log has the same entries");
        self.check_hint(&entry.pending, &appended)?;
        out.commits.push(entry.stats);
        self.committed_at = self.timestamper.boot_time();
        self.unconfirmed_since = Some(self.committed_at);
        self.apply_pending(entry.pending, &appended, out)?;
        self.log.set_applied(appended.index);
        self.queue.revise_expected();
        self.queue.set_entries_in_flight(self.pipeline.in_flight.len());
        if self.pipeline.is_empty() {
            if self.group.is_empty() {
                self.send_refusals(out);
            }
            self.start_deferred_acks(out);
        }
        Ok(true)
    }

    /// Returns whether the caller must finish every write in flight before it goes on.
    #[must_use]
    pub fn must_wait_for_writes(&self) -> bool {
        if !self.log.has_writes_in_flight() {
            return false;
        }
        let now = self.timestamper.boot_time();
        self.patience_end().is_some_and(|end| now >= end)
            || self.has_deferred_requests()
            || !self.group.is_empty() && self.is_commit_due() && !self.may_overlap()
    }

    /// Returns whether the recovery hint of an applied entry has differed from the state at its start. That is a bug.
    #[must_use]
    pub fn has_logged_wrong_hint(&self) -> bool {
        self.pipeline.has_logged_wrong_hint
    }

    /// Adds a record that is about to join the open group to that group's forecast.
    pub(super) fn forecast_record(&mut self, record: &Record<'_>, origin: &Origin) {
        if self.group.is_empty() {
            self.pipeline.forecast = self.is_overlap_allowed().then(Forecast::default);
            if self.pipeline.forecast.is_some() {
                self.log.prepare_overlap();
            }
        }
        let Some(forecast) = self.pipeline.forecast.take() else {
            return;
        };
        // Later commands look for earlier ones in the open group only.
        if self.group.bytes() <= OVERLAP_BYTES_MAX && !matches!(origin, Origin::Command(_)) {
            let earlier = self.pipeline.in_flight.iter().map(|entry| &entry.forecast);
            self.pipeline.forecast = self.queue.forecast(forecast, record, earlier);
        }
    }

    /// Returns whether the open group may become an entry in flight, now or once it is its turn.
    ///
    /// Publishes for which takes are waiting are committed inline. A take can share the sync of a publish only while no other
    /// publish to that topic is in flight, and would otherwise get its message a whole sync later.
    pub(super) fn may_overlap(&self) -> bool {
        if self.pipeline.forecast.is_none() || self.group.is_empty() {
            return false;
        }
        let hint_parts = self.group.touched.as_ref().map_or(0, |touched| touched.len() + 1);
        let bytes = self.group.bytes() + hint_parts * HINT_PART_BYTES_MAX;
        self.is_overlap_allowed()
            && !self.group.is_roll_wanted
            && self.blocked_until.is_none()
            && !self.has_deferred_requests()
            && !self.is_group_full()
            && !self.is_group_full_of_proposals()
            && self.log.can_overlap(bytes, self.group.buffer.records() + 1)
            && !self.queue.has_takes_waiting_for_expected()
    }

    /// Returns the earliest time from `now` on at which the open group may follow the entries in flight. Returns `None`
    /// if one of them must end first.
    pub(super) fn next_turn(&self, now: BootTime) -> Option<BootTime> {
        let Some(last) = self.pipeline.in_flight.back().filter(|_| self.may_overlap()) else {
            return Some(now);
        };
        if self.pipeline.in_flight.len() >= ENTRIES_IN_FLIGHT_MAX {
            return None;
        }
        let spacing_us = self.pipeline.pacer.spacing_us(self.group_scale.lone_us());
        Some(now.max(last.begun.plus_us(spacing_us)))
    }

    /// Returns the time from which the shard blocks for the oldest entry in flight, if there is one.
    pub(super) fn patience_end(&self) -> Option<BootTime> {
        self.pipeline.in_flight.front().map(|entry| entry.begun.plus_us(WRITE_PATIENCE_US))
    }

    /// Turns the open group, which [may overlap](Self::may_overlap), into an entry in flight if its turn has come.
    pub(super) fn begin_commit(&mut self, out: &mut Outbox<S>) -> Result<(), Fatal> {
        let begun = self.timestamper.boot_time();
        if self.next_turn(begun).is_none_or(|turn| begun < turn) {
            return Ok(());
        }
        tables::check(&self.queue)?;
        let forecast = self.pipeline.forecast.take().expect("may_overlap found a forecast");
        self.add_recovery_hint();
        let group = self.close_group();
        let stats = group.stats();
        self.log.begin_append(group.buffer, &mut out.writes)?;
        let is_lone = self.pipeline.is_empty();
        let entry = EntryInFlight { pending: group.pending, forecast, stats, begun, is_lone };
        self.pipeline.in_flight.push_back(entry);
        // A lease must share the entry of the publish that it rests on. Between the two, dispatch would offer its
        // message again.
        self.queue.forget_expected();
        self.queue.set_entries_in_flight(self.pipeline.in_flight.len());
        Ok(())
    }

    fn is_overlap_allowed(&self) -> bool {
        let now = self.timestamper.boot_time();
        self.pipeline.pacer.allows_overlap(self.group_scale.lone_us(), now)
    }

    /// Returns whether a refusal or a request waits until every earlier record is applied.
    fn has_deferred_requests(&self) -> bool {
        !self.refused.is_empty() || !self.deferred_acks.is_empty()
    }

    /// Compares an entry's recovery hint, which was predicted, with the state in which the entry is about to be applied.
    fn check_hint(&mut self, pending: &[Pending], appended: &Appended) -> Result<(), Fatal> {
        let is_hint = |last: &&Pending| [kind::Hint, kind::IdentifiedHint].contains(&last.kind);
        let Some(last) = pending.last().filter(is_hint) else {
            return Ok(());
        };
        // `apply_pending` reports a record that is missing.
        let Some(body) = appended.record_body(pending.len() as u32 - 1) else {
            return Ok(());
        };
        let record = Record::decode(last.kind, &body)?;
        if let Record::Hint(hint) | Record::IdentifiedHint(hint, _) = &record
            && !self.queue.matches_hint(hint)
        {
            tracing::error!(
                entry = appended.index.0,
                "internal error: a recovery hint is wrong, so commits no longer overlap; please report it"
            );
            self.pipeline.has_logged_wrong_hint = true;
            self.pipeline.pacer.mode = Overlap::Never;
        }
        Ok(())
    }
}
