//! The kinds of values, each with one grammar for flags, topic files, HTTP and the console.
//!
//! A value has two forms in JSON. The *written* form is what people type, such as `"1h"`. The *stored* form is what the
//! broker reports, such as `3600000`. Every kind parses the written form that it formats back to the same value.

use std::fmt::Display;

use millpond_parse::doubt::{duration_doubt, rate_doubt, size_doubt};
use millpond_parse::{count, duration, rate, size};
use millpond_protocol::filter::Filter;
use serde_json::{Value as Json, json};

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    Text,
    /// The name of a topic.
    Topic,
    /// The URL of an endpoint.
    Url,
    Flag,
    /// A whole number that fits 32 bits.
    Count,
    /// A whole number that fits 64 bits.
    LargeCount,
    /// Stored in milliseconds.
    Duration,
    Durations,
    /// Stored in bytes.
    Size,
    /// Stored per hour. The value of a rate that is not a whole number per hour is its text per day, such as `47/d`.
    Rate,
    /// Stored in thousandths.
    Multiplier,
    /// The error codes of nacks, or HTTP statuses.
    Codes,
    /// A variant of an enum. It is written with hyphens and stored with underscores.
    Choice(&'static [Word]),
    /// A flag that is written as a word. The first word is false.
    Either(&'static [Word; 2]),
    /// The conditions of a filter.
    Filter,
}

/// A possible value of a choice, and its meaning.
pub type Word = (&'static str, &'static str);

/// The value of a setting, in the unit in which it is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    Flag(bool),
    Number(u64),
    Numbers(Vec<u64>),
    Text(String),
    Filter(Filter),
}

impl Kind {
    /// Parses the written form: a string, or a number, a boolean or an array where that is natural.
    pub fn parse(self, json: &Json) -> Result<Value, String> {
        let code = |item: &Json| with_text(item, count::parse::<u32>).map(u64::from);
        match self {
            Self::Text => text(json).map(Value::Text),
            Self::Topic | Self::Url => with_text(json, str::parse).map(Value::Text),
            Self::Flag => with_text(json, flag).map(Value::Flag),
            Self::Count => code(json).map(Value::Number),
            Self::LargeCount => with_text(json, count::parse).map(Value::Number),
            Self::Duration => milliseconds(json).map(Value::Number),
            Self::Durations => numbers(&waits(json), milliseconds),
            Self::Size => with_text(json, size::parse).map(Value::Number),
            Self::Rate => with_text(json, rate::parse_per_day).map(Value::of_rate),
            Self::Multiplier => with_text(json, multiplier).map(Value::Number),
            Self::Codes => numbers(&codes(json), code),
            Self::Choice(words) => {
                word(json, words).map(|at| Value::Text(words[at].0.replace('-', "_")))
            }
            Self::Either(words) => word(json, words).map(|at| Value::Flag(at == 1)),
            Self::Filter => filter(json).map(Value::Filter),
        }
    }

    /// Returns the warning for a valid written form that its author may have meant differently.
    pub(crate) fn doubt(self, json: &Json) -> Option<String> {
        match self {
            Self::Duration => duration_doubt(json.as_str()?),
            Self::Durations => waits(json).iter().find_map(|it| Self::Duration.doubt(it)),
            Self::Size => size_doubt(json.as_str()?),
            Self::Rate => rate_doubt(json.as_str()?),
            _ => None,
        }
    }

    /// Returns the written form of a value.
    #[must_use]
    pub fn format(self, value: &Value) -> Json {
        match (self, value) {
            (Self::Duration, Value::Number(ms)) => format_milliseconds(*ms),
            (Self::Durations, Value::Numbers(all)) => {
                all.iter().copied().map(format_milliseconds).collect()
            }
            (Self::Size, Value::Number(bytes)) => size::format_exact(*bytes).into(),
            (Self::Rate, Value::Number(per_hour)) => rate::format(*per_hour).into(),
            (Self::Multiplier, Value::Number(milli)) => match milli % 1_000 {
                0 => (milli / 1_000).into(),
                _ => (*milli as f64 / 1_000.0).into(),
            },
            (Self::Choice(_), Value::Text(name)) => name.replace('_', "-").into(),
            (Self::Either(words), Value::Flag(flag)) => words[usize::from(*flag)].0.into(),
            // TOML's integers are signed.
            (_, Value::Number(number)) if i64::try_from(*number).is_err() => {
                number.to_string().into()
            }
            (_, Value::Number(number)) => (*number).into(),
            (_, Value::Numbers(all)) => all.as_slice().into(),
            (_, Value::Flag(flag)) => (*flag).into(),
            (_, Value::Text(text)) => text.as_str().into(),
            (_, Value::Filter(filter)) => {
                let filter = filter.unambiguous().with_none_quoted();
                filter.conditions().collect()
            }
        }
    }

    /// Returns a written value that every setting of this kind accepts, and that none has as its default.
    #[must_use]
    pub fn example(self) -> Json {
        match self {
            Self::Text | Self::Topic => json!("other"),
            Self::Url => json!("https://billing.example/hooks"),
            Self::Flag => json!(true),
            Self::Count | Self::LargeCount => json!(17),
            Self::Duration => json!("7m"),
            Self::Durations => json!(["1s", "2m"]),
            Self::Size => json!("1GiB"),
            Self::Rate => json!("100/m"),
            Self::Multiplier => json!(1.5),
            Self::Codes => json!([400, 422]),
            Self::Choice(_) | Self::Either(_) => json!(self.words()[1].0),
            Self::Filter => json!(["region=de,fr"]),
        }
    }

    /// Returns the possible values of a choice, and nothing for other kinds.
    #[must_use]
    pub const fn words(self) -> &'static [Word] {
        match self {
            Self::Choice(words) => words,
            Self::Either(words) => words,
            _ => &[],
        }
    }

    /// Returns the largest number that a value can hold, or `None` if it is not a single number.
    #[must_use]
    pub const fn number_max(self) -> Option<u64> {
        match self {
            Self::Count | Self::Multiplier => Some(u32::MAX as u64),
            Self::LargeCount | Self::Duration | Self::Size | Self::Rate => Some(u64::MAX),
            _ => None,
        }
    }
}

impl Value {
    /// Returns the value of a rate per day.
    pub(crate) fn of_rate(per_day: u64) -> Self {
        match per_day % 24 {
            0 => Self::Number(per_day / 24),
            _ => Self::Text(rate::format_per_day(per_day)),
        }
    }

    /// Reverses [`Self::of_rate`]. A rate that is too high stays too high.
    pub(crate) fn rate_per_day(&self) -> Option<u64> {
        match self {
            Self::Number(per_hour) => Some((*per_hour).min(u64::MAX / 24) * 24),
            Self::Text(text) => rate::parse_per_day(text).ok(),
            _ => None,
        }
    }

    /// Drops the condition `none` from a filter, so that it removes the filter as it does other rules.
    pub(crate) fn without_none(self) -> Self {
        match self {
            Self::Filter(filter) => Self::Filter(filter.without_none()),
            other => other,
        }
    }

    /// Returns whether this is the value that removes a rule: false, 0 or empty.
    pub(crate) fn is_empty(&self) -> bool {
        match self {
            Self::Flag(flag) => !flag,
            Self::Number(number) => *number == 0,
            Self::Numbers(all) => all.is_empty(),
            Self::Text(text) => text.is_empty(),
            Self::Filter(filter) => filter.is_empty(),
        }
    }
}

/// Parses a single value from its text.
pub fn with_text<T, E: Display>(
    json: &Json,
    parse: impl Fn(&str) -> Result<T, E>,
) -> Result<T, String> {
    let parsed = match json {
        Json::String(text) => parse(text.trim()),
        Json::Array(_) => return Err("expected a single value, not a list".to_owned()),
        Json::Object(_) => return Err("expected a single value, not an object".to_owned()),
        other => parse(&other.to_string()),
    };
    parsed.map_err(|error| error.to_string())
}

/// Parses text, with all its white space.
pub fn text(json: &Json) -> Result<String, String> {
    let text = json.as_str().ok_or("expected text in quotes")?;
    Ok(text.to_owned())
}

/// Parses a duration into milliseconds.
pub fn milliseconds(json: &Json) -> Result<u64, String> {
    // The APIs can set a duration beyond the parser's 3,000 years.
    with_text(json, |text| match text.strip_suffix("ms").map(str::parse) {
        Some(Ok(ms)) => Ok(ms),
        _ => duration::parse_ms(text),
    })
}

/// Formats a duration so that [`milliseconds`] returns the same value.
#[must_use]
pub fn format_milliseconds(ms: u64) -> Json {
    match duration::format_exact(ms) {
        text if duration::parse_ms(&text) == Ok(ms) => text.into(),
        _ => format!("{ms}ms").into(),
    }
}

fn flag(text: &str) -> Result<bool, &'static str> {
    match text.to_lowercase().as_str() {
        "true" | "yes" | "on" => Ok(true),
        "false" | "no" | "off" => Ok(false),
        _ => Err("expected true or false"),
    }
}

fn multiplier(text: &str) -> Result<u64, &'static str> {
    let factor = text.parse::<f64>().ok();
    factor
        .filter(|factor| (1.0..=100.0).contains(factor))
        .map(|factor| (factor * 1_000.0).round() as u64)
        .ok_or("the multiplier must be a number from 1 to 100, such as 2 or 1.5")
}

/// Returns the position of a word.
fn word(json: &Json, words: &[Word]) -> Result<usize, String> {
    with_text(json, |text| {
        let found = words.iter().position(|(word, _)| spells(text, word));
        found.ok_or_else(|| {
            let words: Vec<_> = words.iter().map(|(word, _)| format!("`{word}`")).collect();
            format!("expected one of {}, found {text:?}", words.join(", "))
        })
    })
}

/// Returns whether a text is this word of a choice, in any letter case, and with hyphens or underscores.
pub(crate) fn spells(text: &str, word: &str) -> bool {
    let plain = |text: &str| text.trim().to_lowercase().replace('_', "-");
    plain(text) == plain(word)
}

/// Parses an array of conditions, or a single one. Commas belong to a condition, so a string is not split.
pub(crate) fn filter(json: &Json) -> Result<Filter, String> {
    let items = json.as_array().map_or(std::slice::from_ref(json), Vec::as_slice);
    let conditions: Result<Vec<_>, _> = items.iter().map(text).collect();
    Filter::new(conditions?).map_err(|error| error.to_string())
}

/// Returns the waits that a list has, each in its written form.
pub(crate) fn waits(json: &Json) -> Vec<Json> {
    items(json, duration::split)
}

fn codes(json: &Json) -> Vec<Json> {
    items(json, |text| match text.trim() {
        "" => vec![String::new()],
        text => text.split_whitespace().map(str::to_owned).collect(),
    })
}

/// Returns the items of an array, of a single value, or of a string with commas, semicolons or line breaks between them.
/// `split` separates those that have only spaces between them.
fn items(json: &Json, split: fn(&str) -> Vec<String>) -> Vec<Json> {
    let parts = match json {
        Json::Array(items) => items.clone(),
        Json::String(text) => {
            let separator = [',', ';'].into_iter().find(|it| text.contains(*it));
            text.trim().split(separator.unwrap_or('\n')).map(Json::from).collect()
        }
        single => vec![single.clone()],
    };
    let separated = |part| match part {
        Json::String(text) => split(&text).into_iter().map(Json::from).collect(),
        other => vec![other],
    };
    parts.into_iter().flat_map(separated).collect()
}

fn numbers(items: &[Json], parse: impl Fn(&Json) -> Result<u64, String>) -> Result<Value, String> {
    items.iter().map(parse).collect::<Result<_, _>>().map(Value::Numbers)
}
