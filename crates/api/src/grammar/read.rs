//! Reads the value of a field in JSON. An error continues a sentence that starts with the field's name.

use std::fmt::Display;
use std::ops::RangeInclusive;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value as Json, json};

use super::kind::milliseconds;

pub(crate) fn text(json: Json) -> Result<String, String> {
    match json {
        Json::String(text) => Ok(text),
        _ => Err("must be a string".to_owned()),
    }
}

pub(crate) fn flag(json: &Json) -> Result<bool, String> {
    Ok(json.as_bool().ok_or("must be true or false")?)
}

pub(crate) fn number(json: &Json, range: RangeInclusive<u64>) -> Result<u64, String> {
    let number = whole_number(json).filter(|number| range.contains(number));
    number.ok_or_else(|| match range.into_inner() {
        (min, u64::MAX) => format!("must be a whole number of at least {min}"),
        (min, max) => format!("must be a whole number from {min} to {max}"),
    })
}

/// Accepts `5.0` too. A float above 2^53 may have been rounded, so it is refused.
#[must_use]
pub fn whole_number(json: &Json) -> Option<u64> {
    let is_exact = |number: &f64| number.fract() == 0.0 && (0.0..2f64.powi(53)).contains(number);
    let float = || json.as_f64().filter(is_exact).map(|number| number as u64);
    json.as_u64().or_else(float)
}

/// Reads a duration with a unit into milliseconds. A bare number other than 0 could be meant in any unit, so its refusal
/// points to `ms_name`, the field that takes milliseconds.
pub(crate) fn duration(json: &Json, ms_name: Option<&str>) -> Result<u64, String> {
    let problem = "must be a duration such as \"20s\"";
    match ms_name {
        _ if json.is_string() => milliseconds(json).map_err(not_valid),
        _ if whole_number(json) == Some(0) => Ok(0),
        Some(ms_name) => Err(format!("{problem}; for milliseconds, use {ms_name:?}")),
        None => Err(problem.to_owned()),
    }
}

/// Reads a value in the form in which responses show it.
pub(crate) fn as_reported<T: Serialize + DeserializeOwned>(json: &Json) -> Result<T, String> {
    let value = T::deserialize(json).map_err(not_valid)?;
    // The derived code skips unknown fields, and takes an array for a structure.
    match json!(value) {
        known if known == *json => Ok(value),
        known => Err(format!("has unknown parts; the known ones are {known}")),
    }
}

pub(crate) fn not_valid(error: impl Display) -> String {
    format!("is not valid: {error}")
}

pub(crate) fn together_with(other: &str) -> String {
    format!("cannot be given together with {other:?}")
}
