//! Lets a worker run a job that has a field which the worker does not know yet, if the sender has not used that field.
//!
//! Serde writes an unused `Option` as `null`, but another `null` may mean something, as Python's `email=None` does. Nor may
//! the sender leave the field out, because a worker in another language may require it. So the sender keeps it, and names it
//! in a header. A worker drops it only if it is both named there and unknown.
//!
//! The functions work on the text, so they change no number and no order.

use std::collections::BTreeMap;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{NULL, members};

/// Lists, separated by commas, the names of the fields whose `null`, at any depth, means the same as their absence.
pub(in crate::tasks) const OPTIONAL_HEADER: &str = "millpond-optional";

/// The most names in the header, and the most bytes in each. Any further field counts as used.
const NAMES_MAX: usize = 64;
const NAME_BYTES_MAX: usize = 64;
/// `serde_json` reads nothing deeper.
const DEPTH_MAX: usize = 128;

/// Returns the header for a payload that `T` has written, if it has an unused field.
pub(in crate::tasks) fn header_for<T: Serialize + DeserializeOwned>(
    payload: &str,
) -> Option<String> {
    if !payload.contains(NULL) {
        return None;
    }
    let nulls = count_nulls(payload);
    // A field is unused if the type, after reading the payload without it, writes its `null` again.
    let unused_among = |names: &[&str]| {
        let value: T =
            serde_json::from_str(&without_nulls(payload, |it| names.contains(&it))).ok()?;
        let again = count_nulls(&serde_json::to_string(&value).ok()?);
        let names = names.iter().filter(|&&name| again.get(name) == nulls.get(name));
        Some(Vec::from_iter(names.map(|&name| name.to_owned())))
    };
    let is_plain = |name: &&str| name.len() <= NAME_BYTES_MAX && !name.contains([',', '\\']);
    let names = Vec::from_iter(nulls.keys().map(String::as_str).filter(is_plain).take(NAMES_MAX));
    // If the type requires one of them, each is tried alone.
    let unused = unused_among(&names)
        .unwrap_or_else(|| names.chunks(1).filter_map(unused_among).flatten().collect());
    Some(unused.join(",")).filter(|header| !header.is_empty())
}

/// Calls `decode` with the payload, and again without each field that it does not know and that `header` names.
pub(super) fn decode_with<T>(
    payload: &[u8],
    header: &[u8],
    decode: impl Fn(&[u8]) -> Result<T, String>,
) -> Result<T, String> {
    let mut problem = match decode(payload) {
        Err(problem) => problem,
        decoded => return decoded,
    };
    let (Ok(text), Ok(header)) = (str::from_utf8(payload), str::from_utf8(header)) else {
        return Err(problem);
    };
    let mut text = text.to_owned();
    let mut names = Vec::from_iter(header.split(',').take(NAMES_MAX));
    while let Some(index) = names.iter().position(|name| is_unknown(name, &problem)) {
        let unknown = names.swap_remove(index);
        text = without_nulls(&text, |name| name == unknown);
        problem = match decode(text.as_bytes()) {
            Err(problem) => problem,
            decoded => return decoded,
        };
    }
    Err(problem)
}

/// Reads the text that serde has for `deny_unknown_fields`. This crate has the same, with the field's path.
fn is_unknown(name: &str, problem: &str) -> bool {
    let path = problem.strip_prefix("unknown field `").and_then(|rest| rest.split('`').next());
    let parents = path.and_then(|path| path.strip_suffix(name));
    !name.is_empty() && parents.is_some_and(|it| it.is_empty() || it.ends_with('.'))
}

fn count_nulls(json: &str) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    without_nulls(json, |name| {
        *counts.entry(name.to_owned()).or_default() += 1;
        false
    });
    counts
}

/// Returns `json` without the fields that are `null` and whose names `is_dropped` accepts. Invalid JSON stays as it is.
fn without_nulls(json: &str, mut is_dropped: impl FnMut(&str) -> bool) -> String {
    let mut out = String::with_capacity(json.len());
    match serde_json::from_str::<serde::de::IgnoredAny>(json) {
        Ok(_) => copy(json.trim(), &mut is_dropped, DEPTH_MAX, &mut out),
        Err(_) => out.push_str(json),
    }
    out
}

fn copy(json: &str, is_dropped: &mut impl FnMut(&str) -> bool, depth: usize, out: &mut String) {
    let is_object = json.starts_with('{');
    if depth == 0 || !(is_object || json.starts_with('[')) || !json.contains(NULL) {
        return out.push_str(json);
    }
    out.push(if is_object { '{' } else { '[' });
    let mut members = members(json);
    let start = out.len();
    while let Some(first) = members.next() {
        let (name, value) = if is_object {
            (Some(first), members.next().unwrap_or_default())
        } else {
            (None, first)
        };
        if value == NULL && name.is_some_and(|name| is_dropped(&name[1..name.len() - 1])) {
            continue;
        }
        if out.len() > start {
            out.push(',');
        }
        out.extend(name.into_iter().flat_map(|name| [name, ":"]));
        copy(value, is_dropped, depth - 1, out);
    }
    out.push(if is_object { '}' } else { ']' });
}
