//! The metrics of push delivery.

use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use super::GaugeGuard;

#[derive(Debug)]
pub(crate) struct PushMetrics {
    requests: Family<[(&'static str, &'static str); 1], Counter>,
    seconds: Histogram,
    in_flight: Gauge,
}

/// How a push request ended.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum PushResult {
    Ack,
    Reject,
    Gone,
    /// Any other status.
    Status,
    Dns,
    Connect,
    Tls,
    Timeout,
    /// The broker ended the request.
    Aborted,
}

/// The labels of the variants of [`PushResult`], in their order.
const RESULTS: [&str; 9] =
    ["ack", "reject", "gone", "status", "dns", "connect", "tls", "timeout", "aborted"];
/// Bucket bounds, up to the longest timeout.
const REQUEST_SECONDS: [f64; 11] =
    [0.001, 0.004, 0.016, 0.064, 0.25, 1.0, 4.0, 15.0, 30.0, 120.0, 900.0];

impl Default for PushMetrics {
    fn default() -> Self {
        Self {
            requests: Family::default(),
            seconds: Histogram::new(REQUEST_SECONDS),
            in_flight: Gauge::default(),
        }
    }
}

impl PushMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        let requests = "Push requests that have ended, by result";
        registry.register("push_requests", requests, self.requests.clone());
        let seconds = "Duration of push requests, except aborted ones";
        registry.register("push_request_seconds", seconds, self.seconds.clone());
        let in_flight = "Push requests in progress";
        registry.register("push_in_flight", in_flight, self.in_flight.clone());
        // A series that starts above zero would hide the first failure from `rate`.
        for result in RESULTS {
            self.requests.get_or_create(&[("result", result)]).inc_by(0);
        }
    }

    /// Counts a request as in progress until the guard is dropped.
    pub(crate) fn begin(&self) -> GaugeGuard {
        GaugeGuard::new(&self.in_flight)
    }

    pub(crate) fn ended(&self, result: PushResult, took: Duration) {
        let labels = [("result", RESULTS[result as usize])];
        self.requests.get_or_create(&labels).inc();
        if result != PushResult::Aborted {
            self.seconds.observe(took.as_secs_f64());
        }
    }
}
