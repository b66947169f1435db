//! Sizes in bytes: `4096`, `10MiB`, `1Gi`, `1.5 GB`.
//!
//! Units are case-insensitive and the `B` is optional. `k`, `M`, `G` and `T` are powers of 1,000; `Ki`, `Mi`, `Gi` and
//! `Ti` are powers of 1,024.

use crate::{count, normalize_spaces, separates_digits};

/// The reason that a text is not a size.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SizeError {
    #[error("{0:?} is not a size: write one like 4096, 10MiB or 1.5GB")]
    Number(String),
    #[error("{0:?} is not a unit of size: use B, kB, MB, GB, TB, KiB, MiB, GiB or TiB")]
    Unit(String),
    #[error(
        "the number in {0:?} is ambiguous: use a point for decimals (1.5GB) and no thousands separator"
    )]
    Separator(String),
    #[error("the size is too large: it must be less than 16EiB")]
    TooLarge,
}

/// Parses a size and returns it in bytes, rounded to the nearest one.
pub fn parse(text: &str) -> Result<u64, SizeError> {
    let text = normalize_spaces(text);
    if let Ok(bytes) = count::parse(&text) {
        return Ok(bytes);
    }
    // The library ignores spaces, so it would read `1 5GB` as 15 GB.
    if separates_digits(&text, b',') || separates_digits(&text, b' ') {
        return Err(SizeError::Separator(text));
    }
    let (number, unit) = text.split_at(text.trim_end_matches(char::is_alphabetic).len());
    if !number.contains(|c: char| c.is_ascii_digit()) {
        return Err(SizeError::Number(text));
    }
    let is_bytes = unit.eq_ignore_ascii_case("bytes") || unit.eq_ignore_ascii_case("byte");
    let unit = if is_bytes { "B" } else { unit };
    if parse_size::parse_size(format!("1{unit}")).is_err() {
        return Err(SizeError::Unit(unit.to_owned()));
    }
    // The leading zero makes `.5GB` valid.
    parse_size::parse_size(format!("0{number}{unit}")).map_err(|error| match error {
        parse_size::Error::PosOverflow => SizeError::TooLarge,
        _ => SizeError::Number(text.clone()),
    })
}

/// Formats bytes in the largest unit that divides them, so that [`parse`] returns the same value.
#[must_use]
pub fn format_exact(bytes: u64) -> String {
    UNITS
        .into_iter()
        .find(|&(_, unit_bytes)| bytes > 0 && bytes.is_multiple_of(unit_bytes))
        .map_or_else(
            || format!("{bytes}B"),
            |(unit, unit_bytes)| format!("{}{unit}", bytes / unit_bytes),
        )
}

/// Units for formatting, largest first.
const UNITS: [(&str, u64); 8] = [
    ("TiB", 1 << 40),
    ("TB", 1_000_000_000_000),
    ("GiB", 1 << 30),
    ("GB", 1_000_000_000),
    ("MiB", 1 << 20),
    ("MB", 1_000_000),
    ("KiB", 1 << 10),
    ("kB", 1_000),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_spellings_keep_their_values() {
        for (text, bytes) in [
            ("4096", 4_096),
            ("12B", 12),
            ("10MiB", 10 << 20),
            ("10 mib", 10 << 20),
            ("1.5GB", 1_500_000_000),
            ("2k", 2_000),
            ("3m", 3_000_000),
            ("1T", 1_000_000_000_000),
            (".5KiB", 512),
            ("5.kB", 5_000),
            ("2.5", 3),
            ("0.2MiB", 209_715),
            ("18446744073709551615", u64::MAX),
        ] {
            assert_eq!(parse(text), Ok(bytes), "{text}");
        }
    }

    #[test]
    fn kubernetes_units_and_other_spellings_are_accepted() {
        for (text, bytes) in [
            ("1Gi", 1 << 30),
            ("512Mi", 512 << 20),
            ("2\u{a0}GiB", 2 << 30),
            ("1_000_000", 1_000_000),
            ("1,000,000", 1_000_000),
            ("1e9", 1_000_000_000),
            ("100 bytes", 100),
        ] {
            assert_eq!(parse(text), Ok(bytes), "{text}");
        }
    }

    #[test]
    fn errors_name_the_cause() {
        use SizeError::*;
        for (text, error) in [
            ("", Number(String::new())),
            ("big", Number("big".into())),
            ("-1", Number("-1".into())),
            ("1.000.000", Number("1.000.000".into())),
            ("50%", Number("50%".into())),
            ("1,5GB", Separator("1,5GB".into())),
            ("1 5GB", Separator("1 5GB".into())),
            ("10 parsecs", Unit("parsecs".into())),
            ("99999999TiB", TooLarge),
        ] {
            assert_eq!(parse(text), Err(error), "{text}");
        }
    }

    #[test]
    fn the_exact_format_parses_back() {
        for (bytes, text) in
            [(0, "0B"), (1_025, "1025B"), (1_536 << 20, "1536MiB"), (2_000_000_000, "2GB")]
        {
            assert_eq!(format_exact(bytes), text);
            assert_eq!(parse(text), Ok(bytes));
        }
    }
}
