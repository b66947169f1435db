//! The JSON that the HTTP API sends and receives, and that the command line prints with `--output json`.
//!
//! Programs depend on the fields of a response, so it may only gain some. The doc comments of these types are the
//! descriptions in `openapi.json`. Write a response through [`value`], which fixes the order of its fields.
//!
//! The requests are in `request`. The responses are grouped by subject: `messages`, `tasks`, `resources` (topics,
//! subscriptions and schedules), `manage` (listings, edits and dead letters) and `broker`.

pub(crate) mod broker;
pub(crate) mod manage;
pub(crate) mod messages;
pub mod request;
pub(crate) mod resources;
pub(crate) mod stats;
pub(crate) mod tasks;
mod values;

use millpond_protocol::{ErrorClass, WireError};
use serde::Serialize;
use serde_json::Value;

pub use self::broker::attention::*;
pub use self::broker::clock::*;
pub use self::broker::cluster::*;
pub use self::broker::overview::*;
pub use self::broker::status::*;
pub use self::broker::tokens::*;
pub use self::manage::dead_letters::*;
pub use self::manage::edits::*;
pub use self::manage::find::*;
pub use self::manage::jobs::*;
pub use self::messages::content::*;
pub use self::messages::delivery::*;
pub use self::messages::groups::*;
pub use self::messages::history::*;
pub use self::messages::identity::*;
pub use self::messages::outage::*;
pub use self::messages::published::*;
pub use self::messages::reports::*;
pub use self::messages::saved_values::*;
pub use self::messages::summary::*;
pub use self::messages::taken::*;
pub use self::resources::changes::*;
pub use self::resources::declared::*;
pub use self::resources::push::*;
pub use self::resources::schedules::*;
pub use self::resources::subscriptions::*;
pub use self::resources::topics::*;
pub use self::stats::*;
pub use self::tasks::counts::*;
pub use self::tasks::status::*;
pub use self::tasks::worker::*;
use self::values::named;
pub use self::values::{Base64, Named, Time, Word};

/// Converts a response to a JSON value. Its objects list their fields by name, whatever the order in Rust.
#[must_use]
pub fn value(response: &impl Serialize) -> Value {
    serde_json::to_value(response).expect("a response has only string keys")
}

/// The reason that a request failed.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Error {
    /// A stable error code.
    pub code: u16,
    /// Tells a client how to react, such as by repeating the request.
    pub class: Word<ErrorClass>,
    /// For people. It may change between releases.
    pub message: String,
    pub retry_after_ms: Option<u32>,
}

impl From<WireError> for Error {
    fn from(error: WireError) -> Self {
        Self {
            code: error.code.into(),
            class: Word(error.code.class()),
            message: error.message,
            retry_after_ms: error.retry_after_ms,
        }
    }
}
