//! Looks for a text in the bytes of a message or an error, in any letter case.

use crate::coalesce::COALESCE_KEY_HEADER;
use crate::message::RESERVED_PREFIX;
use crate::message::headers::{IDEMPOTENCY_KEY_HEADER, UNIQUE_KEY_HEADER};

use super::schedule::SCHEDULE_HEADER;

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
    digits.iter().try_fold(0, |unit: u16, digit| {
        Some((unit << 4) | char::from(*digit).to_digit(16)? as u16)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_are_replaced_and_broken_ones_are_kept() {
        let replaced = unescaped(br#"M\u00FCller \ud83d\ude00 a\/b \"c\"\n\\u0041"#);
        assert_eq!(replaced, "Müller 😀 a/b \"c\"\n\\u0041".as_bytes());
        for broken in [r"\", r"\x", r"\u00f", r"\u+0fc", r"\ud83d", r"\ude00 x"] {
            assert_eq!(unescaped(broken.as_bytes()), broken.as_bytes());
        }
    }
}
