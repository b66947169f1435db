//! Parses a request's body as JSON, within limits on its shape.

mod one_pass;

use std::borrow::Cow;
use std::io::Read;

use millpond_api::internal::quote_reports;
use millpond_api::json::request::text::{quote_values, replace_broken_characters};
use millpond_parse::encoding::Decoder;
use millpond_parse::json_shape::JsonShape;
use millpond_protocol::{ErrorCode, WireError};
use serde_json::Value;

use crate::http::refusal::Refusal;

/// The maximum nesting of arrays and objects. No route needs more than seven levels.
const DEPTH_MAX: usize = 16;
/// The maximum number of values. A parsed value takes hundreds of times the memory of its shortest text.
const VALUES_MAX: usize = 32_768;

/// The free-form values of a body. They become strings before it is parsed, so the limits on its shape leave them out.
#[derive(Copy, Clone, Debug)]
pub(super) enum Verbatim {
    Nothing,
    /// The payloads of the messages, which are the objects at this depth.
    Payloads(usize),
    /// The result and the payloads of an ack-and-publish request.
    ResultAndOutputs,
    /// The reasons, results and progress of the settlements at this depth. A broken character in one must not cost the
    /// others their acks.
    Reasons(usize),
}

/// Parses JSON in UTF-8, UTF-16 or UTF-32, with or without a byte order mark. Returns `None` for a blank body.
pub(super) fn parse(body: &[u8], verbatim: Verbatim) -> Result<Option<Value>, Refusal> {
    let mut decoded = Vec::new();
    let mut text = body;
    if body.iter().take(4).any(|&byte| byte == 0 || byte >= 0x80) {
        let read = Decoder::new(body).read_to_end(&mut decoded);
        read.map_err(|error| Refusal::malformed(format!("the body cannot be read: {error}")))?;
        text = &decoded;
    }
    if text.trim_ascii().is_empty() {
        return Ok(None);
    }
    let parsed = one_pass::parse(text, verbatim);
    parsed
        .map_or_else(|| parse_in_steps(text, verbatim), Ok)
        .map(Some)
}

/// Repairs, quotes, measures and parses a text. This defines what a body means, and words every error.
fn parse_in_steps(text: &[u8], verbatim: Verbatim) -> Result<Value, Refusal> {
    let (repaired, with_reports);
    let text = match verbatim {
        Verbatim::Nothing => Cow::Borrowed(text),
        Verbatim::Payloads(depth) => quote_values(text, "payload", depth),
        Verbatim::ResultAndOutputs => {
            with_reports = quote_reports(text, 1);
            quote_values(&with_reports, "payload", 3)
        }
        Verbatim::Reasons(depth) => {
            repaired = replace_broken_characters(text);
            with_reports = quote_reports(repaired.as_bytes(), depth);
            quote_values(&with_reports, "reason", depth)
        }
    };
    check_shape(&text)?;
    serde_json::from_slice(&text).map_err(|error| {
        let problem = match str::from_utf8(&text) {
            Ok(_) => "valid JSON",
            Err(_) => "UTF-8; save it as UTF-8",
        };
        Refusal::malformed(format!("the body is not {problem}: {error}"))
    })
}

/// Counts the values and the nesting without allocating. The parser reports any syntax error afterwards.
fn check_shape(text: &[u8]) -> Result<(), Refusal> {
    let mut shape = JsonShape::default();
    shape.add(text);
    if shape.depth_max > DEPTH_MAX {
        let text = format!("the body nests more than {DEPTH_MAX} arrays and objects");
        return Err(Refusal::malformed(text));
    }
    if shape.values > VALUES_MAX {
        let text = format!("the body has more than {VALUES_MAX} values; send smaller batches");
        return Err(WireError::new(ErrorCode::TooLarge, text).into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(body: &[u8]) -> Result<Option<Value>, Refusal> {
        super::parse(body, Verbatim::Nothing)
    }

    fn message(body: impl AsRef<[u8]>) -> String {
        parse(body.as_ref()).unwrap_err().error.message
    }

    #[test]
    fn encodings_and_line_endings_do_not_matter() {
        let text = "{\r\n  \"payload\": \"caf\u{e9} \u{1f986}\"\r\n}\r\n";
        let marked = format!("\u{feff}{text}");
        for body in [
            text.as_bytes().to_vec(),
            marked.as_bytes().to_vec(),
            marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        ] {
            let expected = json!({"payload": "caf\u{e9} \u{1f986}"});
            assert_eq!(parse(&body).unwrap(), Some(expected));
        }
        assert_eq!(parse("\u{feff}\r\n".as_bytes()).unwrap(), None);
        assert!(message(b"[\"caf\xe9\"]").contains("save it as UTF-8"));
    }

    #[test]
    fn nesting_and_values_are_limited_outside_strings() {
        assert!(message("[".repeat(100_000)).contains("nests more than 16"));
        let wide = format!("[{}0]", "0,".repeat(VALUES_MAX));
        assert!(message(wide).contains("more than 32768 values"));
        let quoted = json!(["\\", format!("\"{}", "[,".repeat(100_000))]);
        assert_eq!(parse(quoted.to_string().as_bytes()).unwrap(), Some(quoted));
    }
}
