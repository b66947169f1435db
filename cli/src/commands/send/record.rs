//! Converts a JSON object to a message. This is the inverse of [`millpond_api::json::Content`].
//!
//! The command line's key, headers, delay and TTL are defaults, which an object's own fields override.

use base64::Engine;
use base64::engine::DecodePaddingMode;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig};
use bytes::Bytes;
use millpond_api::written::{exact_text, field_number};
use millpond_client::Message;
use millpond_protocol::limits::{DELAY_MS_MAX, PRIORITY_MAX};
use millpond_protocol::message::{RESERVED_PREFIX, is_broker_header};
use serde_json::{Map, Value};

use super::coalesce::CoalesceArgs;
use super::due::TTL_RANGE;
use super::item::{Entry, ExportedFrom};
use crate::failure::{Failure, InputError};
use crate::values::{duration, text};

type Object = Map<String, Value>;
type Header = (String, Bytes);

/// Converts the objects of one input, and gives its warning once.
pub struct Records<'a> {
    template: &'a Message,
    warned_of_reserved: bool,
}

impl<'a> Records<'a> {
    pub fn new(template: &'a Message) -> Self {
        Self { template, warned_of_reserved: false }
    }

    /// Converts the object that starts on `line`, and checks the message against the limits.
    pub fn convert(
        &mut self,
        mut object: Object,
        line: u64,
        mut warn: impl FnMut(String),
    ) -> Result<Entry, Failure> {
        let mut entry = Entry::new(self.template, take_payload(&mut object)?, Some(line));
        let message = &mut entry.message;
        if let Some(key) = take_bytes(&mut object, "key")? {
            message.key = key.into();
        }
        if let Some(delay_ms) = take_ms(&mut object, "delay")? {
            message.delay_ms = delay_ms;
            entry.has_own_delay = true;
        }
        let own_ttl_ms = take_ms(&mut object, "ttl")?;
        if own_ttl_ms == Some(0) {
            return Err(wrong_type("ttl", TTL_RANGE).into());
        }
        message.ttl_ms = own_ttl_ms.unwrap_or(message.ttl_ms);
        entry.coalesce = Some(Box::new(take_coalescing(&mut object)?));
        entry.sequence = take_sequence(&mut object)?;
        entry.exported = exported_from(&object).map(Box::new);

        let mut headers = take_headers(&mut object)?;
        let count = headers.len();
        headers.retain(|(name, _)| !is_broker_header(name));
        let had_broker_headers = headers.len() < count;
        if had_broker_headers && !std::mem::replace(&mut self.warned_of_reserved, true) {
            warn(format!(
                "line {line}: headers that start with {RESERVED_PREFIX:?} belong to the broker and are not sent"
            ));
        }
        let is_overridden = |name: &str| headers.iter().any(|(own, _)| own == name);
        message.headers.retain(|(name, _)| !is_overridden(name));
        message.headers.append(&mut headers);
        // A key among the headers comes from an export. It would make the copy a repeat of its original, or of another
        // stored message that had the same key at another time.
        *message = std::mem::take(message).without_idempotency_key().without_coalesce_key();
        *message = with_options(std::mem::take(message), &mut object)?;

        refuse_unknown(&object)?;

        message.check()?;
        let delay_ms = message.delay_ms;
        let ttl_ms = message.ttl_ms;
        if ttl_ms > 0 && ttl_ms <= delay_ms {
            return Err(InputError::ExpiresFirst { delay_ms, ttl_ms }.into());
        }
        Ok(entry)
    }
}

/// Refuses the fields that are left in `object`, unless they are null or come from an export.
fn refuse_unknown(object: &Object) -> Result<(), InputError> {
    let is_listed = object.contains_key("offset") || object.contains_key("published_at");
    let is_exported =
        |name: &str| EXPORT_FIELDS.contains(&name) || (is_listed && LISTING_FIELDS.contains(&name));
    let unknown = object.iter().filter(|(name, value)| !value.is_null() && !is_exported(name));
    let quoted =
        unknown.map(|(name, _)| format!("{:?}", text::short(name.as_bytes(), NAME_CHARS_MAX)));
    let names: Vec<_> = quoted.take(UNKNOWN_NAMED_MAX).collect();
    if names.is_empty() { Ok(()) } else { Err(InputError::UnknownFields(names.join(" or "))) }
}

/// Applies the fields `priority`, `max_attempts`, `backoff_initial`, `idempotency_key` and `unique`.
fn with_options(mut message: Message, object: &mut Object) -> Result<Message, InputError> {
    if let Some(value) = take(object, "priority") {
        let priority = field_number(&value).filter(|priority| *priority <= PRIORITY_MAX.into());
        let priority =
            priority.ok_or_else(|| wrong_type("priority", "a whole number from 0 to 9"))?;
        message = message.with_priority(priority as u8);
    }
    if let Some(value) = take(object, "max_attempts") {
        let count = field_number(&value).and_then(|count| u16::try_from(count).ok());
        let wrong = || wrong_type("max_attempts", "a whole number from 1 to 65535");
        message.max_attempts = count.filter(|count| *count > 0).ok_or_else(wrong)?;
    }
    match take_ms(object, "backoff_initial")? {
        Some(ms @ 1..=DELAY_MS_MAX) => message.backoff_initial_ms = ms as u32,
        Some(_) => return Err(wrong_type("backoff_initial", "from 1ms to 30d")),
        None => {}
    }
    let is_unique = take(object, "unique").map_or(Some(false), |value| value.as_bool());
    let is_unique = is_unique.ok_or_else(|| wrong_type("unique", "true or false"))?;
    match take_bytes(object, "idempotency_key")? {
        Some(key) => Ok(with_key(message, &key, is_unique)),
        None if is_unique => {
            Err(wrong_type("idempotency_key", "a string, because \"unique\" is set"))
        }
        None => Ok(message),
    }
}

fn take_coalescing(object: &mut Object) -> Result<CoalesceArgs, InputError> {
    let key = take(object, "coalesce_key").map(exact_text);
    let key = key.map(|text| text.ok_or_else(|| wrong_type("coalesce_key", "a string")));
    Ok(CoalesceArgs {
        coalesce_key: key.transpose()?,
        debounce: take_ms(object, "debounce")?,
        debounce_max: take_ms(object, "debounce_max")?,
    })
}

pub fn with_key(message: Message, key: &[u8], is_unique: bool) -> Message {
    if is_unique { message.with_unique_key(key) } else { message.with_idempotency_key(key) }
}

fn exported_from(object: &Object) -> Option<ExportedFrom> {
    Some(ExportedFrom {
        topic: object.get("source_topic")?.as_str()?.to_owned(),
        subscription: object.get("subscription")?.as_str()?.to_owned(),
        offset: field_number(object.get("offset")?)?,
        id: object.get("id").and_then(Value::as_str).map(str::to_owned),
        source_offset: object.get("source_offset").and_then(field_number),
        dead_at: object.get("dead_at").and_then(exported_time),
    })
}

/// Reads a time as an export prints it, or as the milliseconds since 1970 that pandas turns it into.
fn exported_time(value: &Value) -> Option<jiff::Timestamp> {
    match value {
        Value::String(text) => text.parse().ok(),
        number => jiff::Timestamp::from_millisecond(number.as_i64()?).ok(),
    }
}

fn take_payload(object: &mut Object) -> Result<Vec<u8>, InputError> {
    let if_missing = match object.get("payload") {
        None | Some(Value::String(_)) => InputError::NoPayload,
        Some(Value::Null) => InputError::NullPayload,
        Some(_) => return Err(InputError::PayloadType),
    };
    take_bytes(object, "payload")?.ok_or(if_missing)
}

/// Removes a field. A null counts as missing.
fn take(object: &mut Object, name: &str) -> Option<Value> {
    object.remove(name).filter(|value| !value.is_null())
}

/// Removes `name` or `name_base64`, and returns its bytes.
fn take_bytes(object: &mut Object, name: &str) -> Result<Option<Vec<u8>>, InputError> {
    let encoded_name = format!("{name}_base64");
    match (take(object, name), take(object, &encoded_name)) {
        (None, None) => Ok(None),
        (Some(value), None) => scalar_bytes(name, value).map(Some),
        (None, Some(value)) => decode_base64(&encoded_name, &value).map(Some),
        (Some(_), Some(_)) => Err(InputError::BothFields(name.to_owned(), encoded_name)),
    }
}

fn scalar_bytes(field: &str, value: Value) -> Result<Vec<u8>, InputError> {
    exact_text(value).map(String::into_bytes).ok_or_else(|| wrong_type(field, "a string"))
}

/// Accepts missing padding, and the line breaks that the `base64` tool inserts.
fn decode_base64(field: &str, value: &Value) -> Result<Vec<u8>, InputError> {
    const ENGINE: GeneralPurpose = GeneralPurpose::new(
        &base64::alphabet::STANDARD,
        GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
    );
    let text = value.as_str().ok_or_else(|| wrong_type(field, "a string"))?;
    let text: String = text.lines().collect();
    ENGINE.decode(text).map_err(|error| InputError::Base64 { field: field.to_owned(), error })
}

/// Removes `field`, a duration with a unit, or `field_ms`, a number of milliseconds.
fn take_ms(object: &mut Object, field: &'static str) -> Result<Option<u64>, InputError> {
    let ms_field = format!("{field}_ms");
    let parsed = match (take(object, field), take(object, &ms_field)) {
        (None, None) => return Ok(None),
        (Some(Value::String(text)), None) => duration::parse_ms(&text),
        // Any number but zero gets the error that asks for a unit.
        (Some(Value::Number(number)), None) => duration::parse_ms(&number.to_string()),
        (Some(_), None) => return Err(wrong_type(field, "a duration such as \"10s\"")),
        (None, Some(ms)) => {
            let wrong = || wrong_type(&ms_field, "a whole number of milliseconds");
            return field_number(&ms).map(Some).ok_or_else(wrong);
        }
        (Some(_), Some(_)) => return Err(InputError::BothFields(field.to_owned(), ms_field)),
    };
    parsed.map(Some).map_err(|error| InputError::Duration { field, error })
}

fn take_sequence(object: &mut Object) -> Result<Option<u64>, InputError> {
    let Some(value) = take(object, "sequence") else {
        return Ok(None);
    };
    match field_number(&value) {
        None | Some(0) => Err(wrong_type("sequence", "a whole number of at least 1")),
        sequence => Ok(sequence),
    }
}

fn take_headers(object: &mut Object) -> Result<Vec<Header>, InputError> {
    match (take(object, "header_list"), take(object, "headers")) {
        (Some(list), _) => listed_headers(list),
        (None, Some(Value::Object(headers))) => headers
            .into_iter()
            .filter(|(_, value)| !value.is_null())
            .map(|(name, value)| header(name, value))
            .collect(),
        (None, Some(_)) => Err(wrong_type("headers", "an object such as {\"name\": \"value\"}")),
        (None, None) => Ok(Vec::new()),
    }
}

fn header(name: String, value: Value) -> Result<Header, InputError> {
    let field = format!("headers.{name}");
    Ok(match name.strip_suffix("_base64") {
        Some(name) => (name.to_owned(), decode_base64(&field, &value)?.into()),
        None => (name, scalar_bytes(&field, value)?.into()),
    })
}

fn listed_headers(list: Value) -> Result<Vec<Header>, InputError> {
    let wrong = || wrong_type("header_list", "an array of objects with \"name\" and \"value\"");
    let Value::Array(list) = list else {
        return Err(wrong());
    };
    let convert = |item| {
        let Value::Object(mut item) = item else {
            return Err(wrong());
        };
        match (item.remove("name"), take_bytes(&mut item, "value")?) {
            (Some(Value::String(name)), Some(value)) => Ok((name, value.into())),
            _ => Err(wrong()),
        }
    };
    list.into_iter().map(convert).collect()
}

fn wrong_type(field: &str, expected: &'static str) -> InputError {
    let field = field.to_owned();
    InputError::FieldType { field, expected }
}

/// The number of unknown fields that an error names, and the length to which their names are cut.
const UNKNOWN_NAMED_MAX: usize = 10;
const NAME_CHARS_MAX: usize = 100;

/// Further fields of the listings that show messages. They are ignored only in an object with `offset` or
/// `published_at`. In any other, their author may expect them to have an effect.
#[rustfmt::skip]
const LISTING_FIELDS: &[&str] = &[
    "code", "damaged", "dead_letter", "dead_reason", "due", "duration_ms", "earlier", "failures", "finished_as",
    "finished_at", "finished_by", "id", "last_attempt", "misfit_wait_ms", "more_subscriptions", "no_history", "outcome",
    "part_of", "parts", "progress", "reasons", "receipt", "replaced_by", "result", "result_error", "saved", "stacks",
    "state", "subscriptions", "suspect", "task", "topic",
];

/// Fields that `receive`, `peek` and `dead-letters` print about a message's history. They are ignored silently.
const EXPORT_FIELDS: &[&str] = &[
    "attempt",
    "attempts",
    "consumer",
    "dead_at",
    "deliveries",
    "error",
    "error_code",
    "first_attempt_at",
    "history",
    "offset",
    "outage_failures",
    "published_at",
    "reason",
    "redrives",
    "releases",
    "source_offset",
    "source_topic",
    "subscription",
];

#[cfg(test)]
mod tests {
    use millpond_api::json;
    use serde_json::json;

    use super::*;

    fn convert(template: &Message, value: Value) -> Result<(Entry, Vec<String>), Failure> {
        let mut warnings = Vec::new();
        let object = serde_json::from_value(value).unwrap();
        let entry = Records::new(template).convert(object, 1, |text| warnings.push(text))?;
        Ok((entry, warnings))
    }

    fn headers(pairs: &[(&str, &[u8])]) -> Vec<Header> {
        let own = |(name, value): &(&str, &[u8])| ((*name).to_owned(), value.to_vec().into());
        pairs.iter().map(own).collect()
    }

    #[test]
    fn exported_headers_come_back_unchanged() {
        for pairs in [
            &[("a", &b"text"[..]), ("b", b"\xff\0")][..],
            &[("twice", b"1"), ("twice", b"\xff")],
            &[("signature_base64", b"/wA=")],
        ] {
            let object = json::value(&json::Content::new(b"\xfd", pairs.to_vec(), b"\xfe"));
            let (entry, warnings) = convert(&Message::default(), object).unwrap();
            assert_eq!(entry.message.payload, &b"\xfe"[..]);
            assert_eq!(entry.message.key, &b"\xfd"[..]);
            assert_eq!(entry.message.headers, headers(pairs));
            assert!(warnings.is_empty(), "{warnings:?}");
        }
    }

    #[test]
    fn an_exported_message_keeps_its_priority_and_loses_its_idempotency_key() {
        let value = json!({"payload": "", "headers": {"mp-priority": "9", "mp-unique-key": "k"}});
        let (entry, _) = convert(&Message::default(), value).unwrap();
        assert_eq!(entry.message.headers, headers(&[("mp-priority", b"9")]));
    }

    #[test]
    fn fields_override_the_command_line() {
        let template = Message {
            key: "default".into(),
            headers: headers(&[("a", b"flag"), ("b", b"flag")]),
            delay_ms: 5,
            ttl_ms: 9_000,
            ..Message::default()
        };
        let value = json!({"payload": "", "key": null, "headers": {"b": 7}, "delay": "2 s", "sequence": 4.0});
        let (Entry { message, sequence, .. }, _) = convert(&template, value).unwrap();
        assert_eq!(message.key, "default");
        assert_eq!(message.headers, headers(&[("a", b"flag"), ("b", b"7")]));
        assert_eq!((message.delay_ms, message.ttl_ms, sequence), (2_000, 9_000, Some(4)));
    }

    #[test]
    fn whole_numbers_may_be_written_as_data_tools_write_them() {
        let value = json!({"payload": "", "priority": 5.0, "max_attempts": "3", "backoff_initial_ms": 20.0});
        let message = convert(&Message::default(), value).unwrap().0.message;
        assert_eq!(message.headers, headers(&[("mp-priority", b"5")]));
        assert_eq!((message.max_attempts, message.backoff_initial_ms), (3, 20));
    }

    #[test]
    fn the_brokers_headers_are_dropped_with_a_warning() {
        let value = json!({"payload": "a", "headers": {"MP-dead-reason": "x"}, "empty": null});
        let (entry, warnings) = convert(&Message::default(), value).unwrap();
        assert!(entry.message.headers.is_empty());
        assert!(warnings[0].contains("belong to the broker"), "{warnings:?}");
    }

    #[test]
    fn errors_name_the_field_and_the_cause() {
        for (value, expected) in [
            (json!({"payload": null, "damaged": true}), "corrupt message"),
            (
                json!({"payload": "a", "max_attempts": 65_536}),
                "\"max_attempts\" must be a whole number from 1 to 65535",
            ),
            (json!({"payload": "a", "payload_base64": "YQ=="}), "has both"),
            (json!({"payload_base64": "a!"}), "\"payload_base64\" is not valid base64"),
            (json!({"payload": "a", "headers": {"h": []}}), "\"headers.h\" must be a string"),
            (json!({"payload": "a", "delay": 90}), "\"delay\" is not valid: 90 has no unit"),
            (
                json!({"payload": "a", "delay": "1m", "ttl_ms": "60000"}),
                "ttl (1m) must be longer than its delay (1m)",
            ),
            (json!({"payload": "a", "ttl_ms": 0}), "\"ttl\" must be at least 1ms"),
            (
                json!({"payload": "a", "dealy": "1h", "task": "t"}),
                "no field \"dealy\" or \"task\";",
            ),
            (json!({"payload": "a", "offset": 1, "task": "t", "kye": 1}), "no field \"kye\";"),
            (json!({"payload": "a", "sequence": 0}), "\"sequence\" must be"),
            (json!({"payload": "a", "key": "k".repeat(2_000)}), "the key is 2000 bytes long"),
        ] {
            let error = convert(&Message::default(), value).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
