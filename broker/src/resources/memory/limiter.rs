//! One limit on the memory for messages: that of a connection, a token, a topic or the whole broker.
//!
//! The bytes are split into three first-come, first-served lanes: small inbound requests, small outbound requests, and
//! large requests. A small request may also use free bytes of the large lane, but it waits only in its own. So small
//! requests wait only for other small ones, and a large request waits only for those that came before it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use millpond_protocol::limits::FRAME_BYTES_MAX;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::Class;

/// A byte limit with three lanes of waiters.
#[derive(Debug)]
pub struct Limiter {
    /// The lanes for requests of up to `SMALL_BYTES_MAX`, by class.
    small: [Arc<Semaphore>; Class::ALL.len()],
    large: Arc<Semaphore>,
    pub limit: u64,
    pub large_bytes: u64,
    waiting: AtomicUsize,
}

impl Limiter {
    pub fn new(limit: u64) -> Arc<Self> {
        let lane = |bytes: u64| {
            let permits = usize::try_from(bytes).unwrap_or(Semaphore::MAX_PERMITS);
            Arc::new(Semaphore::new(permits.min(Semaphore::MAX_PERMITS)))
        };
        // Each small lane gets a quarter, or less if the large lane could not otherwise hold the largest frame.
        let small_bytes = limit.saturating_sub(FRAME_BYTES_MAX as u64) / 2;
        let small_bytes = small_bytes.min(limit / 4);
        let large_bytes = limit - 2 * small_bytes;
        Arc::new(Self {
            small: [lane(small_bytes), lane(small_bytes)],
            large: lane(large_bytes),
            limit,
            large_bytes,
            waiting: AtomicUsize::new(0),
        })
    }

    pub fn used(&self) -> u64 {
        let lanes = self.small.iter().chain([&self.large]);
        let free: u64 = lanes.map(|lane| lane.available_permits() as u64).sum();
        self.limit.saturating_sub(free)
    }

    pub fn has_waiters(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
    }

    /// Returns true if the large lane has space for the largest frame, or is half free if that is less.
    pub fn has_headroom(&self) -> bool {
        self.large.available_permits() as u64 >= self.headroom()
    }

    /// Returns the free bytes of the large lane beyond that headroom.
    pub fn spare_bytes(&self) -> u64 {
        (self.large.available_permits() as u64).saturating_sub(self.headroom())
    }

    fn headroom(&self) -> u64 {
        (self.large_bytes / 2).min(FRAME_BYTES_MAX as u64)
    }

    pub fn try_take(&self, bytes: u32, class: Class) -> Option<OwnedSemaphorePermit> {
        let take = |lane: &Arc<Semaphore>| lane.clone().try_acquire_many_owned(bytes).ok();
        let small = is_small(bytes).then(|| take(&self.small[class as usize]));
        // A lane with a waiter has no free permits, so this cannot overtake a waiting large request.
        small.flatten().or_else(|| take(&self.large))
    }

    pub async fn take(&self, bytes: u32, class: Class) -> OwnedSemaphorePermit {
        if let Some(taken) = self.try_take(bytes, class) {
            return taken;
        }
        let lane = if is_small(bytes) { &self.small[class as usize] } else { &self.large };
        let _waiter = Waiter::new(&self.waiting);
        let taken = lane.clone().acquire_many_owned(bytes).await;
        taken.expect("the semaphore is never closed")
    }
}

fn is_small(bytes: u32) -> bool {
    u64::from(bytes) <= SMALL_BYTES_MAX
}

/// Counts a request as waiting on one limit until dropped.
struct Waiter<'a>(&'a AtomicUsize);

impl<'a> Waiter<'a> {
    fn new(waiting: &'a AtomicUsize) -> Self {
        waiting.fetch_add(1, Ordering::Relaxed);
        Self(waiting)
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The maximum size of a small request. It covers a batch of small messages.
const SMALL_BYTES_MAX: u64 = 1 << 20;
