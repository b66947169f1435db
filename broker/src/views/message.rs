//! The JSON forms of messages and dead letters. Bytes that are not UTF-8 appear in base64, so nothing is lost.

use std::collections::BTreeSet;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use millpond_protocol::MessageView;
use millpond_protocol::control::{DeadLetterView, HistoryView, PeekedMessage};
use serde_json::{Map, Value, json};

use super::timestamp;

/// The printable fields of a queue delivery, a stream message or a browsed message.
pub struct ReceivedMessage<'a> {
    pub offset: u64,
    pub attempt: u32,
    pub published_at: String,
    pub key: &'a [u8],
    pub headers: Vec<(&'a str, &'a [u8])>,
    pub payload: &'a [u8],
}

impl ReceivedMessage<'_> {
    /// Returns the JSON form of the message.
    pub fn json(&self) -> Value {
        let mut object = Map::new();
        object.insert("offset".to_owned(), json!(self.offset));
        object.insert("attempt".to_owned(), json!(self.attempt));
        object.insert("published_at".to_owned(), json!(self.published_at));
        put_key(&mut object, self.key);
        put_headers(&mut object, &self.headers);
        put(&mut object, "payload", self.payload);
        Value::Object(object)
    }
}

/// Returns the JSON form of a message that was read without a lease.
pub fn peeked(message: &PeekedMessage) -> Value {
    let mut object = Map::new();
    object.insert("offset".to_owned(), json!(message.offset));
    let published_at = timestamp::rfc3339(message.published_at);
    object.insert("published_at".to_owned(), json!(published_at));
    put_message(&mut object, &message.message);
    if MessageView::split(&message.message).is_err() {
        object.insert("damaged".to_owned(), json!(true));
    }
    Value::Object(object)
}

/// Returns the JSON form of a dead letter.
pub fn dead_letter(letter: &DeadLetterView) -> Value {
    let mut object = Map::new();
    let mut put = |name: &str, value: Value| object.insert(name.to_owned(), value);
    put("offset", json!(letter.offset));
    put("source_topic", json!(letter.source_topic));
    put("source_offset", json!(letter.source_offset));
    put("subscription", json!(letter.subscription));
    put("attempts", json!(letter.failures));
    put("deliveries", json!(letter.deliveries));
    put("releases", json!(letter.releases));
    put("redrives", json!(letter.redrives));
    put("reason", json!(letter.reason));
    put("error", json!(letter.error));
    put("error_code", json!(letter.error_code));
    put("consumer", json!(letter.consumer));
    put(
        "published_at",
        json!(timestamp::rfc3339(letter.published_at)),
    );
    let first = letter.first_attempt_at.map(timestamp::rfc3339);
    put("first_attempt_at", json!(first));
    put("dead_at", json!(timestamp::rfc3339(letter.dead_at)));
    put("history", letter.history.iter().map(history_json).collect());
    put_message(&mut object, &letter.message);
    Value::Object(object)
}

fn history_json(item: &HistoryView) -> Value {
    json!({
        "at": timestamp::rfc3339(item.at),
        "duration_ms": item.duration_ms,
        "consumer": item.consumer,
        "outcome": item.outcome,
        "code": item.code,
    })
}

/// Inserts the key, headers and payload of an encoded message. All three are null if it is corrupt.
pub fn put_message(object: &mut Map<String, Value>, message: &[u8]) {
    let Ok((view, _)) = MessageView::split(message) else {
        for name in ["key", "headers", "payload"] {
            object.insert(name.to_owned(), Value::Null);
        }
        return;
    };
    put_key(object, view.key());
    put_headers(object, &view.headers().flatten().collect::<Vec<_>>());
    put(object, "payload", view.payload());
}

/// Inserts `bytes` under `name` if they are UTF-8, and otherwise in base64 under `name_base64`.
pub fn put(object: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => object.insert(name.to_owned(), json!(text)),
        Err(_) => object.insert(format!("{name}_base64"), json!(STANDARD.encode(bytes))),
    };
}

/// Inserts the key as [`put`] does. An empty key becomes null, because it means that the message has none.
pub fn put_key(object: &mut Map<String, Value>, key: &[u8]) {
    if key.is_empty() {
        object.insert("key".to_owned(), Value::Null);
    } else {
        put(object, "key", key);
    }
}

/// Puts the headers under `headers` as an object, in which a repeated name has its last value.
///
/// If a name is repeated or ends in `_base64`, that object is ambiguous. The exact headers then also go under
/// `header_list`, which `send --input jsonl` prefers.
pub fn put_headers(object: &mut Map<String, Value>, headers: &[(&str, &[u8])]) {
    let mut by_name = Map::new();
    let mut names = BTreeSet::new();
    let mut is_ambiguous = false;
    for &(name, value) in headers {
        put(&mut by_name, name, value);
        is_ambiguous |= !names.insert(name) || name.ends_with("_base64");
    }
    object.insert("headers".to_owned(), Value::Object(by_name));
    if is_ambiguous {
        let item = |&(name, value): &(&str, &[u8])| {
            let mut item = Map::from_iter([("name".to_owned(), json!(name))]);
            put(&mut item, "value", value);
            Value::Object(item)
        };
        object.insert("header_list".to_owned(), headers.iter().map(item).collect());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_that_are_not_utf8_are_encoded_in_base64() {
        let mut object = Map::new();
        put(&mut object, "payload", b"caf\xc3\xa9");
        assert_eq!(object["payload"], "café");
        let mut object = Map::new();
        put(&mut object, "payload", b"\xff\x00");
        assert_eq!(object.get("payload"), None);
        assert_eq!(object["payload_base64"], "/wA=");
    }

    #[test]
    fn an_empty_key_is_null() {
        let mut object = Map::new();
        put_key(&mut object, b"");
        assert_eq!(object["key"], Value::Null);
    }
}
