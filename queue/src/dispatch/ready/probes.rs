//! Keeps bad messages from hiding the good ones from a task's breaker or the pusher's, which judge by what succeeds.
//!
//! Bad messages are often sent together, so probes come from all parts of the backlog.

use std::ops::RangeInclusive;

use super::{Dispatcher, ReadyRange};
use crate::limits::SCAN_MAX;
use crate::policy::{due_by, mix};
use crate::record::LaneId;
use crate::state::subscription::Subscription;
use crate::state::subscription::flow::Outage;
use crate::state::subscription::lanes::Lanes;
use crate::state::subscription::tasks::{JobKind, Scope};

/// Up to this many messages that have been tried are probed in turn, which misses none.
const TRIED_IN_TURN_MAX: u64 = 16;
/// A probe this close to the end of the backlog is not followed by the newest message.
const NEAR_END: u64 = 64;
/// With this many retries waiting, one choice in `SWAP_EVERY` between them and new messages is out of turn.
const SWAP_FROM: u64 = 8;
const SWAP_EVERY: u64 = 8;

/// The part of the backlog from which a probe comes.
#[derive(Copy, Clone)]
pub(super) enum Position {
    Newest,
    /// This number chooses it.
    Between(u64),
}

/// The next probe of the pusher's breaker.
#[derive(Copy, Clone)]
pub(super) struct PushProbe {
    pub position: Position,
    /// Whether it may be a message that has been tried, because there are many of those.
    pub may_be_tried: bool,
    /// Whether it is such a message even if others are untried. Those may be the bad ones.
    pub prefers_tried: bool,
}

impl Position {
    /// Returns the position of a task's next job of this kind if that is a probe, unless it is the first in line.
    pub fn of_task(sub: &Subscription, scope: Scope, kind: JobKind) -> Option<Self> {
        let (_, streak) = sub.probed_streaks(scope, kind).next()?;
        let between = Self::Between(mix(streak.last_at.0));
        [None, Some(Self::Newest), Some(between)][streak.errors as usize % 3]
    }

    /// Tries this position in a range, and then earlier ones in doubling steps, until `find` has a result.
    pub fn search<T>(
        self,
        range: RangeInclusive<u64>,
        find: impl FnMut(u64) -> Option<T>,
    ) -> Option<T> {
        let (first, last) = range.into_inner();
        let span = last.checked_sub(first)?;
        let distance = match self {
            Self::Newest => span,
            Self::Between(draw) => draw % span.saturating_add(1),
        };
        let steps = (0..u64::BITS).map_while(|nth| distance.checked_sub((1 << nth) - 1));
        steps.map(|distance| first + distance).find_map(find)
    }

    /// Returns a ready message of a lane that is not ordered.
    pub fn in_lane(self, lanes: &Lanes, id: LaneId, kind: JobKind) -> Option<u64> {
        let row = lanes.keys.get(id.key)?;
        let lane = row.lane(id.priority)?;
        let (main, retries) = id.lines();
        let (line, number, last) = match kind {
            JobKind::Untried => (&lane.main, main, row.newest),
            JobKind::Tried => (&lane.retries, retries, lanes.progress.next_ticket),
        };
        let find = |from| line.starting_at(number, from, &lanes.tails).next();
        let (_, offset) = self.search(line.head()?.0..=last, find)?;
        Some(offset)
    }
}

/// Returns whether the choice that has this random number goes out of turn.
pub(super) fn is_out_of_turn(draw: u64) -> bool {
    draw.is_multiple_of(SWAP_EVERY)
}

impl PushProbe {
    /// Returns the kind of message to look for, or `None` for the usual choice.
    pub fn kind(self, has_untried: bool) -> Option<JobKind> {
        if has_untried && !self.prefers_tried {
            Some(JobKind::Untried)
        } else {
            self.may_be_tried.then_some(JobKind::Tried)
        }
    }

    /// The newest of the messages that have been tried is the last probe.
    pub fn position_of(self, kind: JobKind) -> Position {
        match (self.position, kind) {
            (Position::Newest, JobKind::Tried) => Position::Between(0),
            (position, _) => position,
        }
    }
}

impl Dispatcher<'_> {
    /// Returns `None` unless this is an outage of the pusher's breaker.
    pub(super) fn push_probe(&self, outage: Option<&Outage>) -> Option<PushProbe> {
        let outage = outage.filter(|_| self.sub.has_pushers_breaker(self.level))?;
        let draw = mix(outage.probe_at.0);
        let last = outage.probe;
        let may_be_tried = self.sub.retries.waiting() > TRIED_IN_TURN_MAX;
        let was_untried = last.is_some_and(|it| it.delivery.0 == self.sub.delivery_base + 1);
        let is_newest = last
            .is_none_or(|it| draw.is_multiple_of(4) && it.offset.0 + NEAR_END < self.sorted_end);
        Some(PushProbe {
            position: if is_newest { Position::Newest } else { Position::Between(mix(draw)) },
            may_be_tried,
            prefers_tried: may_be_tried && was_untried && draw % 4 == 1,
        })
    }

    /// Returns the pusher's probe in a subscription without lanes, or `None` for the usual choice.
    pub(super) fn far_probe(&mut self) -> Option<ReadyRange> {
        let probe = self.push_probe(self.sub.flow.outage.as_ref())?;
        let has_untried = self.count_after_cursor() + self.sub.ready_set.len() > 0
            && !self.sub.is_at_max_retrying()
            && !self.are_tables_full;
        match probe.kind(has_untried)? {
            JobKind::Untried => self.untried_at(probe.position),
            JobKind::Tried => {
                let offset = self.tried_at(probe.position_of(JobKind::Tried))?;
                self.retry_range(offset)
            }
        }
    }

    /// Returns whether the `nth` choice of a pass between a retry and a new message goes out of turn.
    ///
    /// A load balancer takes turns too. In step with it, every retry could meet the one dead server of two, and look bad.
    pub(super) fn swaps_turn(&self, nth: u64) -> bool {
        self.sub.has_pushers_breaker(self.level)
            && self.sub.retries.waiting() >= SWAP_FROM
            && is_out_of_turn(mix(self.now.0 ^ nth))
    }

    /// Its lease moves the cursor, and the messages that it passes then wait in `ready_set`.
    fn untried_at(&self, position: Position) -> Option<ReadyRange> {
        let ready = &self.sub.ready_set;
        let cursor = self.sub.dispatch.cursor.max(self.first);
        let first = ready.next_present(self.ready_from);
        let first = first.map_or(cursor, |first| first.min(cursor));
        let end = self.sorted_end.min(cursor.saturating_add(SCAN_MAX));
        position.search(first..=end.checked_sub(1)?, |at| {
            let is_fresh = at >= cursor && self.available_end(at, at + 1) > at;
            let is_ready =
                is_fresh || (ready.contains(at) && !self.is_expired(at) && !self.is_withheld(at));
            is_ready.then(|| self.first_delivery_range(at, at + 1, is_fresh))
        })
    }

    fn tried_at(&self, position: Position) -> Option<u64> {
        let retries = &self.sub.retries;
        let end = self.sorted_end;
        position.search(retries.next_in(0, end)?..=end - 1, |at| {
            let offset = retries.next_in(at, end)?;
            let due = retries.get(offset)?.due()?;
            let is_due = due <= due_by(self.now) && !retries.is_set_apart((due, offset));
            (is_due && self.is_retry_available(offset)).then_some(offset)
        })
    }
}
