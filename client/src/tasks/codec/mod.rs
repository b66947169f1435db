//! Converts arguments, results, progress and saved values to and from the JSON that all languages share.
//!
//! Serde loses data silently: it writes NaN as `null`, and it skips unknown fields, even one that the same type has written
//! under another name. `finite`, `unknown` and `renamed` turn these into errors.

mod finite;
pub(super) mod optional;
mod renamed;
mod unknown;

use millpond_protocol::limits::SAVED_VALUE_BYTES_MAX;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};

use super::Task;
use crate::message::received::Received;

const NO_ARGUMENTS: &str = "{}";
const TYPED_LABEL: &str = "millpond-typed";
pub(super) const NULL: &str = "null";

/// Stands in for a unit struct, so that an error names the unknown field.
#[derive(Serialize, Deserialize)]
struct NoFields {}

/// Returns the payload for these arguments, or why a worker with the same type could not run it.
pub(super) fn encode_arguments<T: Task>(args: &T) -> Result<String, String> {
    let payload = match encode(args)? {
        // Other languages need an object. For an optional map, that would be another value.
        unit if unit == NULL
            && decode_arguments::<T>(b"")
                .is_ok_and(|it| encode(&it).is_ok_and(|it| it == NULL)) =>
        {
            NO_ARGUMENTS.to_owned()
        }
        written => without_ambiguity(written),
    };
    decode_arguments::<T>(payload.as_bytes())
        .map_err(|problem| format!("a worker could not read its arguments back: {problem}"))?;
    Ok(payload)
}

/// Returns the arguments of a job, or why they do not fit the task.
pub(super) fn decode_job<T: Task>(job: &Received) -> Result<T, String> {
    let header = job.header(optional::OPTIONAL_HEADER).unwrap_or_default();
    optional::decode_with(job.payload(), header, decode_arguments)
}

/// Like [`decode_job`], for a payload in which every field counts.
pub(super) fn decode_arguments<T: Task>(payload: &[u8]) -> Result<T, String> {
    match without_types(payload).unwrap_or(payload).trim_ascii() {
        // A schedule needs no payload.
        [] => decode_object(NO_ARGUMENTS.as_bytes()),
        object @ [b'{', ..] => decode_object(object),
        other => {
            // Serde also reads a struct from an array, whose items could then land in the wrong fields.
            let value = unknown::decode_whole(other)?;
            if encode(&value)?.starts_with('{') && other.starts_with(b"[") {
                Err("they must be a JSON object".to_owned())
            } else {
                Ok(value)
            }
        }
    }
}

fn decode_object<T: Task>(payload: &[u8]) -> Result<T, String> {
    unknown::decode_whole(payload).or_else(|problem| {
        // Serde reads a unit struct only from `null`.
        let unit = serde_json::from_str(NULL).map_err(|_| problem)?;
        unknown::decode_whole(payload).map(|NoFields {}| unit)
    })
}

/// Wraps a value that only looks like one with types, so that it is not unwrapped.
fn without_ambiguity(json: String) -> String {
    match without_types(json.as_bytes()) {
        Some(_) => format!("[\"{TYPED_LABEL}\",{json},{{}}]"),
        None => json,
    }
}

/// Returns the arguments in `[LABEL, ARGUMENTS, TYPES]`, which Python sends if they have UUIDs, dates or decimals of no
/// declared type. Those are text, as serde expects them.
fn without_types(payload: &[u8]) -> Option<&[u8]> {
    let array = Some(payload).filter(|it| it.trim_ascii_start().starts_with(b"["))?;
    let array = str::from_utf8(array).ok()?;
    let (label, ..): (&str, IgnoredAny, IgnoredAny) = serde_json::from_str(array).ok()?;
    let arguments = members(array).nth(1).filter(|_| label == TYPED_LABEL);
    arguments.map(str::as_bytes)
}

/// Returns the texts of the items of a JSON array, or those of the names and values of an object in turn.
pub(super) fn members(container: &str) -> impl Iterator<Item = &str> {
    let mut rest = container.trim_start().get(1..).unwrap_or_default();
    std::iter::from_fn(move || {
        let text = rest.trim_start().trim_start_matches([',', ':']).trim_start();
        let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
        // The closing bracket is no value.
        values.next()?.ok()?;
        let member;
        (member, rest) = text.split_at_checked(values.byte_offset())?;
        Some(member)
    })
}

/// Returns a result or progress as JSON of at most `bytes_max` bytes, or why it would not arrive.
pub(super) fn encode_report(
    value: &(impl Serialize + ?Sized),
    bytes_max: usize,
) -> Result<String, String> {
    within(encode(value)?, bytes_max)
}

/// Returns a saved value as JSON, or why it would not arrive.
pub(super) fn encode_saved(value: &(impl Serialize + ?Sized)) -> Result<String, String> {
    within(without_ambiguity(encode(value)?), SAVED_VALUE_BYTES_MAX)
}

/// Decodes a saved value, which Python may have saved with its types.
pub(super) fn decode_saved<V: DeserializeOwned>(json: &str) -> Result<V, String> {
    let json = json.as_bytes();
    serde_json::from_slice(without_types(json).unwrap_or(json)).map_err(|error| error.to_string())
}

/// Returns the JSON Pointer of a path.
fn pointer(path: &[String]) -> String {
    path.iter().map(|name| format!("/{}", name.replace('~', "~0").replace('/', "~1"))).collect()
}

fn within(text: String, bytes_max: usize) -> Result<String, String> {
    match text.len() {
        bytes if bytes > bytes_max => {
            Err(format!("it has {bytes} bytes as JSON, but the limit is {bytes_max}"))
        }
        _ => Ok(text),
    }
}

/// Decodes a result. A worker keeps none if its handler returns `()` or `None`.
pub(super) fn decode_result<T: Task>(result: Option<&str>) -> Result<T::Output, String> {
    const NOT_KEPT: &str = "its worker has kept none";
    // A type without a size has only one value, so nothing is lost. Any other may not have been `None`.
    if result.is_none() && size_of::<T::Output>() > 0 && T::policy().discards_result {
        return Err(NOT_KEPT.to_owned());
    }
    serde_json::from_str(result.unwrap_or(NULL)).map_err(|error| match result {
        Some(_) => format!("it does not have the task's type: {error}"),
        None => NOT_KEPT.to_owned(),
    })
}

fn encode(value: &(impl Serialize + ?Sized)) -> Result<String, String> {
    let text = serde_json::to_string(value).map_err(|error| error.to_string())?;
    if text.contains(NULL) {
        finite::check(value).map_err(|error| error.to_string())?;
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_that_python_has_saved_with_its_types_is_read_as_text() {
        let saved = r#"["millpond-typed", {"on": "2026-01-31"}, {"on": "date"}]"#;
        let expected = serde_json::json!({"on": "2026-01-31"});
        assert_eq!(decode_saved(saved), Ok(expected));
    }
}
