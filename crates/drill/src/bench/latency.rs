//! A latency histogram, in nanoseconds with three significant digits.

use std::time::Duration;

use hdrhistogram::Histogram;

pub struct Latencies(Histogram<u64>);

/// A summary of a latency histogram, in microseconds.
#[derive(Copy, Clone, Debug, serde::Serialize, serde::Deserialize)]
pub struct Percentiles {
    pub count: u64,
    pub p50_us: f64,
    pub p90_us: f64,
    pub p99_us: f64,
    pub p999_us: f64,
    pub max_us: f64,
}

impl Default for Latencies {
    fn default() -> Self {
        let histogram = Histogram::new_with_bounds(1, LATENCY_MAX_NS, 3);
        Self(histogram.expect("the bounds are at least two apart and three digits are allowed"))
    }
}

impl Latencies {
    /// Records a latency, clamped to `LATENCY_MAX_NS`.
    pub fn record(&mut self, latency: Duration) {
        let ns = u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX);
        self.0.saturating_record(ns);
    }

    /// Adds the latencies that `other` has recorded.
    pub fn add(&mut self, other: &Self) {
        let added = self.0.add(&other.0);
        added.expect("both histograms have the same bounds");
    }

    /// Returns `None` if nothing was recorded.
    pub fn percentiles(&self) -> Option<Percentiles> {
        let us = |quantile| self.0.value_at_quantile(quantile) as f64 / 1e3;
        (!self.0.is_empty()).then(|| Percentiles {
            count: self.0.len(),
            p50_us: us(0.5),
            p90_us: us(0.9),
            p99_us: us(0.99),
            p999_us: us(0.999),
            max_us: self.0.max() as f64 / 1e3,
        })
    }
}

/// One minute, which is longer than any message may wait for its ack.
const LATENCY_MAX_NS: u64 = 60_000_000_000;
