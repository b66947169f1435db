//! Loads that measure throughput and latency.

pub mod consume;
pub mod format;
pub mod latency;
pub mod pacing;
pub mod publish;

use self::latency::Latencies;

/// The operations that a load has completed, and the latencies of those that it sampled.
#[derive(Default)]
pub struct Completed {
    pub operations: u64,
    pub latencies: Latencies,
}
