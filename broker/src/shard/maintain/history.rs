//! Shortens the history of finished messages to the limits that disks and memory set, and reports that it has.
//!
//! `maintain/room.rs` derives this broker's limits from the account of its disk. Each limit is a
//! target size and not an amount to drop. A limit that is applied twice, or that arrives late from
//! another member, therefore drops nothing more.

use millpond_queue::ReportShortage;
use millpond_wal::storage::Storage;

use crate::host::clock::Clock;
use crate::shard::Shard;
use crate::status::finding::{Finding, Kind};

const CHECK_INTERVAL_US: u64 = 1_000_000;
/// How long the finding is reported after history was last dropped.
const FINDING_US: u64 = 3_600_000_000;
/// The history may hold one message for every this many bytes of the tables' memory budget, because
/// the index of its pages stays in memory.
const TABLE_BYTES_PER_MESSAGE: u64 = 2;
/// When the history exceeds that limit, each check drops one part in this many.
const MEMORY_DIVISOR: u64 = 16;

/// The state of the checks. Times are readings of the boot clock.
#[derive(Debug, Default)]
pub(in crate::shard) struct HistoryPressure {
    next_check_us: u64,
    /// On a leader, the size to which the other members' disks limit the history.
    members_limit: Option<u64>,
    /// True while the rows of the most recently forgotten messages are still being dropped. They
    /// count towards the history's size until then.
    is_forgetting: bool,
    /// When history was last dropped, and why.
    last_loss: Option<(u64, Shortage)>,
    /// The result of the last check of results and stack traces.
    pub reports: ReportShortage,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Shortage {
    Disk,
    Memory,
}

impl<S: Storage, C: Clock> Shard<S, C> {
    /// Sets the size to which the other members' disks limit the history.
    pub(crate) fn limit_history_for_members(&mut self, bytes: Option<u64>) {
        self.history_pressure.members_limit = bytes;
    }

    /// Logs records that forget the oldest finished messages, if their space is needed.
    pub(in crate::shard) fn shorten_history(&mut self) {
        if self.group.is_empty() {
            match self.queue.continue_forgetting() {
                Some(record) if self.measures_disk() || self.maintenance.erasure.is_running() => {
                    self.push_proposed(&record)
                }
                _ => self.history_pressure.is_forgetting = false,
            }
        }
        let clock_us = self.timestamper.clock().boottime_us();
        let pressure = &mut self.history_pressure;
        if clock_us < pressure.next_check_us {
            return;
        }
        pressure.next_check_us = clock_us + CHECK_INTERVAL_US;
        self.limit_saved_values();
        if self.history_pressure.is_forgetting && self.queue.continue_forgetting().is_some() {
            return;
        }
        let shortage =
            if self.limit_reports() { Some(Shortage::Memory) } else { self.forget_excess() };
        if let Some(shortage) = shortage {
            let pressure = &mut self.history_pressure;
            pressure.last_loss = Some((clock_us, shortage));
            pressure.is_forgetting = true;
        }
    }

    /// Returns a finding if history has recently been dropped early.
    pub(in crate::shard) fn history_finding(&self) -> Option<Finding> {
        let (at_us, shortage) = self.history_pressure.last_loss?;
        let (lacked, remedy) = match shortage {
            Shortage::Disk if self.replica.is_some() => (
                "a member was short of disk space, or of room for a copy of the log",
                "free or add disk space on the members",
            ),
            Shortage::Disk => ("the disk was short of space", "free or add disk space"),
            Shortage::Memory => {
                ("they were too many for the memory budget", "raise memory.budget_bytes")
            }
        };
        (self.timestamper.clock().boottime_us() < at_us + FINDING_US).then(|| {
            Kind::HistoryShortened.finding(
                &format!("the oldest finished messages and their results were dropped early, because {lacked}"),
                &format!("{remedy}, or shorten the largest histories that `millpond status` names"),
            )
        })
    }

    /// Forgets the part of the history that exceeds a limit, and returns the cause.
    fn forget_excess(&mut self) -> Option<Shortage> {
        let history = self.queue.remembered();
        let own = self.history_limits();
        let limits = [own.urgent, own.lasting, self.history_pressure.members_limit];
        let limit = limits.into_iter().flatten().min().unwrap_or(u64::MAX);
        let (bytes, shortage) = if history.bytes > limit {
            (history.bytes - limit, Shortage::Disk)
        } else if history.messages > self.table_bytes / TABLE_BYTES_PER_MESSAGE {
            (history.bytes / MEMORY_DIVISOR, Shortage::Memory)
        } else {
            return None;
        };
        for record in self.queue.forget_oldest(bytes) {
            self.push_proposed(&record);
        }
        Some(shortage)
    }
}
