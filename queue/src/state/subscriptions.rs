//! [`Subscriptions`], the table of the subscriptions of all topics.
//!
//! Invariants: every ID in `task_queues` is in `all`, and `next_id` never falls.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, Index};

use millpond_protocol::SubscriptionId;

use crate::state::subscription::Subscription;

/// Dereferences to the map of the subscriptions, for reading. Only the methods here add or remove one.
#[derive(Debug)]
pub struct Subscriptions {
    /// Boxed, because ascending IDs leave every node of the tree half empty, and a subscription is large.
    all: BTreeMap<SubscriptionId, Box<Subscription>>,
    /// The subscriptions that are queues of tasks. Derived from them.
    task_queues: BTreeSet<SubscriptionId>,
    next_id: SubscriptionId,
    fair_from: SubscriptionId,
    /// Counts the changes to subscriptions that have a URL. Volatile.
    push_revision: u64,
    /// Counts the calls to `get`.
    #[cfg(test)]
    pub lookups: std::cell::Cell<u64>,
}

impl Subscriptions {
    pub fn new() -> Self {
        Self {
            all: BTreeMap::new(),
            task_queues: BTreeSet::new(),
            next_id: SubscriptionId(1),
            fair_from: SubscriptionId::default(),
            push_revision: 0,
            #[cfg(test)]
            lookups: std::cell::Cell::new(0),
        }
    }

    pub fn insert(&mut self, sub: Subscription) {
        self.all.insert(sub.id, Box::new(sub));
    }

    pub fn remove(&mut self, id: SubscriptionId) -> Option<Subscription> {
        self.task_queues.remove(&id);
        self.all.remove(&id).map(|sub| *sub)
    }

    /// Ensures that no new subscription gets an ID below `end`.
    pub fn skip_ids_below(&mut self, end: u32) {
        self.next_id = self.next_id.max(SubscriptionId(end));
    }

    /// Marks a subscription as a queue of tasks, if it exists.
    pub fn mark_task_queue(&mut self, id: SubscriptionId) {
        if self.all.contains_key(&id) {
            self.task_queues.insert(id);
        }
    }

    pub fn set_fair_from(&mut self, id: SubscriptionId) {
        self.fair_from = id;
    }

    /// Raises the revision if a subscription has a URL. Call this before and after its settings change.
    pub fn note_push_change(&mut self, id: SubscriptionId) {
        self.push_revision += u64::from(self.all.get(&id).is_some_and(|sub| sub.rules.is_push()));
    }

    pub fn get_mut(&mut self, id: &SubscriptionId) -> Option<&mut Subscription> {
        self.all.get_mut(id).map(Box::as_mut)
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut Subscription> {
        self.all.values_mut().map(Box::as_mut)
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&SubscriptionId, &mut Subscription)> {
        self.all.iter_mut().map(|(id, sub)| (id, &mut **sub))
    }

    pub fn get(&self, id: &SubscriptionId) -> Option<&Subscription> {
        #[cfg(test)]
        self.lookups.set(self.lookups.get() + 1);
        self.all.get(id).map(Box::as_ref)
    }

    pub fn values(&self) -> impl Iterator<Item = &Subscription> + Clone {
        self.all.values().map(Box::as_ref)
    }

    pub fn next_id(&self) -> SubscriptionId {
        self.next_id
    }

    pub fn task_queues(&self) -> &BTreeSet<SubscriptionId> {
        &self.task_queues
    }

    /// Returns the first subscription that was created at `Level::Tasks`, if any is older. Older ones keep their sending
    /// order.
    pub fn fair_from(&self) -> SubscriptionId {
        self.fair_from
    }

    pub fn push_revision(&self) -> u64 {
        self.push_revision
    }
}

impl Deref for Subscriptions {
    type Target = BTreeMap<SubscriptionId, Box<Subscription>>;

    fn deref(&self) -> &Self::Target {
        &self.all
    }
}

impl Index<&SubscriptionId> for Subscriptions {
    type Output = Subscription;

    fn index(&self, id: &SubscriptionId) -> &Subscription {
        &self.all[id]
    }
}
