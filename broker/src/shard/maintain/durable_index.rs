//! Schedules the writes of the log's durable index to a file of its own, which reveals a disk that loses the log's end.
//!
//! A write follows a commit by about a second, and covers all commits up to then. No commit waits for it, and an idle
//! broker makes none.

use millpond_wal::JobError;
use millpond_wal::storage::{Storage, is_out_of_descriptors};

use super::WorkItem;
use crate::host::clock::Clock;
use crate::shard::io::Outbox;
use crate::shard::{Fatal, Shard};

/// The time from a commit to the write that covers it, in microseconds.
const DELAY_US: u64 = 1_000_000;

/// The state of the next write.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum IndexWrite {
    #[default]
    Unneeded,
    Due {
        at_us: u64,
    },
    Running,
}

impl IndexWrite {
    pub(super) const fn due_us(self) -> Option<u64> {
        match self {
            Self::Due { at_us } => Some(at_us),
            _ => None,
        }
    }
}

impl<S: Storage, C: Clock> Shard<S, C> {
    pub(super) fn plan_durable_index(&mut self, clock_us: u64, out: &mut Outbox<S>) {
        self.maintenance.index_write = match self.maintenance.index_write {
            IndexWrite::Unneeded if self.log.needs_durable_index() => {
                IndexWrite::Due { at_us: clock_us + DELAY_US }
            }
            IndexWrite::Due { at_us } if at_us <= clock_us => match self.log.durable_index_job() {
                Some(job) => {
                    out.jobs.push(WorkItem::DurableIndex(job));
                    IndexWrite::Running
                }
                None => IndexWrite::Unneeded,
            },
            unchanged => unchanged,
        };
    }

    pub(super) fn wrote_durable_index(
        &mut self,
        result: Result<(), JobError>,
    ) -> Result<(), Fatal> {
        self.maintenance.index_write = IndexWrite::Unneeded;
        // The file may lag behind the log. The write after the next commit covers these entries too.
        if result.as_ref().is_err_and(|error| is_out_of_descriptors(&error.source)) {
            return Ok(());
        }
        self.maintenance.unless_full(result, "the durable index could not be written").map(drop)
    }
}
