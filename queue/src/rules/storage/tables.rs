//! Keeps the queue's tables within their memory by flushing their partitions.
//!
//! `apply` calls these functions. They must leave the contents of every table as they are, or else a change needs a new
//! [`Level`](crate::level::Level).

use crate::queue::Queue;
use crate::table::{AnyTable, Owner, TableId};

impl Queue {
    /// Resumes first deliveries if the tables held them back and no longer do.
    pub(crate) fn wake_if_tables_emptied(&mut self, was_full: bool) {
        if was_full && !self.store.holds_deliveries() {
            let waiting = self.subscriptions.values().filter(|sub| sub.has_consumers());
            self.scheduler.runnable.extend(waiting.map(|sub| sub.id));
        }
    }

    /// Flushes partitions until the changes fit their share of the memory, and evicts the cached pages that they displace.
    pub(crate) fn relieve_tables(&mut self) {
        self.pins.write_back();
        while let Some((table, start)) = self.store.pop_excess() {
            self.flush_partition(table, start);
        }
        while let Some(folds) = self.store.excess_bloom_folds() {
            self.tables_mut().for_each(|table| table.fold_blooms(folds));
        }
        self.store.shrink_cache();
    }

    pub(crate) fn flush_partition(&mut self, id: TableId, start: u128) {
        if let Some(table) = self.table_mut(id) {
            table.flush(start);
        }
    }

    pub(crate) fn tables_mut(&mut self) -> impl Iterator<Item = &mut dyn AnyTable> {
        let of_topics = self.topics.values_mut();
        let of_topics = of_topics.flat_map(|topic| topic.tables_mut());
        let of_subscriptions = self.subscriptions.values_mut();
        let of_subscriptions = of_subscriptions.flat_map(|sub| sub.tables_mut());
        let of_queue = self.pins.tables_mut().chain(self.history.tables_mut());
        let of_queue = of_queue.chain(self.identities.tables_mut());
        let of_queue = of_queue.chain(self.groups.tables_mut());
        of_queue.chain(of_topics).chain(of_subscriptions)
    }

    pub(crate) fn table_mut(&mut self, id: TableId) -> Option<&mut dyn AnyTable> {
        let is_it = |table: &&mut dyn AnyTable| table.id() == id;
        match id.0 {
            Owner::Queue => {
                let tables = self.pins.tables_mut().chain(self.history.tables_mut());
                let tables = tables.chain(self.identities.tables_mut());
                tables.chain(self.groups.tables_mut()).find(is_it)
            }
            Owner::Topic(topic) => self.topics.get_mut(&topic)?.tables_mut().find(is_it),
            Owner::Subscription(sub) => self.subscriptions.get_mut(&sub)?.tables_mut().find(is_it),
        }
    }
}
