//! Checks that a run finds exactly the values that the earlier runs of its job have saved under their leases.

use millpond_protocol::call::SavedValue;
use millpond_protocol::control::LeaseName;

use super::{Checked, Checker, Fault, Promise};
use crate::tasks::event::{JobNo, job_of};

impl Checker {
    pub(super) fn check_save(
        &mut self,
        lease: LeaseName,
        value: SavedValue,
        is_accepted: bool,
    ) -> Checked {
        let is_current = self.runs.get(&lease).is_some_and(|run| !run.is_cancelled);
        require!(
            SavedValues,
            is_accepted == is_current,
            "a save under {lease:?} was {}, but its run is {:?}",
            if is_accepted { "accepted" } else { "refused" },
            self.runs.get(&lease)
        );
        self.counts.saves_refused += u64::from(!is_accepted);
        if !is_accepted {
            return Ok(());
        }
        let job = job_of(lease);
        let values = self.saved.entry(job).or_default();
        let old = values.iter_mut().find(|old| old.name == value.name);
        let has_changed = old.as_ref().is_none_or(|old| old.json != value.json);
        if has_changed {
            let had_clock = self.jobs[job].attempts.stop_clock();
            self.counts.clocks_stopped_by_save += u64::from(had_clock);
        }
        match old {
            Some(old) => *old = value,
            None => values.push(value),
        }
        Ok(())
    }

    pub(super) fn start_with_values(&mut self, job: JobNo, found: &[SavedValue]) -> Checked {
        let expected = self.saved.get(&job).map_or(&[][..], Vec::as_slice);
        require!(
            SavedValues,
            found == expected,
            "job {job} started with {found:?} instead of {expected:?}"
        );
        self.counts.runs_with_values += u64::from(!found.is_empty());
        Ok(())
    }
}
