//! The rate of the workloads and baselines that send at a fixed rate.

use std::time::Duration;

use millpond_drill::bench::pacing::Pace;

/// 2,000 messages a second.
pub const PACE: Pace = Pace { interval: Duration::from_micros(500) };
