//! Proposes the trims that keep a topic within a limit that evicts.

use millpond_protocol::policy::OnLimit;
use millpond_protocol::{Timestamp, TopicId};

use super::timer_handlers::{after_snapshot, trim};
use crate::effect::Proposal;
use crate::queue::Queue;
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
        let eviction = self.next_eviction(topic, topic.next);
        if eviction.awaits_sorter {
            // Sorting sets the timer too, but a cancel or a deletion may end the wait first.
            self.scheduler.timers.arm(Timer::Topic(id), after_snapshot(now));
        }
        let mut first = eviction.end;
        if topic.config.retention_ms > 0 && topic.exceeds_limit(0, 0) {
            // Also trim finished messages that are kept only for replay.
            first = first.max(topic.limit_start(0, 0).min(self.kept(id).unwrap_or(0)));
        }
        let from = topic.trim_proposed.max(topic.first);
        first = self.trim_step_end(topic, from..first);
        let evicts_returned = !eviction.returned.is_empty() && !topic.is_eviction_proposed;
        if (first > from || evicts_returned)
            && let Some(topic) = self.topics.get_mut(&id)
        {
            topic.trim_proposed = first.max(from);
            topic.is_eviction_proposed |= evicts_returned;
            out.push(trim(id, first));
        }
    }
}
