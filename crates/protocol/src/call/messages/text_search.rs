//! Looks for a text in the bytes of a message or an error, in any letter case.

use crate::content::coalesce::COALESCE_KEY_HEADER;
use crate::content::message::RESERVED_PREFIX;
use crate::content::message::headers::{IDEMPOTENCY_KEY_HEADER, UNIQUE_KEY_HEADER};

use crate::call::tasks::schedule::SCHEDULE_HEADER;

/// The length from which a text does not occur in a random ID by chance.
const UNMISTAKABLE_BYTES_MIN: usize = 16;
/// The hex digits and hyphens in a row that mark a value as random. A UUID has 32 or 36.
const RANDOM_RUN_MIN: usize = 32;

/// Returns whether a header has the text. Libraries and the broker add IDs, timestamps and names that their user never
/// sees, so only a long text is looked for in those.
pub(super) fn header_contains(name: &str, value: &[u8], lowercase: &str) -> bool {
    let is_added = name.starts_with(RESERVED_PREFIX)
        || ["sqs:AWSTraceHeader", "sqs:MessageDeduplicationId"].contains(&name)
        || ["traceparent", "tracestate"].contains(&name);
    if !is_added || lowercase.len() >= UNMISTAKABLE_BYTES_MIN || name == lowercase {
        return contains_escaped(name.as_bytes(), lowercase) || contains_escaped(value, lowercase);
    }
    let is_chosen = match name {
        UNIQUE_KEY_HEADER | COALESCE_KEY_HEADER | SCHEDULE_HEADER => true,
        IDEMPOTENCY_KEY_HEADER | "sqs:MessageDeduplicationId" => {
            let mut runs = value.split(|byte| !byte.is_ascii_hexdigit() && *byte != b'-');
            runs.all(|run| run.len() < RANDOM_RUN_MIN)
        }
        _ => false,
    };
    is_chosen && contains_escaped(value, lowercase)
}

/// Returns whether `bytes` contain the text as it is written.
pub(super) fn contains(bytes: &[u8], lowercase: &str) -> bool {
    let text = String::from_utf8_lossy(bytes);
    text.to_lowercase().contains(lowercase)
}

/// Like [`contains`], but also finds the text if JSON has escaped some of its characters. Encoders differ in which they
/// escape, such as `ü`, `&` or `/`, so a reader cannot know how a value is written.
pub(super) fn contains_escaped(bytes: &[u8], lowercase: &str) -> bool {
    contains(bytes, lowercase) || (bytes.contains(&b'\\') && contains(&unescaped(bytes), lowercase))
}

/// Like [`contains_escaped`], but also finds the text in a JSON object or array that was sent with other spacing.
/// Encoders differ in that too, and the console indents what it shows.
pub(super) fn payload_contains(payload: &[u8], lowercase: &str) -> bool {
    let is_json = matches!(payload.trim_ascii_start().first(), Some(b'{' | b'['));
    let spans_tokens = lowercase.contains(['{', '}', '[', ']', ',', ':']);
    let has = |spacing, text: &str| contains_escaped(&respaced(payload, spacing), text);
    contains_escaped(payload, lowercase)
        || (is_json
            && spans_tokens
            && (has(Spacing::Compact, lowercase)
                || has(Spacing::Inline, lowercase)
                || has(Spacing::Indented, &on_one_line(lowercase))))
}

/// The usual ways to write JSON.
#[derive(Copy, Clone, PartialEq)]
enum Spacing {
    /// `{"a":1,"b":2}`
    Compact,
    /// `{"a": 1, "b": 2}`
    Inline,
    /// `{ "a": 1, "b": 2 }`, in which a space stands for a line break and its indentation.
    Indented,
}

/// The bytes that JSON has outside its strings, besides digits and white space. Python also writes `NaN` and `Infinity`.
const BARE_BYTES: &[u8] = b"{}[],:\"+-.E true false null NaN Infinity";

/// Rewrites the white space between the tokens of JSON, which may be cut off. Returns nothing for other text, such as a
/// log line that starts with `[INFO]`, because its words must not be joined.
fn respaced(json: &[u8], spacing: Spacing) -> Vec<u8> {
    let mut out = Vec::with_capacity(json.len());
    let mut in_string = false;
    let mut is_escaped = false;
    for &byte in json {
        if in_string {
            in_string = is_escaped || byte != b'"';
            is_escaped = !is_escaped && byte == b'\\';
        } else if byte.is_ascii_whitespace() {
            continue;
        } else if !byte.is_ascii_digit() && !BARE_BYTES.contains(&byte) {
            return Vec::new();
        } else {
            let has_space = match (out.last(), byte) {
                (None, _) | (Some(b'{' | b'['), b'}' | b']') => false,
                (Some(b',' | b':'), _) => spacing != Spacing::Compact,
                (Some(b'{' | b'['), _) | (_, b'}' | b']') => spacing == Spacing::Indented,
                _ => false,
            };
            out.extend(has_space.then_some(b' '));
            in_string = byte == b'"';
        }
        out.push(byte);
    }
    out
}

/// Shortens the white space to one space wherever indented JSON has a line break.
fn on_one_line(text: &str) -> String {
    let mut line = String::new();
    let mut rest = text;
    while let Some(start) = rest.find(char::is_whitespace) {
        let word = &rest[..start];
        let after = rest[start..].trim_start();
        let is_break = word.ends_with(['{', '[', ',']) || after.starts_with(['}', ']']);
        let space = &rest[start..rest.len() - after.len()];
        line.extend([word, if is_break { " " } else { space }]);
        rest = after;
    }
    line + rest
}

/// Replaces each escape of JSON with its character, and keeps all other bytes.
fn unescaped(mut rest: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(rest.len());
    while let Some(&byte) = rest.first() {
        if let Some((character, length)) = escape(rest) {
            bytes.extend(character.encode_utf8(&mut [0; 4]).bytes());
            rest = &rest[length..];
        } else {
            bytes.push(byte);
            rest = &rest[1..];
        }
    }
    bytes
}

/// Returns the character and the length of the escape with which `bytes` begin, if any.
fn escape(bytes: &[u8]) -> Option<(char, usize)> {
    let character = match *bytes.strip_prefix(b"\\")?.first()? {
        byte @ (b'"' | b'\\' | b'/') => char::from(byte),
        b'b' => '\u{8}',
        b'f' => '\u{c}',
        b'n' => '\n',
        b'r' => '\r',
        b't' => '\t',
        _ => {
            let units = bytes.chunks(6).map_while(code_unit);
            let character = char::decode_utf16(units).next()?.ok()?;
            return Some((character, 6 * character.len_utf16()));
        }
    };
    Some((character, 2))
}

/// Parses `\uXXXX`.
fn code_unit(bytes: &[u8]) -> Option<u16> {
    let digits = bytes.strip_prefix(b"\\u").filter(|rest| rest.len() == 4)?;
    digits
        .iter()
        .try_fold(0, |unit: u16, digit| Some((unit << 4) | char::from(*digit).to_digit(16)? as u16))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_is_found_with_any_usual_spacing_between_its_tokens() {
        for sent in [
            r#"{"order":4711,"to":"a,b \"c:d\"","tags":[1,{}]}"#,
            r#" { "order" : 4711, "to": "a,b \"c:d\"",  "tags": [1, { }]}"#,
        ] {
            let finds = |text| payload_contains(sent.as_bytes(), text);
            assert!(finds(r#""order": 4711"#) && finds(r#"{"order":4711,"to""#));
            assert!(finds(r#""tags": [1, {}]}"#) && finds(r#""to": "a,b "c:d"", "tags""#));
            assert!(finds("\"tags\": [\n    1,\n    {}\n  ]\n}"));
            // The white space within a string is part of its value.
            assert!(!finds("a, b") && !finds("c: d") && !finds(r#""order": 47 11"#));
        }
        assert!(!payload_contains(b"order:4711", "order: 4711"));
        assert!(!payload_contains(b"[INFO] order 47 11, paid", "4711,"));
        assert!(payload_contains(b"[true,false,null,-1.5E+3,NaN,7]", ", 7]"));
    }

    #[test]
    fn escapes_are_replaced_and_broken_ones_are_kept() {
        let replaced = unescaped(br#"M\u00FCller \ud83d\ude00 a\/b \"c\"\n\\u0041"#);
        assert_eq!(replaced, "Müller 😀 a/b \"c\"\n\\u0041".as_bytes());
        for broken in [r"\", r"\x", r"\u00f", r"\u+0fc", r"\ud83d", r"\ude00 x"] {
            assert_eq!(unescaped(broken.as_bytes()), broken.as_bytes());
        }
    }
}
