//! Logs the results and stack traces that come with settlements, and keeps them within their space.
//!
//! These reports are stored on disk, but each page of them needs an entry of about 500 bytes in
//! memory. Their limits are therefore derived from the tables' memory budget.

use millpond_protocol::SubscriptionId;
use millpond_protocol::control::LeaseName;
use millpond_queue::{Report, ReportShortage};
use millpond_wal::storage::Storage;

use crate::host::clock::Clock;
use crate::shard::Shard;
use crate::shard::respond::Origin;

/// The limit on results, in bytes for each byte of the tables' memory budget. Beyond it, the topic
/// with the most results loses its oldest history.
const RESULT_BYTES_PER_TABLE_BYTE: u64 = 32;
/// The limit on stack traces, in the same unit. Beyond it, new stack traces are not kept.
const STACK_BYTES_PER_TABLE_BYTE: u64 = 8;
/// Each check that exceeds the limit drops one part in this many of a topic's history.
const SHORTEN_DIVISOR: u64 = 16;

/// Reports, each with the lease of its settlement and the subscription that granted it.
pub(crate) type Reports = Vec<(SubscriptionId, LeaseName, Report)>;

impl<S: Storage, C: Clock> Shard<S, C> {
    /// Logs a subscription's reports, and removes them from the list. The record of their settlements must follow at once.
    pub(in crate::shard) fn push_reports(&mut self, id: SubscriptionId, reports: &mut Reports) {
        if reports.is_empty() {
            return;
        }
        let own = reports.extract_if(.., |(of, ..)| *of == id);
        let own = own.map(|(_, lease, report)| (lease, report));
        let shortage = if self.admission.disk_low {
            ReportShortage {
                of_results: Some("the broker was short of disk space"),
                of_stacks: true,
            }
        } else {
            self.history_pressure.reports
        };
        if let Some(record) = self.queue.admit_reports(id, own, shortage, self.timestamper.now()) {
            self.push(&record, Origin::Own);
        }
    }

    /// Measures the reports, and shortens a topic's history if the results exceed their limit.
    /// Returns whether it shortened one.
    pub(in crate::shard) fn limit_reports(&mut self) -> bool {
        let (by_topic, stack_bytes) = self.queue.report_bytes();
        let bytes: u64 = by_topic.values().sum();
        let bytes_max = self.table_bytes.saturating_mul(RESULT_BYTES_PER_TABLE_BYTE);
        // Results can still outgrow their limit under a retention, because a retention is never
        // shortened. At twice the limit, new results are not kept.
        let no_room = "the broker had no room for more results; shorten a retention, or raise memory.budget_bytes";
        self.history_pressure.reports = ReportShortage {
            of_results: (bytes / 2 > bytes_max).then_some(no_room),
            of_stacks: stack_bytes / STACK_BYTES_PER_TABLE_BYTE > self.table_bytes,
        };
        let largest = by_topic.into_iter().max_by_key(|(_, bytes)| *bytes);
        let largest = largest.filter(|_| bytes > bytes_max);
        let record = largest.and_then(|(topic, _)| self.queue.forget_share(topic, SHORTEN_DIVISOR));
        if let Some(record) = &record {
            self.push_proposed(record);
        }
        record.is_some()
    }
}
