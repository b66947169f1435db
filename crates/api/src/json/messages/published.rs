//! The responses to a publish.

use serde::Serialize;

use crate::json::{Error, Time};

/// A message that is durable.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Published {
    /// For a duplicate, the offset of the message that claimed the key.
    pub offset: u64,
    /// The message was not stored, because its key was claimed.
    pub duplicate: bool,
    /// Null for a duplicate.
    pub published_at: Option<Time>,
    /// The UUID that consumers see, and that `GET /messages` finds. For a duplicate, that of the message that claimed the key.
    pub id: String,
}

/// The messages of a batch, in the order of the request.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct PublishedBatch {
    pub messages: Vec<Published>,
}

/// The result of a publish to many topics.
#[derive(Default, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct BatchResults {
    /// In the order of the request.
    pub batches: Vec<BatchResult>,
}

/// The messages that one topic has stored, or the reason why its batch has failed.
#[derive(Default, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct BatchResult {
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Vec<Published>"))]
    pub messages: Option<Vec<Published>>,
    /// The HTTP status that belongs to the error.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "u16"))]
    pub status: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Error"))]
    pub error: Option<Error>,
}
