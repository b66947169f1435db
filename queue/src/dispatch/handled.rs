//! Proposes to reclaim the handled messages and dead letters that a trim cannot reach, because an earlier one must stay.
//!
//! A scan passes each dead letter once, unless a subscription is created, seeks back or is deleted. A dead letter finished
//! after the scan has passed it is checked again by itself, so the order of the acks does not matter.

use millpond_protocol::{Timestamp, TopicId};

use super::timer_handlers::runs;
use crate::effect::Proposal;
use crate::limits::{EXPIRE_MAX, STEP_ROWS_MAX};
use crate::queue::Queue;
use crate::record::Record;
use crate::state::volatile::timers::Timer;

impl Queue {
    /// Proposes to reclaim the messages behind unclaimed ones, or the subscription that comes for those would get them too.
    pub(super) fn propose_reclaim_behind_unclaimed(
        &mut self,
        id: TopicId,
        now: Timestamp,
        out: &mut Vec<Proposal>,
    ) {
        let Some(offsets) = self.behind_unclaimed(id, now) else {
            return;
        };
        let end = offsets.end.min(offsets.start + STEP_ROWS_MAX as u64);
        let Some(topic) = self.topics.get_mut(&id) else {
            return;
        };
        topic.handled_scanned = end;
        if end < offsets.end {
            self.scheduler.timers.arm(Timer::Topic(id), now);
        }
        // The record leaves out the messages that are still needed. Dead letters have a scan of their own.
        let is_message =
            |at: &u64| topic.retains(*at) && !topic.dead_letters.offsets().contains(*at);
        let ranges = runs((offsets.start..end).filter(is_message));
        if !ranges.is_empty() {
            out.push(Proposal::Log(Record::Reclaim { topic: id, ranges }));
        }
    }

    pub(super) fn propose_dead_letter_reclaim(
        &mut self,
        id: TopicId,
        now: Timestamp,
        out: &mut Vec<Proposal>,
    ) {
        let topic = self.topics.get(&id);
        let Some(topic) = topic.filter(|topic| !topic.dead_letters.is_empty()) else {
            return;
        };
        let Some(kept) = self.kept(id) else {
            return;
        };
        let mut end = topic.replay_end(now);
        for sub in self.subscriptions_of(topic) {
            let finished_end = sub.ack_floor.max(sub.done.end());
            end = end.min(finished_end);
        }
        let from = topic.dead_letters_scanned.max(kept);
        let end = end.max(from);
        let again = topic.dead_letters_to_recheck.iter();
        let again = again.take_while(|at| *at < topic.dead_letters_scanned);
        let offsets = again.chain(topic.dead_letters.keys(from..end));
        let offsets = Vec::from_iter(offsets.take(EXPIRE_MAX as usize));
        let checked = match offsets.last() {
            Some(last) if offsets.len() as u64 == EXPIRE_MAX => last + 1,
            _ => end,
        };
        let is_handled =
            |at: &u64| topic.dead_letters.get(*at).is_some() && self.is_handled(topic, *at);
        let ranges = runs(offsets.into_iter().filter(is_handled));
        if let Some(topic) = self.topics.get_mut(&id) {
            topic.dead_letters_to_recheck.remove_below(checked);
            if checked > from {
                topic.dead_letters_scanned = checked;
            }
        }
        if checked < end {
            self.scheduler.timers.arm(Timer::Topic(id), now);
        }
        if !ranges.is_empty() {
            out.push(Proposal::Log(Record::Reclaim { topic: id, ranges }));
        }
    }
}
