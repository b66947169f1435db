//! Points in time. They are parsed from a date and time with a zone, `10m ago` or `@UNIX_SECONDS`, and formatted as
//! RFC 3339 in UTC.

use jiff::fmt::rfc2822;
use jiff::{Unit, Zoned, civil};
use millpond_parse::duration::{self, DurationError};
use millpond_protocol::{Offset, StartAt, Timestamp};

/// The reason that a text is not a point in time.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TimeError {
    #[error(
        "{0:?} is not a valid time: write one like 2026-01-31T09:30:00Z, \"10m ago\" or @1769851800"
    )]
    Time(String),
    #[error(
        "{text:?} has no time zone: write {time}Z for UTC, or add an offset, as in {time}+01:00"
    )]
    MissingZone { text: String, time: civil::DateTime },
    #[error("{0:?} has no date and no time zone: write a time like 2026-01-31T09:30:00Z")]
    MissingDate(String),
    #[error("{0:?} is a duration, not a time: write \"{0} ago\"")]
    MissingAgo(String),
    #[error("{0:?} is before 1970")]
    BeforeEpoch(String),
    #[error("{0}")]
    Duration(#[from] DurationError),
}

/// Parses a start position: `earliest`, `latest`, an offset, or a time.
pub fn parse_start(text: &str) -> Result<StartAt, TimeError> {
    match text.trim().to_ascii_lowercase().as_str() {
        "earliest" => Ok(StartAt::Earliest),
        "latest" => Ok(StartAt::Latest),
        other => match other.parse() {
            Ok(offset) => Ok(StartAt::Offset(Offset(offset))),
            Err(_) => parse(text, jiff::Timestamp::now()).map(StartAt::Time),
        },
    }
}

/// Parses an absolute time, or a duration followed by `ago`.
pub fn parse(text: &str, now: jiff::Timestamp) -> Result<Timestamp, TimeError> {
    let text = text.trim();
    let stamp_us = match text.strip_suffix("ago") {
        Some(before) => {
            let ms = duration::parse_ms(before)?;
            i128::from(now.as_microsecond()) - i128::from(ms) * 1_000
        }
        None => {
            let time = parse_absolute(text).ok_or_else(|| diagnose(text))?;
            i128::from(time.as_microsecond())
        }
    };
    u64::try_from(stamp_us)
        .map(Timestamp)
        .map_err(|_| TimeError::BeforeEpoch(text.to_owned()))
}

/// Parses RFC 3339, RFC 9557 (`...[Europe/Berlin]`), RFC 2822 or `@UNIX_SECONDS`.
fn parse_absolute(text: &str) -> Option<jiff::Timestamp> {
    if let Some(seconds) = text.strip_prefix('@') {
        return jiff::Timestamp::from_second(seconds.parse().ok()?).ok();
    }
    // Git, PostgreSQL and many logs put a space before the zone, which RFC 3339 does not allow.
    let joined = match text.rsplit_once(' ') {
        Some((time, "UTC" | "GMT" | "Z" | "utc")) => format!("{time}Z"),
        Some((time, offset)) if offset.starts_with(['+', '-']) => format!("{time}{offset}"),
        _ => text.to_owned(),
    };
    let zoned = || text.parse::<Zoned>().or_else(|_| rfc2822::parse(text)).ok();
    joined.parse().ok().or_else(|| Some(zoned()?.timestamp()))
}

/// Returns the error that says which part of a time `text` lacks.
fn diagnose(text: &str) -> TimeError {
    let text = text.to_owned();
    if let Ok(time) = text.parse() {
        TimeError::MissingZone { text, time }
    } else if text.parse::<civil::Time>().is_ok() {
        TimeError::MissingDate(text)
    } else if duration::parse(&text).is_ok() {
        TimeError::MissingAgo(text)
    } else {
        TimeError::Time(text)
    }
}

/// Formats a timestamp as RFC 3339 in UTC with six decimals, so that the strings sort chronologically.
#[must_use]
pub fn rfc3339(stamp: Timestamp) -> String {
    to_jiff(stamp).map_or_else(|| stamp.to_string(), |time| format!("{time:.6}"))
}

/// Formats a timestamp for tables: UTC, rounded to the second.
#[must_use]
pub fn short(stamp: Timestamp) -> String {
    to_jiff(stamp)
        .and_then(|time| time.round(Unit::Second).ok())
        .map_or_else(
            || stamp.to_string(),
            |time| time.to_string().replace('T', " "),
        )
}

fn to_jiff(stamp: Timestamp) -> Option<jiff::Timestamp> {
    let us = i64::try_from(stamp.0).ok()?;
    jiff::Timestamp::from_microsecond(us).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn noon() -> jiff::Timestamp {
        "2026-01-31T12:00:00Z".parse().unwrap()
    }

    #[test]
    fn a_time_is_absolute_or_relative() {
        let absolute = parse("2026-01-31T11:50:00Z", noon()).unwrap();
        assert_eq!(parse("10m ago", noon()), Ok(absolute));
        assert_eq!(parse("2026-01-31T12:50:00+01:00", noon()), Ok(absolute));
        assert_eq!(rfc3339(absolute), "2026-01-31T11:50:00.000000Z");
    }

    #[test]
    fn common_spellings_give_the_same_time() {
        let expected = parse("2026-01-31T11:50:00Z", noon());
        for text in [
            "10 minutes ago",
            "600 s ago",
            "2026-01-31 11:50:00Z",
            "2026-01-31 11:50 UTC",
            "2026-01-31 12:50:00 +0100",
            "Sat, 31 Jan 2026 12:50:00 +0100",
            "@1769860200",
        ] {
            assert_eq!(parse(text, noon()), expected, "{text}");
        }
    }

    #[test]
    fn an_incomplete_time_is_refused_with_the_missing_part() {
        for (text, advice) in [
            ("2026-01-31", "no time zone: write 2026-01-31T00:00:00Z"),
            (
                "2026-01-31 09:30",
                "no time zone: write 2026-01-31T09:30:00Z",
            ),
            ("09:30", "no date and no time zone"),
            ("10m", "write \"10m ago\""),
            ("90 ago", "90 has no unit"),
            ("01/02/2026", "not a valid time"),
        ] {
            let error = parse(text, noon()).unwrap_err().to_string();
            assert!(error.contains(advice), "{error}");
        }
    }

    #[test]
    fn a_start_is_a_word_an_offset_or_a_time() {
        assert_eq!(parse_start("latest"), Ok(StartAt::Latest));
        assert_eq!(parse_start("earliest"), Ok(StartAt::Earliest));
        assert_eq!(parse_start("17"), Ok(StartAt::Offset(Offset(17))));
        assert!(matches!(parse_start("1h ago"), Ok(StartAt::Time(_))));
        assert!(matches!(parse_start("teatime"), Err(TimeError::Time(_))));
        assert!(matches!(
            parse_start("1969-01-01T00:00:00Z"),
            Err(TimeError::BeforeEpoch(_))
        ));
        assert!(matches!(
            parse_start("soon ago"),
            Err(TimeError::Duration(_))
        ));
    }

    #[test]
    fn an_out_of_range_timestamp_is_shown_as_a_number() {
        assert_eq!(rfc3339(Timestamp(u64::MAX)), u64::MAX.to_string());
        assert_eq!(short(Timestamp(1_500_000)), "1970-01-01 00:00:02Z");
    }
}
