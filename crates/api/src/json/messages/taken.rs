//! The response to a take. These extend the released types of the same names.

use serde::Serialize;

use super::groups::{PartCounts, PartOf};

/// A leased message.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct TakenMessage<'a> {
    #[serde(flatten)]
    pub common: crate::json::TakenMessage<'a>,
    /// The delay with which to release a job that this worker cannot run, or 0 once it has waited an hour for a deployment.
    /// Present from feature level 6 on, if it is a task's job that has been released before.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "u32"))]
    pub misfit_wait_ms: Option<u32>,
    /// Present if it is a follow-up.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "PartCounts"))]
    pub parts: Option<PartCounts>,
    /// Present if it is a part.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "PartOf<'a>"))]
    pub part_of: Option<PartOf<'a>>,
}

/// The messages of a take.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Taken<'a> {
    pub messages: Vec<TakenMessage<'a>>,
    /// The length of the leases. Null if there is no message.
    pub lease_ms: Option<u64>,
    /// The subscription's limit for one attempt, which the worker has to enforce. Null if there is no message.
    pub processing_timeout_ms: Option<u64>,
}
