//! A separate limit for each token or topic that is in use, so that one cannot starve the others.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// Limits by key. A limit is created on first use and freed when its last user drops it.
#[derive(Debug)]
pub struct Bulkheads<K, P> {
    limit: u64,
    make: fn(u64) -> Arc<P>,
    table: Mutex<BulkheadTable<K, P>>,
}

#[derive(Debug)]
struct BulkheadTable<K, P> {
    by_key: BTreeMap<K, Weak<P>>,
    /// The length at which dead entries are removed. It is twice the live entries, which amortizes the sweep over
    /// insertions.
    sweep_at: usize,
}

impl<K: Ord, P> Bulkheads<K, P> {
    pub fn new(limit: u64, make: fn(u64) -> Arc<P>) -> Self {
        Self {
            limit,
            make,
            table: Mutex::new(BulkheadTable { by_key: BTreeMap::new(), sweep_at: SWEEP_AT_MIN }),
        }
    }

    /// Returns the limit for `key`, creating it if it has no other user.
    pub fn limiter<Q: Ord + ToOwned<Owned = K> + ?Sized>(&self, key: &Q) -> Arc<P>
    where
        K: Borrow<Q>,
    {
        let mut table = self.table.lock();
        if let Some(limiter) = table.by_key.get(key).and_then(Weak::upgrade) {
            return limiter;
        }
        if table.by_key.len() >= table.sweep_at {
            table.by_key.retain(|_, limiter| limiter.strong_count() > 0);
            table.sweep_at = (table.by_key.len() * 2).max(SWEEP_AT_MIN);
        }
        let limiter = (self.make)(self.limit);
        table.by_key.insert(key.to_owned(), Arc::downgrade(&limiter));
        limiter
    }
}

const SWEEP_AT_MIN: usize = 64;

#[cfg(test)]
mod tests {
    use millpond_protocol::TopicId;

    use super::*;

    #[test]
    fn unused_limits_are_removed() {
        let topics = Bulkheads::<TopicId, _>::new(50, Arc::new);
        let kept = topics.limiter(&TopicId(0));
        for id in 1..10_000 {
            drop(topics.limiter(&TopicId(id)));
        }
        assert!(topics.table.lock().by_key.len() <= SWEEP_AT_MIN);
        assert!(Arc::ptr_eq(&kept, &topics.limiter(&TopicId(0))));
    }
}
