//! Durations: `500ms`, `10 s`, `2h30m`, `1.5 days`, `01:30:00`, `PT10S`.
//!
//! The grammar is jiff's, extended to allow parts in any order and a fraction in any part. A day is 24 hours, and
//! results are rounded to milliseconds. Any number other than zero needs a unit, because a guess between seconds and
//! milliseconds is too often wrong.

use std::time::Duration;

use jiff::{Span, SpanRelativeTo};

use crate::{normalize_spaces, separates_digits};

/// The reason that a text is not a duration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DurationError {
    #[error("the duration is empty: write one like 500ms, 10s or 2h30m")]
    Empty,
    #[error("{0:?} is not a duration: write one like 500ms, 10s, 2h30m or \"1 day\"")]
    Number(String),
    #[error("{0} has no unit: write {0}s for seconds, or use ms, m, h, d or w")]
    MissingUnit(String),
    #[error("{0:?} is not a unit of time: use ms, s, m, h, d or w")]
    Unit(String),
    #[error(
        "the comma in {0:?} is ambiguous: use a point for decimals (1.5h) and no thousands separator"
    )]
    Comma(String),
    #[error("\"M\" could mean minutes or months: write m for minutes, or use days, such as 30d")]
    MinutesOrMonths,
    #[error("months and years have no fixed length: use days, such as 30d or 365d")]
    Calendar,
    #[error("{0:?} is negative or in the past: write a plain duration, such as 10m")]
    Negative(String),
    #[error("the duration is shorter than the smallest one, 1ms")]
    TooShort,
    #[error("the duration is longer than the largest one, about 3,000 years")]
    TooLong,
}

/// Parses a duration.
pub fn parse(text: &str) -> Result<Duration, DurationError> {
    parse_ms(text).map(Duration::from_millis)
}

/// Parses a duration and returns it in milliseconds.
pub fn parse_ms(text: &str) -> Result<u64, DurationError> {
    let text = normalize_spaces(text);
    if text.is_empty() {
        return Err(DurationError::Empty);
    }
    if text == "0" {
        return Ok(0);
    }
    // jiff would read `1,500s` as one and a half seconds.
    if separates_digits(&text, b',') {
        return Err(DurationError::Comma(text));
    }
    if text.starts_with('-') || text.ends_with("ago") {
        return Err(DurationError::Negative(text));
    }
    let ms = match text.parse::<Span>() {
        Ok(span) => span_ms(span)?,
        Err(_) => sum_of_parts(&text)?,
    };
    // Zero often means "no limit", so `100us` must not be rounded to it. Fractions such as `0.1ms` always have been.
    if ms > 0.0 && ms < 0.5 && !text.contains('.') {
        return Err(DurationError::TooShort);
    }
    if ms > MS_MAX {
        return Err(DurationError::TooLong);
    }
    Ok(ms.round() as u64)
}

/// Splits a text such as `1m 10m 1h` into its durations. Falling units, as in `1h 30m`, make a single duration.
#[must_use]
pub fn split(text: &str) -> Vec<String> {
    // A new term starts at each number that follows a unit and a space.
    let mut terms: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match terms.last_mut() {
            Some(term) if !word.contains(|c: char| c.is_ascii_digit()) => {
                *term += &format!(" {word}")
            }
            _ => terms.push(word.to_owned()),
        }
    }
    if terms.len() < 2 || units(text).is_sorted_by(|larger, smaller| larger > smaller) {
        vec![text.to_owned()]
    } else {
        terms
    }
}

/// Returns the units in a text, in milliseconds.
pub(crate) fn units(text: &str) -> impl Iterator<Item = f64> {
    text.split(|c: char| !c.is_alphabetic()).flat_map(unit_ms)
}

/// Formats milliseconds in the largest unit that divides them, so that [`parse_ms`] returns the same value.
#[must_use]
pub fn format_exact(ms: u64) -> String {
    UNITS
        .into_iter()
        .find(|&(_, unit_ms)| ms > 0 && ms.is_multiple_of(unit_ms))
        .map_or_else(|| format!("{ms}ms"), |(unit, unit_ms)| format!("{}{unit}", ms / unit_ms))
}

/// Formats milliseconds in their two largest units, such as `2h 30m`, `1s 500ms` or `0ms`.
#[must_use]
pub fn format_ms(ms: u64) -> String {
    let mut rest = ms;
    let mut parts = Vec::new();
    for (name, unit_ms) in UNITS {
        let count = rest / unit_ms;
        rest %= unit_ms;
        if count > 0 {
            parts.push(format!("{count}{name}"));
        } else if !parts.is_empty() {
            break;
        }
        if parts.len() == 2 {
            break;
        }
    }
    if parts.is_empty() { "0ms".to_owned() } else { parts.join(" ") }
}

fn span_ms(span: Span) -> Result<f64, DurationError> {
    if span.get_years() != 0 || span.get_months() != 0 {
        return Err(DurationError::Calendar);
    }
    let duration = span
        .to_duration(SpanRelativeTo::days_are_24_hours())
        .map_err(|_| DurationError::TooLong)?;
    Ok(duration.as_millis_f64())
}

/// Adds up number and unit pairs that jiff rejects as a whole (`1.5d`, `30m 2h`, `10 Seconds`), or reports the pair
/// that is wrong.
fn sum_of_parts(text: &str) -> Result<f64, DurationError> {
    let malformed = || DurationError::Number(text.to_owned());
    let mut total_ms = 0.0;
    let mut rest = text;
    while !rest.is_empty() {
        let (number, after) = split_while(rest, |c| c.is_ascii_digit() || c == '.');
        let (unit, after) = split_while(after.trim_start(), char::is_alphabetic);
        let count: f64 = number.parse().map_err(|_| malformed())?;
        match (unit, after) {
            ("", "") => return Err(DurationError::MissingUnit(number.to_owned())),
            ("", _) => return Err(malformed()),
            _ => total_ms += count * unit_ms(unit)?,
        }
        rest = after.trim_start_matches([' ', ',']);
        rest = rest.strip_prefix("and ").unwrap_or(rest);
    }
    Ok(total_ms)
}

fn unit_ms(unit: &str) -> Result<f64, DurationError> {
    if unit == "M" {
        return Err(DurationError::MinutesOrMonths);
    }
    let one = format!("1{}", unit.to_lowercase()).parse::<Span>();
    span_ms(one.map_err(|_| DurationError::Unit(unit.to_owned()))?)
}

fn split_while(text: &str, accept: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|c| !accept(c)).unwrap_or(text.len()))
}

const UNITS: [(&str, u64); 5] =
    [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];
/// About 3,000 years, far below the point where an `f64` loses milliseconds.
const MS_MAX: f64 = 1e14;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_spellings_keep_their_values() {
        for (text, ms) in [
            ("500ms", 500),
            ("1s", 1_000),
            ("10m", 600_000),
            ("2h30m", 9_000_000),
            ("1.5h", 5_400_000),
            ("1h 5s", 3_605_000),
            ("7d", 604_800_000),
            ("0", 0),
            ("0s", 0),
            ("1.5d", 129_600_000),
            ("30m2h", 9_000_000),
            ("1s1s", 2_000),
            ("1.5h30m", 7_200_000),
            (".5s", 500),
            ("5.s", 5_000),
            ("0.1ms", 0),
            ("1.5ms", 2),
            ("0.3333333333333h", 1_200_000),
            ("100000000000000ms", 100_000_000_000_000),
        ] {
            assert_eq!(parse_ms(text), Ok(ms), "{text}");
        }
    }

    #[test]
    fn spaces_words_and_standard_formats_are_accepted() {
        for (text, ms) in [
            ("10 s", 10_000),
            ("10\u{a0}s", 10_000),
            ("10 Seconds", 10_000),
            ("5min", 300_000),
            ("1 day", 86_400_000),
            ("1.5 days", 129_600_000),
            ("2w", 1_209_600_000),
            ("1H30m", 5_400_000),
            ("1 hour, 30 minutes", 5_400_000),
            ("1 hour and 30 minutes", 5_400_000),
            ("01:30:00", 5_400_000),
            ("PT1H30M", 5_400_000),
            ("P1D", 86_400_000),
            ("2000us", 2),
        ] {
            assert_eq!(parse_ms(text), Ok(ms), "{text}");
        }
    }

    #[test]
    fn errors_name_the_cause() {
        use DurationError::*;
        for (text, error) in [
            (" ", Empty),
            ("90", MissingUnit("90".into())),
            ("1h30", MissingUnit("30".into())),
            ("10q", Unit("q".into())),
            ("fast", Number("fast".into())),
            ("1.2.3s", Number("1.2.3s".into())),
            ("1:30", Number("1:30".into())),
            ("1 000 s", Number("1 000 s".into())),
            ("1,500s", Comma("1,500s".into())),
            ("1M", MinutesOrMonths),
            ("1 month", Calendar),
            ("1.5y", Calendar),
            ("-1s", Negative("-1s".into())),
            ("1h ago", Negative("1h ago".into())),
            ("100us", TooShort),
            ("9999999999999d", TooLong),
        ] {
            assert_eq!(parse(text), Err(error), "{text}");
        }
    }

    #[test]
    fn durations_are_shown_in_their_two_largest_units() {
        assert_eq!(format_ms(0), "0ms");
        assert_eq!(format_ms(1_500), "1s 500ms");
        assert_eq!(format_ms(9_000_000), "2h 30m");
        assert_eq!(format_ms(86_400_001), "1d");
        assert_eq!(format_ms(90_061_001), "1d 1h");
    }

    #[test]
    fn the_exact_format_parses_back() {
        for (ms, text) in [(0, "0ms"), (1_500, "1500ms"), (90_000, "90s"), (7_200_000, "2h")] {
            assert_eq!(format_exact(ms), text);
            assert_eq!(parse_ms(text), Ok(ms));
        }
    }
}
