//! Admits the values that a running job saves. A save is stored whole, or refused with its reason.
//!
//! Stored values go only when their jobs end, so waiting for them to make room could hold every worker for ever. The
//! refusal at the broker's limit is therefore permanent, and spares for longer the jobs that have begun to save.

use std::collections::BTreeMap;

use millpond_protocol::call::SavedValue;
use millpond_protocol::control::LeaseName;
use millpond_protocol::{ErrorCode, SubscriptionId, WireError};

use crate::queue::Queue;
use crate::record::{NamedValue, SaveRecord};
use crate::rules::jobs::saved_values::check_save_limits;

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
