//! At `Level::Accounting`, marks a dead letter as *unseen* if subscriptions have finished it only
//! by filtering it out. The topic keeps such dead letters.

use std::ops::Range;

use millpond_protocol::TopicId;

use crate::queue::Queue;
use crate::state::offsets::set::OffsetSet;
use crate::state::offsets::table::OffsetTable;
use crate::state::subscription::Subscription;

impl Queue {
    /// Marks a dead letter that a filter is about to exclude as unseen, unless a subscription has
    /// already finished it. If that subscription also filtered it out, it is already marked.
    pub(in crate::apply) fn legacy_note_unseen(&mut self, dead: TopicId, offset: u64) {
        let Some(topic) = self.topics.get(&dead) else {
            return;
        };
        let is_unseen = topic.dead_letters.get(offset).is_some()
            && self
                .subscriptions_of(topic)
                .all(|sub| offset < sub.start || !sub.is_finished(offset));
        if is_unseen && let Some(topic) = self.topics.get_mut(&dead) {
            topic.dead_letters.unseen.insert(offset, ());
        }
    }
}

/// Removes the unseen mark from the dead letters among `offsets` that `sub` has yet to finish. One
/// commit or seek of a stream can cover millions of them, so the marks are removed in ranges. A
/// range ends only at a dead letter that keeps its mark.
pub(in crate::apply) fn legacy_note_seen(
    unseen: &mut OffsetTable<()>,
    sub: &Subscription,
    offsets: Range<u64>,
) {
    let Range { mut start, end } = offsets;
    if unseen.offsets().next_present(start).is_none_or(|at| at >= end) {
        return;
    }
    let mut seen = OffsetSet::default();
    let mut kept = OffsetSet::default();
    seen.insert_difference(unseen.offsets(), &sub.done, start..end);
    kept.insert_difference(unseen.offsets(), &seen, start..end);
    while let Some(first) = seen.next_present(start) {
        start = kept.next_present(first).unwrap_or(end);
        unseen.remove_range(first..start);
    }
}
