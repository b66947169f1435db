//! A subscription's follow-ups and parts. The groups themselves are in `state/groups/mod.rs`.
//!
//! Invariant: an unfinished follow-up in `unreleased` has a retry entry that is due at `NEVER`, so nothing delivers it.
//! `Subscription::schedule_retry` ensures that, whichever rule sets a due time.

use millpond_protocol::SubscriptionId;

use crate::state::offsets::set::OffsetSet;
use crate::state::offsets::table::OffsetTable;
use crate::table::{Owner, Store, TableId, owns_tables};

#[derive(Debug)]
pub struct GroupMembers {
    /// The subscription's ID in the tables of groups: its own, or that of a deleted one whose members it has taken over.
    /// Derived from `Groups::deleted`.
    pub known_as: SubscriptionId,
    /// The offsets of all follow-ups and parts, so that any other message needs no table. Derived from `Groups::links`.
    pub all: OffsetSet,
    /// The follow-ups that have not been allowed to run, whether they wait or have ended. No other subscription gets
    /// them.
    pub unreleased: OffsetTable<()>,
}

owns_tables!(GroupMembers: unreleased.table);

impl GroupMembers {
    /// Creates the subscription's table 96.
    pub fn new(id: SubscriptionId, store: &Store) -> Self {
        Self {
            known_as: id,
            all: OffsetSet::default(),
            unreleased: OffsetTable::new(TableId(Owner::Subscription(id), 96), store),
        }
    }

    #[inline]
    pub fn is_unreleased(&self, offset: u64) -> bool {
        self.unreleased.offsets().contains(offset)
    }
}
