//! Keeps a seek's replay in order with the messages that were already in progress.
//!
//! A message is *overtaken* if it had a lease or a retry when a seek replayed an earlier message
//! that it must follow. This module marks such messages. If one is acknowledged before its turn, it
//! is replayed too. See `state/subscription/overtaken.rs`.

use std::ops::Range;

use millpond_protocol::SubscriptionId;

use crate::level::Level;
use crate::queue::Queue;
use crate::state::dirty;
use crate::state::offsets::set::OffsetSet;
use crate::state::subscription::lanes::Member;

/// The maximum number of dead messages to skip while searching for the first message that a seek
/// replays. Replaying a log depends on this value.
const DEAD_PASSED_MAX: usize = 1_024;

impl Queue {
    /// Marks the messages that a seek to `target` may overtake. Call it before anything is replayed.
    pub(super) fn mark_overtaken(&mut self, id: SubscriptionId, target: u64) -> Option<()> {
        let (sub, topic) = self.subscription_and_topic(id)?;
        if !self.has_level(Level::Tasks) || !sub.orders_replays() && sub.siblings.is_empty() {
            return None;
        }
        let end = topic.next;
        let lasting = self.finished_after_seek(sub, target..end, &OffsetSet::default());
        let finished = sub.replayable(target..end, &lasting);
        let mut candidates = finished.iter().enumerate();
        let (_, first) =
            candidates.find(|(nth, at)| *nth == DEAD_PASSED_MAX || !sub.dead.contains(*at))?;
        let sub = self.subscriptions.get_mut(&id)?;
        if sub.orders_replays() {
            sub.mark_overtaken(first..end);
        }
        sub.mark_running_siblings(first..end);
        Some(())
    }

    /// Returns the overtaken messages among `offsets`, which are about to be acknowledged. Each
    /// comes with its lane entry, if it has one.
    pub(in crate::apply) fn overtaken_among(
        &self,
        id: SubscriptionId,
        offsets: Range<u64>,
    ) -> Vec<(u64, Option<Member>)> {
        let sub = self.subscriptions.get(&id);
        let Some(sub) = sub.filter(|sub| !sub.overtaken.is_empty()) else {
            return Vec::new();
        };
        let overtaken = offsets.filter(|at| {
            sub.overtaken.contains(*at) && (sub.orders_replays() || sub.siblings.contains(*at))
        });
        let member = |offset| sub.lanes.as_ref()?.members.get(offset);
        overtaken.map(|offset| (offset, member(offset))).collect()
    }

    /// Replays an overtaken message that has just been acknowledged, unless it has expired. It returns to its lane
    /// directly, because sorting it again would hold up all later messages.
    pub(in crate::apply) fn replay_overtaken(
        &mut self,
        id: SubscriptionId,
        offset: u64,
        member: Option<Member>,
    ) -> Option<()> {
        let offsets = offset..offset + 1;
        let is_lasting = !self.not_replayed(id, offsets.clone()).is_empty();
        let sub = self.subscriptions.get_mut(&id)?;
        let topic = self.topics.get_mut(&sub.topic)?;
        let is_expired = offset < sub.age_floor || topic.is_expired(offset, self.last);
        if is_lasting || is_expired || !topic.retains(offset) {
            return None;
        }
        sub.ledger.as_mut()?.enter_again(1);
        let mut returned = OffsetSet::default();
        if offset < sub.ack_floor {
            sub.sort_again(offset, &returned, &mut self.dirty);
            sub.spared.extend(sub.rules.filter.is_some().then_some(offset));
            sub.mark_all_sets(&mut self.dirty);
            returned = sub.lower_ack_floor(offset);
            sub.mark_all_sets(&mut self.dirty);
            self.dirty.mark(dirty::subscription(id, 0));
        }
        sub.done.remove(offset);
        self.dirty.mark_sets(id, offset, offset + 1);
        sub.history.note_reopened();
        if offset < sub.cursor && !topic.delays.contains(offset) {
            sub.mark_ready(offset, offset + 1, &mut self.dirty);
        }
        sub.dispatch.reset_scan_hints();
        if let Some(member) = member {
            sub.enter_lane(offset, (member.lane(), member.task()), topic, self.last);
        } else if !sub.is_unsorted(offset)
            && let Some(lanes) = &mut sub.lanes
        {
            lanes.stragglers.insert_new(offset, ());
        }
        topic.restore_expirations(offsets.clone());
        topic.invalidate_usage(offsets);
        let topic = topic.id;
        let mut replayed = OffsetSet::default();
        replayed.insert(offset);
        if self.has_level(Level::Failures) {
            self.note_members_replayed(id, &replayed);
        }
        self.note_siblings_replayed(id, &replayed);
        for offset in returned.iter() {
            self.close_reopened(topic, offset);
        }
        self.scheduler.to_sort.insert(id);
        self.wake(id);
        Some(())
    }
}
