//! A row of the outbox, its message, and what becomes of it.

use std::fmt::Display;

use millpond_parse::duration;
use millpond_protocol::Message;
use millpond_protocol::limits::{PAYLOAD_BYTES_MAX, PRIORITY_MAX};
use millpond_protocol::message::send_id::{self, OutboxRow};
use millpond_protocol::name::check_topic;
use serde_json::{Map, Value};

use crate::limits::{ERROR_CHARS_MAX, HEADERS_CHARS_MAX};

/// The header whose duration is added to `deliver_at`, which the table limits to 30 days ahead. It is not published.
const DELAY_HEADER: &str = "mp-delay";

/// The columns of a row. A table that was made by other means may lack the checks, so nothing here is trusted.
#[derive(Debug, Default)]
pub struct Columns<'a> {
    pub topic: &'a str,
    /// `None` if it is missing or too large.
    pub payload: Option<&'a [u8]>,
    pub key: Option<&'a str>,
    /// JSON text, cut after [`HEADERS_CHARS_MAX`].
    pub headers: Option<&'a str>,
    pub priority: Option<i64>,
    /// The time until `deliver_at` on the database's clock. It may be negative or infinite.
    pub delay_seconds: Option<f64>,
    pub idempotency_key: &'a str,
    /// In seconds since 1970.
    pub created_at: Option<f64>,
    /// The name of a column that was not UTF-8, and so has had bytes replaced.
    pub invalid_text: Option<&'static str>,
}

/// Identifies a row beyond its transaction. The ID alone does not, because IDs are reused after a restore.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RowId {
    pub id: i64,
    pub idempotency_key: String,
}

/// A row that is locked for this round.
#[derive(Debug)]
pub struct Row {
    pub id: RowId,
    pub topic: String,
    /// Empty if it has none.
    pub key: String,
    /// The message, or the reason that the row can never be sent.
    pub message: Result<Message, String>,
}

/// The final result of sending a row.
#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    Stored,
    /// The broker already had a message with its idempotency key.
    Duplicate,
    /// The row can never be sent, for this reason.
    Failed(String),
}

impl Row {
    /// Returns the topic and the key as one text, if it has a key. It equals [`LANE`](crate::table::LANE) in SQL.
    pub fn lane(&self) -> Option<String> {
        (!self.key.is_empty()).then(|| format!("{} {}", self.topic, self.key))
    }
}

impl Outcome {
    pub fn failed(reason: impl Display) -> Self {
        Self::Failed(reason.to_string().chars().take(ERROR_CHARS_MAX).collect())
    }
}

impl Columns<'_> {
    /// `table` is the hash that tells the row's table from others that have rows for its topic.
    pub fn into_row(self, id: i64, table: u32) -> Row {
        let idempotency_key = self.idempotency_key.to_owned();
        Row {
            id: RowId { id, idempotency_key },
            topic: self.topic.to_owned(),
            key: self.key.unwrap_or_default().to_owned(),
            message: self.message().map(|message| self.identified(message, id, table)),
        }
    }

    /// Lets the broker tell a repeat of this row from a new one with its idempotency key, however late that comes.
    fn identified(&self, message: Message, id: i64, table: u32) -> Message {
        let identified = self.created_at.map(|seconds| {
            let row = format!("{id}:{seconds:.6}");
            send_id::with_outbox_row(message.clone(), OutboxRow { table, row: &row })
        });
        // A row whose own headers leave no room is still sent.
        identified.filter(|it| it.check().is_ok()).unwrap_or(message)
    }

    fn message(&self) -> Result<Message, String> {
        if let Some(column) = self.invalid_text {
            return Err(format!("the column {column} is not valid UTF-8; convert it, and retry"));
        }
        check_topic(self.topic).map_err(|error| format!("the topic is invalid: {error}"))?;
        let payload = self.payload.ok_or_else(|| {
            format!("the payload is NULL, or longer than the limit of {PAYLOAD_BYTES_MAX} bytes")
        })?;
        let mut message = Message::new(payload.to_vec()).key(self.key.unwrap_or_default());
        let mut delay_seconds = self.delay_seconds.unwrap_or(0.0);
        for (name, value) in self.headers.map(headers).transpose()?.unwrap_or_default() {
            let value = match value {
                Value::Null => continue,
                Value::String(text) => text,
                other => other.to_string(),
            };
            if name == DELAY_HEADER {
                let invalid = |error| format!("the header {DELAY_HEADER} is invalid: {error}");
                delay_seconds += duration::parse(&value).map_err(invalid)?.as_secs_f64();
            } else {
                message.headers.push((name, value.into()));
            }
        }
        if message.idempotency_key().is_some() {
            return Err(
                "the headers must not hold an idempotency key or a unique key; use the column idempotency_key".to_owned(),
            );
        }
        if let Some(priority) = self.priority {
            let valid = u8::try_from(priority).ok().filter(|value| *value <= PRIORITY_MAX);
            let refusal = || format!("the priority must be 0 to {PRIORITY_MAX}, not {priority}");
            message = message.with_priority(valid.ok_or_else(refusal)?);
        }
        // The cast saturates, so a time in the past means no delay.
        message.delay_ms = (delay_seconds * 1_000.0).ceil() as u64;
        let message = message.with_idempotency_key(self.idempotency_key);
        message.check().map_err(|error| error.to_string())?;
        Ok(message)
    }
}

fn headers(json: &str) -> Result<Map<String, Value>, String> {
    if json.len() >= HEADERS_CHARS_MAX {
        return Err(format!(
            "the headers are longer than the limit of {HEADERS_CHARS_MAX} bytes as JSON"
        ));
    }
    serde_json::from_str(json)
        .map(Option::unwrap_or_default)
        .map_err(|_| "the headers must be a JSON object".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(change: impl FnOnce(&mut Columns<'static>)) -> Result<Message, String> {
        let mut columns = Columns {
            topic: "orders",
            payload: Some(b"order"),
            idempotency_key: "once",
            ..Columns::default()
        };
        change(&mut columns);
        columns.message()
    }

    #[test]
    fn every_column_reaches_the_message() {
        let message = message(|row| {
            row.key = Some("k");
            row.headers = Some(r#"{"a": "\u00e9"}"#);
            row.priority = Some(7);
            row.delay_seconds = Some(1.0005);
        });
        let message = message.unwrap();
        assert_eq!((&message.key[..], &message.payload[..]), (&b"k"[..], &b"order"[..]));
        assert_eq!(message.delay_ms, 1_001);
        let expected = [("a", "é"), ("mp-priority", "7"), ("mp-idempotency-key", "once")];
        assert_eq!(message.headers, expected.map(|(name, value)| (name.to_owned(), value.into())));
    }

    #[test]
    fn a_null_header_is_left_out_and_any_other_value_becomes_text() {
        let headers = |json| message(|row| row.headers = Some(json)).unwrap().headers;
        assert_eq!(
            headers(r#"{"a": null, "b": 7, "c": [true]}"#),
            headers(r#"{"b": "7", "c": "[true]"}"#)
        );
        assert_eq!(headers("null"), headers("{}"));
    }

    #[test]
    fn a_time_in_the_past_means_no_delay() {
        for seconds in [-0.5, f64::NEG_INFINITY] {
            assert_eq!(message(|row| row.delay_seconds = Some(seconds)).unwrap().delay_ms, 0);
        }
    }

    #[test]
    fn the_delay_header_is_added_to_deliver_at_and_is_not_published() {
        let sent = |headers, seconds| {
            message(|row| (row.headers, row.delay_seconds) = (Some(headers), seconds))
        };
        let year = r#"{"mp-delay": "366d"}"#;
        let late = sent(year, Some(-2.0)).unwrap();
        assert_eq!(late.delay_ms, 366 * 86_400_000 - 2_000);
        assert!(late.headers.iter().all(|(name, _)| name != DELAY_HEADER));
        assert_eq!(sent(year, None).unwrap().delay_ms, 366 * 86_400_000);
        assert!(sent(year, Some(1.0)).unwrap_err().contains("366 days"));
        let invalid = sent(r#"{"mp-delay": "soon"}"#, None).unwrap_err();
        assert!(invalid.contains(DELAY_HEADER), "{invalid}");
    }

    #[test]
    fn a_row_that_cannot_be_sent_has_a_reason() {
        for (result, expected) in [
            (message(|row| row.topic = "a b"), "topic"),
            (message(|row| row.payload = None), "payload"),
            (message(|row| row.invalid_text = Some("key")), "key is not valid UTF-8"),
            (message(|row| row.headers = Some("[]")), "object"),
            (message(|row| row.headers = Some(r#"{"mp-x": ""}"#)), "mp-x"),
            (message(|row| row.headers = Some(r#"{"mp-unique-key": "u"}"#)), "unique key"),
            (message(|row| row.priority = Some(256)), "priority"),
            (message(|row| row.delay_seconds = Some(f64::INFINITY)), "delay"),
            (message(|row| row.idempotency_key = ""), "mp-idempotency-key"),
        ] {
            let reason = result.unwrap_err();
            assert!(reason.contains(expected), "{reason}");
        }
    }
}
