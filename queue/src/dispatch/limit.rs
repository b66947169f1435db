//! Proposes the trims that keep a topic within a limit that evicts.

use millpond_protocol::policy::OnLimit;
use millpond_protocol::{Timestamp, TopicId};

use super::timer_handlers::{after_snapshot, trim};
use crate::effect::Proposal;
use crate::level::Level;
use crate::limits::EXPIRE_MAX;
use crate::queue::Queue;
use crate::state::topic::Topic;
use crate::state::volatile::timers::Timer;

impl Queue {
    /// Proposes to evict just enough of the oldest messages for the topic to fit its limit.
    pub(super) fn propose_limit_trim(
        &mut self,
        id: TopicId,
        now: Timestamp,
        out: &mut Vec<Proposal>,
    ) {
        let Some(topic) =
            self.topics.get(&id).filter(|it| it.config.on_limit != OnLimit::RefusePublish)
        else {
            return;
        };
        let (mut first, has_returned) = if self.has_level(Level::Causes) {
            let eviction = self.next_eviction(topic, topic.next);
            if eviction.awaits_sorter {
                // Sorting sets the timer too, but a cancel or a deletion may end the wait first.
                self.scheduler.timers.arm(Timer::Topic(id), after_snapshot(now));
            }
            (eviction.end, !eviction.returned.is_empty())
        } else {
            self.eviction_by_offset(topic)
        };
        if topic.config.retention_ms > 0 && topic.exceeds_limit(0, 0) {
            // Also trim finished messages that are kept only for replay.
            first = first.max(topic.limit_start(0, 0).min(self.kept(id).unwrap_or(0)));
        }
        let from = topic.trim_proposed.max(topic.first);
        first = self.trim_step_end(topic, from..first);
        let evicts_returned = has_returned && !topic.is_eviction_proposed;
        if (first > from || evicts_returned)
            && let Some(topic) = self.topics.get_mut(&id)
        {
            topic.trim_proposed = first.max(from);
            topic.is_eviction_proposed |= evicts_returned;
            out.push(trim(id, first));
        }
    }

    /// Returns how far one record evicts below `Level::Causes`, and whether that reaches a redriven message.
    fn eviction_by_offset(&self, topic: &Topic) -> (u64, bool) {
        let sorting = topic
            .active_subscriptions
            .with_sorting
            .iter()
            .filter_map(|id| self.subscriptions.get(id));
        let makes_dead_letters = topic.config.on_limit == OnLimit::DeadLetter;
        let oldest_redriven = topic.returned.offsets().next_present(0);
        let has_rows = makes_dead_letters
            || oldest_redriven.is_some()
            || sorting.clone().any(|sub| sub.lanes.is_some());
        let mut end = self.eviction_end(topic, if has_rows { EXPIRE_MAX } else { u64::MAX }, &[]);
        if makes_dead_letters {
            end = sorting.filter_map(|sub| sub.first_unsorted()).fold(end, u64::min);
        }
        (end, oldest_redriven.is_some_and(|oldest| oldest < end))
    }
}
