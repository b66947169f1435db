//! The metrics of the listener for the HTTP and SQS APIs.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::GaugeGuard;

/// How long a refused wait counts as a sign that connections are running out.
const REFUSED_WAIT_MEMORY: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(crate) struct ApiMetrics {
    connections: Gauge,
    connections_max: Gauge,
    waits_refused: Counter,
    wait_refused_at: Mutex<Option<Instant>>,
    requests: Family<Outcome, Counter>,
    forwarded: Counter,
}

/// Both labels have few values, so the number of series is bounded.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Outcome {
    api: &'static str,
    status: u16,
}

impl ApiMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        let connections = "Open connections to the HTTP and SQS APIs";
        registry.register("api_connections", connections, self.connections.clone());
        let limit = "The limit on connections to the HTTP and SQS APIs";
        registry.register("api_connections_max", limit, self.connections_max.clone());
        let refused =
            "Takes and receives that could not wait, because connections were running out";
        registry.register("api_waits_refused", refused, self.waits_refused.clone());
        let requests = "Responses of the HTTP and SQS APIs, by API and status";
        registry.register("api_requests", requests, self.requests.clone());
        let forwarded = "API requests that the cluster's leader handled for this member";
        registry.register("api_forwarded", forwarded, self.forwarded.clone());
    }

    /// Counts an open connection until the guard is dropped.
    pub(crate) fn open_connection(&self) -> GaugeGuard {
        GaugeGuard::new(&self.connections)
    }

    pub(crate) fn set_connections_max(&self, limit: u64) {
        self.connections_max.set(limit as i64);
    }

    /// Counts a take that found no room to wait.
    pub(crate) fn refused_wait(&self) {
        self.waits_refused.inc();
        *self.wait_refused_at.lock() = Some(Instant::now());
    }

    /// Returns whether a take has found no room to wait lately.
    pub(crate) fn is_refusing_waits(&self) -> bool {
        self.wait_refused_at.lock().is_some_and(|at| at.elapsed() < REFUSED_WAIT_MEMORY)
    }

    /// Returns the number of open connections, and their limit.
    pub(crate) fn connections(&self) -> (i64, i64) {
        (self.connections.get(), self.connections_max.get())
    }

    /// Counts a response to a client of this broker.
    pub(crate) fn responded(&self, api: &'static str, status: u16) {
        self.requests.get_or_create(&Outcome { api, status }).inc();
    }

    /// Counts a response that came from the leader.
    pub(crate) fn forwarded(&self) {
        self.forwarded.inc();
    }
}
