//! The metrics of the span exporter.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

#[derive(Debug, Default)]
pub(crate) struct TraceMetrics {
    exported: Counter,
    dropped: Family<[(&'static str, &'static str); 1], Counter>,
}

/// Why a span was dropped.
#[derive(Copy, Clone, Debug)]
pub(crate) enum SpanLoss {
    /// The buffer of finished spans was full.
    BufferFull,
    /// Too many attempts or dead letters were being followed at once.
    Overload,
    /// The receiver refused the span.
    Rejected,
    /// The receiver could not be reached, or stayed busy.
    Unreachable,
    /// A dead letter's headers could not be read.
    Unreadable,
}

/// The labels of the variants of [`SpanLoss`], in their order.
const REASONS: [&str; 5] = ["buffer_full", "overload", "rejected", "unreachable", "unreadable"];

impl TraceMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        let exported = "Trace spans that the OTLP receiver accepted";
        registry.register("spans_exported", exported, self.exported.clone());
        let dropped = "Trace spans that were dropped, by reason";
        registry.register("spans_dropped", dropped, self.dropped.clone());
        // A series that starts above zero would hide the first loss from `rate`.
        for reason in REASONS {
            self.dropped.get_or_create(&[("reason", reason)]).inc_by(0);
        }
    }

    pub(crate) fn exported(&self, count: u64) {
        self.exported.inc_by(count);
    }

    pub(crate) fn dropped(&self, loss: SpanLoss, count: u64) {
        let labels = [("reason", REASONS[loss as usize])];
        self.dropped.get_or_create(&labels).inc_by(count);
    }
}
