//! Keeps topics and subscriptions within their share of the memory budget.
//!
//! Only requests are refused. Recovery, a restore and a follower apply every record, so the state may exceed the share. It
//! is then served as usual, and only cannot grow.

use millpond_protocol::{ErrorCode, WireError};
use millpond_queue::Record;
use millpond_wal::storage::Storage;

use super::Shard;
use crate::host::clock::Clock;
use crate::status::finding::{Finding, Kind};

const REMEDY: &str = "delete unused topics and subscriptions, or raise memory.budget_bytes";

impl<S: Storage, C: Clock> Shard<S, C> {
    /// Sets the memory for topics and subscriptions. Until then it has no limit.
    pub(crate) fn limit_queue_memory(&mut self, bytes: u64) {
        self.queue_bytes_max = bytes;
    }

    /// Fails unless the topics and subscriptions that these records create fit beside those of the open group.
    pub(super) fn check_queue_memory<'a, 'r: 'a>(
        &self,
        records: impl IntoIterator<Item = &'a Record<'r>>,
    ) -> Result<(), WireError> {
        let new: u64 = records.into_iter().map(|it| self.queue.fixed_bytes_of(it)).sum();
        let used = self.queue.fixed_bytes() + self.group.queue_bytes;
        if new == 0 || used + new <= self.queue_bytes_max {
            return Ok(());
        }
        let text = format!(
            "the broker's {} MiB of memory for topics and subscriptions have no room for another; {REMEDY}",
            self.queue_bytes_max >> 20
        );
        Err(WireError::new(ErrorCode::LimitReached, text))
    }

    /// Warns once nine tenths of the memory are used.
    pub(super) fn queue_memory_finding(&self) -> Option<Finding> {
        let used = self.queue.fixed_bytes();
        (used > self.queue_bytes_max / 10 * 9).then(|| {
            let problem = format!(
                "topics and subscriptions take {} MiB of memory, and new ones are refused at {} MiB",
                used >> 20,
                self.queue_bytes_max >> 20
            );
            Kind::TooManyQueues.finding(&problem, REMEDY)
        })
    }
}
