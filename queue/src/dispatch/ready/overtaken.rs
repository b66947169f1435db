//! Merges overtaken retries with the first deliveries by offset, in a subscription that runs one message at a time.
//!
//! The usual choice passes over these retries. See `state/subscription/overtaken.rs`.

use std::cmp::Reverse;

use super::{Dispatcher, ReadyRange};
use crate::policy::due_by;

impl Dispatcher<'_> {
    /// Replaces the one message of `share` by an overtaken retry, if that goes first.
    pub(super) fn merge_overtaken(&mut self, share: &mut Vec<ReadyRange>) {
        let Some(overtaken) = self.sub.merged_overtaken() else {
            return;
        };
        let overtaken = Vec::from_iter(overtaken.iter());
        self.sub.dispatch.awaits_fewer_retries = self.sub.is_at_max_retrying_for(u64::MAX);
        let is_retry = |range: &ReadyRange| self.sub.retries.contains(range.first);
        // Beside another retry, or after a scan that was cut short, a replayed message may be waiting unseen.
        if share.iter().any(is_retry) || share.is_empty() && (self.more || self.are_tables_full) {
            return;
        }
        share.retain(|range| !self.sub.is_at_max_retrying_for(range.first));
        let other = share.first().map(|range| range.first);
        let mut due = Vec::from_iter(overtaken.into_iter().filter(|at| self.may_merge(*at)));
        due.extend(other);
        let priority = |offset| Some(self.sub.lanes.as_ref()?.members.get(offset)?.lane().priority);
        let next = due.into_iter().min_by_key(|at| (Reverse(priority(*at)), *at));
        if let Some(offset) = next.filter(|_| next != other) {
            *share = Vec::from_iter(self.retry_range(offset));
        }
    }

    /// Returns whether the consumer being served may get an overtaken retry now.
    fn may_merge(&mut self, offset: u64) -> bool {
        let sub = &*self.sub;
        let due = sub.retries.get(offset).and_then(|retry| retry.due());
        let member = sub.lanes.as_ref().and_then(|it| it.members.get(offset));
        let is_free = due.is_some_and(|due| due <= due_by(self.now))
            && self.is_deliverable(offset)
            && !sub.retries.is_held(offset)
            && !sub.is_at_max_retrying_for(offset)
            && !sub.follows_first_delivery(offset)
            && sub.lanes_admit(offset)
            && sub.key_outage_admits(offset, self.now)
            && member.is_none_or(|it| !sub.dispatch.held_keys.contains_key(&it.lane().key));
        let Some(task) = sub.task_id(offset).filter(|_| is_free) else {
            return is_free;
        };
        let mut pass = std::mem::take(&mut self.walk.tasks);
        let is_accepted = self.is_accepted_by(self.taker, task);
        pass.has_declined |= !is_accepted;
        let is_allowed = is_accepted && self.has_room_for_retry(&mut pass, task);
        self.walk.tasks = pass;
        is_allowed
    }
}
