//! Read-only queries about the values that jobs have saved.

use millpond_protocol::call::{SavedValue, SavedValueSummary};
use millpond_protocol::control::LeaseName;
use millpond_protocol::limits::SAVED_VALUE_SHOWN_BYTES_MAX;
use millpond_protocol::{Offset, SubscriptionId};

use crate::queue::Queue;
use crate::state::subscription::saved_values::{SavedName, SavedSize, SavedValues};

impl Queue {
    /// Returns the size of the values of each of these jobs that has some.
    #[must_use]
    pub fn saved_sizes(
        &self,
        id: SubscriptionId,
        offsets: impl Iterator<Item = Offset>,
    ) -> Vec<(Offset, SavedSize)> {
        match self.subscriptions.get(&id).map(|sub| &sub.saved_values) {
            Some(saved) if !saved.is_empty() => {
                offsets.filter_map(|offset| Some((offset, saved.size(offset.0)?))).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Returns a job's values in the order in which their names were first saved, or `None` if this lease has ended.
    #[must_use]
    pub fn saved_values(&self, id: SubscriptionId, lease: LeaseName) -> Option<Vec<SavedValue>> {
        self.timed_lease(id, lease)?;
        let saved = &self.subscriptions.get(&id)?.saved_values;
        let offset = lease.offset.0;
        let value = |name: SavedName| {
            let json = saved.json(offset, &name)?;
            let mut value = SavedValue::new(name.name, json);
            value.is_step = name.is_step;
            Some(value)
        };
        saved.names(offset).into_iter().map(value).collect()
    }

    /// Estimates the space of the values of all jobs.
    #[must_use]
    pub fn saved_value_bytes(&self) -> u64 {
        let subs = self.subscriptions.values();
        subs.map(|sub| sub.saved_values.bytes()).sum()
    }
}

impl SavedValues {
    /// Describes a job's values, with the texts of the short ones.
    pub(super) fn summaries(&self, offset: u64) -> Vec<SavedValueSummary> {
        let summary = |name: SavedName| {
            let mut summary = SavedValueSummary::default();
            if name.json_bytes as usize <= SAVED_VALUE_SHOWN_BYTES_MAX {
                summary.json = self.json(offset, &name);
            }
            summary.is_step = name.is_step;
            summary.bytes = name.json_bytes;
            summary.name = name.name.into();
            summary.at = name.at;
            summary
        };
        self.names(offset).into_iter().map(summary).collect()
    }
}
