//! The JSON forms of a subscription's keys, and of the figures of its lanes.

use millpond_protocol::call::{KeyStatus, LaneCounts};
use serde_json::{Map, Value, json};

use super::put_key;
use super::timestamp::rfc3339;

#[must_use]
pub fn key_status(status: &KeyStatus) -> Value {
    let mut object = Map::new();
    put_key(&mut object, status.key.as_deref().unwrap_or_default());
    let mut put = |name: &str, value: Value| object.insert(name.to_owned(), value);
    put("key_unknown", json!(status.key.is_none()));
    put("backlog", json!(status.backlog));
    put("in_flight", json!(status.in_flight));
    put("holder", json!(status.holder));
    put("holder_due", json!(status.holder_due.map(rfc3339)));
    put("holder_failures", json!(status.holder_failures));
    put("dead_letters", json!(status.dead_letters));
    put("blocked", json!(status.is_blocked));
    Value::Object(object)
}

#[must_use]
pub fn lanes(counts: &LaneCounts) -> Value {
    json!({
        "unsorted": counts.unsorted,
        "sorted_to": counts.sorted_to,
        "keys": counts.keys,
        "priorities": Some(&counts.priorities).filter(|counts| !counts.is_empty()),
        "filtered": counts.filtered,
        "unmatched": counts.unmatched,
    })
}
