//! Converts between the attributes of an SQS message and the headers of a Millpond message, and computes their MD5.
//!
//! | attribute | header |
//! |---|---|
//! | of type `String` | `NAME` |
//! | of any other type, or with a name that starts with `mp-` | `sqs:NAME:TYPE` |
//! | the system attribute `AWSTraceHeader` | `sqs:AWSTraceHeader` |
//!
//! Attribute names cannot contain `:`, so the forms do not collide. Native producers can write any header, so reading
//! checks everything again.

use std::collections::BTreeMap;

use axum::http::HeaderMap;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use md5::{Digest, Md5};
use millpond_protocol::message::RESERVED_PREFIX;

use super::error::SqsError;
use super::request::{AttributeValue, MESSAGE_ATTRIBUTES_MAX, MessageAttributes};
use super::text::{as_sqs_text, excerpt, first_invalid, starts_with_any_case};

pub const TRACE_ATTRIBUTE: &str = "AWSTraceHeader";
pub const TRACE_HEADER: &str = "sqs:AWSTraceHeader";
/// The maximum size of an `X-Amzn-Trace-Id` that is kept.
const REQUEST_TRACE_BYTES_MAX: usize = 1_024;
/// The maximum length of an attribute's name, and of its data type.
const NAME_BYTES_MAX: usize = 256;
/// The maximum number of significant digits in a `Number`.
const DIGITS_MAX: usize = 38;

/// A valid message attribute.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Attribute<'a> {
    pub name: &'a str,
    pub data_type: &'a str,
    pub value: Content<'a>,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Content<'a> {
    Text(&'a str),
    Binary(&'a [u8]),
}

impl<'a> Attribute<'a> {
    /// Reads a header as an attribute. Returns `None` if its name is not valid in SQS, or its value is empty.
    pub fn from_header(header: &'a str, value: &'a [u8]) -> Option<Self> {
        let text = as_sqs_text(value);
        let (name, data_type) = match header.strip_prefix("sqs:") {
            Some(rest) => rest.split_once(':')?,
            None => (header, if text.is_some() { "String" } else { "Binary" }),
        };
        let content = match base_type(data_type)? {
            "Binary" => Content::Binary(value),
            _ => Content::Text(text?),
        };
        (name_problem(name).is_none() && !value.is_empty()).then_some(Self {
            name,
            data_type,
            value: content,
        })
    }
}

/// Validates the attributes of a message to send, and returns them as headers.
pub fn to_headers(attributes: MessageAttributes) -> Result<Vec<(String, Bytes)>, SqsError> {
    let count = attributes.0.count;
    if count > MESSAGE_ATTRIBUTES_MAX {
        return Err(SqsError::invalid(format!(
            "Number of message attributes [{count}] exceeds the allowed maximum [{MESSAGE_ATTRIBUTES_MAX}]."
        )));
    }
    // As in any JSON object, the last of two equal names counts.
    let by_name: BTreeMap<_, _> = attributes.0.items.into_iter().collect();
    let headers = by_name.into_iter().map(|(name, value)| {
        if let Some(problem) = name_problem(&name) {
            let name = excerpt(&name);
            return Err(SqsError::invalid(format!(
                "The message attribute name '{name}' is invalid. {problem}"
            )));
        }
        let (data_type, value) = check_value(&name, value)?;
        if data_type == "String" && !starts_with_any_case(&name, RESERVED_PREFIX) {
            Ok((name, value))
        } else {
            Ok((format!("sqs:{name}:{data_type}"), value))
        }
    });
    headers.collect()
}

/// Validates the system attributes of a message to send, and returns the only one that exists.
pub fn trace_header(attributes: MessageAttributes) -> Result<Option<Bytes>, SqsError> {
    let mut trace = None;
    for (name, value) in attributes.0.all("MessageSystemAttributes")? {
        if name != TRACE_ATTRIBUTE || value.data_type.as_deref() != Some("String") {
            return Err(SqsError::invalid(format!(
                "Message system attribute '{}' is invalid. Only {TRACE_ATTRIBUTE} of type String is supported.",
                excerpt(&name)
            )));
        }
        trace = Some(check_value(&name, value)?.1);
    }
    Ok(trace)
}

/// Returns a request's `X-Amzn-Trace-Id`, which is the default of `AWSTraceHeader`. Proxies and tracers add it without
/// the application's knowledge, so an unusable one is ignored.
pub fn request_trace(headers: &HeaderMap) -> Option<&[u8]> {
    let value = headers.get("x-amzn-trace-id")?.as_bytes();
    (value.len() <= REQUEST_TRACE_BYTES_MAX && as_sqs_text(value).is_some()).then_some(value)
}

/// Returns the bytes that attributes add to the size of a message, before they are validated.
pub fn attribute_bytes(attributes: &MessageAttributes) -> usize {
    let length = |text: &Option<String>| text.as_ref().map_or(0, String::len);
    let each = |(name, value): &(String, AttributeValue)| {
        let binary = value.binary_value.as_deref().unwrap_or_default().trim_end_matches('=');
        name.len() + length(&value.data_type) + length(&value.string_value) + binary.len() * 3 / 4
    };
    attributes.0.items.iter().map(each).sum()
}

pub fn md5_of_body(body: &str) -> String {
    hex::encode(Md5::digest(body))
}

/// Returns the MD5 of attributes that are sorted by name, or `None` if there are none.
pub fn md5_of_attributes<'a>(sorted: impl IntoIterator<Item = Attribute<'a>>) -> Option<String> {
    let mut md5 = None;
    for attribute in sorted {
        let md5 = md5.get_or_insert_with(Md5::new);
        let (transport, value): (&[u8], _) = match attribute.value {
            Content::Text(text) => (&[1], text.as_bytes()),
            Content::Binary(bytes) => (&[2], bytes),
        };
        let fields = [
            (&[][..], attribute.name.as_bytes()),
            (&[], attribute.data_type.as_bytes()),
            (transport, value),
        ];
        for (prefix, field) in fields {
            md5.update(prefix);
            md5.update((field.len() as u32).to_be_bytes());
            md5.update(field);
        }
    }
    md5.map(|md5| hex::encode(md5.finalize()))
}

/// Returns the data type and the bytes of a valid attribute value.
fn check_value(name: &str, value: AttributeValue) -> Result<(String, Bytes), SqsError> {
    let data_type = value.data_type.unwrap_or_default();
    let Some(base) = base_type(&data_type) else {
        return Err(SqsError::invalid(format!(
            "The message attribute '{name}' has an invalid message attribute type, the set of supported type prefixes is \
             Binary, Number, and String."
        )));
    };
    let refuse =
        |problem: &str| SqsError::invalid(format!("Message (user) attribute '{name}' {problem}."));
    let content = if base == "Binary" { value.binary_value } else { value.string_value };
    let content = content.filter(|text| !text.is_empty());
    let content = content
        .ok_or_else(|| refuse(&format!("must contain a non-empty value of type '{base}'")))?;
    let bytes = match base {
        "Binary" => STANDARD.decode(content).map_err(|_| refuse("is not valid base64"))?,
        "Number" if !is_number(&content) => {
            return Err(SqsError::invalid(format!(
                "Can't cast the value of message (user) attribute '{name}' to a number."
            )));
        }
        _ if first_invalid(&content).is_some() => {
            return Err(refuse("contains a character that XML does not allow"));
        }
        _ => content.into_bytes(),
    };
    Ok((data_type, bytes.into()))
}

/// Returns a valid data type without its custom label: `Number` for `Number.float`.
fn base_type(data_type: &str) -> Option<&str> {
    let base = data_type.split('.').next()?;
    let is_valid = data_type.len() <= NAME_BYTES_MAX && first_invalid(data_type).is_none();
    (is_valid && matches!(base, "String" | "Number" | "Binary")).then_some(base)
}

fn name_problem(name: &str) -> Option<&'static str> {
    if !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte)) {
        Some(
            "Attribute name can contain A-Z, a-z, 0-9, underscore (_), hyphen (-), and period (.) characters.",
        )
    } else if name.is_empty() || name.len() > NAME_BYTES_MAX {
        Some("Attribute name must be 1 to 256 characters long.")
    } else if name.split('.').any(str::is_empty) {
        Some("Attribute name cannot start or end with a period, or have periods in succession.")
    } else if starts_with_any_case(name, "AWS.") || starts_with_any_case(name, "Amazon.") {
        Some("The prefixes 'AWS.' and 'Amazon.' are reserved.")
    } else {
        None
    }
}

/// Returns whether `text` is a decimal number of at most 38 digits, between 10^-128 and 10^126 in magnitude or zero.
fn is_number(text: &str) -> bool {
    let mantissa = text.split(['e', 'E']).next().unwrap_or_default();
    let digits =
        mantissa.trim_matches(['+', '-', '0', '.']).bytes().filter(u8::is_ascii_digit).count();
    let is_in_range =
        |number: f64| (number == 0.0 && digits == 0) || (1e-128..=1e126).contains(&number.abs());
    digits <= DIGITS_MAX && text.parse().is_ok_and(is_in_range)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn headers(attributes: Value) -> Result<Vec<(String, Bytes)>, SqsError> {
        to_headers(serde_json::from_value(attributes).unwrap())
    }

    #[test]
    fn the_md5_of_attributes_is_that_of_sqs() {
        let attribute = Attribute::from_header("sqs:timestamp:Number", b"1493147359900");
        assert_eq!(md5_of_attributes(attribute).unwrap(), "235c5c510d26fb653d073faed50ae77c");
        assert_eq!(md5_of_attributes(None), None);
    }

    #[test]
    fn attributes_survive_the_trip_through_headers() {
        let headers = headers(json!({
            "MP-own": {"DataType": "String", "StringValue": "a"},
            "blob": {"DataType": "Binary.x:y", "BinaryValue": "AP8="},
            "plain": {"DataType": "String", "StringValue": "b"},
        }))
        .unwrap();
        let names: Vec<_> = headers.iter().map(|header| header.0.as_str()).collect();
        assert_eq!(names, ["sqs:MP-own:String", "sqs:blob:Binary.x:y", "plain"]);
        let read = headers.iter().filter_map(|(name, value)| Attribute::from_header(name, value));
        let read: Vec<_> = read.map(|found| (found.name, found.data_type, found.value)).collect();
        let expected = [
            ("MP-own", "String", Content::Text("a")),
            ("blob", "Binary.x:y", Content::Binary(&[0, 255])),
            ("plain", "String", Content::Text("b")),
        ];
        assert_eq!(read, expected);
    }

    #[test]
    fn native_headers_become_binary_or_are_left_out() {
        assert_eq!(Attribute::from_header("raw", b"\0").unwrap().data_type, "Binary");
        let cases: [(&str, &[u8]); 5] = [
            ("a b", b"x"),
            ("empty", b""),
            ("sqs:n:Number", b"\xff"),
            ("sqs:n:Other", b"x"),
            (TRACE_HEADER, b"x"),
        ];
        for (name, value) in cases {
            assert_eq!(Attribute::from_header(name, value), None, "{name}");
        }
    }

    #[test]
    fn invalid_names_and_values_are_refused() {
        for name in ["", ".a", "a.", "a..b", "aws.a", "Amazon.a", "a:b", &"a".repeat(257)] {
            assert!(
                headers(json!({name: {"DataType": "String", "StringValue": "x"}})).is_err(),
                "{name}"
            );
        }
        let values =
            [("String", ""), ("String", "\0"), ("Stringy", "x"), ("Binary", "x"), ("Number", "x")];
        for (data_type, value) in values {
            assert!(
                headers(json!({"a": {"DataType": data_type, "StringValue": value}})).is_err(),
                "{data_type}"
            );
        }
    }

    #[test]
    fn a_number_has_at_most_38_digits_and_a_bounded_exponent() {
        for text in [
            "0",
            "-0.0",
            "+1.5e10",
            "1e126",
            "007",
            &"9".repeat(38),
            &format!("1{}", "0".repeat(50)),
        ] {
            assert!(is_number(text), "{text}");
        }
        for text in ["NaN", "inf", "1e127", "1e-999", "0x1", " 1", &"9".repeat(39)] {
            assert!(!is_number(text), "{text}");
        }
    }
}
