//! Parses a request's body as JSON, within limits on its shape.

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::io::Read;

use bytes::Bytes;
use millpond_api::json::request::text::{
    quote_values, quote_values_where, replace_broken_characters,
};
use millpond_api::json::request::{Syntax, Unread, quote_reports, quote_saved_values};
use millpond_parse::encoding::Decoder;
use millpond_parse::json_shape::JsonShape;
use millpond_protocol::limits::GROUP_DEPTH_MAX;
use millpond_protocol::{ErrorCode, WireError};
use serde_json::Value;

use crate::http::refusal::Refusal;

/// The maximum nesting of arrays and objects. Without groups, no route needs more than seven levels.
const DEPTH_MAX: usize = 16;
/// The levels between a follow-up and its parts: the object `after`, the array `parts`, and a part.
const PART_DEPTH: usize = 3;
/// The maximum number of values. A parsed value takes hundreds of times the memory of its shortest text.
const VALUES_MAX: usize = 32_768;

/// The free-form values of a body. They become strings before it is parsed, so the limits on its shape leave them out.
#[derive(Copy, Clone, Debug)]
pub(crate) enum Verbatim {
    Nothing,
    /// The payloads of the messages, which are the objects at this depth.
    Payloads(usize),
    /// The result of an ack-and-publish request, and the payloads of its messages and their parts.
    ResultAndOutputs,
    /// The payloads of a follow-up and its parts.
    Group,
    /// The reasons, results, progress and saved values of the settlements at this depth. A broken character in one must not cost the
    /// others their acks.
    Reasons(usize),
}

impl Verbatim {
    /// Returns whether the objects at this depth are messages that may have parts, or those parts.
    const fn is_in_group(self, depth: usize) -> bool {
        match self {
            Self::ResultAndOutputs => depth.is_multiple_of(PART_DEPTH),
            Self::Group => depth % PART_DEPTH == 1,
            _ => false,
        }
    }

    const fn depth_max(self) -> usize {
        match self {
            Self::ResultAndOutputs | Self::Group => DEPTH_MAX + PART_DEPTH * GROUP_DEPTH_MAX,
            _ => DEPTH_MAX,
        }
    }
}

/// Parses JSON in UTF-8, or in UTF-16 with a byte-order mark. Returns `None` for a blank body.
pub(crate) fn parse(body: Bytes, verbatim: Verbatim) -> Result<Option<Unread>, Refusal> {
    let mut text = Vec::from(body);
    if text.iter().take(4).any(|&byte| byte == 0 || byte >= 0x80) {
        let read = Decoder::new(&std::mem::take(&mut text)[..]).read_to_end(&mut text);
        read.map_err(|error| Refusal::malformed(format!("the body cannot be read: {error}")))?;
    }
    if text.trim_ascii().is_empty() {
        return Ok(None);
    }
    parse_in_place(text, verbatim)
        .or_else(|text| parse_in_steps(&text, verbatim).map(Unread::Tree))
        .map(Some)
}

/// Returns what [`parse_in_steps`] would, or else the text if that is malformed, needs repair or exceeds a limit.
fn parse_in_place(text: Vec<u8>, verbatim: Verbatim) -> Result<Unread, Vec<u8>> {
    // A name that is written with escapes is never that of a free-form value.
    let is_free_form = |name: &str, depth: usize, first: u8| match (verbatim, name) {
        _ if first == b'n' => false,
        (Verbatim::Payloads(at), "payload") | (Verbatim::Reasons(at), "reason") => {
            depth == at && first != b'"'
        }
        (Verbatim::Reasons(at), "result" | "progress") => depth == at,
        (Verbatim::Reasons(at), "value") => depth == at + 2,
        (_, "payload") => verbatim.is_in_group(depth) && first != b'"',
        (Verbatim::ResultAndOutputs, "result" | "progress") => depth == 1,
        _ => false,
    };
    let syntax = Syntax {
        depth_max: verbatim.depth_max(),
        values_max: VALUES_MAX,
        is_free_form: &is_free_form,
    };
    Unread::parse(text, &syntax)
}

/// Repairs, quotes, measures and parses a text. This defines what a body means, and words every error.
fn parse_in_steps(text: &[u8], verbatim: Verbatim) -> Result<Value, Refusal> {
    let (repaired, with_reports, with_reasons);
    let is_in_group = |depth| verbatim.is_in_group(depth);
    let text = match verbatim {
        Verbatim::Nothing => Cow::Borrowed(text),
        Verbatim::Payloads(depth) => quote_values(text, "payload", depth),
        Verbatim::ResultAndOutputs => {
            with_reports = quote_reports(text, 1);
            quote_values_where(&with_reports, "payload", is_in_group)
        }
        Verbatim::Group => quote_values_where(text, "payload", is_in_group),
        Verbatim::Reasons(depth) => {
            repaired = replace_broken_characters(text);
            with_reports = quote_reports(repaired.as_bytes(), depth);
            with_reasons = quote_values(&with_reports, "reason", depth);
            quote_saved_values(&with_reasons, depth + 2)
        }
    };
    check_shape(&text, verbatim.depth_max())?;
    serde_json::from_slice(&text).map_err(|error| {
        let problem = match str::from_utf8(&text) {
            Ok(_) => "valid JSON",
            Err(_) => "UTF-8; save it as UTF-8",
        };
        Refusal::malformed(format!("the body is not {problem}: {error}"))
    })
}

/// Counts the values and the nesting without allocating. The parser reports any syntax error afterwards.
fn check_shape(text: &[u8], depth_max: usize) -> Result<(), Refusal> {
    let mut shape = JsonShape::default();
    shape.add(text);
    if shape.depth_max > depth_max {
        let text = format!("the body nests more than {depth_max} arrays and objects");
        return Err(Refusal::malformed(text));
    }
    if shape.values > VALUES_MAX {
        let text = format!("the body has more than {VALUES_MAX} values; send smaller batches");
        return Err(WireError::new(ErrorCode::TooLarge, text).into());
    }
    Ok(())
}
