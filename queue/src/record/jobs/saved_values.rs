//! The record that stores values for a running job.
//!
//! Nothing pins it, so the log drops it once a snapshot has the values.

use millpond_protocol::SubscriptionId;
use millpond_protocol::call::SavedValue;
use millpond_protocol::control::LeaseName;
use serde::{Deserialize, Serialize};

/// Stores values under a native lease and renews it, or changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SaveRecord {
    pub subscription: SubscriptionId,
    pub lease: LeaseName,
    /// As in [`Settlement::Extend`](crate::record::Settlement::Extend).
    pub lease_ms: Option<u64>,
    /// Their names differ.
    pub values: Vec<NamedValue>,
}

/// A saved value as the log has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedValue {
    pub name: String,
    pub json: String,
    pub is_step: bool,
}

impl From<SavedValue> for NamedValue {
    fn from(value: SavedValue) -> Self {
        Self { name: value.name, json: value.json, is_step: value.is_step }
    }
}
