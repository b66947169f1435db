//! The metrics of the listener for the HTTP and SQS APIs.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::GaugeGuard;

#[derive(Debug, Default)]
pub(crate) struct ApiMetrics {
    connections: Gauge,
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
        let requests = "Responses of the HTTP and SQS APIs, by API and status";
        registry.register("api_requests", requests, self.requests.clone());
        let forwarded = "API requests that the cluster's leader handled for this member";
        registry.register("api_forwarded", forwarded, self.forwarded.clone());
    }

    /// Counts an open connection until the guard is dropped.
    pub(crate) fn open_connection(&self) -> GaugeGuard {
        GaugeGuard::new(&self.connections)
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
