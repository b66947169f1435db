//! Warnings for valid sizes, rates and durations that their author may have meant differently, such
//! as `2.000 MB`. Such a warning is called a *doubt* here, and in the code that reports it.
//!
//! Released programs and existing files rely on how the parsers read these values, so they cannot
//! be refused.

use crate::{duration, normalize_spaces};

/// Returns a warning if a valid size may have been meant differently.
#[must_use]
pub fn size_doubt(text: &str) -> Option<String> {
    let (number, _) = thousands_points(text).next()?;
    Some(point_warning(text, number))
}

/// Returns a warning if a valid rate may have been meant differently.
#[must_use]
pub fn rate_doubt(text: &str) -> Option<String> {
    // Programs print `1.667/s`, `1.234ms`, `1.500s` and `00:10.000`.
    let (number, _) = thousands_points(text).find(|(number, rest)| {
        number.ends_with('0') && !rest.trim_end().eq_ignore_ascii_case("s")
    })?;
    (!text.contains(':')).then(|| point_warning(text, number))
}

/// Returns a warning if a valid duration may have been meant differently.
#[must_use]
pub fn duration_doubt(text: &str) -> Option<String> {
    rate_doubt(text).or_else(|| sum_warning(&normalize_spaces(text)))
}

/// Returns the numbers in `text` whose point may separate thousands, as in `2.000`, each with the text after it.
fn thousands_points(text: &str) -> impl Iterator<Item = (&str, &str)> {
    let is_digit = |c: char| c.is_ascii_digit();
    text.match_indices('.').filter_map(move |(point, _)| {
        let start = text[..point].trim_end_matches(is_digit).len();
        let rest = text[point + 1..].trim_start_matches(is_digit);
        let end = text.len() - rest.len();
        let is_grouped = (1..=3).contains(&(point - start)) && end - point == 4;
        // Eighths need three decimals, and a limit of 1,125 is unlikely.
        let is_eighths = ["125", "375", "625", "875"].contains(&&text[point + 1..end]);
        (is_grouped && !is_eighths && !text[start..].starts_with('0'))
            .then(|| (&text[start..end], rest))
    })
}

fn point_warning(text: &str, number: &str) -> String {
    let decimal = if number.ends_with('0') {
        number.trim_end_matches('0').trim_end_matches('.').to_owned()
    } else {
        format!("{number}0")
    };
    let [decimal, whole] = [decimal, number.replace('.', "")]
        .map(|other| normalize_spaces(text).replacen(number, &other, 1));
    format!(
        "the point in {text:?} is read as a decimal point; write {decimal} if you mean that, or else {whole}"
    )
}

/// A unit that comes twice, as in `1m 10m`, suggests a list.
fn sum_warning(text: &str) -> Option<String> {
    let mut units = Vec::from_iter(duration::units(text));
    units.sort_by(f64::total_cmp);
    let is_list = text.contains([' ', ',']) && units.windows(2).any(|pair| pair[0] == pair[1]);
    let sum = duration::format_exact(duration::parse_ms(text).ok().filter(|_| is_list)?);
    Some(format!("{text:?} is read as one duration, not as a list; write {sum} if you mean that"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{rate, size};

    #[test]
    fn a_point_that_may_separate_thousands_is_a_decimal_point_with_a_warning() {
        assert_eq!(size::parse("1.500GB"), Ok(1_500_000_000));
        assert_eq!(rate::parse_per_hour("5.000/h"), Ok(5));
        assert_eq!(duration::parse_ms("86.400 s"), Ok(86_400));
        for (warning, decimal, whole) in [
            (size_doubt("2.000 MB"), "2 MB", "2000 MB"),
            (size_doubt("1.024MiB"), "1.0240MiB", "1024MiB"),
            (size_doubt("10.000"), "10", "10000"),
            (rate_doubt("1.500/h"), "1.5/h", "1500/h"),
            (duration_doubt("5.000ms"), "5ms", "5000ms"),
            (duration_doubt("86.400 s"), "86.4 s", "86400 s"),
        ] {
            let warning = warning.unwrap();
            let advice = format!("write {decimal} if you mean that, or else {whole}");
            assert!(warning.ends_with(&advice), "{warning}");
        }
    }

    #[test]
    fn plain_decimals_keep_their_value() {
        for (text, bytes) in [
            ("0.500 MB", 500_000),
            ("1.125kB", 1_125),
            ("1.0240kB", 1_024),
            ("2000.000 kB", 2_000_000),
        ] {
            assert_eq!((size::parse(text), size_doubt(text)), (Ok(bytes), None));
        }
        assert_eq!(rate::parse_per_hour("1.667/s"), Ok(6_001));
        assert_eq!(rate_doubt("1.667/s"), None);
        for text in ["10.500s", "PT10.500S", "00:00:10.500", "10.5 s", "10s 500ms"] {
            assert_eq!(duration::parse_ms(text), Ok(10_500), "{text}");
            assert_eq!(duration_doubt(text), None);
        }
    }

    #[test]
    fn a_list_in_place_of_one_duration_is_summed_with_a_warning() {
        for (text, sum) in [("1m 10m 1h", "71m"), ("1s, 5 seconds", "6s")] {
            assert_eq!(duration::parse(text), duration::parse(sum));
            assert!(duration_doubt(text).unwrap().contains(sum), "{text}");
        }
    }
}
