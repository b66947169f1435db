//! The fields that identify a message in every listing.

use millpond_protocol::call::task_of;
use serde::Serialize;

/// The ID and the task of a message.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Identity<'a> {
    /// The UUID that its publish returned. It stays the same through retries, as a dead letter and after a redrive.
    #[cfg_attr(feature = "openapi", schemars(with = "String"))]
    id: Option<&'a str>,
    /// The value of the header `millpond-task`. Null if there is none.
    task: Option<&'a str>,
}

impl<'a> Identity<'a> {
    pub(crate) fn new(id: &'a str, message: &'a [u8]) -> Self {
        Self { id: Some(id).filter(|id| !id.is_empty()), task: task_of(message) }
    }
}
