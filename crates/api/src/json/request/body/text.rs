//! Prepares JSON text for the parser, where parsing alone would change a value or refuse too much.

use std::borrow::Cow;

use serde::de::IgnoredAny;
use serde_json::Deserializer;

/// Turns each value of the field `name` into a string that holds its JSON text, unless it is a string or null. Only the
/// objects at `depth` are searched, where the outermost array or object has depth 1.
///
/// The text stays as it was written. A parsed value would lose the order of its fields and the digits of large numbers.
/// Syntax errors are left to the parser.
#[must_use]
pub fn quote_values<'a>(text: &'a [u8], name: &str, depth: usize) -> Cow<'a, [u8]> {
    quote_values_where(text, name, |level| level == depth)
}

/// Like [`quote_values`], for the objects at every depth that passes a test.
#[must_use]
pub fn quote_values_where<'a>(
    text: &'a [u8],
    name: &str,
    is_searched: impl Fn(usize) -> bool,
) -> Cow<'a, [u8]> {
    quote(text, &[name], is_searched, b"\"n")
}

/// Like [`quote_values`], for several fields, and for strings too.
pub(crate) fn quote_every_value<'a>(text: &'a [u8], names: &[&str], depth: usize) -> Cow<'a, [u8]> {
    quote(text, names, |level| level == depth, b"n")
}

/// Returns whether a text is one JSON value, of any depth.
pub(crate) fn is_json(text: &str) -> bool {
    serde_json::from_str::<IgnoredAny>(text).is_ok()
}

/// Quotes the values of these fields, apart from those that begin with a byte in `except`.
fn quote<'a>(
    text: &'a [u8],
    names: &[&str],
    is_searched: impl Fn(usize) -> bool,
    except: &[u8],
) -> Cow<'a, [u8]> {
    let mut quoted = Vec::new();
    let mut copied = 0;
    let mut at = 0;
    let mut level = 0_usize;
    let mut last_string = &text[..0];
    while let Some(&byte) = text.get(at) {
        at += 1;
        match byte {
            b'[' | b'{' => level += 1,
            b']' | b'}' => level = level.saturating_sub(1),
            b'"' => {
                let Some(length) = value_length(&text[at - 1..]) else {
                    break;
                };
                last_string = &text[at..at + length - 2];
                at += length - 1;
            }
            b':' if is_searched(level)
                && names.iter().any(|name| last_string == name.as_bytes()) =>
            {
                let rest = text[at..].trim_ascii_start();
                if rest.first().is_some_and(|first| except.contains(first)) {
                    continue;
                }
                let value = value_length(rest).map(|length| str::from_utf8(&rest[..length]));
                let Some(Ok(value)) = value else {
                    break;
                };
                quoted.extend_from_slice(&text[copied..at]);
                serde_json::to_writer(&mut quoted, value).expect("writing to memory cannot fail");
                at = text.len() - rest.len() + value.len();
                copied = at;
            }
            _ => {}
        }
    }
    if copied == 0 {
        return Cow::Borrowed(text);
    }
    quoted.extend_from_slice(&text[copied..]);
    Cow::Owned(quoted)
}

/// Returns the length of the value with which `text` starts, or `None` if it is malformed.
fn value_length(text: &[u8]) -> Option<usize> {
    let mut values = Deserializer::from_slice(text).into_iter::<IgnoredAny>();
    values.next()?.ok()?;
    Some(values.byte_offset())
}

/// Replaces broken characters with U+FFFD: bytes that are not UTF-8, and escapes of half a surrogate pair. A program
/// produces them when it cuts a text to a length.
#[must_use]
pub fn replace_broken_characters(text: &[u8]) -> Cow<'_, str> {
    let mut text = String::from_utf8_lossy(text);
    let mut at = 0;
    while let Some(found) = text.as_bytes().iter().skip(at).position(|byte| *byte == b'\\') {
        at += found;
        at += match (escaped_unit(text.as_bytes(), at), escaped_unit(text.as_bytes(), at + 6)) {
            (Some(0xd800..0xdc00), Some(0xdc00..0xe000)) => 12,
            (Some(0xd800..0xe000), _) => {
                text.to_mut().replace_range(at..at + 6, "\\ufffd");
                6
            }
            _ => 2,
        };
    }
    text
}

/// Returns the UTF-16 code unit of the `\u` escape at `at`, if there is one.
pub(super) fn escaped_unit(text: &[u8], at: usize) -> Option<u16> {
    let digits = text.get(at..at + 6)?.strip_prefix(b"\\u")?;
    u16::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_value_keeps_its_exact_text() {
        let object = "{\"z\": 12345678901234567890123, \"payload\": [1.50, \"\\\"é\"]\n}";
        for payload in [object, "[]", "-1.50e3", "true"] {
            let other = r#""key": "payload", "headers": {"payload": 1}"#;
            let text = format!(r#"[{{"payload" : {payload}}}, {{{other}, "payload":{payload} }}]"#);
            let parsed: Value =
                serde_json::from_slice(&quote_values(text.as_bytes(), "payload", 2)).unwrap();
            let second = json!({"key": "payload", "headers": {"payload": 1}, "payload": payload});
            assert_eq!(parsed, json!([{"payload": payload}, second]));
        }
    }

    #[test]
    fn strings_nulls_and_malformed_values_are_left_alone() {
        for value in [r#""{\"payload\": 1}""#, "null", "{1}", "[1", "\"", ""] {
            let text = format!(r#"{{"payload": {value}}}"#);
            assert_eq!(quote_values(text.as_bytes(), "payload", 1), text.as_bytes());
        }
    }

    #[test]
    fn only_broken_characters_are_replaced() {
        let text =
            [br#""\ud83d\ude00 \ud83d \ude00\ud83d\ud83d\ude00 \\ud83d "#, &b"\xc3\""[..]].concat();
        let parsed: String = serde_json::from_str(&replace_broken_characters(&text)).unwrap();
        assert_eq!(parsed, "😀 \u{fffd} \u{fffd}\u{fffd}😀 \\ud83d \u{fffd}");
        assert_eq!(replace_broken_characters("\\é\\".as_bytes()), "\\é\\");
    }
}
