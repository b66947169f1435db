//! Reads typed values from a JSON object or a query string. Every error names the field.
//!
//! A null counts as a missing field, except where it removes a limit or `manage/conditions.rs` refuses it. A field that
//! no one has taken is an error, so that a misspelled one cannot fall back to its default.

use std::fmt::Display;
use std::ops::RangeInclusive;

use base64::Engine;
use base64::engine::DecodePaddingMode;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig};
use bytes::Bytes;
use millpond_parse::duration;
use millpond_protocol::{ErrorCode, WireError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::body::unread::{Unread, UnreadFields};
use crate::grammar::read::{self, together_with};
use crate::settings::{Change, Settings};
use crate::written::field_number;

/// The maximum number of characters of a client's text that an error repeats.
const QUOTED_CHARS_MAX: usize = 200;
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// Where fields come from.
#[derive(Copy, Clone, PartialEq, Eq)]
pub enum Source {
    Body,
    /// The element of the body's array with this index.
    Item(usize),
    /// The URL, in which numbers and flags are text.
    Url,
}

/// A way to read one field.
pub trait Kind {
    type Value;

    fn read(&self, fields: &mut Fields, name: &str) -> Result<Self::Value, WireError>;

    /// Returns the end of the sentence that refuses a request without this field.
    fn missing(&self) -> String {
        "is missing".to_owned()
    }
}

/// The fields that have not been taken yet.
pub struct Fields {
    values: UnreadFields,
    source: Source,
}

impl Fields {
    pub fn new(values: Map<String, Value>, source: Source) -> Self {
        let values = values.into();
        Self { values, source }
    }

    pub fn of(value: Value, source: Source) -> Result<Self, WireError> {
        Self::of_unread(Unread::Tree(value), source)
    }

    pub fn of_unread(value: Unread, source: Source) -> Result<Self, WireError> {
        match (value.into_fields(), source) {
            (Some(values), _) => Ok(Self { values, source }),
            (_, Source::Item(index)) => {
                Err(malformed(format!("item {index} must be a JSON object")))
            }
            _ => Err(malformed("the body must be a JSON object")),
        }
    }

    /// Returns whether a field is given, even as null.
    #[must_use]
    pub fn has(&self, name: &str) -> bool {
        self.values.names().any(|it| it == name.as_bytes())
    }

    /// Returns whether a field is this string.
    #[must_use]
    pub fn is(&self, name: &str, text: &str) -> bool {
        self.values.is_text(name, |it| it == text)
    }

    pub(super) fn is_null(&self, name: &str) -> bool {
        self.values.get(name).is_some_and(|value| value.is_null())
    }

    pub(super) fn is_text(&self, name: &str) -> bool {
        self.values.is_text(name, |_| true)
    }

    /// Returns the length of a field that is an array.
    #[must_use]
    pub fn item_count(&self, name: &str) -> Option<usize> {
        self.values.item_count(name)
    }

    pub fn take(&mut self, name: &str) -> Option<Value> {
        self.take_unread(name).map(Unread::into_value)
    }

    /// Drops a field whose value is known.
    pub fn skip(&mut self, name: &str) {
        self.values.remove(name);
    }

    pub(super) fn take_unread(&mut self, name: &str) -> Option<Unread> {
        self.values.remove(name).filter(|value| !value.is_null())
    }

    /// Takes a field by a rule of the grammar, whose error continues the sentence that refuses it.
    pub(super) fn read<T>(
        &mut self,
        name: &str,
        rule: impl FnOnce(Value) -> Result<T, String>,
    ) -> Result<Option<T>, WireError> {
        self.read_unread(name, |value| rule(value.into_value()))
    }

    /// Like [`Self::read`], for a rule that needs no copy of the value.
    pub(super) fn read_unread<T>(
        &mut self,
        name: &str,
        rule: impl FnOnce(Unread) -> Result<T, String>,
    ) -> Result<Option<T>, WireError> {
        let value = self.take_unread(name).map(rule).transpose();
        value.map_err(|problem| self.invalid(name, problem))
    }

    /// Takes the spelling of a field that has a unit, or returns the `number` that its `other` spelling gave.
    pub(super) fn read_or<T: Copy>(
        &mut self,
        name: &str,
        other: &str,
        number: Option<T>,
        rule: impl FnOnce(Value) -> Result<T, String>,
    ) -> Result<Option<T>, WireError> {
        let alone = |value| number.map_or_else(|| rule(value), |_| Err(together_with(other)));
        Ok(self.read(name, alone)?.or(number))
    }

    /// Replaces a field's value with its usual spelling, if `usual` knows one.
    pub(super) fn respell(&mut self, name: &str, usual: impl FnOnce(&Value) -> Option<Value>) {
        let differing = |value: &Value| usual(value).filter(|respelled| respelled != value);
        if let Some(respelled) = self.values.get(name).and_then(|value| differing(&value)) {
            self.values.replace(name, respelled);
        }
    }

    /// Takes the fields that are settings.
    pub fn change<S: Settings>(&mut self) -> Result<Change<S>, WireError> {
        Change::from_body(self.values.as_map()).map_err(|error| malformed(error.to_string()))
    }

    pub fn text(&mut self, name: &str) -> Result<Option<String>, WireError> {
        self.read(name, read::text)
    }

    /// Like [`Self::text`], without a copy.
    pub(super) fn text_bytes(&mut self, name: &str) -> Result<Option<Bytes>, WireError> {
        let refuse = |other| read::text(other).map(Bytes::from);
        self.read_unread(name, |value| value.into_bytes().or_else(refuse))
    }

    /// Takes the text `name`, or the base64 `name_base64`.
    pub fn bytes(&mut self, name: &str) -> Result<Option<Bytes>, WireError> {
        if !self.values.names().any(|it| it.ends_with(b"_base64")) {
            return self.text_bytes(name);
        }
        let encoded_name = format!("{name}_base64");
        match (self.text_bytes(name)?, self.text(&encoded_name)?) {
            (Some(_), Some(_)) => Err(self.invalid(name, together_with(&encoded_name))),
            (text, None) => Ok(text),
            (None, Some(encoded)) => self.decode_base64(&encoded_name, &encoded).map(Some),
        }
    }

    /// Accepts missing padding, and the line breaks that the `base64` tool inserts.
    pub fn decode_base64(&self, name: &str, text: &str) -> Result<Bytes, WireError> {
        let decoded = if text.contains('\n') {
            BASE64.decode(text.lines().collect::<String>())
        } else {
            BASE64.decode(text)
        };
        let invalid = |error| self.invalid(name, format!("is not valid base64: {error}"));
        decoded.map(Bytes::from).map_err(invalid)
    }

    pub fn flag(&mut self, name: &str) -> Result<bool, WireError> {
        if self.source == Source::Url {
            let parse = |text: &str| text.to_ascii_lowercase().parse().ok().map(Value::Bool);
            self.respell(name, |value| value.as_str().and_then(parse));
        }
        Ok(self.read(name, |value| read::flag(&value))? == Some(true))
    }

    pub fn number(
        &mut self,
        name: &str,
        range: RangeInclusive<u64>,
    ) -> Result<Option<u64>, WireError> {
        if self.source == Source::Url {
            self.respell(name, |value| field_number(value).map(Value::from));
        }
        self.read(name, |value| read::number(&value, range))
    }

    /// Takes a number from `min` to `max`.
    pub fn count(&mut self, name: &str, min: u32, max: u32) -> Result<Option<u32>, WireError> {
        let number = self.number(name, min.into()..=max.into())?;
        Ok(number.map(|number| number as u32))
    }

    /// Takes `name`, a duration with a unit, or `name_ms`, a number of milliseconds.
    pub fn ms(&mut self, name: &str, max_ms: u64) -> Result<Option<u64>, WireError> {
        // A message has five durations, and usually gives none. This is cheaper than building their names.
        if !self.values.names().any(|it| it.starts_with(name.as_bytes())) {
            return Ok(None);
        }
        let ms_name = [name, "_ms"].concat();
        let ms = self.number(&ms_name, 0..=max_ms)?;
        self.read_or(name, &ms_name, ms, |value| {
            let ms = read::duration(&value, Some(&ms_name))?;
            (ms <= max_ms).then_some(ms).ok_or_else(|| {
                let [found, limit] = [ms, max_ms].map(duration::format_exact);
                format!("is {found}, but the limit is {limit}")
            })
        })
    }

    /// Takes a value in the form in which responses show it, such as the name of a variant.
    pub fn decode<T: Serialize + DeserializeOwned>(
        &mut self,
        name: &str,
    ) -> Result<Option<T>, WireError> {
        self.read(name, |value| read::as_reported(&value))
    }

    /// Fails if a field has not been taken.
    pub fn finish(self) -> Result<(), WireError> {
        match self.values.names().min().map(String::from_utf8_lossy) {
            Some(name) => Err(self.invalid(&name, "is not known here; see /v1/openapi.json")),
            None => Ok(()),
        }
    }

    /// Returns the refusal of a field. `problem` continues the sentence.
    pub fn invalid(&self, name: &str, problem: impl Display) -> WireError {
        let name = shortened(name);
        let problem = shortened(&problem.to_string());
        malformed(match self.source {
            Source::Body => format!("the field {name:?} {problem}"),
            Source::Item(index) => format!("the field {name:?} of item {index} {problem}"),
            Source::Url => format!("the parameter {name:?} {problem}"),
        })
    }
}

fn malformed(text: impl Into<String>) -> WireError {
    WireError::new(ErrorCode::Malformed, text)
}

fn shortened(text: &str) -> String {
    match text.char_indices().nth(QUOTED_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn fields(value: Value) -> Fields {
        Fields::of(value, Source::Item(3)).unwrap()
    }

    #[test]
    fn a_duration_has_a_unit_or_is_named_in_milliseconds() {
        let wait = |value| fields(value).ms("wait", 60_000).map_err(|error| error.message);
        assert_eq!(wait(json!({"wait": "1.5s"})), Ok(Some(1_500)));
        assert_eq!(wait(json!({"wait_ms": 20.0})), Ok(Some(20)));
        assert_eq!(wait(json!({"wait": 0})), Ok(Some(0)));
        assert_eq!(wait(json!({"wait": null})), Ok(None));
        for (value, expected) in [
            (json!({"wait": 20}), "\"wait\" of item 3 must be a duration"),
            (json!({"wait": "20"}), "20 has no unit"),
            (json!({"wait": "2m"}), "is 2m, but the limit is 1m"),
            (json!({"wait_ms": -1}), "from 0 to 60000"),
            (json!({"wait": "1s", "wait_ms": 1}), "together with"),
        ] {
            let message = wait(value).unwrap_err();
            assert!(message.contains(expected), "{message}");
        }
    }

    #[test]
    fn a_choice_is_spelled_as_in_a_setting() {
        use millpond_protocol::call::EditAction;

        use crate::json::request::kinds::word;
        let action = |text| word::<EditAction>().read(&mut fields(json!({"do": text})), "do");
        for text in ["run_now", "run-now", " Run-Now "] {
            assert_eq!(action(text).unwrap(), Some(EditAction::RunNow), "{text}");
        }
        let message = action("run now").unwrap_err().message;
        assert!(message.contains("must be one of "), "{message}");
    }

    #[test]
    fn an_unknown_field_is_named_within_a_limit() {
        let name = "é".repeat(100_000);
        let message = fields(json!({name: 1})).finish().unwrap_err().message;
        assert!(message.contains("é…\" of item 3 is not known"), "{message}");
        assert!(message.len() < 1_000);
    }

    #[test]
    fn a_message_may_be_written_as_data_tools_write_it() {
        use crate::json::request::{NewMessage, Request};
        let read = |value| NewMessage::read_all(fields(value));
        let message = read(json!({
            "payload": "x", "key": 42, "idempotency_key": 7, "priority": "9", "delay_ms": "20",
            "header_list": [{"name": "paid", "value": true}],
        }));
        let NewMessage { options, headers, .. } = message.unwrap();
        assert_eq!((options.key, options.idempotency_key), (Some("42".into()), Some("7".into())));
        assert_eq!((options.priority, options.delay_ms), (Some(9), Some(20)));
        assert_eq!(headers, Some(vec![("paid".into(), "true".into())]));
        assert!(read(json!({"payload": "x", "key": 1.5})).is_err());
    }
}
