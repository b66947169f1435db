//! Admits the values that a running job saves. A save is stored whole, or refused with its reason.
//!
//! Stored values go only when their jobs end, so waiting for them to make room could hold every worker for ever. The
//! refusal at the broker's limit is therefore permanent, and spares for longer the jobs that have begun to save.

use std::collections::BTreeMap;

use millpond_protocol::call::SavedValue;
use millpond_protocol::control::LeaseName;
use millpond_protocol::limits::{
    SAVED_BYTES_MAX, SAVED_NAME_BYTES_MAX, SAVED_VALUE_BYTES_MAX, SAVED_VALUES_MAX,
};
use millpond_protocol::{ErrorCode, SubscriptionId, WireError};

use crate::level::Level;
use crate::limits::{LIBRARY_BYTES_MARGIN, LIBRARY_VALUE_PREFIX, LIBRARY_VALUES_MARGIN};
use crate::queue::Queue;
use crate::record::{LeaseKind, NamedValue, SaveRecord};
use crate::state::subscription::lease::Term;
use crate::state::subscription::saved_values::SavedValues;

/// When a save that has found the tables' memory full should be repeated.
const MEMORY_RETRY_MS: u32 = 100;

/// The saves for which the values of all jobs together leave room.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub enum SaveRoom {
    #[default]
    All,
    /// Those of jobs that have values already.
    BegunJobs,
    /// Those that add nothing to their job's size.
    NoGrowth,
}

impl Queue {
    /// Checks a save, and returns its record. If the lease has ended, the record has no values and `apply` refuses it.
    pub fn admit_save(
        &self,
        subscription: SubscriptionId,
        lease: LeaseName,
        lease_ms: Option<u64>,
        values: Vec<SavedValue>,
        room: SaveRoom,
    ) -> Result<SaveRecord, WireError> {
        self.check_saving_level()?;
        let mut record = SaveRecord { subscription, lease, lease_ms, values: Vec::new() };
        if self.saving_term(subscription, lease).is_none() {
            return Ok(record);
        }
        record.values = last_of_each_name(values);
        check_save_limits(&record.values)?;
        let saved = &self.subscriptions[&subscription].saved_values;
        let offset = lease.offset.0;
        let has_room = match room {
            SaveRoom::All => true,
            SaveRoom::BegunJobs => saved.size(offset).is_some(),
            SaveRoom::NoGrowth => saved.size(offset).is_some_and(|size| {
                saved.size_with(offset, &record.values).bytes() <= size.bytes()
            }),
        };
        if !has_room {
            let text = "the saved values of all jobs have reached the broker's limit; finish or remove the waiting and dead \
                        jobs that have some, or raise memory.budget_bytes";
            return Err(WireError::new(ErrorCode::LimitReached, text));
        }
        if self.store.is_overfull() {
            let text = "the broker is writing earlier values to disk; save again shortly";
            return Err(WireError::new(ErrorCode::Memory, text).retry_after(MEMORY_RETRY_MS));
        }
        Ok(record)
    }

    /// Returns the term of a lease, if it is current and of the kind that can save.
    pub(crate) fn saving_term(&self, id: SubscriptionId, lease: LeaseName) -> Option<Term> {
        let (run, term) = self.timed_lease(id, lease)?;
        (run.session == LeaseKind::Native.holder()).then_some(term)
    }

    pub(crate) fn check_saving_level(&self) -> Result<(), WireError> {
        if self.has_level(Level::Outages) {
            return Ok(());
        }
        let text = "steps and saved values need feature level 5; upgrade every member, then run `millpond cluster upgrade`";
        Err(WireError::new(ErrorCode::Version, text))
    }
}

/// Checks the limits that do not depend on a job's earlier values.
pub(crate) fn check_save_limits(values: &[NamedValue]) -> Result<(), WireError> {
    let mut json_bytes = 0;
    for NamedValue { name, json, .. } in values {
        if !(1..=SAVED_NAME_BYTES_MAX).contains(&name.len()) {
            let text = format!(
                "the name of a saved value has {} bytes, but must have 1 to {SAVED_NAME_BYTES_MAX}",
                name.len()
            );
            return Err(WireError::new(ErrorCode::InvalidName, text));
        }
        if json.len() > SAVED_VALUE_BYTES_MAX {
            let text = format!(
                "the value {name:?} has {} bytes of JSON, but the limit is {SAVED_VALUE_BYTES_MAX}; store it elsewhere and save a reference",
                json.len()
            );
            return Err(WireError::new(ErrorCode::TooLarge, text));
        }
        json_bytes += json.len();
    }
    check_totals(values.len(), json_bytes)
}

/// Checks the size that a job's values would have with these.
pub(crate) fn check_job_limits(
    saved: &SavedValues,
    offset: u64,
    values: &[NamedValue],
    level: Level,
) -> Result<(), WireError> {
    let size = saved.size_with(offset, values);
    let count = size.count as usize;
    let json_bytes = size.json_bytes as usize;
    let checked = check_totals(count, json_bytes);
    if checked.is_ok() || level < Level::Failures {
        return checked;
    }
    // A library's own values may use the margins. Few jobs get here, so only this reads the names.
    let names = saved.names(offset);
    let stored = names.iter().map(|it| (&*it.name, it.json_bytes as usize));
    let new = values.iter().map(|it| (it.name.as_str(), it.json.len()));
    let mut of_library = BTreeMap::new();
    of_library.extend(stored.chain(new).filter(|(name, _)| name.starts_with(LIBRARY_VALUE_PREFIX)));
    check_totals(
        count - of_library.len().min(LIBRARY_VALUES_MARGIN),
        json_bytes - of_library.values().sum::<usize>().min(LIBRARY_BYTES_MARGIN),
    )
}

fn check_totals(count: usize, json_bytes: usize) -> Result<(), WireError> {
    let text = if count > SAVED_VALUES_MAX {
        format!(
            "the job would have {count} saved values, but the limit is {SAVED_VALUES_MAX}; in a loop, save a position under one name"
        )
    } else if json_bytes > SAVED_BYTES_MAX {
        format!(
            "the job's saved values would have {json_bytes} bytes of JSON, but the limit is {SAVED_BYTES_MAX}; store large ones elsewhere and save references"
        )
    } else {
        return Ok(());
    };
    Err(WireError::new(ErrorCode::TooLarge, text))
}

/// Keeps the last value of each name, in the place of the first.
fn last_of_each_name(values: Vec<SavedValue>) -> Vec<NamedValue> {
    let mut kept = Vec::with_capacity(values.len());
    let mut places = BTreeMap::new();
    for value in values {
        let place = *places.entry(value.name.clone()).or_insert(kept.len());
        match kept.get_mut(place) {
            Some(earlier) => *earlier = NamedValue::from(value),
            None => kept.push(NamedValue::from(value)),
        }
    }
    kept
}
