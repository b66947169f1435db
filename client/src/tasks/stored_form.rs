//! The JSON in which a job that waits for an ack is saved. It is that of a message in an ack of the HTTP API, which all
//! libraries share, with `at_ms` for the moment of `at` and `position` for its sender's position.

use std::collections::BTreeSet;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use millpond_parse::duration;
use millpond_protocol::Message;
use millpond_protocol::coalesce::{COALESCE_KEY_HEADER, DEBOUNCE_MAX_HEADER};
use millpond_protocol::limits::GROUP_TIMEOUT_MS_DEFAULT;
use millpond_protocol::message::{IDEMPOTENCY_KEY_HEADER, PRIORITY_HEADER, UNIQUE_KEY_HEADER};
use millpond_protocol::trace::{TRACEPARENT, TRACESTATE};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use super::codec::optional::OPTIONAL_HEADER;
use super::tree::{FollowUp, JobTree};

/// Ends the name of a field whose bytes are not text.
const BASE64: &str = "_base64";

type Fields = Map<String, Value>;

/// Returns a job as it is saved.
pub(super) fn encode(job: &JobTree) -> String {
    fields_of(job, &[]).to_string()
}

/// Returns a text that two runs share if they have made the same job at the same position. Each run has its own trace context,
/// and only some senders name their optional fields.
pub(super) fn identity(job: &JobTree) -> String {
    fields_of(job, &[TRACEPARENT, TRACESTATE, OPTIONAL_HEADER]).to_string()
}

/// Returns the jobs in a saved list.
pub(super) fn decode(list: &str) -> Result<Vec<JobTree>, String> {
    let list: Vec<Fields> = serde_json::from_str(list).map_err(|error| error.to_string())?;
    list.into_iter().map(job_of).collect()
}

fn fields_of(job: &JobTree, without_headers: &[&str]) -> Value {
    let message = &job.message;
    let mut fields = Fields::new();
    let mut headers = Vec::new();
    let mut delay = ("delay_ms", message.delay_ms);
    for (name, value) in &message.headers {
        let text = String::from_utf8_lossy(value);
        let number = || Value::from(text.parse::<u64>().ok());
        let (field, value) = match name.as_str() {
            PRIORITY_HEADER => ("priority", number()),
            COALESCE_KEY_HEADER => ("coalesce_key", text.into()),
            IDEMPOTENCY_KEY_HEADER => ("idempotency_key", text.into()),
            UNIQUE_KEY_HEADER => {
                fields.insert("unique".to_owned(), true.into());
                ("idempotency_key", text.into())
            }
            DEBOUNCE_MAX_HEADER => {
                delay.0 = "debounce_ms";
                ("debounce_max_ms", number())
            }
            name => {
                headers.extend((!without_headers.contains(&name)).then_some((name, &value[..])));
                continue;
            }
        };
        fields.insert(field.to_owned(), value);
    }
    put_headers(&mut fields, &headers);
    let numbers = [
        job.at_ms.map_or(delay, |at_ms| ("at_ms", at_ms)),
        ("ttl_ms", message.ttl_ms),
        ("max_attempts", message.max_attempts.into()),
        ("backoff_initial_ms", message.backoff_initial_ms.into()),
    ];
    for (name, number) in numbers.into_iter().filter(|(_, number)| *number > 0) {
        fields.insert(name.to_owned(), number.into());
    }
    put_bytes(&mut fields, "payload", &message.payload);
    if !message.key.is_empty() {
        put_bytes(&mut fields, "key", &message.key);
    }
    if let Some(key) = &job.part_key {
        put_bytes(&mut fields, "part_key", key);
    }
    let mut object = Value::Object(fields);
    object["topic"] = job.queue.as_str().into();
    if job.join {
        object["join"] = true.into();
    }
    if let Some(position) = &job.position {
        object["position"] = position.as_str().into();
    }
    if let Some(after) = &job.after {
        let parts = Value::from_iter(after.parts.iter().map(|it| fields_of(it, without_headers)));
        object["after"] =
            json!({ "parts": parts, "timeout_ms": after.timeout_ms, "partial": after.partial });
    }
    object
}

/// Writes the headers as an object, or as a list if an object cannot hold their names.
fn put_headers(fields: &mut Fields, headers: &[(&str, &[u8])]) {
    let mut names = BTreeSet::new();
    if (headers.iter()).all(|(name, _)| names.insert(name) && !name.ends_with(BASE64)) {
        let mut by_name = Fields::new();
        for (name, value) in headers {
            put_bytes(&mut by_name, name, value);
        }
        fields.insert("headers".to_owned(), by_name.into());
        return;
    }
    let item = |&(name, value): &(&str, &[u8])| {
        let mut item = Fields::from_iter([("name".to_owned(), name.into())]);
        put_bytes(&mut item, "value", value);
        item
    };
    fields.insert("header_list".to_owned(), headers.iter().map(item).collect());
}

fn put_bytes(fields: &mut Fields, name: &str, bytes: &[u8]) {
    match str::from_utf8(bytes) {
        Ok(text) => fields.insert(name.to_owned(), text.into()),
        Err(_) => fields.insert(format!("{name}{BASE64}"), STANDARD.encode(bytes).into()),
    };
}

fn job_of(mut fields: Fields) -> Result<JobTree, String> {
    let fields = &mut fields;
    let job = JobTree {
        queue: take(fields, "topic")?.ok_or("a message has no topic")?,
        message: message_of(fields)?,
        at_ms: take(fields, "at_ms")?,
        after: take(fields, "after")?.map(follow_up_of).transpose()?,
        join: take(fields, "join")?.unwrap_or(false),
        part_key: take_bytes(fields, "part_key")?,
        position: take(fields, "position")?,
    };
    match fields.keys().next() {
        // Without it, the job might mean something else.
        Some(name) => Err(format!("this worker does not know the option {name:?}")),
        None => Ok(job),
    }
}

fn follow_up_of(mut fields: Fields) -> Result<FollowUp, String> {
    let parts: Vec<Fields> = take(&mut fields, "parts")?.unwrap_or_default();
    Ok(FollowUp {
        parts: parts.into_iter().map(job_of).collect::<Result<_, _>>()?,
        timeout_ms: take(&mut fields, "timeout_ms")?.unwrap_or(GROUP_TIMEOUT_MS_DEFAULT),
        partial: take(&mut fields, "partial")?.unwrap_or(false),
    })
}

fn message_of(fields: &mut Fields) -> Result<Message, String> {
    let mut message = Message {
        key: take_bytes(fields, "key")?.unwrap_or_default(),
        headers: headers_of(fields)?,
        payload: take_bytes(fields, "payload")?.unwrap_or_default(),
        delay_ms: take_ms(fields, "delay")?.unwrap_or(0),
        ttl_ms: take_ms(fields, "ttl")?.unwrap_or(0),
        max_attempts: take(fields, "max_attempts")?.unwrap_or(0),
        backoff_initial_ms: take_ms(fields, "backoff_initial")?.unwrap_or(0),
    };
    if let Some(priority) = take(fields, "priority")? {
        message = message.with_priority(priority);
    }
    let key: Option<String> = take(fields, "idempotency_key")?;
    message = match (key, take(fields, "unique")?) {
        (Some(key), Some(true)) => message.with_unique_key(key),
        (Some(key), _) => message.with_idempotency_key(key),
        (None, _) => message,
    };
    if let Some(key) = take::<String>(fields, "coalesce_key")? {
        message = message.with_coalesce_key(key);
    }
    if let Some(ms) = take_ms(fields, "debounce")? {
        message = message.with_debounce(Duration::from_millis(ms));
    }
    if let Some(ms) = take_ms(fields, "debounce_max")? {
        message = message.with_debounce_max(Duration::from_millis(ms));
    }
    Ok(message)
}

fn headers_of(fields: &mut Fields) -> Result<Vec<(String, Bytes)>, String> {
    let by_name: Fields = take(fields, "headers")?.unwrap_or_default();
    let Some(list) = take::<Vec<Fields>>(fields, "header_list")? else {
        let header = |(name, value): (String, Value)| match name.strip_suffix(BASE64) {
            Some(bare) => Ok((bare.to_owned(), from_base64(value)?)),
            None => Ok((name, text_of(value))),
        };
        return by_name.into_iter().map(header).collect();
    };
    let header = |mut item: Fields| {
        let name = take(&mut item, "name")?.ok_or("a header has no name")?;
        Ok((name, take_bytes(&mut item, "value")?.unwrap_or_default()))
    };
    list.into_iter().map(header).collect()
}

fn take<V: DeserializeOwned>(fields: &mut Fields, name: &str) -> Result<Option<V>, String> {
    let value = fields.remove(name).unwrap_or_default();
    serde_json::from_value(value).map_err(|error| format!("{name:?} is invalid: {error}"))
}

/// Takes a duration in either form of the HTTP API: `"ttl_ms": 5`, or `"ttl": "5ms"` as Python writes it.
fn take_ms<V: DeserializeOwned>(fields: &mut Fields, name: &str) -> Result<Option<V>, String> {
    let name_in_ms = format!("{name}_ms");
    if let Some(text) = take::<String>(fields, name)? {
        let ms =
            duration::parse_ms(&text).map_err(|error| format!("{name:?} is invalid: {error}"))?;
        fields.insert(name_in_ms.clone(), ms.into());
    }
    take(fields, &name_in_ms)
}

fn take_bytes(fields: &mut Fields, name: &str) -> Result<Option<Bytes>, String> {
    match fields.remove(&format!("{name}{BASE64}")) {
        Some(encoded) => from_base64(encoded).map(Some),
        None => Ok(fields.remove(name).map(text_of)),
    }
}

fn from_base64(value: Value) -> Result<Bytes, String> {
    let decoded = value.as_str().and_then(|text| STANDARD.decode(text).ok());
    let decoded = decoded.map(Bytes::from);
    decoded.ok_or_else(|| "a field is not valid Base64".to_owned())
}

/// Returns the text of a string, or else the JSON of the value.
fn text_of(value: Value) -> Bytes {
    match value {
        Value::String(text) => text.into(),
        other => other.to_string().into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_option_survives() {
        let parts = json!([
            {"topic": "a", "payload_base64": "/w==", "headers": {"h_base64": "/g=="}, "part_key": "p", "at_ms": 7},
            {"topic": "a", "payload": "", "header_list": [{"name": "h", "value": "1"}, {"name": "h", "value": "2"}]},
        ]);
        let list = json!([
            {
                "topic": "b", "payload": "{}", "headers": {}, "key": "k", "priority": 9, "ttl_ms": 1, "max_attempts": 2,
                "backoff_initial_ms": 3, "idempotency_key": "u", "unique": true, "join": true,
                "after": {"parts": parts, "timeout_ms": 5, "partial": true},
            },
            {"topic": "c", "payload": "1", "headers": {"h": "v"}, "coalesce_key": "c", "debounce_ms": 4, "debounce_max_ms": 6},
            {"topic": "c", "payload": "1", "headers": {}, "idempotency_key": "i", "delay_ms": 8, "position": "9"},
        ]);
        let jobs = decode(&list.to_string()).unwrap();
        let again = jobs.iter().map(|job| fields_of(job, &[]));
        assert_eq!(Value::from_iter(again), list);
    }

    #[test]
    fn an_unknown_option_is_not_dropped() {
        let problem = decode(r#"[{"topic": "a", "new": 1}]"#).err().unwrap();
        assert!(problem.contains("\"new\""), "{problem}");
    }
}
