//! Finds the parts of a cron expression and its time zone that do not do what they appear to say, and rewrites the
//! spellings that cron lacks.
//!
//! This reads only the text, so a client, a broker and an offline check all give the same warnings. The broker decides
//! whether an expression is valid. Each warning names a spelling that gets none.

mod spelling;

pub use self::spelling::{standard_expression, standard_zone};

/// The field of an expression that a step counts in.
struct Field {
    unit: &'static str,
    /// The period at whose start a step begins again.
    period: &'static str,
    first: u32,
    last: u32,
    names: &'static [&'static str],
}

/// Returns a sentence for each misleading part of a schedule's expression and zone.
#[must_use]
pub fn warnings(expression: Option<&str>, zone: Option<&str>) -> Vec<String> {
    let mut warnings = expression.map(expression_warnings).unwrap_or_default();
    warnings.extend(zone.and_then(zone_warning));
    warnings
}

fn expression_warnings(expression: &str) -> Vec<String> {
    let upper = expression.to_ascii_uppercase();
    let texts: Vec<_> = upper.split_whitespace().collect();
    let [minute, hour, day, month, weekday] = texts[..] else {
        return Vec::new();
    };
    let weekdays = weekday.trim_start_matches('+');
    let fields = FIELDS.iter().zip([minute, hour, day, month, weekdays]);
    let steps =
        fields.filter_map(|(field, text)| text.split(',').find_map(|one| field.uneven_step(one)));
    let others = [
        every_minute(minute, hour, [day, month, weekdays]),
        either_day(day, weekday),
        short_months(day, month),
        quartz_weekday(day, weekdays),
        nth_of_range(weekdays),
        fifth_weekday(weekdays),
    ];
    let all = steps.chain(others.into_iter().flatten());
    all.map(|text| format!("the cron expression {expression:?} {text}")).collect()
}

/// Explains a number that is outside its field, or a range that runs backwards, in an expression that is invalid.
#[must_use]
pub fn range_error(expression: &str) -> Option<String> {
    let upper = expression.to_ascii_uppercase();
    let mut fields = FIELDS.iter().zip(upper.split_whitespace());
    fields.find_map(|(field, text)| {
        let mut entries = text.trim_start_matches('+').split(',');
        entries.find_map(|entry| field.outside(entry).or_else(|| field.backwards(entry)))
    })
}

/// Returns a sentence if the IANA zone of this name is not the one that the name suggests.
#[must_use]
pub fn zone_warning(zone: &str) -> Option<String> {
    let upper = zone.to_ascii_uppercase();
    let fixed = |city| {
        format!("the time zone {zone} has no daylight saving time; name a place, such as {city}")
    };
    match upper.as_str() {
        "EST" => Some(fixed("America/New_York, or America/Panama for UTC-5 all year")),
        "MST" => Some(fixed("America/Denver, or America/Phoenix for UTC-7 all year")),
        _ => {
            let hours: i8 = upper.strip_prefix("ETC/GMT")?.parse().ok()?;
            (hours != 0).then(|| {
                format!(
                    "the time zone {zone} is UTC{:+}, because the signs of these names are reversed; name a place, such as Europe/Berlin",
                    -i16::from(hours)
                )
            })
        }
    }
}

impl Field {
    /// Checks one entry of a list, such as `*/7`, which looks like an interval but is a set of values.
    fn uneven_step(&self, entry: &str) -> Option<String> {
        let (range, step) = entry.split_once('/')?;
        let step: u32 = step.parse().ok().filter(|step| *step > 1)?;
        let (start, end) = match range.split_once('-') {
            Some((start, end)) => (self.value(start)?, Some(self.value(end)?)),
            None => (self.value(range).unwrap_or(self.first), None),
        };
        let width = end.unwrap_or(self.last).checked_sub(start)?;
        let count = self.last - self.first + 1;
        // Months differ in length, so no step of days is even.
        let is_even = count.is_multiple_of(step) && self.period != "month";
        let is_misleading = match end {
            None => !is_even,
            Some(_) if width + 1 >= count => !is_even && !width.is_multiple_of(step),
            Some(_) => step > width,
        };
        let Self { unit, period, .. } = self;
        is_misleading.then(|| {
            let explicit = match start + width - width % step {
                // An open step of weekdays goes on to 7, which is Sunday again.
                last if end.is_none() && count == 7 && start > 0 && last + step == 7 => format!("{start}-7/{step}"),
                last if last == start => start.to_string(),
                last => format!("{start}-{last}/{step}"),
            };
            format!(
                "does not fire every {step} {unit}s, because {entry} starts again each {period}; use an interval for an \
                 even rhythm, or write {explicit} for these times"
            )
        })
    }

    fn outside(&self, entry: &str) -> Option<String> {
        // Sunday is both 0 and 7.
        let first = self.first;
        let last = self.last + u32::from(self.period == "week");
        let ends = entry.split(['/', '#']).next()?.split('-');
        let mut numbers = ends.filter_map(|end| end.parse::<u32>().ok());
        let number = numbers.find(|number| !(first..=last).contains(number))?;
        let Self { unit, period, .. } = self;
        Some(format!("there is no {unit} {number} of the {period}; write {first} to {last}"))
    }

    fn backwards(&self, entry: &str) -> Option<String> {
        Some(format!(
            "the range {entry} cannot continue into the next {}; write {}",
            self.period,
            self.split_backwards(entry)?
        ))
    }

    /// Splits a range such as `22-2` at the end of its period.
    fn split_backwards(&self, entry: &str) -> Option<String> {
        let (range, step) = entry.split_once('/').unwrap_or((entry, "1"));
        let (from, to) = range.split_once('-').filter(|(_, to)| *to != "SUN")?;
        let start = self.value(from)?;
        let end = self.value(to)?;
        let step = step.parse().ok().filter(|step| *step > 0 && start > end)?;
        let is_named = from.parse::<u8>().is_err();
        let spell = |value: u32| match self.names.get((value - self.first) as usize) {
            Some(name) if is_named => (*name).to_owned(),
            _ => value.to_string(),
        };
        let sides = [start..=self.last, self.first..=end];
        let parts: Vec<_> = match step {
            1 => (sides.into_iter().filter(|side| !side.is_empty()))
                .map(|side| match side.into_inner() {
                    (low, high) if low == high => spell(low),
                    (low, high) => format!("{}-{}", spell(low), spell(high)),
                })
                .collect(),
            _ => sides.into_iter().flatten().step_by(step).map(spell).collect(),
        };
        Some(parts.join(","))
    }

    fn value(&self, text: &str) -> Option<u32> {
        let named = || (self.first..).zip(self.names).find(|(_, name)| **name == text);
        let number = text.parse::<u8>().ok().map(u32::from);
        number.or_else(|| Some(named()?.0))
    }
}

/// Finds a `*` that was left in the minute of an expression that names single hours or days.
fn every_minute(minute: &str, hour: &str, dates: [&str; 3]) -> Option<String> {
    let is_span = |entry: &str| match entry.split_once('/') {
        Some((_, step)) => step == "1",
        None => matches!(entry, "*" | "?") || entry.contains('-'),
    };
    let is_single = |field: &str| !field.split(',').any(is_span);
    let text = match (minute, hour) {
        ("*", _) if is_single(hour) => {
            "fires 60 times in each of its hours; write the minute as 0 for once, or as 0-59 for every minute"
        }
        ("*", "*") if dates.into_iter().any(is_single) => {
            "fires 1,440 times on each of its days; write the minute and the hour as 0 for once, or the minute as 0-59 for \
             every minute"
        }
        _ => return None,
    };
    Some(text.to_owned())
}

fn either_day(day: &str, weekday: &str) -> Option<String> {
    let is_open = |field: &str| matches!(field.split(',').next(), Some("*" | "?"));
    (!is_open(day) && !is_open(weekday) && !weekday.starts_with('+')).then(|| {
        format!(
            "fires on every day that matches either {day} or {weekday}; write +{weekday} for the days that match both, \
             or * in the field that should not count"
        )
    })
}

fn short_months(day: &str, month: &str) -> Option<String> {
    let days = day.split(',').map(|one| one.trim_end_matches('W').parse::<u32>().ok());
    let latest = days.flatten().max().filter(|_| !day.contains('L'))?;
    let months = &FIELDS[3];
    let includes = |number: u32, entry: &str| {
        let (range, step) = entry.split_once('/').unwrap_or((entry, ""));
        let (start, end) = match range.split_once('-') {
            Some((start, end)) => (months.value(start)?, months.value(end)?),
            None => match months.value(range) {
                Some(only) if step.is_empty() => (only, only),
                start => (start.unwrap_or(months.first), months.last),
            },
        };
        let step = step.parse().unwrap_or(1);
        Some((start..=end).contains(&number) && (number - start).is_multiple_of(step))
    };
    // An expression for February alone can only mean the leap day.
    let february = if months.value(month) == Some(2) { 29 } else { 28 };
    let mut short = [(2, february), (4, 30), (6, 30), (9, 30), (11, 30)].into_iter();
    let is_listed = |number| month.split(',').any(|entry| includes(number, entry) == Some(true));
    short.any(|(number, length)| length < latest && is_listed(number)).then(|| {
        format!(
            "skips day {latest} in the months that are shorter; write L for the last day of the month, or list only the \
             months that have this day"
        )
    })
}

/// `?` comes from Quartz and EventBridge, in which Sunday is 1.
fn quartz_weekday(day: &str, weekday: &str) -> Option<String> {
    let is_number = |entry: &str| entry.starts_with(|c: char| matches!(c, '1'..='7'));
    (day == "?" && weekday.split(',').any(is_number)).then(|| {
        "counts 1 as Monday, but schedulers that use ? count it as Sunday; write the days as names, such as MON-FRI"
            .to_owned()
    })
}

fn nth_of_range(weekday: &str) -> Option<String> {
    let is_both = |entry: &&str| entry.contains('-') && entry.contains(['#', 'L']);
    weekday.split(',').find(is_both).map(|entry| {
        format!(
            "fires once a month for each day in {entry}; write 1W or LW as the day of the month for the first or the \
             last working day, or list the days, as in MON#1,TUE#1"
        )
    })
}

fn fifth_weekday(weekday: &str) -> Option<String> {
    let entries: Vec<_> = weekday.split(',').collect();
    let mut fifths = entries.iter().filter_map(|entry| entry.strip_suffix("#5"));
    // A list such as `FRI#1,FRI#3,FRI#5` counts the weeks on purpose.
    let is_alone = |day: &&str| {
        let nth = format!("{day}#");
        entries.iter().filter(|one| one.starts_with(&nth)).count() == 1
    };
    fifths.find(is_alone).map(|day| {
        format!(
            "fires only in the four or five months of a year that have the day {day} five times; write {day}#L for the last \
             one of each month, or the days 29-31 with +{day} for these times"
        )
    })
}

#[rustfmt::skip]
const FIELDS: [Field; 5] = [
    Field { unit: "minute", period: "hour", first: 0, last: 59, names: &[] },
    Field { unit: "hour", period: "day", first: 0, last: 23, names: &[] },
    Field { unit: "day", period: "month", first: 1, last: 31, names: &[] },
    Field {
        unit: "month", period: "year", first: 1, last: 12,
        names: &["JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC"],
    },
    Field { unit: "day", period: "week", first: 0, last: 6, names: &["SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT"] },
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_misleading_expression_gets_one_warning_with_the_remedy() {
        for (expression, remedy) in [
            ("0 0 */1 * MON", "write +MON"),
            ("0 9 1-7 * mon", "write +MON"),
            ("0 0 13 * */1", "or * in the field"),
            ("*/7 * * * *", "write 0-56/7"),
            ("0-59/45 * * * *", "write 0-45/45"),
            ("*/90 * * * *", "write 0 for"),
            ("0 9-17/12 * * *", "write 9 for"),
            ("0 */5 * * *", "write 0-20/5"),
            ("0 */48 * * *", "every 48 hours"),
            ("0 0 */2 * *", "write 1-31/2"),
            ("0 0 */31 * *", "each month"),
            ("0 0 1 */5 *", "write 1-11/5"),
            ("0 0 * * */2", "write 0-6/2"),
            ("0 0 * * MON/2", "write 1-7/2"),
            ("* 9 * * *", "60 times"),
            ("* */2 * * *", "60 times"),
            ("0 0 31 * *", "write L"),
            ("0 0 15,30 * *", "skips day 30"),
            ("0 0 31 MAR,JUN,SEP,DEC *", "skips day 31"),
            ("0 0 31 */3 *", "skips day 31"),
            ("0 9 ? * 2-6", "as names"),
            ("0 9 * * MON-FRI#1", "1W or LW"),
            ("0 9 * * 5#5", "write 5#L"),
            ("0 9 * * MON#1,fri#5", "with +FRI"),
            ("* * 1 * *", "1,440 times"),
            ("* * * * MON", "1,440 times"),
            ("* * L JAN-JUN *", "1,440 times"),
            ("* * * 12 *", "1,440 times"),
        ] {
            let found = expression_warnings(expression);
            let is_expected = matches!(&found[..], [only] if only.contains(remedy));
            assert!(is_expected, "{expression}: {found:?}");
        }
    }

    #[test]
    fn ordinary_expressions_and_the_remedies_get_no_warning() {
        #[rustfmt::skip]
        let expressions = [
            "@daily", "* * * * *", "* 9-17 * * 1-5", "*/15 */6 * */3 *", "5/20 * * * *", "*/60 */24 * * *",
            "0,30 9-17/2 * * *", "0 0 * * MON", "0 9 1-7 * +MON", "0-56/7 * * * *", "0 0 1-31/2 * *", "0 0 * * 1-7/2",
            "0-59 9 * * *", "0 0 L * *", "0 0 15W * *", "0 0 29 2 *", "0 0 31 1,3,12 *", "0 0 30 3-12 *",
            "0 9 ? * MON-FRI", "0 0 1 * ?", "0 0 * * TUE#2", "0 0 * * FRI-SUN/2",
            "* * * * 1-5", "0-59 * 1 * *", "0 9 * * 5#L", "0 9 29-31 * +FRI", "0 9 * * 5#1,5#3,5#5", "* * ? * *",
            // These are invalid, which is for the broker to say.
            "", "*/0 * * * *", "9-1/2 * * * *", "0-4294967295/2 99/7 * */0 *",
        ];
        for expression in expressions {
            assert_eq!(expression_warnings(expression), [""; 0], "{expression}");
        }
    }

    #[test]
    fn a_zone_that_is_not_what_its_name_suggests_gets_a_warning() {
        assert!(zone_warning("est").unwrap().contains("America/New_York"));
        assert!(zone_warning("Etc/GMT+2").unwrap().contains("is UTC-2"));
        for zone in ["UTC", "Etc/GMT", "Etc/GMT+0", "CET", "EST5EDT", "Asia/Tokyo"] {
            assert_eq!(zone_warning(zone), None, "{zone}");
        }
    }
}
