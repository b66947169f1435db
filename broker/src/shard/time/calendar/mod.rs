//! The slots of a cron expression in a time zone.
//!
//! croner parses the expression and finds the local times that match it, and jiff maps those to instants:
//!
//! | hour field | a local time that a clock change skips | one that it repeats |
//! |---|---|---|
//! | matches all hours | has no slot | has two |
//! | any other | has its slot at the end of the gap | has one, the first |
//!
//! The zones are compiled in. They do not depend on the machine's files, so all members of a cluster agree on them.
//!
//! croner does not map local times to instants here, because version 5.1 drops a skipped time if the gap ends on a day
//! that does not match, as in Greenland. Its mapping also needs a second major version of jiff.

#[cfg(test)]
mod tests;

use std::cmp::Ordering;

use croner::parser::{CronParser, Seconds, Year};
use croner::{CivilDateTime, Cron, CronDateTime, CronError, Resolution, Weekday};
use jiff::civil::DateTime;
use jiff::tz::{AmbiguousOffset, TimeZone};
use jiff::{SignedDuration, Timestamp as Instant};
pub use millpond_api::timestamp::time_zone;
use millpond_protocol::{Timestamp, cron};
use millpond_queue::Calendar;

const SECOND: SignedDuration = SignedDuration::from_secs(1);

/// A parsed cron expression and its time zone.
#[derive(Debug)]
pub struct CronCalendar {
    cron: Cron,
    zone: TimeZone,
    /// The matching hours and minutes, each as a set of bits.
    hours: u64,
    minutes: u64,
}

impl Calendar for CronCalendar {
    fn new(expression: &str, zone: &str) -> Result<Self, String> {
        let cron = parse(expression)?;
        let bits = |end, is_match: &dyn Fn(u32) -> Result<bool, CronError>| {
            let matching = (0..end).filter(|value| is_match(*value).unwrap_or(false));
            matching.map(|value| 1_u64 << value).sum()
        };
        Ok(Self {
            zone: time_zone(zone)?,
            hours: bits(24, &|hour| cron.pattern.hour_match(hour)),
            minutes: bits(60, &|minute| cron.pattern.minute_match(minute)),
            cron,
        })
    }

    fn next_after(&self, after: Timestamp) -> Option<Timestamp> {
        timestamp(self.next(instant(after)?)?)
    }

    fn count(&self, after: Timestamp, until: Timestamp) -> (u64, Option<Timestamp>) {
        let (Some(mut at), Some(until)) = (instant(after), instant(until)) else {
            return (0, None);
        };
        // Search only for each day's first slot, and count the day's other slots arithmetically. A
        // long pause thus costs one search per day.
        let mut count = 0;
        while let Some(slot) = self.next(at).filter(|slot| *slot <= until) {
            let (more, last) = self.rest_of_day(slot, until).unwrap_or((0, slot));
            count = count + 1 + more;
            at = last;
        }
        (count, timestamp(at).filter(|_| count > 0))
    }

    fn format(slot: Timestamp) -> String {
        // Whole milliseconds, with no fraction for the slot of a cron expression.
        let at = Instant::from_millisecond((slot.0 / 1_000) as i64);
        at.unwrap_or(Instant::MAX).to_string()
    }
}

impl CronCalendar {
    /// Returns the first slot after a whole second.
    fn next(&self, after: Instant) -> Option<Instant> {
        match self.hours.count_ones() {
            24 => self.next_by_elapsed_time(after),
            _ => self.next_by_wall_clock(after),
        }
    }

    /// Returns the first instant after `after` whose local time matches.
    fn next_by_elapsed_time(&self, mut after: Instant) -> Option<Instant> {
        loop {
            let from = after.checked_add(SECOND).ok()?;
            let offset = self.zone.to_offset(from);
            let local = self.next_local(offset.to_datetime(after))?;
            let slot = offset.to_timestamp(local).ok()?;
            match self.next_change(from) {
                // The zone's UTC offset changes before that slot, so search again starting at the
                // change.
                Some(change) if change <= slot => after = change.checked_sub(SECOND).ok()?,
                _ => return Some(slot),
            }
        }
    }

    /// Returns the first instant after `after` at which the local clock reaches or jumps past a matching time for the
    /// first time.
    fn next_by_wall_clock(&self, after: Instant) -> Option<Instant> {
        let mut local = self.zone.to_datetime(after);
        loop {
            local = self.next_local(local)?;
            let slot = match self.zone.to_ambiguous_timestamp(local).offset() {
                AmbiguousOffset::Unambiguous { offset }
                | AmbiguousOffset::Fold { before: offset, .. } => {
                    offset.to_timestamp(local).ok()?
                }
                // This local time was skipped. Interpreting it with the offset after the gap gives
                // an instant shortly before the change, so the next change is the end of the gap.
                AmbiguousOffset::Gap { after, .. } => {
                    self.next_change(after.to_timestamp(local).ok()?)?
                }
            };
            if slot > after {
                return Some(slot);
            }
        }
    }

    /// Counts the slots after `slot` up to `until`, the end of its local day or the next clock change, whichever comes
    /// first. Returns that count and the last slot, or `None` if there is none or `slot` is the end of a gap.
    fn rest_of_day(&self, slot: Instant, until: Instant) -> Option<(u64, Instant)> {
        let offset = self.zone.to_offset(slot);
        let local = offset.to_datetime(slot);
        self.cron.is_time_matching(&Local(local)).ok()?.then_some(())?;
        let change = self.next_change(slot).and_then(|at| at.checked_sub(SECOND).ok());
        let end = offset.to_datetime(change.map_or(until, |change| change.min(until)));
        let end = end.min(local.end_of_day());
        let up_to = |minute: i8| (2_u64 << minute) - 1;
        let mut count = 0;
        let mut last = None;
        for hour in (local.hour()..=end.hour()).filter(|hour| self.hours >> hour & 1 == 1) {
            let mut minutes = self.minutes;
            if hour == local.hour() {
                minutes &= !up_to(local.minute());
            }
            if hour == end.hour() {
                minutes &= up_to(end.minute());
            }
            count += u64::from(minutes.count_ones());
            last = minutes.checked_ilog2().map(|minute| (hour, minute as i8)).or(last);
        }
        let (hour, minute) = last?;
        let last = offset.to_timestamp(local.date().at(hour, minute, 0, 0));
        Some((count, last.ok()?))
    }

    fn next_local(&self, after: DateTime) -> Option<DateTime> {
        Some(self.cron.find_next_occurrence(&Local(after), false).ok()?.0)
    }

    fn next_change(&self, after: Instant) -> Option<Instant> {
        Some(self.zone.following(after).next()?.timestamp())
    }
}

fn parse(expression: &str) -> Result<Cron, String> {
    let invalid = |reason: &str| format!("the cron expression {expression:?} is invalid: {reason}");
    if !expression.bytes().all(|byte| (b' '..=b'~').contains(&byte)) {
        return Err(invalid("it may contain only plain spaces and printable ASCII"));
    }
    let upper = expression.trim_start().to_ascii_uppercase();
    if upper.starts_with("CRON_TZ=") || upper.starts_with("TZ=") {
        return Err(invalid(
            "give the time zone separately: with --tz, as `tz` in a topic file, or as `time_zone` over HTTP",
        ));
    }
    if upper.starts_with("@EVERY") {
        return Err(invalid(
            "give an interval instead: with --every, or as `every` in a topic file or over HTTP",
        ));
    }
    let fields = expression.split_whitespace().count();
    if fields != 5 && !(fields == 1 && expression.contains('@')) {
        let advice = match fields {
            6 | 7 => {
                "; leave out the seconds and the year, and write weekdays as names such as MON-FRI, because 1 is Monday here, \
                 but Sunday in Quartz and in Rust's cron crate"
            }
            _ => "",
        };
        return Err(invalid(&format!(
            "it needs 5 fields (minute, hour, day of month, month, day of week), not {fields}{advice}"
        )));
    }
    let parser = CronParser::builder()
        .seconds(Seconds::Disallowed)
        .year(Year::Disallowed)
        .sloppy_ranges(true);
    parser.build().parse(expression).map_err(|error| {
        let reason = match error {
            _ if fields == 1 => "use @hourly, @daily, @weekly, @monthly or @yearly".to_owned(),
            CronError::InvalidPattern(text)
            | CronError::IllegalCharacters(text)
            | CronError::ComponentError(text) => text,
            other => other.to_string(),
        };
        invalid(&cron::range_error(expression).unwrap_or(reason))
    })
}

/// Rounds down to a whole second. Slots are whole seconds, so that changes no comparison with them.
fn instant(at: Timestamp) -> Option<Instant> {
    Instant::from_second((at.0 / 1_000_000) as i64).ok()
}

fn timestamp(at: Instant) -> Option<Timestamp> {
    u64::try_from(at.as_microsecond()).ok().map(Timestamp)
}

/// A local time without a zone, in the form in which croner searches.
#[derive(Clone)]
struct Local(DateTime);

impl CronDateTime for Local {
    fn to_civil(&self) -> CivilDateTime {
        let at = self.0;
        let [month, day, hour, minute, second] =
            [at.month(), at.day(), at.hour(), at.minute(), at.second()].map(|part| part as u32);
        CivilDateTime::from_ymd_hms_opt(at.year().into(), month, day, hour, minute, second)
            .expect("jiff holds only valid dates")
    }

    fn civil_weekday(&self) -> Weekday {
        use Weekday::{Friday, Monday, Saturday, Sunday, Thursday, Tuesday, Wednesday};
        let week = [Sunday, Monday, Tuesday, Wednesday, Thursday, Friday, Saturday];
        week[self.0.weekday().to_sunday_zero_offset() as usize]
    }

    fn resolve_civil(&self, civil: CivilDateTime) -> Result<Resolution<Self>, CronError> {
        let year = i16::try_from(civil.year()).map_err(|_| CronError::InvalidDate)?;
        let [month, day] = [civil.month(), civil.day()].map(|part| part as i8);
        let [hour, minute, second] =
            [civil.hour(), civil.minute(), civil.second()].map(|part| part as i8);
        let local = DateTime::new(year, month, day, hour, minute, second, 0);
        Ok(Resolution::Single(Self(local.map_err(|_| CronError::InvalidDate)?)))
    }

    fn checked_add_seconds(&self, seconds: i64) -> Option<Self> {
        let sum = self.0.checked_add(SignedDuration::from_secs(seconds));
        sum.ok().map(Self)
    }

    fn cmp_instant(&self, other: &Self) -> Ordering {
        self.0.cmp(&other.0)
    }
}
