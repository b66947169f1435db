//! Rewrites clear spellings of cron expressions and time zones into standard ones.
//!
//! A schedule stores the standard spelling, which every release can read. Text that needs no rewriting stays as it is.

use super::{FIELDS, Field};
use crate::basics::limits::CRON_BYTES_MAX;

/// Returns an expression without tabs, line breaks, spaces after commas, full names such as `Monday`, and ranges that
/// continue into the next period, such as `22-2`.
#[must_use]
pub fn standard_expression(expression: &str) -> String {
    if expression.len() > CRON_BYTES_MAX {
        return expression.to_owned();
    }
    let words: Vec<_> = expression.split_whitespace().collect();
    let plain = words.join(" ");
    let joined = if words.len() > FIELDS.len() {
        plain.replace(" ,", ",").replace(", ", ",")
    } else {
        plain.clone()
    };
    let texts: Vec<_> = joined.split(' ').collect();
    let standard = if texts.len() == FIELDS.len() {
        let fields = FIELDS.iter().zip(texts);
        let fields: Vec<_> = fields.map(|(field, text)| field.standard(text)).collect();
        fields.join(" ")
    } else {
        plain.clone()
    };
    let has_other_spaces = expression.contains(|c: char| c.is_whitespace() && c != ' ');
    if standard == plain && !has_other_spaces { expression.to_owned() } else { standard }
}

/// Returns the name of a zone without white space, as in `America/New_York`, and `UTC` for `Z`.
#[must_use]
pub fn standard_zone(zone: &str) -> String {
    match zone.trim() {
        "Z" | "z" => "UTC".to_owned(),
        name => name.split_whitespace().collect::<Vec<_>>().join("_"),
    }
}

impl Field {
    fn standard(&self, text: &str) -> String {
        let text = self.abbreviated(text);
        let (sign, list) = text.split_at(usize::from(text.starts_with('+')));
        let entry = |entry: &str| {
            let upper = entry.to_ascii_uppercase();
            // Months differ in length, so a step across their end has no single meaning.
            let is_unclear = self.period == "month" && entry.contains('/');
            if is_unclear || self.outside(&upper).is_some() {
                None
            } else {
                self.split_backwards(&upper)
            }
            .unwrap_or_else(|| entry.to_owned())
        };
        let entries: Vec<_> = list.split(',').map(entry).collect();
        format!("{sign}{}", entries.join(","))
    }

    /// Shortens `Monday`, `Tues` or `Sept` to the three letters that cron knows.
    fn abbreviated(&self, text: &str) -> String {
        let is_separator = |c: char| !c.is_ascii_alphabetic();
        let shorten = |part: &str| {
            let (word, separator) = part.split_at(part.trim_end_matches(is_separator).len());
            let upper = word.to_ascii_uppercase();
            let is_long = word.len() > 3 && FULL_NAMES.iter().any(|full| full.starts_with(&upper));
            match self.names.iter().find(|name| upper.starts_with(**name)) {
                Some(name) if is_long => format!("{name}{separator}"),
                _ => part.to_owned(),
            }
        };
        text.split_inclusive(is_separator).map(shorten).collect()
    }
}

#[rustfmt::skip]
const FULL_NAMES: [&str; 18] = [
    "JANUARY", "FEBRUARY", "MARCH", "APRIL", "JUNE", "JULY", "AUGUST", "SEPTEMBER", "OCTOBER", "NOVEMBER", "DECEMBER",
    "SUNDAY", "MONDAY", "TUESDAY", "WEDNESDAY", "THURSDAY", "FRIDAY", "SATURDAY",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clear_spellings_become_standard_ones() {
        for (written, standard) in [
            ("0 9 * * Monday", "0 9 * * MON"),
            ("0 9 * * MON, WED", "0 9 * * MON,WED"),
            ("0, 30 9 * July-Sept tues#2", "0,30 9 * JUL-SEP TUE#2"),
            ("0 22-2 * * *", "0 22-23,0-2 * * *"),
            ("0 21-4/2 * * *", "0 21,23,1,3 * * *"),
            ("0 9 1-7 * +Friday-Monday", "0 9 1-7 * +FRI-SAT,SUN-MON"),
            ("0\t9\u{a0}* * *\r\n", "0 9 * * *"),
            ("@daily\n", "@daily"),
        ] {
            assert_eq!(standard_expression(written), standard);
            assert_eq!(standard_expression(standard), standard);
        }
        assert_eq!(standard_zone("America/New York "), "America/New_York");
        assert_eq!(standard_zone("Z"), "UTC");
    }

    #[test]
    fn valid_and_unclear_expressions_stay_as_they_are() {
        #[rustfmt::skip]
        let expressions = [
            " 0  9 * * mon-fri", "0 0 * * FRI-SUN", "0 0 * * FRIL", "", "0 0 9 * * *", "0 25-2 * * *", "0 0 28-3/2 * *",
            "0 0 * Monday *", "é é é é é",
        ];
        for expression in expressions {
            assert_eq!(standard_expression(expression), expression);
        }
    }
}
