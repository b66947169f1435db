//! Stores the values that a running job saves.
//!
//! Only the current lease may save, so a worker that has lost its job cannot undo the progress of the next one.

use millpond_protocol::{ErrorCode, SubscriptionId, Timestamp, WireError};

use crate::effect::Applied;
use crate::level::Level;
use crate::limits::TIMED_LEASE_MS_MAX;
use crate::queue::{Queue, RecordMeta};
use crate::record::{LoggedSettlement, SaveRecord, SettleTakenRecord, TakenSettlement};
use crate::rules::jobs::saved_values::{check_job_limits, check_save_limits};
use crate::state::subscription::redelivery::Clock;

/// The maximum number of jobs with saved values that are examined when the level is raised to
/// `Level::Failures`. Replaying a log depends on it.
const UPGRADED_JOBS_MAX: usize = 65_536;

impl Queue {
    /// Applies a `Save` record. The outcome is the same as for a single settlement, or an error if
    /// the values exceed a limit.
    pub(in crate::apply) fn save_values(&mut self, at: RecordMeta, record: &SaveRecord) -> Applied {
        let term = self.saving_term(record.subscription, record.lease);
        if let Some(term) = term
            && let Err(error) = self.store_values(record, term.taken_at, at.timestamp)
        {
            return Applied::Error(error);
        }
        // A save also renews the lease. A job needs its values most when its lease is about to
        // reach the maximum length, so that limit only shortens the renewal and does not refuse the
        // save. A save under a stale lease keeps the requested length, because it shows that the
        // handler of a cancelled job is still running.
        let left_ms = term.map_or(u64::MAX, |term| {
            let latest = term.taken_at.plus_ms(TIMED_LEASE_MS_MAX);
            latest.ms_since(at.timestamp)
        });
        let lease_ms = record.lease_ms.map(|ms| ms.min(left_ms));
        let renewal = SettleTakenRecord {
            subscription: record.subscription,
            items: vec![TakenSettlement {
                lease: record.lease,
                settlement: LoggedSettlement::Extend { lease_ms },
                taken_at: None,
                history: Vec::new(),
            }],
        };
        let mut outcome = self.settle_taken(at, &renewal);
        if let Applied::Settled { refused, .. } = &mut outcome {
            refused.retain(|refusal| refusal.code == ErrorCode::LeaseLost);
        }
        outcome
    }

    fn store_values(
        &mut self,
        record: &SaveRecord,
        started_at: Timestamp,
        now: Timestamp,
    ) -> Result<(), WireError> {
        self.legacy_require(Level::Outages, ErrorCode::Version)?;
        check_save_limits(&record.values)?;
        let offset = record.lease.offset.0;
        let level = self.rule_level();
        let Some(sub) = self.subscriptions.get_mut(&record.subscription) else {
            return Ok(());
        };
        check_job_limits(&sub.saved_values, offset, &record.values, level)?;
        let has_changed = level >= Level::Failures
            && sub.may_still_fail(offset)
            && !record.values.iter().all(|it| sub.saved_values.has(offset, it));
        let mut has_new_step = false;
        for value in &record.values {
            has_new_step |= sub.saved_values.insert(offset, value, now) && value.is_step;
        }
        sub.note_saving_run(offset, has_changed);
        if has_new_step && level >= Level::Failures {
            sub.note_recovery(offset);
        } else if has_new_step {
            sub.set_clock(offset, Clock::From(Timestamp(0)));
        } else if has_changed {
            sub.note_changed_value(offset, started_at, now);
        }
        self.list_values_by_key(record.subscription, offset);
        Ok(())
    }

    /// Indexes by coalesce key the values that were saved below `Level::Failures`, for up to
    /// `UPGRADED_JOBS_MAX` jobs.
    pub(in crate::apply) fn upgrade_saved_values(&mut self) {
        let subs = self.subscriptions.values();
        let jobs = subs.flat_map(|sub| sub.saved_values.offsets().map(|at| (sub.id, at)));
        for (id, offset) in Vec::from_iter(jobs.take(UPGRADED_JOBS_MAX)) {
            self.list_values_by_key(id, offset);
        }
    }

    /// Indexes a job's saved values by its coalesce key, so that they can be discarded when a newer
    /// job with that key succeeds.
    fn list_values_by_key(&mut self, id: SubscriptionId, offset: u64) {
        let of_letter = || {
            let (dead, location) = *self.subscriptions.get(&id)?.dead.get(offset)?;
            let letter = self.dead_letter_at(dead, location)?;
            self.lineage_of_letter(dead, location.0, &letter)
        };
        if self.has_level(Level::Failures)
            && let Some(lineage) = self.lineage_of(id, offset).or_else(of_letter)
            && let Some(sub) = self.subscriptions.get_mut(&id)
        {
            sub.saved_values.note_lineage(offset, lineage);
        }
    }
}
