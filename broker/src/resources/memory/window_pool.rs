//! The memory behind QUIC's windows in one direction, shared by all connections.
//!
//! ```text
//! sum of all reservations <= the pool
//! a reservation grows only while it is <= free / 4
//! ```
//!
//! The second rule is the dynamic threshold that network switches use for shared buffers. It needs no list of
//! connections: `n` busy ones converge on `pool / (n + 4)` each, ones that need less take less, and some memory always
//! stays free for the next.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};

#[derive(Debug)]
pub(crate) struct WindowPool {
    capacity: u64,
    free: AtomicU64,
    shortages: AtomicU64,
    last_shortage: Mutex<Option<Instant>>,
    became_crowded: Notify,
    reclaim_slots: Semaphore,
}

impl WindowPool {
    pub fn new(capacity: u64) -> Arc<Self> {
        Arc::new(Self {
            capacity,
            free: AtomicU64::new(capacity),
            shortages: AtomicU64::new(0),
            last_shortage: Mutex::new(None),
            became_crowded: Notify::new(),
            reclaim_slots: Semaphore::new(RECLAIMS_MAX),
        })
    }

    /// Returns an empty reservation for one connection.
    pub fn reservation(self: &Arc<Self>) -> WindowReservation {
        WindowReservation { pool: Arc::clone(self), bytes: 0 }
    }

    pub fn reserved(&self) -> u64 {
        self.capacity - self.free()
    }

    /// Returns true while less than a quarter is reserved, so that windows may grow ahead of need.
    pub fn is_ample(&self) -> bool {
        self.reserved() < self.capacity / 4
    }

    /// Returns true while more than half is reserved, so that unused credit should be reclaimed.
    pub fn is_crowded(&self) -> bool {
        self.free() < self.capacity / 2
    }

    /// Returns true if the pool is nearly empty, or recently limited a window for that reason.
    pub fn is_exhausted(&self) -> bool {
        let last = *self.last_shortage.lock();
        self.is_nearly_empty() || last.is_some_and(|at| at.elapsed() < SHORTAGE_REPORTED_FOR)
    }

    /// Returns how often a window could not grow because the pool was nearly empty.
    pub fn shortages(&self) -> u64 {
        self.shortages.load(Ordering::Relaxed)
    }

    /// Waits until the pool is crowded.
    pub async fn crowded(&self) {
        loop {
            let changed = self.became_crowded.notified();
            if self.is_crowded() {
                return;
            }
            changed.await;
        }
    }

    /// Waits for a turn to reclaim credit. Without turns all idle connections would send their padding at once.
    pub async fn reclaim_slot(&self) -> SemaphorePermit<'_> {
        let slot = self.reclaim_slots.acquire().await;
        slot.expect("the semaphore is never closed")
    }

    fn is_nearly_empty(&self) -> bool {
        self.free() < self.capacity / 16
    }

    fn free(&self) -> u64 {
        self.free.load(Ordering::Relaxed)
    }
}

/// One connection's part of a pool, returned when dropped.
#[derive(Debug)]
pub(crate) struct WindowReservation {
    pool: Arc<WindowPool>,
    bytes: u64,
}

impl WindowReservation {
    /// Grows towards `wanted` as far as the fair share allows, and returns the new size. Never shrinks.
    pub fn grow_to(&mut self, wanted: u64) -> u64 {
        let mut added = 0;
        let take = |free: u64| {
            let allowed = wanted.min(fair_share(free, self.bytes));
            added = allowed.saturating_sub(self.bytes);
            (added > 0).then(|| free - added)
        };
        let order = Ordering::Relaxed;
        if let Ok(before) = self.pool.free.try_update(order, order, take) {
            self.bytes += added;
            let half = self.pool.capacity / 2;
            if before >= half && before - added < half {
                self.pool.became_crowded.notify_waiters();
            }
        }
        self.bytes
    }

    /// Returns everything above `bytes` to the pool.
    pub fn shrink_to(&mut self, bytes: u64) {
        if bytes < self.bytes {
            let returned = self.bytes - bytes;
            self.pool.free.fetch_add(returned, Ordering::Relaxed);
            self.bytes = bytes;
        }
    }

    /// Returns the size that this reservation should not exceed at the moment.
    pub fn fair_share(&self) -> u64 {
        fair_share(self.pool.free(), self.bytes)
    }

    /// Records that the connection needed more than its fair share. That is a shortage only if the pool is nearly empty.
    pub fn report_limited(&self) {
        if self.pool.is_nearly_empty() {
            self.pool.shortages.fetch_add(1, Ordering::Relaxed);
            *self.pool.last_shortage.lock() = Some(Instant::now());
        }
    }

    pub fn pool(&self) -> &Arc<WindowPool> {
        &self.pool
    }
}

impl Drop for WindowReservation {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

/// Solves `share = (free + own - share) / 4`.
fn fair_share(free: u64, own: u64) -> u64 {
    (free + own) / 5
}

/// How long `status` and the metric keep showing a shortage, so that a poll does not miss it.
const SHORTAGE_REPORTED_FOR: Duration = Duration::from_secs(5);
/// Connections that are asked to return credit at the same time.
const RECLAIMS_MAX: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;

    const POOL: u64 = 32 << 20;

    #[test]
    fn busy_connections_converge_on_equal_shares_and_leave_some_free() {
        let pool = WindowPool::new(POOL);
        let mut busy: Vec<_> = (0..96).map(|_| pool.reservation()).collect();
        for _ in 0..100 {
            for one in &mut busy {
                one.shrink_to(one.fair_share());
                one.grow_to(u64::MAX);
            }
        }
        for one in &busy {
            assert!(one.bytes.abs_diff(POOL / 100) < POOL / 1_000, "{one:?}");
        }
        let total: u64 = busy.iter().map(|one| one.bytes).sum();
        assert_eq!(pool.reserved(), total);
        assert!(pool.reservation().grow_to(u64::MAX) > POOL / 200);
        drop(busy);
        assert_eq!(pool.reserved(), 0);
    }

    #[test]
    fn only_a_nearly_empty_pool_reports_a_shortage() {
        let pool = WindowPool::new(POOL);
        let greedy = || {
            let mut one = pool.reservation();
            one.grow_to(u64::MAX);
            one.report_limited();
            one
        };
        let _first = greedy();
        assert!(!pool.is_exhausted() && pool.shortages() == 0);
        let many: Vec<_> = (0..20).map(|_| greedy()).collect();
        drop(many);
        assert!(pool.is_exhausted() && pool.shortages() > 0);
    }
}
