//! The pool for the fixed memory of connections and streams. A reservation is granted or refused immediately.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Memory reserved for the lifetime of a connection or stream, and released on drop.
#[derive(Debug)]
pub struct Reservation {
    pool: Pool,
    bytes: u64,
}

/// A fixed number of bytes for long-lived reservations. Clones share the same state.
#[derive(Clone, Debug)]
pub struct Pool(pub Arc<PoolBytes>);

#[derive(Debug)]
pub struct PoolBytes {
    free: AtomicU64,
    capacity: u64,
}

impl PoolBytes {
    pub fn new(bytes: u64) -> Arc<Self> {
        Arc::new(Self { free: AtomicU64::new(bytes), capacity: bytes })
    }
}

impl Pool {
    pub fn new(bytes: u64) -> Self {
        Self(PoolBytes::new(bytes))
    }

    pub fn bytes(&self) -> u64 {
        self.0.capacity
    }

    pub fn reserved(&self) -> u64 {
        self.0.capacity - self.0.free.load(Ordering::Relaxed)
    }

    /// Returns a reservation of 0 bytes, which can be resized.
    pub fn empty_reservation(&self) -> Reservation {
        Reservation { pool: self.clone(), bytes: 0 }
    }

    /// Reserves `bytes`, provided that at least `keep_free` bytes remain afterwards.
    pub fn take(&self, bytes: u64, keep_free: u64) -> Option<Reservation> {
        let taken = self.change(|free| free.checked_sub(bytes).filter(|free| *free >= keep_free));
        taken.then(|| Reservation { pool: self.clone(), bytes })
    }

    fn change(&self, change: impl FnMut(u64) -> Option<u64>) -> bool {
        let order = Ordering::Relaxed;
        self.0.free.try_update(order, order, change).is_ok()
    }
}

impl Reservation {
    /// Returns the size of this reservation.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Changes its size to `bytes`, or grows it as far as the pool allows.
    pub(super) fn resize(&mut self, bytes: u64) {
        let held = self.bytes;
        let mut granted = held;
        self.pool.change(|free| {
            granted = bytes.min(free + held);
            Some(free + held - granted)
        });
        self.bytes = granted;
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.pool.0.free.fetch_add(self.bytes, Ordering::Relaxed);
    }
}
