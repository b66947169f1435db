//! Divides the connections of push delivery among subscriptions, so that hanging endpoints cannot take them all.
//!
//! A subscription's first connection needs only memory and a file descriptor. Further connections
//! come from a shared pool. When that is used up, a reserve remains for the endpoints that respond
//! promptly. A subscription's `Claim` covers its idle connections too, so it shrinks only slowly.
//!
//! ```text
//! all connections <= limits.all
//! further connections <= limits.shared + limits.reserve
//! ```

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::uptake::Speed;
use crate::host::open_files::FileLimit;
use crate::resources::memory::{MemoryBudget, SessionReservation, Share};
use crate::service::Context;

/// The fixed memory of a connection: its tasks, its buffers and its TLS state, and a small body or a chunk of a large one.
const CONNECTION_BYTES: u64 = 48 << 10;
const SHARED_MAX: usize = 1_024;
/// A subscription that has this many connections gets none from the reserve.
const RESERVED_EACH_MAX: usize = 64;
/// A claim shrinks to its peak use in this time, after which the HTTP client no longer reuses an idle connection.
const IDLE_TIME: Duration = Duration::from_secs(15);

pub(super) struct ConnectionBudget {
    memory: MemoryBudget,
    share: Share,
    limits: Limits,
    used: Mutex<Used>,
}

#[derive(Copy, Clone, Debug)]
struct Limits {
    all: usize,
    shared: usize,
    reserve: usize,
}

#[derive(Copy, Clone, Debug, Default)]
struct Used {
    first: usize,
    further: usize,
}

impl ConnectionBudget {
    /// Creates a budget of half of the memory for connections, and an eighth of the file descriptors.
    pub fn new(context: &Context) -> Arc<Self> {
        let by_files = FileLimit::of_process().for_pushes();
        let by_memory = context.config.memory.session_bytes() / 2 / CONNECTION_BYTES;
        Self::with_limit(context.memory.clone(), by_files.min(by_memory) as usize)
    }

    fn with_limit(memory: MemoryBudget, all: usize) -> Arc<Self> {
        let limits =
            Limits { all, shared: SHARED_MAX.min(all / 3 * 2), reserve: SHARED_MAX.min(all / 8) };
        Arc::new(Self { share: memory.connection(None), memory, limits, used: Mutex::default() })
    }
}

impl Limits {
    /// Returns how many more connections a subscription may get if it already has `held`.
    fn free(self, used: Used, held: usize, speed: Speed) -> usize {
        let shared = self.shared.saturating_sub(used.further);
        let with_reserve = (self.shared + self.reserve).saturating_sub(used.further);
        let further = match speed {
            Speed::Prompt => shared.max(with_reserve.min(RESERVED_EACH_MAX.saturating_sub(held))),
            Speed::Unknown => shared,
        };
        (further + usize::from(held == 0)).min(self.all - used.first - used.further)
    }
}

/// The connections of one subscription.
pub(super) struct Claim {
    budget: Arc<ConnectionBudget>,
    held: Vec<SessionReservation>,
    /// The most connections that were in use at once since `peak_since`.
    peak: usize,
    peak_since: Instant,
}

impl Claim {
    pub fn new(budget: Arc<ConnectionBudget>, now: Instant) -> Self {
        Self { budget, held: Vec::new(), peak: 0, peak_since: now }
    }

    /// Grows to `count` connections. Returns false if they are not all available.
    pub fn cover(&mut self, count: usize, speed: Speed) -> bool {
        let budget = &self.budget;
        while self.held.len() < count {
            let mut used = budget.used.lock();
            if budget.limits.free(*used, self.held.len(), speed) == 0 {
                return false;
            }
            let Ok(memory) = budget.memory.reserve_session(CONNECTION_BYTES, &budget.share) else {
                return false;
            };
            match self.held.len() {
                0 => used.first += 1,
                _ => used.further += 1,
            }
            self.held.push(memory);
        }
        self.peak = self.peak.max(count);
        true
    }

    /// Releases a connection that has been closed, while `in_use` others remain.
    pub fn release_closed(&mut self, in_use: usize) {
        self.shrink_to(in_use.max(self.held.len().saturating_sub(1)));
    }

    /// Releases the connections that have not been needed for a while.
    pub fn trim(&mut self, in_use: usize, now: Instant) {
        if now >= self.peak_since + IDLE_TIME {
            self.shrink_to(self.peak.max(in_use));
            self.peak = in_use;
            self.peak_since = now;
        }
    }

    /// Returns the number of connections to which the claim could grow now.
    pub fn obtainable(&self, speed: Speed) -> usize {
        let held = self.held.len();
        let used = *self.budget.used.lock();
        held + self.budget.limits.free(used, held, speed)
    }

    pub fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    fn shrink_to(&mut self, count: usize) {
        let mut used = self.budget.used.lock();
        while self.held.len() > count {
            self.held.pop();
            match self.held.len() {
                0 => used.first -= 1,
                _ => used.further -= 1,
            }
        }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::MemoryConfig;

    fn budget(all: usize) -> Arc<ConnectionBudget> {
        let budget_bytes = 512 << 20;
        ConnectionBudget::with_limit(MemoryBudget::new(&MemoryConfig { budget_bytes }), all)
    }

    fn claim(budget: &Arc<ConnectionBudget>, count: usize, speed: Speed) -> Claim {
        let mut claim = Claim::new(Arc::clone(budget), Instant::now());
        claim.cover(count, speed);
        claim
    }

    #[test]
    fn hanging_endpoints_leave_a_first_connection_and_a_reserve_for_prompt_ones() {
        let budget = budget(1_578);
        let hanging = Vec::from_iter((0..100).map(|_| claim(&budget, 16, Speed::Unknown)));
        let held = hanging.iter().map(|claim| claim.held.len());
        assert_eq!(held.sum::<usize>(), 100 + SHARED_MAX);

        let mut healthy = claim(&budget, 16, Speed::Unknown);
        assert_eq!(healthy.held.len(), 1);
        assert_eq!(healthy.obtainable(Speed::Prompt), RESERVED_EACH_MAX);
        assert!(healthy.cover(RESERVED_EACH_MAX, Speed::Prompt));
        assert!(!healthy.cover(RESERVED_EACH_MAX + 1, Speed::Prompt));
        drop(hanging);
        assert!(healthy.cover(1_000, Speed::Unknown));
    }

    #[test]
    fn first_connections_stop_at_the_overall_limit() {
        let budget = budget(8);
        let claims = Vec::from_iter((0..10).map(|_| claim(&budget, 1, Speed::Prompt)));
        assert_eq!(claims.iter().filter(|claim| !claim.is_empty()).count(), 8);
    }

    #[test]
    fn a_claim_shrinks_to_its_recent_peak_and_returns_its_memory() {
        let budget = budget(100);
        let mut claim = claim(&budget, 16, Speed::Unknown);
        let start = claim.peak_since;
        claim.release_closed(3);
        claim.trim(3, start + IDLE_TIME);
        assert_eq!(claim.held.len(), 15);
        claim.trim(0, start + 2 * IDLE_TIME);
        assert_eq!(claim.held.len(), 3);
        assert_eq!(budget.memory.reserved_by_pool()[0].1, 3 * CONNECTION_BYTES);
        claim.trim(0, start + 3 * IDLE_TIME);
        assert_eq!(budget.memory.reserved_by_pool()[0].1, 0);
    }
}
