//! Shortens the history of finished messages when the broker needs its space, before a publish is refused for it.
//!
//! Space comes back only once the log has been compacted, so each check gives up a fraction and the next looks again.

use millpond_queue::internal::ReportShortage;
use millpond_wal::storage::Storage;

use super::Shard;
use crate::clock::Clock;

const CHECK_INTERVAL_US: u64 = 1_000_000;
/// The time that compaction gets to free the space of one step, unless publishes are refused.
const STEP_INTERVAL_US: u64 = 10_000_000;
/// The fraction that one check gives up, and the same once publishes are refused.
const SHORT_DIVISOR: u64 = 16;
const FULL_DIVISOR: u64 = 2;
/// This much history is kept until publishes are refused. It is not what fills a disk.
const HARMLESS_BYTES: u64 = 4 << 20;
/// The history may have one message for this many bytes of the tables' memory. The index of its pages stays in memory.
const TABLE_BYTES_PER_MESSAGE: u64 = 2;

/// The state of the checks. Times are readings of the boot clock.
#[derive(Debug, Default)]
pub(super) struct HistoryPressure {
    is_disk_short: bool,
    next_check_us: u64,
    next_step_us: u64,
    /// The last check gave up some history.
    is_shortening: bool,
    /// The result of the last check of results and stack traces.
    pub reports: ReportShortage,
}

impl<S: Storage, C: Clock> Shard<S, C> {
    /// Sets whether the disk is close to the level at which publishers are slowed or refused.
    pub(crate) fn set_disk_short(&mut self, is_short: bool) {
        self.history_pressure.is_disk_short = is_short;
    }

    /// Logs records that forget the oldest finished messages, if their space is needed.
    pub(super) fn shorten_history(&mut self) {
        let clock_us = self.timestamper.clock().boottime_us();
        let pressure = &mut self.history_pressure;
        if clock_us < pressure.next_check_us {
            return;
        }
        pressure.next_check_us = clock_us + CHECK_INTERVAL_US;
        let has_too_many_results = self.limit_reports();
        let pressure = &mut self.history_pressure;
        let history = self.queue.remembered();
        let replica = self.replica.as_ref();
        let is_full = self.admission.disk_low || replica.is_some_and(|it| it.is_majority_disk_low);
        let is_short = pressure.is_disk_short && clock_us >= pressure.next_step_us;
        let (bytes, short_of) = if is_full {
            (history.bytes.div_ceil(FULL_DIVISOR), "disk space")
        } else if is_short && history.bytes > HARMLESS_BYTES {
            pressure.next_step_us = clock_us + STEP_INTERVAL_US;
            (history.bytes / SHORT_DIVISOR, "disk space")
        } else if history.messages > self.table_bytes / TABLE_BYTES_PER_MESSAGE {
            (history.bytes / SHORT_DIVISOR, "memory")
        } else {
            (0, "room for results")
        };
        let is_shortening = bytes > 0 || has_too_many_results;
        let was_shortening = std::mem::replace(&mut pressure.is_shortening, is_shortening);
        if !is_shortening {
            return;
        }
        if !was_shortening {
            tracing::info!(
                messages = history.messages,
                bytes = history.bytes,
                "the broker is short of {short_of}, and drops the oldest history of finished messages"
            );
        }
        for record in self.queue.forget_oldest(bytes) {
            self.push_proposed(&record);
        }
    }
}
