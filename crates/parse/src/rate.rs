//! Rates: `100/s`, `100/min`, `0.5/s`, `1/10s`, `100 per second`. A bare number is per second.

use crate::duration::{self, DurationError};
use crate::normalize_spaces;

/// A second in milliseconds, for [`Rate::per`].
pub const SECOND_MS: u64 = 1_000;
/// An hour in milliseconds, for [`Rate::per`].
pub const HOUR_MS: u64 = 3_600_000;

/// A number of events in a period, both above zero.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Rate {
    millionths: u128,
    period_ms: u64,
}

/// The reason that a text is not a rate.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RateError {
    #[error("{0:?} is not a rate: write one like 100/s, 20/min, 5/h or 1/10s")]
    Number(String),
    #[error(
        "the comma in {0:?} is ambiguous: use a point for decimals (0.5/s) and no thousands separator (1000/s)"
    )]
    Comma(String),
    #[error("the period of the rate is not valid: {0}")]
    Period(DurationError),
    #[error("a rate must be above 0")]
    Zero,
    #[error("the rate is lower than the lowest one, 1/h")]
    TooLow,
    #[error("this rate must be a whole number per second, such as 100/s or 120/min")]
    NotPerSecond,
    #[error("the rate is too high")]
    TooHigh,
}

impl Rate {
    /// Returns the number of events in `period_ms`, which is at most a day. It is rounded down, because rates are limits.
    pub fn per(self, period_ms: u64) -> Result<u64, RateError> {
        let (events, divisor) = self.fraction(period_ms);
        u64::try_from(events / divisor).map_err(|_| RateError::TooHigh)
    }

    /// Returns whether [`per`](Self::per) needs no rounding.
    #[must_use]
    pub fn is_whole_per(self, period_ms: u64) -> bool {
        let (events, divisor) = self.fraction(period_ms);
        events.is_multiple_of(divisor)
    }

    fn fraction(self, period_ms: u64) -> (u128, u128) {
        (self.millionths * u128::from(period_ms), u128::from(self.period_ms) * MILLION)
    }
}

/// Parses a rate.
pub fn parse(text: &str) -> Result<Rate, RateError> {
    let text = normalize_spaces(text);
    let parts = text.split_once('/').or_else(|| text.split_once(" per "));
    let (number, period) = parts.map_or((&*text, "s"), |(a, b)| (a.trim(), b.trim()));
    if number.contains(',') {
        return Err(RateError::Comma(text));
    }
    let millionths = millionths(number).filter(|_| !period.is_empty());
    let millionths = millionths.ok_or_else(|| RateError::Number(text.clone()))?;
    let period_ms = if period.starts_with(char::is_alphabetic) {
        duration::parse_ms(&format!("1{period}"))
    } else {
        duration::parse_ms(period)
    };
    match (millionths, period_ms.map_err(RateError::Period)?) {
        (0, _) => Err(RateError::Zero),
        (_, 0) => Err(RateError::TooHigh),
        (_, period_ms) => Ok(Rate { millionths, period_ms }),
    }
}

/// Parses a rate and returns it per hour, rounded down.
pub fn parse_per_hour(text: &str) -> Result<u64, RateError> {
    match parse(text)?.per(HOUR_MS)? {
        0 => Err(RateError::TooLow),
        per_hour => Ok(per_hour),
    }
}

/// Parses a rate and returns it per day, rounded down. The error is a sentence for the user.
pub fn parse_per_day(text: &str) -> Result<u64, String> {
    match parse(text).and_then(|rate| rate.per(24 * HOUR_MS)) {
        Ok(0) => Err("the rate is lower than the lowest one, 1/day".to_owned()),
        parsed => parsed.map_err(|error| error.to_string()),
    }
}

/// Formats a rate per day in the shortest unit that gives a whole number.
#[must_use]
pub fn format_per_day(per_day: u64) -> String {
    match per_day % 24 {
        0 => format(per_day / 24),
        _ => format!("{per_day}/d"),
    }
}

/// Parses a rate that is a whole number per second.
pub fn parse_per_second(text: &str) -> Result<u32, RateError> {
    let rate = parse(text)?;
    if !rate.is_whole_per(SECOND_MS) {
        return Err(RateError::NotPerSecond);
    }
    u32::try_from(rate.per(SECOND_MS)?).map_err(|_| RateError::TooHigh)
}

/// Formats a rate per hour in the shortest unit that gives a whole number.
#[must_use]
pub fn format(per_hour: u64) -> String {
    let units = [("s", 3_600), ("m", 60)];
    let unit = units.into_iter().find(|(_, factor)| per_hour.is_multiple_of(*factor));
    let (name, factor) = unit.unwrap_or(("h", 1));
    format!("{}/{name}", per_hour / factor)
}

/// Parses a decimal number without the rounding errors of a float. Decimals beyond the sixth are dropped.
fn millionths(number: &str) -> Option<u128> {
    let number = number.strip_prefix('+').unwrap_or(number).replace('_', "");
    let (whole, fraction) = number.split_once('.').unwrap_or((&number, ""));
    let digits = [whole, fraction].concat();
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let whole: u64 = format!("0{whole}").parse().ok()?;
    let fraction: u128 = format!("{fraction:0<6.6}").parse().ok()?;
    Some(u128::from(whole) * MILLION + fraction)
}

const MILLION: u128 = 1_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_parsed_and_printed_in_any_unit() {
        for (text, printed) in [
            ("100/s", "100/s"),
            ("7", "7/s"),
            ("120 / m", "2/s"),
            ("5/h", "5/h"),
            ("100/sec", "100/s"),
            ("100/min", "100/m"),
            ("5/Hour", "5/h"),
            ("2400/day", "100/h"),
            ("0.5/s", "30/m"),
            ("0.1/s", "6/m"),
            ("1/10s", "6/m"),
            ("100 per second", "100/s"),
            ("3 per 2 minutes", "90/h"),
            ("1_000/s", "1000/s"),
        ] {
            assert_eq!(parse_per_hour(text).map(format).as_deref(), Ok(printed));
            assert!(parse(text).unwrap().is_whole_per(HOUR_MS), "{text}");
        }
    }

    #[test]
    fn a_rate_per_day_is_exact() {
        for (text, printed) in [("3/day", "3/d"), ("47/d", "47/d"), ("48 per day", "2/h")] {
            assert_eq!(parse_per_day(text).map(format_per_day).as_deref(), Ok(printed));
        }
        assert!(parse_per_day("1/2d").is_err());
    }

    #[test]
    fn a_rate_is_rounded_down() {
        assert_eq!(parse_per_hour("1000/day"), Ok(41));
        assert!(!parse("1000/day").unwrap().is_whole_per(HOUR_MS));
    }

    #[test]
    fn a_rate_per_second_must_be_whole() {
        assert_eq!(parse_per_second("120/min"), Ok(2));
        assert_eq!(parse_per_second("90/min"), Err(RateError::NotPerSecond));
        assert_eq!(parse_per_second("4294967296"), Err(RateError::TooHigh));
    }

    #[test]
    fn errors_name_the_cause() {
        use RateError::*;
        for (text, error) in [
            ("", Number(String::new())),
            ("-1", Number("-1".into())),
            ("5/", Number("5/".into())),
            ("1,000/s", Comma("1,000/s".into())),
            ("0/s", Zero),
            ("5/d", TooLow),
            ("5/0s", TooHigh),
            ("5/M", Period(DurationError::MinutesOrMonths)),
            ("5/10", Period(DurationError::MissingUnit("10".into()))),
            ("18446744073709551615/s", TooHigh),
        ] {
            assert_eq!(parse_per_hour(text), Err(error), "{text}");
        }
    }
}
