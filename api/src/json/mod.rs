//! The JSON that the HTTP API sends and receives, and that the command line prints with `--output json`.
//!
//! Programs depend on the fields of a response, so it may only gain some. The doc comments of these types are the
//! descriptions in `openapi.json`. Write a response through [`value`], which fixes the order of its fields.

pub(crate) mod attention;
mod changes;
mod clock;
mod cluster;
mod content;
mod dead_letters;
pub(crate) mod declared;
mod edits;
mod find;
mod history;
pub(crate) mod jobs;
pub(crate) mod keys;
pub(crate) mod ledger;
pub(crate) mod listings;
mod messages;
mod overview;
pub(crate) mod published;
mod push;
pub(crate) mod reports;
pub mod request;
pub(crate) mod scheduled_jobs;
mod schedules;
pub(crate) mod space;
mod stats;
mod subscriptions;
pub(crate) mod summary;
pub(crate) mod task_status;
pub(crate) mod tasks;
mod tokens;
mod topics;
mod values;
pub(crate) mod worker;

use millpond_protocol::{ErrorClass, WireError};
use serde::Serialize;
use serde_json::Value;

pub use self::changes::*;
pub use self::clock::*;
pub use self::cluster::*;
pub use self::content::*;
pub use self::dead_letters::*;
pub use self::edits::*;
pub use self::find::*;
pub use self::history::*;
pub use self::messages::*;
pub use self::overview::*;
pub use self::push::*;
pub use self::schedules::*;
pub use self::stats::*;
pub use self::subscriptions::*;
pub use self::tokens::*;
pub use self::topics::*;
use self::values::named;
pub use self::values::{Base64, Named, Time, Word};
pub use crate::compat::{Overview, Problem, SubscriptionActivity, SubscriptionRow};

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
