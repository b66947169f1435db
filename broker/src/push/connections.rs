//! Divides the connections of push delivery among subscriptions, so that hanging endpoints cannot take them all.
//!
//! A subscription's first connection needs only memory and a file descriptor. Further connections
//! come from a shared pool. When that is used up, a reserve remains for the endpoints that respond
//! promptly.
//!
//! A subscription that cannot get its first connection waits in line. While connections are scarce, the others close those
//! that they are not using, so idle connections keep no subscription waiting.
//!
//! ```text
//! all connections <= the permits
//! further connections <= limits.shared + limits.reserve
//! ```

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::uptake::Speed;
use crate::host::open_files::FileLimit;
use crate::outbound::push::Connection;
use crate::resources::memory::{MemoryBudget, SessionReservation, Share};
use crate::service::Context;

/// The fixed memory of a connection: its tasks, its buffers and its TLS state, and a small body or a chunk of a large one.
const CONNECTION_BYTES: u64 = 48 << 10;
const SHARED_MAX: usize = 1_024;
/// A subscription that has this many connections gets none from the reserve.
const RESERVED_EACH_MAX: usize = 64;
/// A connection is closed when it has been idle for this long, or for the shorter time while connections are scarce.
const IDLE_TIME: Duration = Duration::from_secs(15);
const IDLE_TIME_SCARCE: Duration = Duration::from_secs(1);
/// An older connection is not used again, so that a change of DNS takes effect.
const AGE_MAX: Duration = Duration::from_secs(60);

pub(super) struct ConnectionBudget {
    memory: MemoryBudget,
    share: Share,
    limits: Limits,
    /// A permit for each connection. Those that are returned go to the subscriptions in line first.
    permits: Arc<Semaphore>,
    /// The number of connections that are not the first of their subscription.
    further: Mutex<usize>,
}

#[derive(Copy, Clone, Debug)]
struct Limits {
    shared: usize,
    reserve: usize,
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
            Limits { shared: SHARED_MAX.min(all / 3 * 2), reserve: SHARED_MAX.min(all / 8) };
        let permits = Arc::new(Semaphore::new(all));
        let share = memory.connection(None);
        Arc::new(Self { memory, share, limits, permits, further: Mutex::default() })
    }

    fn is_exhausted(&self) -> bool {
        self.permits.available_permits() == 0
    }

    fn idle_time(&self) -> Duration {
        if self.is_exhausted() || *self.further.lock() >= self.limits.shared {
            IDLE_TIME_SCARCE
        } else {
            IDLE_TIME
        }
    }
}

impl Limits {
    /// Returns how many more connections a subscription may get if it already has `held`, and all have `further` ones.
    fn free(self, further: usize, held: usize, speed: Speed) -> usize {
        let shared = self.shared.saturating_sub(further);
        let with_reserve = (self.shared + self.reserve).saturating_sub(further);
        let free = match speed {
            Speed::Prompt => shared.max(with_reserve.min(RESERVED_EACH_MAX.saturating_sub(held))),
            Speed::Unknown => shared,
        };
        free + usize::from(held == 0)
    }
}

/// The connections of one subscription.
///
/// ```text
/// connections in use + idle connections <= slots
/// ```
pub(super) struct Claim {
    budget: Arc<ConnectionBudget>,
    /// The first ones are in use.
    slots: Vec<Slot>,
    /// The last one was used most recently.
    idle: Vec<Connection>,
    /// Set while the subscription waits for its first slot.
    place_in_line: Option<BoxFuture<'static, Result<OwnedSemaphorePermit, AcquireError>>>,
}

/// The right to have one connection.
struct Slot {
    _permit: OwnedSemaphorePermit,
    _memory: SessionReservation,
    used_at: Instant,
}

impl Claim {
    pub fn new(budget: Arc<ConnectionBudget>) -> Self {
        Self { budget, slots: Vec::new(), idle: Vec::new(), place_in_line: None }
    }

    /// Grows to `count` connections. Returns false if they are not all available. A claim that gets none joins the line.
    pub fn cover(&mut self, count: usize, speed: Speed, now: Instant) -> bool {
        while self.slots.len() < count {
            if self.place_in_line.is_some() {
                return false;
            }
            let permits = &self.budget.permits;
            let Ok(permit) = Arc::clone(permits).try_acquire_owned() else {
                if self.slots.is_empty() {
                    self.place_in_line = Some(Box::pin(Arc::clone(permits).acquire_owned()));
                }
                return false;
            };
            if !self.grow(permit, speed, now) {
                return false;
            }
        }
        true
    }

    /// Waits until the claim's turn has come. Never completes if it is not in line. Cancel-safe.
    pub async fn wait_in_line(&mut self) {
        let Some(place) = &mut self.place_in_line else {
            return std::future::pending().await;
        };
        let permit = place.await.expect("the semaphore is never closed");
        self.place_in_line = None;
        self.grow(permit, Speed::Unknown, Instant::now());
    }

    /// Returns an idle connection that is not too old, if there is one.
    pub fn reuse(&mut self, now: Instant) -> Option<Connection> {
        self.idle.pop().filter(|connection| now < connection.created_at + AGE_MAX)
    }

    /// Notes the end of a request, while `in_use` other connections remain. Its connection is `None` if that has closed.
    pub fn put_back(&mut self, connection: Option<Connection>, in_use: usize, now: Instant) {
        if let Some(slot) = self.slots.get_mut(in_use) {
            slot.used_at = now;
        }
        match connection {
            // Other subscriptions may be in line, so even a busy one gives up its slots.
            _ if self.budget.is_exhausted() => self.shrink_to(in_use),
            Some(connection) => self.idle.push(connection),
            None => self.shrink_to(in_use.max(self.slots.len().saturating_sub(1))),
        }
        self.close_excess(in_use);
    }

    /// Closes the connections that have not been needed for a while.
    pub fn trim(&mut self, in_use: usize, now: Instant) {
        if self.slots.len() > in_use {
            let idle_time = self.budget.idle_time();
            let last_needed = self.slots.iter().rposition(|slot| now < slot.used_at + idle_time);
            self.shrink_to(in_use.max(last_needed.map_or(0, |index| index + 1)));
        }
        self.close_excess(in_use);
    }

    pub fn close_idle(&mut self) {
        self.idle.clear();
    }

    /// Returns the number of connections that are worth asking for. Unless the claim is in line, that is at least one.
    pub fn obtainable(&self, speed: Speed) -> usize {
        if self.place_in_line.is_some() {
            return 0;
        }
        let held = self.slots.len();
        let free = self.budget.limits.free(*self.budget.further.lock(), held, speed);
        (held + free.min(self.budget.permits.available_permits())).max(1)
    }

    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Adds a slot, unless the limits or the memory forbid it.
    fn grow(&mut self, permit: OwnedSemaphorePermit, speed: Speed, now: Instant) -> bool {
        let budget = &self.budget;
        let mut further = budget.further.lock();
        if budget.limits.free(*further, self.slots.len(), speed) == 0 {
            return false;
        }
        let Ok(memory) = budget.memory.reserve_session(CONNECTION_BYTES, &budget.share) else {
            return false;
        };
        *further += usize::from(!self.slots.is_empty());
        self.slots.push(Slot { _permit: permit, _memory: memory, used_at: now });
        true
    }

    fn shrink_to(&mut self, count: usize) {
        *self.budget.further.lock() -= self.slots.len().saturating_sub(count.max(1));
        self.slots.truncate(count);
    }

    /// Closes the idle connections that have no slot, beginning with the one that has been idle longest.
    fn close_excess(&mut self, in_use: usize) {
        let kept = self.slots.len().saturating_sub(in_use);
        self.idle.drain(..self.idle.len().saturating_sub(kept));
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use futures_util::FutureExt;

    use super::*;
    use crate::config::MemoryConfig;
    use crate::outbound::push::{Allowed, Origins};

    fn budget(all: usize) -> Arc<ConnectionBudget> {
        let budget_bytes = 512 << 20;
        ConnectionBudget::with_limit(MemoryBudget::new(&MemoryConfig { budget_bytes }), all)
    }

    fn claim(budget: &Arc<ConnectionBudget>, count: usize, speed: Speed) -> Claim {
        let mut claim = Claim::new(Arc::clone(budget));
        claim.cover(count, speed, Instant::now());
        claim
    }

    #[test]
    fn hanging_endpoints_leave_a_first_connection_and_a_reserve_for_prompt_ones() {
        let budget = budget(1_578);
        let hanging = Vec::from_iter((0..100).map(|_| claim(&budget, 16, Speed::Unknown)));
        let held = hanging.iter().map(|claim| claim.slots.len());
        assert_eq!(held.sum::<usize>(), 100 + SHARED_MAX);

        let now = Instant::now();
        let mut healthy = claim(&budget, 16, Speed::Unknown);
        assert_eq!(healthy.slots.len(), 1);
        assert_eq!(healthy.obtainable(Speed::Prompt), RESERVED_EACH_MAX);
        assert!(healthy.cover(RESERVED_EACH_MAX, Speed::Prompt, now));
        assert!(!healthy.cover(RESERVED_EACH_MAX + 1, Speed::Prompt, now));
        drop(hanging);
        assert!(healthy.cover(1_000, Speed::Unknown, now));
    }

    fn connection() -> Connection {
        let url = "http://127.0.0.1:9";
        let allowed = BTreeSet::from([Allowed::parse(url).unwrap()]);
        let origins = Origins::new(allowed, BTreeMap::new()).unwrap();
        origins.destination(url, IDLE_TIME).unwrap().connection()
    }

    fn has_turn(claim: &mut Claim) -> bool {
        claim.wait_in_line().now_or_never().is_some()
    }

    #[test]
    fn subscriptions_beyond_the_limit_get_connections_in_turn() {
        let budget = budget(1);
        let [mut busy, mut second, mut third] = [(); 3].map(|()| claim(&budget, 1, Speed::Prompt));
        assert!(!has_turn(&mut second) && !has_turn(&mut third));
        assert_eq!(second.obtainable(Speed::Prompt), 0);

        let now = Instant::now();
        busy.put_back(Some(connection()), 0, now);
        assert!(busy.reuse(now).is_none() && !busy.cover(1, Speed::Prompt, now));
        assert!(!has_turn(&mut busy) && !has_turn(&mut third) && has_turn(&mut second));
        // A slot that is not used passes on too.
        second.trim(0, Instant::now() + IDLE_TIME_SCARCE);
        assert!(!has_turn(&mut busy) && has_turn(&mut third));
    }

    #[test]
    fn idle_connections_close_and_return_their_memory_and_sooner_if_they_are_scarce() {
        let budget = budget(100);
        let mut first = claim(&budget, 16, Speed::Unknown);
        let start = Instant::now();
        (3..16).rev().for_each(|in_use| first.put_back(Some(connection()), in_use, start));
        first.trim(3, start + IDLE_TIME_SCARCE);
        assert_eq!(first.idle.len(), 13);

        let greedy = claim(&budget, 100, Speed::Unknown);
        first.trim(3, start + IDLE_TIME_SCARCE);
        assert!(first.idle.is_empty());
        drop(greedy);
        assert_eq!(budget.memory.reserved_by_pool()[0].1, 3 * CONNECTION_BYTES);
        first.trim(0, start + IDLE_TIME);
        assert!(first.is_empty());
    }

    #[test]
    fn an_old_connection_is_not_used_again() {
        let mut claim = claim(&budget(100), 1, Speed::Unknown);
        let now = Instant::now();
        claim.put_back(Some(connection()), 0, now);
        let young = claim.reuse(now);
        assert!(young.is_some());
        claim.put_back(young, 0, now);
        assert!(claim.reuse(Instant::now() + AGE_MAX).is_none());
    }
}
