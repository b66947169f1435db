//! The key, headers and payload of a message. Bytes that are not UTF-8 appear in base64, so nothing is lost.

use std::collections::BTreeSet;

use millpond_protocol::MessageView;
use millpond_protocol::message::SEND_ID_HEADER;
use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};

use crate::json::Base64;

/// The size above which a payload may be sent in base64 although it is UTF-8.
const ESCAPED_BYTES_MAX: usize = 64 << 10;

/// Bytes that are not UTF-8 are in the field with `_base64` instead. `key`, `headers` and `payload` are null if the
/// stored message is corrupt.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Content<'a> {
    #[serde(flatten)]
    key: MessageKey<'a>,
    /// A name that ends in `_base64` has a value in base64.
    #[cfg_attr(
        feature = "openapi",
        schemars(with = "Option<std::collections::BTreeMap<String, String>>")
    )]
    headers: Option<HeaderMap<'a>>,
    /// The exact headers, if a name is repeated or itself ends in `_base64`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    header_list: Vec<Header<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    payload: Option<Option<&'a str>>,
    /// Also used for a payload over 64 KiB that is full of control characters.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Base64<'a>"))]
    payload_base64: Option<Base64<'a>>,
}

/// The key of a message.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct MessageKey<'a> {
    /// Null if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<Option<&'a str>>,
    /// Replaces `key` if the key is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Base64<'a>"))]
    key_base64: Option<Base64<'a>>,
}

/// One header, with `value` or `value_base64`.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
struct Header<'a> {
    name: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "String"))]
    value: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Base64<'a>"))]
    value_base64: Option<Base64<'a>>,
}

/// Headers as an object. [`value`](crate::json::value) keeps the last value of a repeated name.
struct HeaderMap<'a>(Vec<(&'a str, &'a [u8])>);

impl<'a> Content<'a> {
    #[must_use]
    pub fn new(key: &'a [u8], mut headers: Vec<(&'a str, &'a [u8])>, payload: &'a [u8]) -> Self {
        // A copy of the message with this header would be taken for a repeat of the original's request.
        headers.retain(|(name, _)| *name != SEND_ID_HEADER);
        let mut names = BTreeSet::new();
        let is_ambiguous =
            |&(name, _): &(&'a str, _)| !names.insert(name) || name.ends_with("_base64");
        let header = |&(name, bytes): &(&'a str, &'a [u8])| {
            let (value, value_base64) = text_or_base64(bytes);
            Header { name, value, value_base64 }
        };
        let header_list = if headers.iter().any(is_ambiguous) {
            headers.iter().map(header).collect()
        } else {
            Vec::new()
        };
        let (payload, payload_base64) = text_or_base64(payload);
        Self {
            key: MessageKey::new(key),
            headers: Some(HeaderMap(headers)),
            header_list,
            payload: payload.map(Some),
            payload_base64,
        }
    }

    /// Returns the content of an encoded message, which may be corrupt.
    #[must_use]
    pub fn decode(message: &'a [u8]) -> Self {
        match MessageView::split(message) {
            Ok((view, _)) => {
                Self::new(view.key(), view.headers().flatten().collect(), view.payload())
            }
            Err(_) => Self {
                key: MessageKey::new(&[]),
                headers: None,
                header_list: Vec::new(),
                payload: Some(None),
                payload_base64: None,
            },
        }
    }

    #[must_use]
    pub const fn is_corrupt(&self) -> bool {
        self.headers.is_none()
    }

    /// Switches a large payload to base64 if it is full of control characters. JSON spends six bytes on each of those,
    /// which the memory that a broker reserves for a response would not cover.
    pub fn limit_escapes(&mut self) {
        if let Some(Some(text)) = self.payload
            && has_many_escapes(text)
        {
            self.payload = None;
            self.payload_base64 = Some(Base64(text.as_bytes()));
        }
    }
}

impl<'a> MessageKey<'a> {
    /// An empty key becomes null, because it means that the message has none.
    #[must_use]
    pub fn new(key: &'a [u8]) -> Self {
        let (text, key_base64) = text_or_base64(key);
        let key = text.map(|text| Some(text).filter(|text| !text.is_empty()));
        Self { key, key_base64 }
    }
}

impl Serialize for HeaderMap<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.0.len()))?;
        for &(name, bytes) in &self.0 {
            match str::from_utf8(bytes) {
                Ok(text) => map.serialize_entry(name, text)?,
                Err(_) => map.serialize_entry(&format!("{name}_base64"), &Base64(bytes))?,
            }
        }
        map.end()
    }
}

/// Returns whether a payload is large and full of control characters.
#[must_use]
pub fn has_many_escapes(text: &str) -> bool {
    let is_escaped = |byte: &u8| *byte < b' ' && !b"\t\r\n".contains(byte);
    text.len() > ESCAPED_BYTES_MAX && text.bytes().filter(is_escaped).count() > text.len() / 16
}

fn text_or_base64(bytes: &[u8]) -> (Option<&str>, Option<Base64<'_>>) {
    match str::from_utf8(bytes) {
        Ok(text) => (Some(text), None),
        Err(_) => (None, Some(Base64(bytes))),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::json::value;

    #[test]
    fn bytes_that_are_not_utf8_are_encoded_in_base64() {
        let text = Content::new(b"", vec![("a", b"1")], b"caf\xc3\xa9");
        let expected = r#"{"headers":{"a":"1"},"key":null,"payload":"café"}"#;
        assert_eq!(value(&text).to_string(), expected);
        let bytes = Content::new(b"\xfd", vec![("a", b"\xfe")], b"\xff\x00");
        let expected =
            r#"{"headers":{"a_base64":"/g=="},"key_base64":"/Q==","payload_base64":"/wA="}"#;
        assert_eq!(value(&bytes).to_string(), expected);
    }

    #[test]
    fn ambiguous_headers_are_also_listed() {
        let sent = value(&Content::new(b"", vec![("a", b"1"), (SEND_ID_HEADER, b"2")], b""));
        assert_eq!(sent["headers"], json!({"a": "1"}));
        let repeated = value(&Content::new(b"", vec![("a", b"1"), ("a", b"2")], b""));
        assert_eq!(repeated["headers"], json!({"a": "2"}));
        let list = json!([{"name": "a", "value": "1"}, {"name": "a", "value": "2"}]);
        assert_eq!(repeated["header_list"], list);
        let suffixed = value(&Content::new(b"", vec![("a_base64", b"\xff")], b""));
        let list = json!([{"name": "a_base64", "value_base64": "/w=="}]);
        assert_eq!(suffixed["header_list"], list);
    }

    #[test]
    fn a_corrupt_message_has_null_fields() {
        let expected = json!({"key": null, "headers": null, "payload": null});
        assert_eq!(value(&Content::decode(b"")), expected);
    }
}
