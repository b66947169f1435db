//! Decodes JSON, and fails if the type would skip a field. Running without one could be harmful, as with `dry_run`.
//!
//! A field that the type itself writes is not unknown, even if the type does not read it: the tag of a struct, or a field
//! with `skip_deserializing`. But it must not lose its value because the type reads it under another name.

use std::collections::BTreeMap;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_ignored::Path;
use serde_json::{Value, json};

use super::{pointer, renamed};

/// Text that no payload is expected to have.
const MARKER: &str = "millpond-probe-5d1c9e";

/// Decodes `payload`, or returns why it does not fit `T`.
pub(super) fn decode_whole<T: Serialize + DeserializeOwned>(payload: &[u8]) -> Result<T, String> {
    let (value, mut skipped) = decode::<T>(payload)?;
    if !skipped.is_empty()
        && let Ok(written) = serde_json::to_vec(&value)
        && let Ok((_, own)) = decode::<T>(&written)
    {
        skipped.retain(|name, _| !own.contains_key(name));
    }
    let unknown = skipped.into_values().next().map(|field| format!("unknown field `{field}`"));
    unknown.or_else(|| compare_with_written(&value, payload)).map_or(Ok(value), Err)
}

/// Returns the value, and the first path for the name of each field that `T` has skipped.
fn decode<T: DeserializeOwned>(json: &[u8]) -> Result<(T, BTreeMap<String, String>), String> {
    let mut reader = serde_json::Deserializer::from_slice(json);
    let mut skipped = BTreeMap::new();
    let decoded = serde_ignored::deserialize(&mut reader, |path| {
        if let Path::Map { key, .. } = &path {
            // The path has a `?` for each `Option` and newtype.
            let shown = || path.to_string().replace(".?", "").replace("?.", "");
            skipped.entry(key.clone()).or_insert_with(shown);
        }
    });
    let decoded = decoded.and_then(|value| reader.end().map(|()| value));
    Ok((decoded.map_err(|error| error.to_string())?, skipped))
}

/// Finds a field that was skipped where `serde_ignored` cannot see it: serde first buffers the input of a struct with
/// `flatten`, and that of most kinds of enum.
///
/// Such a field is missing when the value is written again. So is one with an alias or `skip_serializing_if`, but only an
/// unknown field can hold anything at all without an effect.
///
/// It also finds a renamed field, which is written again with another value. Returns the problem.
fn compare_with_written<T: Serialize + DeserializeOwned>(
    value: &T,
    payload: &[u8],
) -> Option<String> {
    let written = serde_json::to_vec(value).ok()?;
    if written == payload {
        return None;
    }
    let given: Value = serde_json::from_slice(payload).ok()?;
    let written: Value = serde_json::from_slice(&written).ok()?;
    let mut differences = BTreeMap::new();
    find_differences(&given, &written, &mut Vec::new(), &mut differences);
    let mut skipped =
        differences.into_values().filter(|path| has_no_effect::<T>(given.clone(), path));
    skipped.find_map(|path| {
        let field = path.join(".");
        if written.pointer(&pointer(&path)).is_none() {
            return Some(format!("unknown field `{field}`"));
        }
        let name = renamed::name_to_read::<T>(&given, &written, &path)?;
        Some(format!("the field `{field}` would lose its value, because the type reads it as `{name}`; add an alias"))
    })
}

/// Collects the paths of the fields that `written` lacks, or has with another value. It keeps one for each depth and name, so that a long list costs
/// no more probes than one of its items.
fn find_differences<'a>(
    given: &'a Value,
    written: &Value,
    path: &mut Vec<String>,
    found: &mut BTreeMap<(usize, &'a str), Vec<String>>,
) {
    match (given, written) {
        (Value::Object(given), Value::Object(written)) => {
            for (name, given) in given {
                path.push(name.clone());
                let written = written.get(name);
                if written != Some(given) {
                    found.entry((path.len(), name)).or_insert_with(|| path.clone());
                    find_differences(given, written.unwrap_or(&Value::Null), path, found);
                }
                path.pop();
            }
        }
        (Value::Array(given), Value::Array(written)) => {
            for (index, (given, written)) in given.iter().zip(written).enumerate() {
                path.push(index.to_string());
                find_differences(given, written, path, found);
                path.pop();
            }
        }
        _ => {}
    }
}

/// Returns true if `T` accepts an arbitrary value at `path`, and does not keep it.
fn has_no_effect<T: Serialize + DeserializeOwned>(mut given: Value, path: &[String]) -> bool {
    let Some(field) = given.pointer_mut(&pointer(path)) else {
        return false;
    };
    *field = json!([[MARKER]]);
    let written = T::deserialize(given).and_then(|value| serde_json::to_string(&value));
    written.is_ok_and(|text| !text.contains(MARKER))
}
