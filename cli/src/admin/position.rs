//! Positions in a topic, as `--from` and `seek` take them. It checks an offset against its topic, where the broker would
//! silently use the nearest valid one, and finds the offset at which a listing starts.

use std::ops::Range;

use jiff::Timestamp;
use millpond_client::{Client, Error, ErrorCode, Offset, StartAt, WireError};
use millpond_protocol::Timestamp as BrokerTime;

use crate::args::ms_until;
use crate::failure::Failure;
use crate::output::{self, Format};

/// Unix times from 2001 to 2100, in seconds.
const PLAUSIBLE_SECONDS: Range<u64> = 978_307_200..4_102_444_800;
/// How far ahead a time may be, to allow for a difference between clocks.
const CLOCK_SKEW_MS_MAX: i64 = 60_000;

/// Refuses an offset past the end of the topic, and warns about one that the topic no longer has.
pub async fn check(
    client: &Client,
    topic: &str,
    start: StartAt,
    format: Format,
) -> Result<(), Failure> {
    let StartAt::Offset(offset) = start else {
        return Ok(());
    };
    // The end only moves forward, so an offset that passes here is still valid when the broker uses it.
    let view = client.topic(topic).await?;
    if offset > view.next {
        let message = past_the_end(topic, offset, view.next);
        let message = match unix_time(offset.0) {
            Some(time) => format!("{message}: write the time as {time}"),
            None => format!(
                "{message}; use `latest` for the end, or write a time as 2026-01-31T09:30:00Z or `10m ago`"
            ),
        };
        return Err(Error::from(WireError::new(ErrorCode::OffsetOutOfRange, message)).into());
    }
    if offset < view.first {
        let first = view.first;
        output::warn(
            format,
            format!(
                "topic {topic} no longer has offset {offset}; using {first}, the earliest that it has (--retention keeps finished messages for replay)"
            ),
        );
    }
    Ok(())
}

/// Warns about an offset past the end of the topic. For read-only commands, where such an offset does no harm.
pub async fn warn_past_the_end(
    client: &Client,
    topic: &str,
    offset: Offset,
    format: Format,
) -> Result<(), Failure> {
    if offset > Offset(0) {
        let next = client.topic(topic).await?.next;
        if offset > next {
            output::warn(format, past_the_end(topic, offset, next));
        }
    }
    Ok(())
}

/// Returns the offset at which a listing of a topic's messages starts.
pub async fn in_topic(client: &Client, topic: &str, start: StartAt) -> Result<Offset, Failure> {
    if start == StartAt::Latest {
        return Ok(client.topic(topic).await?.next);
    }
    let first_from = async |mut from: Offset| loop {
        // A page may be empty although more messages follow.
        let page = client.peek(topic, from, 1).await?;
        match page.messages.first() {
            None if page.more => from = page.next,
            first => return Ok(first.map(|message| (message.offset, message.published_at))),
        }
    };
    search(start, first_from).await
}

/// Returns the offset at which a listing starts. `first_from` returns the offset and the time of the first item at or
/// after an offset. The times must rise with the offsets.
pub async fn search(
    start: StartAt,
    first_from: impl AsyncFn(Offset) -> Result<Option<(Offset, BrokerTime)>, Error>,
) -> Result<Offset, Failure> {
    let time = match start {
        StartAt::Earliest => return Ok(Offset(0)),
        StartAt::Offset(offset) => return Ok(offset),
        StartAt::Latest => BrokerTime(u64::MAX),
        StartAt::Time(time) if ms_until(time) > CLOCK_SKEW_MS_MAX => {
            let text = "that time is in the future, so no message is that recent; use `latest` for the end";
            return Err(Error::from(WireError::new(ErrorCode::OffsetOutOfRange, text)).into());
        }
        StartAt::Time(time) => time,
    };
    // Every item below `low` is too early, and none from `high` on is. The probes double until `high` is known.
    let mut low = 0_u64;
    let mut high = u64::MAX;
    while low < high {
        let probe = low + low.min((high - low) / 2);
        match first_from(Offset(probe)).await? {
            Some((offset, at)) if at < time => low = offset.0 + 1,
            _ => high = probe,
        }
    }
    Ok(Offset(low))
}

fn past_the_end(topic: &str, offset: Offset, next: Offset) -> String {
    let cause = match unix_time(offset.0) {
        Some(_) => "; it looks like a Unix time, but a number is read as an offset",
        None => "",
    };
    format!("offset {offset} is past the end of topic {topic}, whose next offset is {next}{cause}")
}

/// Returns the time that a number would be in seconds, milliseconds, microseconds or nanoseconds, if one is plausible.
fn unix_time(number: u64) -> Option<Timestamp> {
    let mut units = [1, 1_000, 1_000_000, 1_000_000_000].into_iter();
    let per_second = units.find(|unit| PLAUSIBLE_SECONDS.contains(&(number / unit)))?;
    Timestamp::from_nanosecond(i128::from(number) * i128::from(1_000_000_000 / per_second)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_search_finds_the_first_item_of_a_time_despite_gaps_and_ties() {
        let items = [(3, 10), (4, 20), (5, 20), (900, 20), (901, 30), (70_000, 40)];
        let first_from = async |from: Offset| {
            let found = items.iter().find(|(offset, _)| *offset >= from.0);
            Ok(found.map(|(offset, at)| (Offset(*offset), BrokerTime(*at))))
        };
        for time in 0..50 {
            let from = search(StartAt::Time(BrokerTime(time)), &first_from).await.unwrap();
            for (offset, at) in items {
                assert_eq!(offset >= from.0, at >= time, "{time}: {from}");
            }
        }
        let end = search(StartAt::Latest, &first_from).await.unwrap();
        assert_eq!(end, Offset(70_001));
    }

    #[test]
    fn a_unix_time_is_recognised_in_each_common_unit() {
        let shown = |number| unix_time(number).map(|time| time.to_string());
        assert_eq!(shown(1_769_851_800).unwrap(), "2026-01-31T09:30:00Z");
        for number in [1_769_851_800_250, 1_769_851_800_250_000, 1_769_851_800_250_000_000] {
            assert_eq!(shown(number).unwrap(), "2026-01-31T09:30:00.25Z");
        }
        for number in [0, 20_260_131, 50_000_000_000, u64::MAX] {
            assert_eq!(shown(number), None, "{number}");
        }
    }
}
