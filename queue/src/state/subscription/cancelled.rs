//! The leases that an operator has ended by cancelling their messages.
//!
//! An ack for a finished message normally succeeds, because it may be a repeat. These leases are remembered so that their
//! acks fail instead, which tells a consumer without a session that its work did not count.

use millpond_protocol::control::LeaseName;

use crate::limits::CANCELLED_LEASES_MAX;
use crate::table::{Owner, Store, Table, TableId, owns_tables};

#[derive(Debug)]
pub struct CancelledLeases {
    /// The delivery number of each, by offset. At most `CANCELLED_LEASES_MAX` rows.
    deliveries: Table<u64, u32>,
}

owns_tables!(CancelledLeases: deliveries);

impl CancelledLeases {
    /// Creates the subscription's table 40.
    pub fn new(owner: Owner, store: &Store) -> Self {
        Self { deliveries: Table::new(TableId(owner, 40), store) }
    }

    /// Adds a lease, in place of the one with the lowest offset if there are too many.
    pub fn insert(&mut self, lease: LeaseName) {
        if self.deliveries.len() >= CANCELLED_LEASES_MAX {
            self.deliveries.pop_first_in(..);
        }
        self.deliveries.insert(lease.offset.0, lease.delivery.0);
    }

    /// Returns whether any lease of this message was cancelled.
    pub fn contains(&self, offset: u64) -> bool {
        self.deliveries.get(offset).is_some()
    }

    /// Returns whether this lease, or a later one of the same message, was cancelled.
    pub fn covers(&self, lease: LeaseName) -> bool {
        let last = (!self.deliveries.is_empty()).then(|| self.deliveries.get(lease.offset.0));
        last.flatten().is_some_and(|last| lease.delivery.0 <= *last)
    }
}
