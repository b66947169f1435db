//! Reschedules the expiry of messages with a TTL of their own, when a subscription needs those
//! messages again.
//!
//! A message leaves its topic's `expirations` once a record has expired it. After that, only its
//! overrides show that it has a TTL. One record reads a limited number of overrides, and
//! `Queue::expiry_rescans` stores where the next record continues. Dispatch delivers no expired
//! message in the meantime, because it checks the overrides itself.

use millpond_protocol::TopicId;

use crate::effect::Applied;
use crate::level::Level;
use crate::limits::STEP_ROWS_MAX;
use crate::queue::Queue;
use crate::state::dirty;
use crate::state::volatile::timers::Timer;

impl Queue {
    /// Schedules the messages from `from` on to be checked for expiry again, and dead letters to be
    /// checked for whether they were handled. Call it when a subscription starts at or seeks back
    /// to `from`.
    pub(in crate::apply) fn rescan_expirations(&mut self, id: TopicId, from: u64) {
        let is_bounded = self.has_level(Level::Accounting);
        let Some(topic) = self.topics.get_mut(&id) else {
            return;
        };
        topic.restart_expiry(from);
        if !is_bounded {
            return topic.restore_expirations(from..topic.next);
        }
        let from = self.expiry_rescans.get(&id).map_or(from, |at| from.min(*at));
        self.restore_some_expirations(id, from);
    }

    /// Applies a `RestoreExpirations` record.
    pub(in crate::apply) fn continue_expiry_rescan(&mut self, id: TopicId) -> Applied {
        if let Some(topic) = self.topics.get_mut(&id) {
            topic.is_rescan_proposed = false;
        }
        if let Some(&from) = self.expiry_rescans.get(&id) {
            self.restore_some_expirations(id, from);
        }
        Applied::Done
    }

    /// Ends the rescan of a topic, if it has one.
    pub(in crate::apply) fn forget_expiry_rescan(&mut self, id: TopicId) {
        if self.expiry_rescans.remove(&id).is_some() {
            self.dirty.mark(dirty::EXPIRY_RESCANS);
        }
    }

    fn restore_some_expirations(&mut self, id: TopicId, from: u64) {
        self.forget_expiry_rescan(id);
        let Some(topic) = self.topics.get_mut(&id) else {
            return;
        };
        let stop = topic.overrides.keys(from..).nth(STEP_ROWS_MAX);
        topic.restore_expirations(from..stop.unwrap_or(topic.next));
        topic.expirations_proposed = None;
        if let Some(stop) = stop.filter(|_| topic.may_lack_expirations()) {
            self.expiry_rescans.insert(id, stop);
            self.dirty.mark(dirty::EXPIRY_RESCANS);
        }
        self.scheduler.timers.arm(Timer::Topic(id), self.last);
    }
}
