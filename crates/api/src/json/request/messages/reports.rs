//! The fields of a settlement that carry a result, progress or a stack trace.

use std::borrow::Cow;

use millpond_protocol::WireError;
use serde_json::Value;

use crate::json::request::kinds::*;
use crate::json::request::text::{is_json, quote_every_value};
use crate::json::request::{Fields, request};

request! {
    pub struct ResultFields {
        /// Any JSON value, which lasts as long as the message's history. Beyond 64 KiB the ack succeeds without it.
        result: Option<String> = JsonText;
        /// Why the job, which has succeeded, has no result. Cut to 1,024 bytes. Ignored if there is a `result`.
        result_error: Option<String> = Text;
    }

    pub struct ProgressField {
        /// Any JSON value of at most 1,024 bytes. It is shown while this lease lasts, and lost in a restart or a failover.
        progress: Option<String> = JsonText;
    }

    pub struct StackField {
        /// The stack trace. Beyond 16 KiB it loses its middle.
        stack: Option<String> = Text;
    }

}

/// Any JSON value, as its text. The body must have passed through [`quote_reports`].
pub(crate) struct JsonText;

impl Kind for JsonText {
    type Value = Option<String>;

    fn read(&self, fields: &mut Fields, name: &str) -> Result<Self::Value, WireError> {
        Ok(fields.take(name).map(|value| match value {
            Value::String(text) if is_json(&text) => text,
            // The field's name was written with escapes.
            unquoted => unquoted.to_string(),
        }))
    }
}

/// Turns the results and the progress of the objects at `depth` into strings that hold their JSON text.
#[must_use]
pub fn quote_reports(text: &[u8], depth: usize) -> Cow<'_, [u8]> {
    // Most bodies have neither, and this search is much faster than a pass over their values.
    let has_none = |text: &str| !text.contains("\"result\"") && !text.contains("\"progress\"");
    if str::from_utf8(text).is_ok_and(has_none) {
        Cow::Borrowed(text)
    } else {
        quote_every_value(text, &["result", "progress"], depth)
    }
}
