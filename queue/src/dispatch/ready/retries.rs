//! Finds the due retries for a dispatch pass. They are delivered in (due time, offset) order.

use millpond_protocol::Timestamp;

use super::{Dispatcher, ReadyRange};
use crate::policy::due_by;

impl Dispatcher<'_> {
    /// Returns up to `max` due retries that have not been proposed, ordered by (due time, offset).
    pub(super) fn due_retries(&mut self, max: u64) -> Vec<(Timestamp, u64)> {
        debug_assert!(
            max > 0,
            "an empty result would move `due_from` past every due retry"
        );
        let end = (due_by(self.now), u64::MAX);
        let due = || self.sub.retries.due().keys(self.due_from..=end);
        // Expired retries can be skipped in later passes too. Proposed ones cannot, because their record may be refused.
        let is_at_start = self.due_from == self.sub.dispatch.due_from;
        let unexpired = is_at_start.then(|| due().find(|at| !self.is_retry_expired(at.1)));
        let available = due().filter(|(_, offset)| self.is_retry_available(*offset));
        let available: Vec<_> = available.take(max as usize).collect();
        if let Some(first) = unexpired {
            self.sub.dispatch.due_from = first.unwrap_or(end);
        }
        self.due_from = available.first().copied().unwrap_or(end);
        available
    }

    /// Returns whether a due retry has neither been proposed nor expired.
    pub(super) fn is_retry_available(&self, offset: u64) -> bool {
        self.sub.dispatch.proposed_until(offset).is_none() && !self.is_retry_expired(offset)
    }

    /// Returns whether a retry has expired or the topic's limit is about to evict it. A redriven message has an age of
    /// its own.
    fn is_retry_expired(&self, offset: u64) -> bool {
        let redriven_expiry = self.sub.redriven_expiry(offset, self.topic, self.now);
        if (self.sub.ack_floor..self.first).contains(&offset) || redriven_expiry.is_some() {
            return true;
        }
        self.is_expired(offset)
            && self
                .sub
                .retries
                .get(offset)
                .is_none_or(|retry| retry.redrives() == 0)
    }

    /// Returns the next delivery of a retry, and records how late it is.
    pub(super) fn retry_range(&mut self, due: Timestamp, offset: u64) -> Option<ReadyRange> {
        let (failures, delivery) = self
            .sub
            .retries
            .read_ahead_of_change(offset, |retry| (retry.failures, retry.delivery))?;
        if failures > 0 {
            self.counters.redelivered(due, self.now);
        }
        Some(ReadyRange {
            first: offset,
            end: offset + 1,
            delivery: delivery.max(self.sub.delivery_base) + 1,
            attempt: failures + 1,
            fresh: false,
        })
    }
}
