//! Delivery rates such as `100/s`, which the broker stores per hour.

const UNITS: [(&str, u64); 3] = [("s", 3_600), ("m", 60), ("h", 1)];

/// Parses a rate. A bare number is per second, and `none` is 0.
pub fn parse_per_hour(text: &str) -> Result<u64, &'static str> {
    if text == "none" {
        return Ok(0);
    }
    let (count, unit) = text.split_once('/').unwrap_or((text, "s"));
    let factor = UNITS.iter().find(|(name, _)| *name == unit.trim());
    let count = count.trim().parse::<u64>().ok().filter(|count| *count > 0);
    let per_hour = count
        .zip(factor)
        .and_then(|(count, (_, factor))| count.checked_mul(*factor));
    per_hour.ok_or(
        "expected a whole number above 0 and a unit, such as `100/s`, `20/m` or `5/h`, or `none`",
    )
}

/// Formats a rate in the shortest unit that gives a whole number.
pub fn format(per_hour: u64) -> String {
    let unit = UNITS
        .into_iter()
        .find(|(_, factor)| per_hour.is_multiple_of(*factor));
    let (name, factor) = unit.unwrap_or(("h", 1));
    format!("{}/{name}", per_hour / factor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_parsed_and_printed_in_any_unit() {
        for (text, printed) in [
            ("100/s", "100/s"),
            ("7", "7/s"),
            ("120 / m", "2/s"),
            ("20/m", "20/m"),
            ("5/h", "5/h"),
        ] {
            assert_eq!(parse_per_hour(text).map(format).as_deref(), Ok(printed));
        }
        assert_eq!(parse_per_hour("none"), Ok(0));
        for bad in ["", "0/s", "1.5/s", "-1", "5/d", "18446744073709551615/s"] {
            assert!(parse_per_hour(bad).is_err(), "{bad}");
        }
    }
}
