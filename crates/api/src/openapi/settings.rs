//! The schemas of topics' and subscriptions' settings in requests, which come from the table of settings.

use serde_json::Value;

use crate::grammar::schema::{nullable, position};
use crate::settings::{SubscriptionSettings, TopicSettings, schema};

pub(super) fn topic() -> Value {
    schema::request::<TopicSettings>()
}

pub(super) fn subscription() -> Value {
    schema::request::<SubscriptionSettings>()
}

/// Returns the schema of a subscription's settings and its start.
pub(super) fn new_subscription() -> Value {
    let mut schema = subscription();
    schema["properties"]["from"] = nullable(position());
    schema
}
