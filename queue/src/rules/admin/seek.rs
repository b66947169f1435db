//! Decides which messages a seek skips and replays, both for `apply` and for its preview.
//!
//! Replay depends on this file, so a change to a result needs a new [`Level`](crate::level::Level).

use std::ops::Range;

use millpond_protocol::Timestamp;

use crate::record::{Keep, StartPosition};
use crate::state::offsets::set::OffsetSet;
use crate::state::subscription::Subscription;
use crate::state::topic::Topic;

#[derive(Copy, Clone, Debug)]
pub(crate) struct Seek {
    pub target: u64,
    pub is_to_latest: bool,
    pub keep: Keep,
    pub begun_at: Timestamp,
}

impl Seek {
    pub fn new(topic: &Topic, to: StartPosition, keep: Keep, begun_at: Timestamp) -> Self {
        Self {
            target: topic.start_offset(to),
            is_to_latest: to == StartPosition::Latest && keep == Keep::Nothing,
            keep,
            begun_at,
        }
    }

    /// Returns the offsets among which it skips messages. A seek back skips none. Returned messages do not decide the
    /// direction, because their offsets say nothing about their age.
    pub fn passed(self, sub: &Subscription) -> Range<u64> {
        let floor = sub.ack_floor;
        let target = self.target;
        let others = sub.done.count_between(floor, target)
            + sub.arrivals.offsets().count_between(floor, target);
        let is_forward = self.is_to_latest || floor + others < target;
        if is_forward && self.keep != Keep::All { 0..target } else { target..target }
    }

    /// Returns the unfinished messages among `offsets` that it keeps for their due time. A running retry has lost its due
    /// time, and is kept too. A job is as young as the last send that was merged into it.
    pub fn due_later(self, sub: &Subscription, topic: &Topic, offsets: Range<u64>) -> OffsetSet {
        let mut kept = OffsetSet::default();
        let time = match self.keep {
            Keep::DueFrom(time) if sub.is_queue() => time.min(self.begun_at),
            _ => return kept,
        };
        let Range { start, end } = offsets;
        let retries = sub.retries.range(start, end);
        let retries = retries.filter(|(_, retry)| retry.due().is_none_or(|due| due >= time));
        kept.extend(retries.map(|(offset, _)| offset));
        let first = sub.ack_floor.clamp(start, end);
        let ended = topic.delays.ended.range(first..end);
        let ended = ended.map(|(offset, due)| (offset, *due));
        for (offset, due) in topic.delays.range(first, end).chain(ended) {
            if due >= time && !sub.is_finished(offset) {
                kept.insert(offset);
            }
        }
        let repeated = topic.coalesced.repeated_since(first..end, time);
        kept.extend(repeated.filter(|offset| !sub.is_finished(*offset)));
        kept
    }

    /// Returns whether it skips a message among the passed offsets that returned at this time.
    pub fn skips_returned(self, topic: &Topic, at: Timestamp) -> bool {
        at <= self.begun_at && (self.is_to_latest || topic.place_of_return(at) < self.target)
    }
}

impl Subscription {
    /// Returns the finished messages among `offsets` that a seek replays. `lasting` are those that stay finished.
    pub(crate) fn replayable(&self, offsets: Range<u64>, lasting: &OffsetSet) -> OffsetSet {
        let mut unchanged = self.unfinished(offsets.clone());
        let mut replayable = OffsetSet::default();
        unchanged.insert_all(lasting, 0);
        replayable.insert_gaps(&unchanged, offsets);
        replayable
    }
}
