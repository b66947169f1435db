//! Proposes the steps of work that is too much for one round: of seeks, purges and deletions, of ending very many delays,
//! of queueing very many messages for expiry again, and of trimming and reclaiming very many finished ones.

use millpond_protocol::{Timestamp, TopicId};

use super::timer_handlers::after_snapshot;
use crate::effect::Proposal;
use crate::limits::DELAYS_COUNT_PAUSE_MS;
use crate::queue::Queue;
use crate::record::{BulkRecord, Record};
use crate::state::volatile::timers::Timer;

impl Queue {
    /// Proposes an operation's next step. Applying it arms the timer again.
    pub(super) fn on_reset_timer(
        &mut self,
        id: Timestamp,
        now: Timestamp,
        out: &mut Vec<Proposal>,
    ) {
        // After a failed snapshot the steps go on, because they may be what frees the disk.
        if self.store.holds_deliveries() {
            return (self.scheduler.timers).arm(Timer::Reset(id), after_snapshot(now));
        }
        out.extend(self.bulk_step(id).map(Proposal::Log));
    }

    /// Proposes to end a topic's delays if more of them are over than the next record of any kind would end, or if
    /// jobs may merge by that, which the counts should show at once.
    pub(super) fn propose_ending_delays(
        &mut self,
        id: TopicId,
        now: Timestamp,
        out: &mut Vec<Proposal>,
    ) {
        let Some(topic) = self.topics.get_mut(&id) else {
            return;
        };
        let max = topic.delays_per_record();
        let is_due = topic.delays.head().is_some_and(|due| due <= now);
        if !is_due || topic.delays.is_step_proposed {
            return;
        }
        let delayed = topic.delays.offset_set().bounds();
        let may_merge = topic.coalesced.next_in(delayed).is_some();
        if !may_merge && topic.delays.len() <= max as u64 {
            return;
        }
        if !may_merge && !topic.has_overdue_delays(self.last) {
            // The timer fires for every due time, which is far too often to count.
            if now < topic.delays.count_at {
                return (self.scheduler.timers).arm(Timer::Topic(id), topic.delays.count_at);
            }
            topic.delays.count_at = now.plus_ms(DELAYS_COUNT_PAUSE_MS);
            if topic.delays.ready(now).nth(max / 2).is_none() {
                return;
            }
        }
        topic.delays.is_step_proposed = true;
        let record = BulkRecord::EndDelays { topic: id };
        out.push(Proposal::Log(Record::Bulk(record)));
    }

    /// Proposes the next step of queueing a topic's messages for expiry again.
    pub(super) fn propose_rest_of_rescan(&mut self, id: TopicId, out: &mut Vec<Proposal>) {
        if self.expiry_rescans.contains_key(&id)
            && let Some(topic) = self.topics.get_mut(&id)
            && !std::mem::replace(&mut topic.is_rescan_proposed, true)
        {
            let record = BulkRecord::RestoreExpirations { topic: id };
            out.push(Proposal::Log(Record::Bulk(record)));
        }
    }

    /// Proposes to go on with a `Reclaim` record that has stopped at its limit.
    pub(super) fn propose_rest_of_reclaim(&mut self, id: TopicId, out: &mut Vec<Proposal>) {
        let topic = self.topics.get_mut(&id);
        let ranges = topic.map(|topic| std::mem::take(&mut topic.left_to_reclaim));
        if let Some(ranges) = ranges.filter(|ranges| !ranges.is_empty()) {
            out.push(Proposal::Log(Record::Reclaim { topic: id, ranges }));
        }
    }

    /// Proposes to go on with a trim of finished messages that has stopped at its limit.
    pub(super) fn propose_rest_of_trim(&mut self, id: TopicId, out: &mut Vec<Proposal>) {
        let topic = self.topics.get_mut(&id);
        if topic.is_some_and(|topic| std::mem::take(&mut topic.is_trim_unfinished))
            && self.rest_of_trim_end(id).is_some()
        {
            out.push(Proposal::Log(Record::Bulk(BulkRecord::Trim { topic: id })));
        }
    }
}
