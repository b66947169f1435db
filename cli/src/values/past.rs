//! Parses a past time as people write it during an incident, such as `14:05`, `yesterday 2pm` or `2h`.
//!
//! Unlike other times, it may leave out its zone. The command then says which zone it has used.

use jiff::ZonedDateTime;
use jiff::civil::{Date, DateTime, Time};
use jiff::fmt::temporal::Pieces;
use jiff::tz::{AmbiguousOffset, TimeZone};
use millpond_protocol::Timestamp;

use super::duration;
use super::timestamp::{self, TimeError};

/// Parses a time. `now` supplies a missing zone. A time of day without a date is the latest one that has passed.
pub fn parse(text: &str, now: &ZonedDateTime) -> Result<Timestamp, String> {
    parse_up_to(text, now, now)
}

/// Parses the ends of a period. If the start names a day or a time, an end without a date is the next such time, up to
/// the end of today. After a start such as `7d ago`, it is the latest one that has passed.
pub fn parse_period(
    since: Option<&str>,
    until: Option<&str>,
    now: &ZonedDateTime,
) -> Result<(Option<Timestamp>, Option<Timestamp>), String> {
    let start = since.map(|text| parse(text, now)).transpose()?;
    let named = start.filter(|_| !since.is_some_and(is_relative));
    let latest = named.and_then(|start| {
        let start = jiff::Timestamp::from_microsecond(start.0.try_into().ok()?).ok()?;
        let day_later = start.to_zoned_datetime(now.time_zone().clone()).tomorrow().ok()?;
        Some(day_later.min(now.end_of_day().ok()?))
    });
    let end = until.map(|text| parse_up_to(text, now, latest.as_ref().unwrap_or(now)));
    Ok((start, end.transpose()?))
}

fn is_relative(text: &str) -> bool {
    let text = text.trim();
    text.ends_with("ago") || (!text.contains(':') && duration::parse(text).is_ok())
}

/// Parses a time. A time of day without a date is the last one up to `latest`.
fn parse_up_to(
    text: &str,
    now: &ZonedDateTime,
    latest: &ZonedDateTime,
) -> Result<Timestamp, String> {
    let exact = |text: &str| timestamp::parse(text, now.timestamp());
    let (local, zone) = match exact(text) {
        Ok(time) => return Ok(time),
        Err(_) if is_range(text) => {
            return Err(format!(
                "{text:?} may be a range or a time with an offset; give each end of a range its own option, as in \
                 --since 9:00 --until 10:00, or write the offset without a colon, as in 9:00-1000"
            ));
        }
        // `9:05:30` is a valid duration too, but here it is a time of day.
        Err(TimeError::MissingAgo(span)) if !span.contains(':') => {
            return exact(&format!("{span} ago")).map_err(|error| error.to_string());
        }
        Err(TimeError::MissingZone { time, .. }) => (time, now.time_zone().clone()),
        Err(TimeError::Time(_) | TimeError::MissingDate(_) | TimeError::MissingAgo(_)) => {
            informal(text, now, latest)?
        }
        Err(error) => return Err(error.to_string()),
    };
    u64::try_from(in_zone(local, &zone)?.as_microsecond())
        .map(Timestamp)
        .map_err(|_| TimeError::BeforeEpoch(text.to_owned()).to_string())
}

fn in_zone(local: DateTime, zone: &TimeZone) -> Result<jiff::Timestamp, String> {
    if zone.is_unknown() {
        return Err("TZ names no known time zone; correct it, or add a zone to the time".to_owned());
    }
    match zone.to_ambiguous_timestamp(local).offset() {
        AmbiguousOffset::Unambiguous { offset } => {
            offset.to_timestamp(local).map_err(|error| error.to_string())
        }
        AmbiguousOffset::Gap { before, after } | AmbiguousOffset::Fold { before, after } => {
            Err(format!(
                "a clock change skips or repeats {local}; write {local}{before} or {local}{after}"
            ))
        }
    }
}

/// Writes a time in a zone and, unless that is the same, in UTC, which the tables use.
#[must_use]
pub fn describe(time: Timestamp, zone: &TimeZone) -> String {
    let instant = i64::try_from(time.0).map(jiff::Timestamp::from_microsecond);
    let Ok(Ok(instant)) = instant else {
        return timestamp::short(time);
    };
    let local = instant.to_zoned_datetime(zone.clone());
    let utc = instant.strftime("%F %T UTC");
    if local.offset().is_zero() {
        utc.to_string()
    } else {
        format!("{} ({utc})", local.strftime("%F %T %:Q"))
    }
}

/// Parses `[DAY] [CLOCK] [ZONE]`, which must have one of the first two.
fn informal(
    text: &str,
    now: &ZonedDateTime,
    latest: &ZonedDateTime,
) -> Result<(DateTime, TimeZone), String> {
    let invalid = || {
        format!(
            "{text:?} is not a valid time: write one like 14:05, \"yesterday 2pm\", \"14:05 UTC\", \"2h ago\" or 2026-01-31T09:30:00Z"
        )
    };
    let lower = text.trim().to_ascii_lowercase();
    let (first, others) = lower.split_once(' ').unwrap_or((&lower, ""));
    let date = first.parse::<Date>().ok();
    let (day, rest) = if date.is_some() || ["today", "yesterday"].contains(&first) {
        (Some(first), others.trim_start().trim_start_matches("at "))
    } else {
        (None, &*lower)
    };
    let (clock, zone) = match split_clock(rest) {
        Some(parts) => parts,
        None if day.is_some() => (Time::midnight(), rest),
        None => return Err(invalid()),
    };
    let zone = match zone.trim() {
        "" => now.time_zone().clone(),
        "z" | "utc" | "gmt" => TimeZone::UTC,
        name if name.contains('/') => timestamp::time_zone(name)?,
        offset if offset.starts_with(['+', '-']) => {
            let sample = format!("2000-01-01T00:00{offset}");
            let offset = Pieces::parse(&sample).ok().and_then(|it| it.to_numeric_offset());
            TimeZone::fixed(offset.ok_or_else(invalid)?)
        }
        name if name.chars().all(char::is_alphabetic) => {
            return Err(format!(
                "{text:?} does not settle its offset from UTC; end it with UTC, an offset such as +01:00, or a zone such as Europe/Berlin"
            ));
        }
        _ => return Err(invalid()),
    };
    let [now, latest] = [now, latest].map(|time| time.with_time_zone(zone.clone()));
    let date = match (date, day) {
        (Some(date), _) => date,
        (_, Some("today")) => now.date(),
        (_, None) if clock <= latest.time() => latest.date(),
        (_, None) => latest.date().yesterday().map_err(|_| invalid())?,
        _ => now.date().yesterday().map_err(|_| invalid())?,
    };
    Ok((date.to_datetime(clock), zone))
}

/// Returns whether a word starts a time of day, a dash and a later time. With seconds, it is a program's output.
fn is_range(text: &str) -> bool {
    let starts_range = |text: &str| {
        let (start, rest) = split_clock(text)?;
        let rest = rest.trim_start().strip_prefix(['-', '–'])?;
        let (end, _) = split_clock(rest.trim_start())?;
        Some(start < end)
    };
    let lower = format!(" {}", text.to_ascii_lowercase());
    let mut tails = lower.match_indices(' ').map(|(at, _)| &lower[at + 1..]);
    text.matches(':').count() <= 2 && tails.any(|tail| starts_range(tail) == Some(true))
}

/// Takes a time of day, such as `14:05` or `2pm`, from the start of a text. A bare number is none.
fn split_clock(text: &str) -> Option<(Time, &str)> {
    let end = text.find(|c: char| !c.is_ascii_digit() && c != ':');
    let (digits, rest) = text.split_at(end.unwrap_or(text.len()));
    let parts = digits.split(':').map(|part| part.parse::<i8>().ok());
    let parts: Vec<i8> = parts.collect::<Option<_>>()?;
    let rest = rest.trim_start();
    // The zone `america/…` also starts with `am`.
    let half = rest.split([' ', '+', '-']).next();
    let (hour, rest) = match (half, &parts[..]) {
        (Some("am"), [hour @ 1..=12, ..]) => (hour % 12, &rest[2..]),
        (Some("pm"), [hour @ 1..=12, ..]) => (hour % 12 + 12, &rest[2..]),
        (Some("am" | "pm"), _) | (_, [] | [_]) => return None,
        (_, [hour, ..]) => (*hour, rest),
    };
    let part = |nth: usize| parts.get(nth).copied().unwrap_or(0);
    let time = Time::new(hour, part(1), part(2), 0).ok();
    Some((time.filter(|_| parts.len() <= 3)?, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn berlin(time: &str) -> ZonedDateTime {
        let zone = timestamp::time_zone("Europe/Berlin").unwrap();
        time.parse::<jiff::Timestamp>().unwrap().to_zoned_datetime(zone)
    }

    #[test]
    fn a_time_without_a_zone_is_local_and_one_without_a_date_has_passed() {
        // It is 15:00 in Berlin.
        let now = berlin("2027-01-03T14:00:00Z");
        for (text, utc) in [
            ("14:05", "2027-01-03 13:05:00Z"),
            ("9:05:30", "2027-01-03 08:05:30Z"),
            ("15:01", "2027-01-02 14:01:00Z"),
            ("2:05 PM", "2027-01-03 13:05:00Z"),
            ("12am", "2027-01-02 23:00:00Z"),
            ("today", "2027-01-02 23:00:00Z"),
            ("yesterday at 2pm", "2027-01-02 13:00:00Z"),
            ("2026-07-01", "2026-06-30 22:00:00Z"),
            ("2026-07-01 14:05", "2026-07-01 12:05:00Z"),
            ("2026-07-01 2pm UTC", "2026-07-01 14:00:00Z"),
            ("13:05Z", "2027-01-03 13:05:00Z"),
            ("14:05 UTC", "2027-01-02 14:05:00Z"),
            ("14:05+05:30", "2027-01-03 08:35:00Z"),
            ("8:05 America/New_York", "2027-01-03 13:05:00Z"),
            ("7:05-05:00", "2027-01-03 12:05:00Z"),
            ("2026-07-01 03:00-05:00", "2026-07-01 08:00:00Z"),
            ("2026-07-01 03:00:00-05:00", "2026-07-01 08:00:00Z"),
            ("3:00-1000", "2027-01-03 13:00:00Z"),
            ("2h", "2027-01-03 12:00:00Z"),
            ("90m ago", "2027-01-03 12:30:00Z"),
            ("2027-01-01 10:26:40Z", "2027-01-01 10:26:40Z"),
        ] {
            assert_eq!(parse(text, &now).map(timestamp::short), Ok(utc.to_owned()), "{text}");
        }
    }

    #[test]
    fn an_end_without_a_date_follows_the_start() {
        // It is 16:00 in Berlin.
        let now = berlin("2027-01-03T15:00:00Z");
        for (since, until, utc) in [
            ("yesterday 14:00", "15:00", "2027-01-02 14:00:00Z"),
            ("2026-12-01 23:00", "1am", "2026-12-02 00:00:00Z"),
            ("15:30", "17:00", "2027-01-03 16:00:00Z"),
            ("15:00", "14:00", "2027-01-03 13:00:00Z"),
            ("2026-12-01", "yesterday 15:00", "2027-01-02 14:00:00Z"),
            ("7d ago", "15:00", "2027-01-03 14:00:00Z"),
            ("7d", "17:00", "2027-01-02 16:00:00Z"),
        ] {
            let (_, end) = parse_period(Some(since), Some(until), &now).unwrap();
            assert_eq!(timestamp::short(end.unwrap()), utc, "{since} to {until}");
        }
    }

    #[test]
    fn the_times_that_are_suggested_at_a_clock_change_are_valid() {
        let now = berlin("2026-10-25T12:00:00Z");
        let [first, second] = ["+02", "+01"]
            .map(|offset| parse(&format!("2026-10-25T02:30:00{offset}"), &now).unwrap());
        assert_eq!(second.ms_since(first), 3_600_000);
    }

    #[test]
    fn a_doubtful_time_is_refused() {
        let now = berlin("2026-10-25T12:00:00Z");
        for (text, advice) in [
            ("14", "write one like"),
            ("25:00", "write one like"),
            ("14pm", "write one like"),
            ("1:2:3:4", "write one like"),
            ("today 25:00", "write one like"),
            ("", "write one like"),
            ("14:05 CST", "does not settle its offset"),
            ("9:00-10:00", "may be a range"),
            ("yesterday 2pm - 3pm", "may be a range"),
            ("2:30", "write 2026-10-25T02:30:00+02 or 2026-10-25T02:30:00+01"),
            ("1960-01-01", "before 1970"),
        ] {
            let error = parse(text, &now).unwrap_err();
            assert!(error.contains(advice), "{text}: {error}");
        }
    }

    #[test]
    fn a_time_is_described_with_its_zone() {
        let now = berlin("2027-01-03T14:00:00Z");
        let time = parse("14:05", &now).unwrap();
        assert_eq!(
            describe(time, now.time_zone()),
            "2027-01-03 14:05:00 Europe/Berlin (2027-01-03 13:05:00 UTC)"
        );
        assert_eq!(describe(time, &TimeZone::UTC), "2027-01-03 13:05:00 UTC");
    }
}
