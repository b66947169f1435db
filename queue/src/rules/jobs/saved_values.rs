//! Checks the values that a running job saves against its lease and the limits of one job.
//!
//! Replay depends on this file, so a change to a result needs a new [`Level`](crate::level::Level).

use std::collections::BTreeMap;

use millpond_protocol::control::LeaseName;
use millpond_protocol::limits::{
    SAVED_BYTES_MAX, SAVED_NAME_BYTES_MAX, SAVED_VALUE_BYTES_MAX, SAVED_VALUES_MAX,
};
use millpond_protocol::{ErrorCode, SubscriptionId, WireError};

use crate::level::Level;
use crate::limits::{LIBRARY_BYTES_MARGIN, LIBRARY_VALUE_PREFIX, LIBRARY_VALUES_MARGIN};
use crate::queue::Queue;
use crate::record::{LeaseKind, NamedValue};
use crate::state::subscription::lease::Term;
use crate::state::subscription::saved_values::SavedValues;

impl Queue {
    /// Returns the term of a lease, if it is current and of the kind that can save.
    pub(crate) fn saving_term(&self, id: SubscriptionId, lease: LeaseName) -> Option<Term> {
        let (run, term) = self.timed_lease(id, lease)?;
        (run.session == LeaseKind::Native.holder()).then_some(term)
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
