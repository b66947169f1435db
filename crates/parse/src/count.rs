//! Whole numbers: `5000`, `5_000`, `5,000`, `5000.0`.

/// The reason that a text is not a whole number.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CountError {
    #[error("expected a whole number that is not negative, found {0:?}")]
    Number(String),
    #[error("{0:?} is ambiguous: write a whole number without a point")]
    Point(String),
    #[error("{0} is too large")]
    TooLarge(String),
}

/// Parses a whole number that fits `T`.
pub fn parse<T: TryFrom<u64>>(text: &str) -> Result<T, CountError> {
    let text = text.trim();
    let unsigned = text.strip_prefix('+').unwrap_or(text);
    let (whole, fraction) = unsigned.split_once('.').unwrap_or((unsigned, "0"));
    let mut groups = whole.split(',').map(str::len);
    let is_grouped = !whole.contains(',')
        || (groups.next().is_some_and(|first| first <= 3) && groups.all(|digits| digits == 3));
    let digits = whole.replace([',', '_'], "");
    if !is_grouped
        || !whole.starts_with(|c: char| c.is_ascii_digit())
        || !digits.bytes().all(|byte| byte.is_ascii_digit())
        || fraction.bytes().any(|byte| byte != b'0')
    {
        return Err(CountError::Number(text.to_owned()));
    }
    // In many countries, `5.000` is five thousand.
    if fraction.len() == 3 {
        return Err(CountError::Point(text.to_owned()));
    }
    let number = digits.parse::<u64>().ok();
    number
        .and_then(|number| T::try_from(number).ok())
        .ok_or_else(|| CountError::TooLarge(text.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn separators_and_a_zero_fraction_are_accepted() {
        for text in ["5000", " +5000 ", "5_000", "5,000", "5000.0"] {
            assert_eq!(parse(text), Ok(5_000_u32), "{text}");
        }
    }

    #[test]
    fn errors_name_the_cause() {
        for text in ["", "-1", "1.5", "1,5", "1,50", "1000,000", ",100", "5k"] {
            assert_eq!(parse::<u64>(text), Err(CountError::Number(text.into())));
        }
        assert_eq!(parse::<u64>("5.000"), Err(CountError::Point("5.000".into())));
        assert_eq!(parse::<u8>("256"), Err(CountError::TooLarge("256".into())));
    }
}
