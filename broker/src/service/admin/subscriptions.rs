//! Checks and resolves the position at which a subscription starts, or to which it seeks.

use millpond_protocol::{ErrorCode, Offset, StartAt, WireError};

use crate::bodies::BodyError;
use crate::service::{Context, ServiceError};

/// How far a client's clock may be ahead of the broker's, in microseconds, for its "now" to be accepted.
const CLOCK_SKEW_US_MAX: u64 = 60_000_000;

/// Refuses a seek or a replay to an offset past the end of the topic. The queue would use the end, and skip the backlog.
pub async fn check_offset(
    context: &Context,
    topic: &str,
    offset: Offset,
) -> Result<(), ServiceError> {
    let name = topic.to_owned();
    let end = context.shard.inspect(move |shard| {
        let queue = shard.queue();
        Some(queue.topic_view(queue.topic_id(&name)?)?.next)
    });
    // The end only moves forward. The shard will report a topic that does not exist.
    let Some(end) = end.await?.filter(|end| offset > *end) else {
        return Ok(());
    };
    let text = format!(
        "offset {offset} is past the end of topic {topic}, whose next offset is {end}; use `latest` to skip all messages"
    );
    Err(WireError::new(ErrorCode::OffsetOutOfRange, text).into())
}

/// Replaces a time with the first offset at or after it, so that the shard need not read the log. A time in the future is
/// refused, because it would skip every message.
pub async fn resolve_time(
    context: &Context,
    topic: &str,
    start: StartAt,
) -> Result<StartAt, ServiceError> {
    let StartAt::Time(time) = start else {
        return Ok(start);
    };
    let name = topic.to_owned();
    let found = context.shard.inspect(move |shard| {
        let id = shard.queue().topic_id(&name)?;
        let end = shard.queue().topic_view(id)?.next;
        let ahead_us = time.0.saturating_sub(shard.now().0);
        Some((id, shard.queue().reference_at(id, time), end, ahead_us))
    });
    let Some((id, reference, end, ahead_us)) = found.await? else {
        // The shard will report that the topic does not exist.
        return Ok(StartAt::Earliest);
    };
    if ahead_us > CLOCK_SKEW_US_MAX {
        let text = format!(
            "that time is {} s ahead of the broker's clock, so no message is that recent; check both clocks, or use `latest` to skip all messages",
            ahead_us / 1_000_000
        );
        return Err(WireError::new(ErrorCode::OffsetOutOfRange, text).into());
    }
    let published = context.bodies.offset_at(id, time).await;
    let published = published.map_err(BodyError::into_wire_error)?;
    // The log indexes published messages, and the queue indexes references (dead letters and redriven messages). Take
    // the earlier match. Without one, start at the end, since every later message is newer.
    let matches = published.into_iter().chain(reference);
    Ok(StartAt::Offset(matches.fold(end, Offset::min)))
}
