//! Reads a shard's state directly, without a client: messages through the log reader, and everything else through the
//! queue's views.

use millpond_broker::internal::clock::ManualClock;
use millpond_broker::shard::Shard;
use millpond_protocol::{LogIndex, MessageView, Offset, SubscriptionId, TopicId};
use millpond_queue::{PUBLISH_FIXED_BYTES, Queue};
use millpond_wal::{LogReader, Row, SegmentInfo, TopicSpan};

use crate::disk::Disk;
use crate::history::{DeadLetterSeen, Seen, SubEnd, SubNo, TopicNo, TopicSeen};
use crate::plan::Plan;
use crate::rng::digest;

pub type SimShard = Shard<Disk, ManualClock>;

/// Number of index rows looked up at once.
const ROWS: usize = 64;

/// Runs a query that may read the queue's tables. Returns `None` if a page could not be read, which leaves the result
/// incomplete. A pending power loss can strike at the simulator's own reads as well as at the broker's.
pub fn tables<T>(shard: &SimShard, query: impl FnOnce(&Queue) -> T) -> Option<T> {
    let result = query(shard.queue());
    shard.queue().table_fault().is_none().then_some(result)
}

/// Returns a topic's state and its readable messages from offset `from` on.
pub fn topic(shard: &SimShard, plan: &Plan, no: TopicNo, from: u64) -> Option<TopicSeen> {
    let queue = shard.queue();
    let id = queue.topic_id(&plan.topics[no].name)?;
    let view = queue.topic_view(id)?;
    let from = from.max(view.first.0);
    Some(TopicSeen {
        topic: no,
        from,
        first_kept: view.first.0,
        next: view.next.0,
        messages: messages(&shard.log().reader(), id, from, view.next.0),
    })
}

/// Returns an offset whose body has not been reclaimed but cannot be read. Dead letters may need offsets that are below
/// the topic's first.
pub fn unreadable_body(shard: &SimShard, plan: &Plan, no: TopicNo) -> Option<u64> {
    let queue = shard.queue();
    let reader = shard.log().reader();
    let id = queue.topic_id(&plan.topics[no].name)?;
    let mut bodies = Bodies::default();
    (0..queue.topic_view(id)?.next.0).find(|&at| {
        !queue.is_reclaimed(id, Offset(at), Offset(at + 1))
            && bodies.digest(&reader, id, Offset(at)).is_none()
    })
}

/// Returns a segment that neither recovery nor any message needs.
pub fn dead_segment(shard: &SimShard) -> Option<SegmentInfo> {
    let queue = shard.queue();
    let log = shard.log();
    let is_dead = |span: &TopicSpan| {
        queue.live_between(TopicId(span.topic), Offset(span.first_offset), Offset(span.end_offset))
            == 0
    };
    log.segments().into_iter().find(|segment| {
        let mut pins = queue.pins_between(LogIndex(segment.first.0), LogIndex(segment.last.0));
        segment.first <= log.purgeable()
            && pins.next().is_none()
            && segment.topics.iter().all(is_dead)
    })
}

fn messages(reader: &LogReader<Disk>, topic: TopicId, from: u64, next: u64) -> Vec<Seen> {
    let mut all = Vec::new();
    let mut offset = from;
    while offset < next {
        let rows = reader.rows(topic.0, offset, ROWS).unwrap_or_default();
        let Some(last) = rows.last() else {
            break;
        };
        let end = last.end();
        for row in rows {
            let run = read_row(reader, &row);
            all.extend(run.into_iter().filter(|seen| seen.offset >= from && seen.offset < next));
        }
        offset = end;
    }
    all
}

/// Reads message bodies one at a time. Caches the last record, because adjacent messages often share one.
#[derive(Default)]
pub struct Bodies {
    topic: TopicId,
    row: Vec<Seen>,
}

impl Bodies {
    /// Returns a message's digest, or `None` if it cannot be read.
    pub fn digest(
        &mut self,
        reader: &LogReader<Disk>,
        topic: TopicId,
        offset: Offset,
    ) -> Option<u64> {
        let there = |row: &[Seen]| {
            let at = row.binary_search_by_key(&offset.0, |seen| seen.offset);
            at.ok().map(|at| row[at].digest)
        };
        if self.topic == topic
            && let Some(digest) = there(&self.row)
        {
            return Some(digest);
        }
        let row = reader.find(topic.0, offset.0).ok()??;
        self.topic = topic;
        self.row = read_row(reader, &row);
        there(&self.row)
    }
}

/// Passes one message to `read`. Returns `None` if it cannot be read.
pub fn message<T>(
    shard: &SimShard,
    (topic, offset): (TopicId, Offset),
    mut read: impl FnMut(&MessageView<'_>) -> T,
) -> Option<T> {
    let reader = shard.log().reader();
    let row = reader.find(topic.0, offset.0).ok()??;
    let mut found = None;
    visit_row(&reader, &row, |at, view| {
        if at == offset.0 {
            found = Some(read(view));
        }
    });
    found
}

fn read_row(reader: &LogReader<Disk>, row: &Row) -> Vec<Seen> {
    let mut all = Vec::new();
    visit_row(reader, row, |offset, view| {
        all.push(Seen { offset, sequence: view.sequence().0, digest: digest(view.bytes()) });
    });
    all
}

/// Calls `visit` with the offset and the view of each intact message of a row.
fn visit_row(reader: &LogReader<Disk>, row: &Row, mut visit: impl FnMut(u64, &MessageView<'_>)) {
    let Ok(record) = reader.record(row.place) else {
        return;
    };
    let mut rest = record.body.get(PUBLISH_FIXED_BYTES..).unwrap_or_default();
    for nth in 0..u64::from(row.skip) + u64::from(row.count) {
        let Ok((view, remaining)) = MessageView::split(rest) else {
            break;
        };
        rest = remaining;
        if nth >= u64::from(row.skip) && view.verify().is_ok() {
            visit(row.base + nth - u64::from(row.skip), &view);
        }
    }
}

/// Returns the IDs of a planned subscription's topic and of the subscription, once it exists.
pub fn ids(queue: &Queue, plan: &Plan, sub: SubNo) -> Option<(TopicId, SubscriptionId)> {
    let topic = queue.topic_id(&plan.topics[plan.subs[sub].topic].name)?;
    Some((topic, queue.subscription_id(topic, &plan.subs[sub].name)?))
}

/// Returns a subscription's ack floor, or its committed offset in stream mode.
pub fn floor(queue: &Queue, plan: &Plan, sub: SubNo) -> Option<u64> {
    let (_, id) = ids(queue, plan, sub)?;
    let view = queue.subscription_view(id, queue.last_timestamp())?;
    Some(view.floor.0)
}

/// Returns the number of messages that a subscription has not finished.
pub fn backlog(queue: &Queue, plan: &Plan, sub: SubNo) -> Option<u64> {
    let (_, id) = ids(queue, plan, sub)?;
    let view = queue.subscription_view(id, queue.last_timestamp())?;
    Some(view.backlog)
}

/// Returns a subscription's final state, including its dead letters.
pub fn subscription(queue: &Queue, plan: &Plan, sub: SubNo) -> Option<SubEnd> {
    let topic_name = &plan.topics[plan.subs[sub].topic].name;
    let name = &plan.subs[sub].name;
    let topic = queue.topic_id(topic_name)?;
    let id = queue.subscription_id(topic, name)?;
    let view = queue.subscription_view(id, queue.last_timestamp())?;
    let mut letters = Vec::new();
    if let Some(dead) = queue.dead_topic(topic_name, name) {
        let mut from = Offset(0);
        loop {
            let page = queue.dead_letters(dead, topic_name, name, from, 1_000);
            letters.extend(page.letters.iter().map(|(_, letter)| DeadLetterSeen {
                offset: letter.source_offset.0,
                reason: letter.reason,
                failures: letter.failures,
                deliveries: letter.deliveries,
                redrives: letter.redrives,
                dead_at: letter.dead_at.0,
            }));
            if !page.more {
                break;
            }
            from = page.next;
        }
    }
    Some(SubEnd { sub, floor: view.floor.0, backlog: view.backlog, letters })
}
