//! Takes a task's untried jobs from around one that has succeeded, while its oldest ones keep failing.
//!
//! `state/subscription/tasks/watch.rs` decides when. Healthy jobs are often sent together, like bad ones.

use std::ops::Range;

use super::walk::{Cursor, Kind};
use crate::dispatch::ready::probes::is_out_of_turn;
use crate::policy::mix;
use crate::state::subscription::lanes::Lanes;

/// Returns the untried job that is nearest to `passed`, the offsets that this pass has taken so far, and extends those.
///
/// `draw` chooses the side. Now and then it chooses the oldest job instead, whose success would end the detour.
pub(super) fn next_near(
    lanes: &Lanes,
    cursor: &mut Cursor,
    passed: &mut Range<u64>,
    draw: u64,
) -> Option<u64> {
    let oldest = cursor.peek(Kind::New, lanes).filter(|it| *it < passed.start);
    if oldest.is_some() && is_out_of_turn(draw) {
        return cursor.take(Kind::New, lanes);
    }
    let row = lanes.keys.get(cursor.id.key)?;
    let (number, _) = cursor.id.lines();
    let line = &row.lane(cursor.id.priority)?.main;
    let first_from = |from| Some(line.starting_at(number, from, &lanes.tails).next()?.1);
    let before = || Some(last_below(oldest?, passed.start, first_from));
    let offset = if mix(draw).is_multiple_of(2) {
        first_from(passed.end).or_else(before)
    } else {
        before().or_else(|| first_from(passed.end))
    }?;
    *passed = passed.start.min(offset)..passed.end.max(offset + 1);
    cursor.is_retry_next = true;
    Some(offset)
}

/// Returns the last entry below `end`, given one such entry. A line can only be read forwards, so this bisects it.
fn last_below(mut last: u64, mut end: u64, first_from: impl Fn(u64) -> Option<u64>) -> u64 {
    while last + 1 < end {
        let middle = last.midpoint(end);
        match first_from(middle).filter(|it| *it < end) {
            Some(found) => last = found,
            None => end = middle,
        }
    }
    last
}
