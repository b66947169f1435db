//! Keeps a replay in order with the messages that were in progress at its seek.
//!
//! A message is *overtaken* if it had a lease or a retry when a seek replayed an earlier one that it must follow. It keeps
//! that lease, its due time and its attempts, but its next delivery waits for the replay. If it is acknowledged before
//! then, it is replayed too, as if the ack had come before the seek (`apply/admin/overtaken.rs`).
//!
//! A seek does not know the keys of the messages that it replays. So where keys decide, it marks all later messages, and
//! sorting unmarks those that are not overtaken. Invariant: a marked message is unfinished, and has had no lease since.
//!
//! A running job with a coalesce key is marked in every queue, so that a replayed update does not overwrite its work.

use std::ops::Range;

use super::Subscription;
use crate::state::offsets::set::OffsetSet;

/// The maximum number of messages in progress that are kept in order within one key, or within a subscription that runs
/// one message at a time. Replaying a log depends on this value.
const IN_ORDER_MAX: usize = 64;

impl Subscription {
    /// Returns whether a replay must stay in order with the messages in progress.
    pub fn orders_replays(&self) -> bool {
        self.is_queue() && (self.is_serial() || self.has_serial_keys())
    }

    /// Marks the messages among `offsets` that a replay before them may overtake.
    pub fn mark_overtaken(&mut self, Range { start, end }: Range<u64>) {
        let mut marked = OffsetSet::default();
        if self.is_serial() {
            marked.extend(self.retries.offsets(start, end).take(IN_ORDER_MAX - 1));
            let leased = self.leases.between(start, end).next();
            marked.extend(leased.map(|run| run.first.max(start)));
        } else {
            marked = self.unfinished(start..end);
        }
        self.overtaken.insert_all(&marked, start);
    }

    /// Marks the running jobs with a coalesce key among `offsets`.
    pub fn mark_running_siblings(&mut self, Range { start, end }: Range<u64>) {
        let mut marked = OffsetSet::default();
        for run in self.leases.between(start, end) {
            marked.extend(self.siblings.offsets(run.first..run.end));
        }
        self.overtaken.insert_all(&marked, start);
    }

    /// Unmarks messages that are leased anew or finished.
    pub fn unmark_overtaken(&mut self, offsets: Range<u64>) {
        if !self.overtaken.is_empty() {
            self.overtaken.remove_range(offsets);
        }
    }

    /// Notes that sorting has reached a member. Frees its key if a replayed message goes before the holder's take ends.
    pub fn review_overtaken(&mut self, offset: u64) {
        let is_marked = self.overtaken.contains(offset);
        // Without order by key, even a retry entry that has had no delivery would pass the first deliveries.
        let is_in_progress =
            self.is_in_progress(offset) || !self.is_ordered() && self.retries.contains(offset);
        let is_overtaken = is_marked
            && self.orders_replays()
            && is_in_progress
            && (self.is_serial() || self.follows_replayed_member(offset));
        let frees_key = if is_in_progress {
            is_overtaken && self.holder_of(offset).is_some_and(|(at, _)| at == offset)
        } else {
            self.precedes_take(offset)
        };
        let is_running_sibling =
            || self.siblings.contains(offset) && self.leases.get(offset).is_some();
        if is_marked && !is_overtaken && !is_running_sibling() {
            self.overtaken.remove(offset);
        }
        if let Some(lanes) = self.lanes.as_mut().filter(|_| frees_key) {
            lanes.free_key(offset);
        }
    }

    /// Returns the overtaken messages of a subscription that runs one message at a time, which dispatch merges with the
    /// first deliveries by offset.
    pub fn merged_overtaken(&self) -> Option<&OffsetSet> {
        let is_merged = !self.overtaken.is_empty()
            && self.is_serial()
            && self.overtaken.len() <= IN_ORDER_MAX as u64;
        is_merged.then_some(&*self.overtaken)
    }

    /// Returns whether a message is an overtaken retry that must not take its usual turn.
    pub fn awaits_replay(&self, offset: u64) -> bool {
        self.overtaken.contains(offset)
            && self.orders_replays()
            && !self.is_ordered()
            && self.retries.contains(offset)
            && (self.merged_overtaken().is_some() || self.follows_first_delivery(offset))
    }

    /// Returns whether an earlier message in a member's lane is ready for its first delivery. The lane must not be ordered.
    pub fn follows_first_delivery(&self, offset: u64) -> bool {
        self.main_line(offset, 0, 1).first().is_some_and(|first| *first < offset)
    }

    /// Returns whether the whole subscription runs one message at a time. With order by key, the keys still take turns.
    fn is_serial(&self) -> bool {
        self.config.max_in_flight == 1 && !self.is_ordered()
    }

    fn has_serial_keys(&self) -> bool {
        self.is_ordered() || self.rules.max_in_flight_per_key == Some(1)
    }

    /// Returns whether a member must follow a replayed message of its key.
    fn follows_replayed_member(&self, offset: u64) -> bool {
        if !self.is_ordered() {
            return self.follows_first_delivery(offset);
        }
        // The earlier ones that were not replayed have been redriven, or belong to the same take.
        let is_replayed = |earlier: &u64| !self.is_in_progress(*earlier);
        let line = self.main_line(offset, 0, IN_ORDER_MAX);
        let earlier = &line[..line.partition_point(|at| *at < offset)];
        self.ordered_key(offset).is_some()
            && (earlier.len() == IN_ORDER_MAX || earlier.iter().any(is_replayed))
    }

    /// Returns whether a member comes before the holder of its key, or before a leased message of the holder's take.
    fn precedes_take(&self, offset: u64) -> bool {
        let is_leased = |at: &u64| self.leases.get(*at).is_some();
        self.holder_of(offset).is_some_and(|(holder, leases)| {
            let has_followers = leases > u32::from(is_leased(&holder));
            offset < holder
                || has_followers
                    && self.main_line(offset, offset, IN_ORDER_MAX).iter().any(is_leased)
        })
    }

    /// Returns whether a message has been delivered or redriven since it last entered.
    fn is_in_progress(&self, offset: u64) -> bool {
        let retry = self.retries.get(offset);
        self.leases.get(offset).is_some()
            || retry.is_some_and(|retry| retry.delivery > 0 || retry.redrives() > 0)
    }

    /// Returns the holder of a member's ordered key, and the number of the key's leases.
    fn holder_of(&self, offset: u64) -> Option<(u64, u32)> {
        let row = self.lanes.as_ref()?.keys.get(self.ordered_key(offset)?)?;
        Some((row.holder?, row.leases))
    }

    /// Returns up to `max` offsets from `from` on in the main line of a member's lane.
    fn main_line(&self, member: u64, from: u64, max: usize) -> Vec<u64> {
        let read = || {
            let lanes = self.lanes.as_ref()?;
            let id = lanes.members.get(member)?.lane();
            let row = lanes.keys.get(id.key)?;
            let line = &row.lane(id.priority)?.main;
            let entries = line.starting_at(id.lines().0, from, &lanes.tails);
            Some(Vec::from_iter(entries.take(max).map(|(_, offset)| offset)))
        };
        read().unwrap_or_default()
    }
}
