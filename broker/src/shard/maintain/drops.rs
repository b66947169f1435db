//! Logs the messages that topic limits drop: the first drop at once, later ones summed up per interval.

use millpond_wal::storage::Storage;

use crate::host::clock::Clock;
use crate::shard::Shard;

/// The shortest time between two reports, so that a topic that drops steadily does not flood the log.
const REPORT_INTERVAL_US: u64 = 5_000_000;

impl<S: Storage, C: Clock> Shard<S, C> {
    /// Reports new drops, unless the last report is too recent.
    pub(in crate::shard) fn report_drops_if_due(&mut self) {
        let now = self.timestamper.boot_time();
        if now >= self.next_drop_report && self.report_drops() {
            self.next_drop_report = now.plus_us(REPORT_INTERVAL_US);
        }
    }

    /// Logs a line for each topic that has dropped messages since the last report. Returns whether there was one.
    pub(in crate::shard) fn report_drops(&mut self) -> bool {
        let drops = self.queue.take_unreported_drops();
        for (topic, dropped) in &drops {
            tracing::warn!(
                %topic,
                messages = dropped.messages,
                bytes = dropped.bytes,
                "the topic is over its limit and dropped its oldest unfinished messages"
            );
        }
        !drops.is_empty()
    }
}
