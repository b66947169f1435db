//! The request in which an application states its settings and schedules.

use millpond_protocol::WireError;
use serde_json::Value;

use crate::json::request::body::unread::Unread;
use crate::json::request::kinds::*;
use crate::json::request::{Fields, request};

request! {
    /// A worker lists all that its application has. A program that only sends lists no subscriptions.
    pub struct Declare where {"examples": [{"subscriptions": [{"topic": "orders", "subscription": "billing", "max_attempts": 5}]}]} {
        topics: Vec<Value> = Declarations::Topics;
        /// They also identify the application: programs that share a subscription are the same one.
        subscriptions: Vec<Value> = Declarations::Subscriptions;
        schedules: Vec<Value> = Declarations::Schedules;
        /// The worker's registration. The policies of its tasks then change together with the settings of their queues.
        worker: Option<Value> = DeclaringWorker;
        /// Set this after a `complete` response. A repeat neither creates a schedule nor retries a refused change.
        repeat: Option<bool> = Switch;
        /// The `digest` of a response, in place of the three lists and the worker's `subscriptions`. After a 409, send those.
        digest: Option<String> = Text;
    }
}

/// An optional registration, which stays unread.
pub(crate) struct DeclaringWorker;

impl Kind for DeclaringWorker {
    type Value = Option<Value>;

    fn read(&self, fields: &mut Fields, name: &str) -> Result<Self::Value, WireError> {
        fields.read(name, |value| {
            if value.is_object() { Ok(value) } else { Err("must be an object".to_owned()) }
        })
    }
}

/// An optional array of names with settings. The settings stay unread, so that each item can fail alone.
pub(crate) enum Declarations {
    Topics,
    Subscriptions,
    Schedules,
}

impl Kind for Declarations {
    type Value = Vec<Value>;

    fn read(&self, fields: &mut Fields, name: &str) -> Result<Self::Value, WireError> {
        Ok(batch(fields, name)?.map(Unread::into_value).collect())
    }
}
