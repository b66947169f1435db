//! Reads a response's `Retry-After`, and combines it with the subscription's backoff.

use std::time::{Duration, SystemTime};

use millpond_protocol::limits::DELAY_MS_MAX;
use xxhash_rust::xxh3::xxh3_64;

const WAIT_MAX: Duration = Duration::from_secs(24 * 3_600);
/// Jitter adds up to one part in this many.
const JITTER_DIVISOR: u64 = 10;

/// Returns the wait that a number of seconds or an HTTP date asks for, up to 24 hours. Ignores anything else.
///
/// RFC 9110 allows no fraction, but servers that compute the wait often send one.
pub(crate) fn parse(value: &[u8], now: SystemTime) -> Option<Duration> {
    let text = std::str::from_utf8(value.trim_ascii()).ok()?;
    let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let is_number = |part: &str| !part.is_empty() && part.bytes().all(|it| it.is_ascii_digit());
    let wait = if is_number(whole) && is_number(fraction) {
        Duration::try_from_secs_f64(text.parse().ok()?).unwrap_or(WAIT_MAX)
    } else {
        let date = httpdate::parse_http_date(text).ok()?;
        date.duration_since(now).unwrap_or_default()
    };
    Some(wait.min(WAIT_MAX))
}

/// Returns the delay of a nack. It replaces the backoff, so it must be no shorter than that. With a `jitter_seed`, it is
/// lengthened a little, so that messages that were refused together do not return together.
pub(crate) fn delay_ms(asked: Duration, backoff_ms: u64, jitter_seed: Option<u64>) -> u64 {
    let least_ms = backoff_ms.max(asked.as_micros().div_ceil(1_000) as u64);
    let jitter = |seed: u64| xxh3_64(&seed.to_le_bytes()) % (least_ms / JITTER_DIVISOR + 1);
    (least_ms + jitter_seed.map_or(0, jitter)).min(DELAY_MS_MAX)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn seconds(value: &str) -> Option<u64> {
        let now = httpdate::parse_http_date("Sun, 06 Nov 1994 08:49:37 GMT").unwrap();
        parse(value.as_bytes(), now).map(|wait| wait.as_secs())
    }

    #[test]
    fn seconds_and_dates_are_read_and_capped_at_a_day() {
        for (value, expected) in [
            ("0", 0),
            (" 120 ", 120),
            ("30.0", 30),
            ("1.999", 1),
            ("86401", 86_400),
            ("99999999999999999999999", 86_400),
            ("Sun, 06 Nov 1994 08:50:07 GMT", 30),
            ("Sunday, 06-Nov-94 08:50:07 GMT", 30),
            ("Sat, 05 Nov 1994 08:49:37 GMT", 0),
            ("Fri, 31 Dec 9999 23:59:59 GMT", 86_400),
        ] {
            assert_eq!(seconds(value), Some(expected), "{value}");
        }
    }

    #[test]
    fn anything_else_is_ignored() {
        for value in ["", "-5", "+5", "1.", "1.2.3", "1e3", "5s", "soon", "٥", "1994-11-06"] {
            assert_eq!(seconds(value), None, "{value}");
        }
    }

    #[test]
    fn the_delay_is_the_larger_wait_and_jitter_only_adds() {
        let second = Duration::from_secs(1);
        assert_eq!(delay_ms(Duration::ZERO, 4_000, None), 4_000);
        assert_eq!(delay_ms(10 * second, 4_000, None), 10_000);
        let jittered =
            BTreeSet::from_iter((0..100).map(|seed| delay_ms(10 * second, 0, Some(seed))));
        assert!(jittered.len() > 50);
        assert!(jittered.iter().all(|ms| (10_000..=11_000).contains(ms)));
        assert_eq!(delay_ms(second, DELAY_MS_MAX, Some(1)), DELAY_MS_MAX);
    }
}
