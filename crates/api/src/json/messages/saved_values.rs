//! The values that a job has saved, as its takes and its state show them.

use millpond_protocol::call;
use serde::Serialize;
use serde_json::Value;

use crate::json::request::text::is_json;
use crate::json::{Time, value};

/// A value that the job has saved.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct SavedValueSummary<'a> {
    pub name: &'a str,
    /// It is the result of a step.
    pub step: bool,
    /// The size of its JSON text.
    pub bytes: u32,
    /// When it was last saved.
    pub at: Time,
    /// Absent if it has more than 1,024 bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<Value>,
}

/// Fills the field `saved` of an object, in which it is empty. The values stay as they were written.
pub(super) fn insert_saved_values(text: String, saved: &[call::SavedValueSummary]) -> String {
    if saved.is_empty() {
        return text;
    }
    let items = Vec::from_iter(saved.iter().map(summary_text)).join(",");
    text.replacen("\"saved\":[]", &format!("\"saved\":[{items}]"), 1)
}

fn summary_text(saved: &call::SavedValueSummary) -> String {
    let summary = SavedValueSummary {
        name: &saved.name,
        step: saved.is_step,
        bytes: saved.bytes,
        at: Time(saved.at),
        value: None,
    };
    let mut text = value(&summary).to_string();
    if let Some(json) = saved.json.as_deref().filter(|json| is_json(json)) {
        let field = format!(",\"value\":{}", json.replace(['\n', '\r'], " "));
        text.insert_str(text.len() - 1, &field);
    }
    text
}

/// Adds the field `saved` to the schema of a taken message, whose values the broker writes as they were saved.
#[cfg(feature = "openapi")]
pub(super) fn describe_taken_values(schema: &mut schemars::Schema) {
    let item = serde_json::json!({
        "type": "object",
        "properties": {"name": {"type": "string"}, "value": {}, "step": {"type": "boolean"}},
        "required": ["name", "value", "step"],
    });
    let about =
        "The values that its earlier attempts have saved, oldest first. Absent if there are none.";
    if let Some(properties) = schema.get_mut("properties") {
        properties["saved"] =
            serde_json::json!({"description": about, "type": "array", "items": item});
    }
}
