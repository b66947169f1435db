//! The response to a take.

use serde::Serialize;

use super::delivery::ReceivedMessage;
use super::groups::{PartCounts, PartOf};

/// A leased message.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "openapi", schemars(transform = super::saved_values::describe_taken_values))]
pub struct TakenMessage<'a> {
    #[serde(flatten)]
    pub message: ReceivedMessage<'a>,
    /// Settles this delivery.
    pub receipt: &'a str,
    /// A UUID, which the message keeps through retries, as a dead letter and after a redrive.
    pub id: String,
    /// Includes this one. Unlike `attempt`, it also counts the deliveries that ended without a failure.
    pub deliveries: u32,
    /// A nack now dead-letters the message.
    pub last_attempt: bool,
    /// The message may have crashed a worker. A worker should run one suspect at a time.
    pub suspect: bool,
    /// Present if the stored message is corrupt.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub damaged: bool,
    /// The delay with which to release a job that this worker cannot run, or 0 once it has waited an hour for a deployment.
    /// Present if it is a task's job that has been released before.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "u32"))]
    pub misfit_wait_ms: Option<u32>,
    /// Present if it is a task's job that was stored at feature level 7 or later. It must then not run without a field that
    /// the worker's type lacks.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub strict_fields: bool,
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
