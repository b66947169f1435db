//! The responses to a worker's registration, and to its take over many subscriptions.

use serde::Serialize;

use crate::json::{Error, SettlementResult, Taken};

/// The result of a take over many subscriptions.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct WorkerTaken<'a> {
    /// Only those that have messages or an error.
    pub subscriptions: Vec<SubscriptionTaken<'a>>,
    /// The results of the settlements, in the order of the request.
    pub results: Vec<SettlementResult>,
    /// Present if a queue of tasks does not know `registered_as`, as after a restart. The worker should register again.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "bool"))]
    pub unregistered: Option<bool>,
}

/// The messages of one subscription, or the reason why it cannot be taken from.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct SubscriptionTaken<'a> {
    pub topic: &'a str,
    pub subscription: &'a str,
    #[serde(flatten)]
    pub taken: Taken<'a>,
    /// The HTTP status that belongs to the error.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "u16"))]
    pub status: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Error"))]
    pub error: Option<Error>,
}

/// The result of a worker's registration or heartbeat.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct WorkerRegistration {
    /// The wait before the next heartbeat.
    pub repeat_ms: u64,
    /// In the order of the request.
    pub subscriptions: Vec<QueueRegistration>,
}

/// A worker's standing with one queue.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct QueueRegistration {
    /// Whether the broker applies the worker's policies. If it is false without an error, send the tasks again.
    pub registered: bool,
    /// Up to 100 tasks that have ready jobs, and that none of the live workers has.
    pub waiting_tasks: Vec<String>,
    /// Present if the queue keeps sending order or has rules about keys, so that reserving slots would be of no use.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "bool"))]
    pub ignores_except_tasks: Option<bool>,
    /// Present while a stated setting does not apply yet. Every heartbeat repeats them, so log each one once.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The HTTP status that belongs to the error.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "u16"))]
    pub status: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Error"))]
    pub error: Option<Error>,
}
