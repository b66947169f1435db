//! The kinds of values in a topic file. They accept the spellings of the command line, as strings or as TOML numbers.
//!
//! Every kind parses what it formats back to the same value.

use std::fmt::Display;

use millpond_parse::{duration, size};
use millpond_protocol::filter::Filter;
use millpond_protocol::name::check_topic;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::admin::policy_args::parse_multiplier;
use crate::values::rate;

pub struct Kind<T> {
    pub parse: fn(&Value) -> Result<T, String>,
    pub format: fn(&T) -> Value,
}

pub const TEXT: Kind<String> = Kind {
    parse: |value| match value {
        Value::String(text) => Ok(text.clone()),
        _ => Err("expected text in quotes".to_owned()),
    },
    format: |text| text.as_str().into(),
};

pub const TOPIC: Kind<String> = Kind {
    parse: |value| with_text(value, |name| check_topic(name).map(|()| name.to_owned())),
    format: TEXT.format,
};

pub const BOOL: Kind<bool> = Kind {
    parse: |value| {
        with_text(value, |text| {
            text.to_lowercase()
                .parse()
                .or(Err("expected true or false"))
        })
    },
    format: |flag| (*flag).into(),
};

pub const DURATION: Kind<u64> = Kind {
    parse: |value| {
        // The APIs can set a duration beyond the parser's 3,000 years.
        with_text(value, |text| {
            match text.strip_suffix("ms").map(str::parse) {
                Some(Ok(ms)) => Ok(ms),
                _ => duration::parse_ms(text),
            }
        })
    },
    format: |&ms| match duration::format_exact(ms) {
        text if duration::parse_ms(&text) == Ok(ms) => text.into(),
        _ => format!("{ms}ms").into(),
    },
};

pub const DURATIONS: Kind<Vec<u64>> = Kind {
    parse: |value| list(value, DURATION.parse),
    format: |waits| waits.iter().map(DURATION.format).collect(),
};

pub const SIZE: Kind<u64> = Kind {
    parse: |value| with_text(value, size::parse),
    format: |&bytes| size::format_exact(bytes).into(),
};

pub const RATE: Kind<u64> = Kind {
    parse: |value| with_text(value, rate::parse_per_hour),
    format: |&per_hour| rate::format(per_hour).into(),
};

pub const MULTIPLIER: Kind<u32> = Kind {
    parse: |value| with_text(value, parse_multiplier),
    format: |&milli| match milli % 1_000 {
        0 => (milli / 1_000).into(),
        _ => (f64::from(milli) / 1_000.0).into(),
    },
};

pub const CODES: Kind<Vec<u32>> = Kind {
    parse: |value| match value == "none" {
        true => Ok(Vec::new()),
        false => list(value, count().parse),
    },
    format: |codes| codes.as_slice().into(),
};

pub const ORDER: Kind<bool> = Kind {
    parse: |value| either(value, "none", "key"),
    format: |&by_key| if by_key { "key" } else { "none" }.into(),
};

pub const ON_KEY_DEAD: Kind<bool> = Kind {
    parse: |value| either(value, "continue", "block"),
    format: |&blocks| if blocks { "block" } else { "continue" }.into(),
};

/// An array of conditions, or a single one. Commas belong to a condition, so a string is not split.
pub const FILTER: Kind<Filter> = Kind {
    parse: |value| {
        let items = value
            .as_array()
            .map_or(std::slice::from_ref(value), Vec::as_slice);
        let conditions: Result<Vec<_>, _> = items.iter().map(TEXT.parse).collect();
        Filter::new(conditions?).map_err(|error| error.to_string())
    },
    format: |filter| filter.unambiguous().conditions().collect(),
};

/// A whole number.
pub const fn count<T: Copy + TryFrom<u64> + Into<u64>>() -> Kind<T> {
    Kind {
        parse: |value| {
            with_text(value, |text| {
                let invalid =
                    |_| format!("expected a whole number that is not negative, found {text:?}");
                let number: u64 = text.parse().map_err(invalid)?;
                T::try_from(number).map_err(|_| format!("{number} is too large"))
            })
        },
        // TOML's integers are signed.
        format: |&number| match i64::try_from(number.into()) {
            Ok(number) => number.into(),
            Err(_) => number.into().to_string().into(),
        },
    }
}

/// A variant of an enum. It is written with hyphens, as on the command line.
pub const fn choice<T: Serialize + DeserializeOwned>() -> Kind<T> {
    Kind {
        parse: |value| {
            with_text(value, |text| {
                let parsed = serde_json::from_value(text.to_lowercase().replace('-', "_").into());
                parsed.map_err(|error| {
                    error
                        .to_string()
                        .replace("variant", "value")
                        .replace('_', "-")
                })
            })
        },
        format: |variant| {
            let name = serde_json::to_value(variant).unwrap_or_default();
            name.as_str().unwrap_or_default().replace('_', "-").into()
        },
    }
}

/// Parses a single value from its text.
pub fn with_text<T, E: Display>(
    value: &Value,
    parse: impl Fn(&str) -> Result<T, E>,
) -> Result<T, String> {
    let parsed = match value {
        Value::String(text) => parse(text.trim()),
        Value::Array(_) => return Err("expected a single value, not a list".to_owned()),
        other => parse(&other.to_string()),
    };
    parsed.map_err(|error| error.to_string())
}

/// Parses one of two words into false or true.
fn either(value: &Value, no: &str, yes: &str) -> Result<bool, String> {
    with_text(value, |text| match text.to_lowercase() {
        word if word == no || word == yes => Ok(word == yes),
        _ => Err(format!("expected {no:?} or {yes:?}, found {text:?}")),
    })
}

/// Parses an array, a single item, or a string with commas between the items.
fn list<T>(value: &Value, item: fn(&Value) -> Result<T, String>) -> Result<Vec<T>, String> {
    match value {
        Value::Array(items) => items.iter().map(item).collect(),
        Value::String(text) => text.split(',').map(|part| item(&part.into())).collect(),
        single => Ok(vec![item(single)?]),
    }
}
