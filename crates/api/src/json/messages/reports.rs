//! The explanation of a message, with what its handlers have reported: result, progress and stack traces.

use millpond_protocol::call;
use serde::Serialize;
use serde_json::Value;

use super::groups::{PartCounts, PartOf};
use super::outage::OutageFailures;
use super::saved_values::{SavedValueSummary, insert_saved_values};
use crate::json::request::text::is_json;
use crate::json::{Explanation, Time, value};

/// A message's failures, and its outcome or why it is waiting. Result, progress, saved values and stacks need the `read` right.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Explanation"))]
pub struct FullExplanation<'a> {
    #[serde(flatten)]
    pub explanation: Explanation<'a>,
    /// The UUID that its publish returned. Null if the state is `gone`.
    pub id: Option<&'a str>,
    /// The value of the header `millpond-task`. Null if there is none, or if the message is no longer stored.
    pub task: Option<&'a str>,
    pub outage_failures: Option<OutageFailures<'a>>,
    /// The counts of its parts. Null unless it is a follow-up.
    pub parts: Option<PartCounts>,
    /// Its follow-up. Null unless it is a part.
    pub part_of: Option<PartOf<'a>>,
    /// The result that came with the ack which finished it last. Null if there is none.
    pub result: Value,
    /// Why an acknowledged message has no result to show, although it may have had one.
    pub result_error: Option<&'a str>,
    /// The progress that came with the latest renewal of its current lease. Null if there is none.
    pub progress: Value,
    /// The values that it has saved, oldest first.
    pub saved: Vec<SavedValueSummary<'a>>,
    /// The stack traces of its latest failures, oldest first.
    pub stacks: Vec<Stack<'a>>,
    /// The time since the take of its current lease, or from the take to an ack that had a result.
    pub duration_ms: Option<u64>,
    /// If a newer message with its coalesce key has replaced it, the offset of the one that runs in its place.
    pub replaced_by: Option<u64>,
}

/// A stack trace that came with one or more failures.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Stack<'a> {
    /// At most 16 KiB.
    pub text: &'a str,
    /// The `at` of those failures.
    pub failed_at: Vec<Time>,
}

impl FullExplanation<'_> {
    /// Returns an explanation as one line of JSON. Result and progress stay as they were written, because a parsed value
    /// would lose the order of its fields and the digits of large numbers.
    #[must_use]
    pub fn text(explanation: &call::Explanation) -> String {
        let stacks = explanation.stacks.iter().map(|stack| Stack {
            text: &stack.text,
            failed_at: stack.failed_at.iter().copied().map(Time).collect(),
        });
        let full = FullExplanation {
            explanation: explanation.into(),
            id: explanation.id.as_deref(),
            task: explanation.task.as_deref(),
            outage_failures: explanation.outage_failures.as_ref().map(Into::into),
            parts: explanation.parts.as_ref().map(Into::into),
            part_of: explanation.part_of.as_ref().map(Into::into),
            result: Value::Null,
            result_error: explanation.result_error.as_deref(),
            progress: Value::Null,
            saved: Vec::new(),
            stacks: stacks.collect(),
            duration_ms: explanation.duration_ms,
            replaced_by: explanation.replaced_by.map(|offset| offset.0),
        };
        Self::insert_reports(value(&full).to_string(), explanation)
    }

    /// Sets the fields `saved`, `result` and `progress` of an object, in which they are empty or null and sorted by name.
    #[must_use]
    pub fn insert_reports(mut text: String, explanation: &call::Explanation) -> String {
        // Within a string these quotes would be escaped, so only the field itself matches. The later field goes first,
        // because the inserted text may contain anything.
        text = insert_saved_values(text, &explanation.saved);
        for (name, json) in [("result", &explanation.result), ("progress", &explanation.progress)] {
            text = insert_json(text, name, json.as_deref());
        }
        text
    }
}

/// Sets the first field with this name that is null to a JSON text.
pub(super) fn insert_json(text: String, name: &str, json: Option<&str>) -> String {
    let Some(json) = json.filter(|json| is_json(json)) else {
        return text;
    };
    let json = json.replace(['\n', '\r'], " ");
    text.replacen(&format!("\"{name}\":null"), &format!("\"{name}\":{json}"), 1)
}
