//! The JSON form of a schedule.

use millpond_protocol::call::ScheduleDetails;
use serde_json::{Map, Value, json};

use super::timestamp::rfc3339;
use super::{put, put_headers, put_key};

/// Returns the JSON form of a schedule. It has `message` only if that was read.
#[must_use]
pub fn schedule(details: &ScheduleDetails) -> Value {
    let mut object = json!({
        "name": details.name,
        "topic": details.topic,
        "cron": details.cron,
        "time_zone": details.time_zone,
        "every_ms": details.every_ms,
        "missed": details.missed.as_str(),
        "overlap": details.overlap.as_str(),
        "paused": details.paused,
        "blocked": details.blocked,
        "created_at": rfc3339(details.created_at),
        "next_at": details.next_at.map(rfc3339),
        "upcoming": details.upcoming.iter().copied().map(rfc3339).collect::<Value>(),
        "last_slot": details.last_slot.map(rfc3339),
        "last_offset": details.last_offset,
        "fired": details.fired,
        "dropped": {
            "missed": details.dropped_missed,
            "overlap": details.dropped_overlap,
            "paused": details.dropped_paused,
        },
        "message_bytes": details.message_bytes,
        "warnings": details.warnings(),
    });
    if let Some(message) = &details.message {
        let headers = message.headers.iter();
        let headers: Vec<_> = headers
            .map(|(name, value)| (&name[..], &value[..]))
            .collect();
        let mut fields = Map::from_iter([("priority".to_owned(), json!(message.priority))]);
        put_key(&mut fields, &message.key);
        put_headers(&mut fields, &headers);
        put(&mut fields, "payload", &message.payload);
        object["message"] = fields.into();
    }
    object
}
