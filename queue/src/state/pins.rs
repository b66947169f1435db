//! Reference counts for the bodies and failure records that must stay readable in the log.
//!
//! Invariant: a body is pinned once for each dead letter, alias and reopened message that refers to it. A record is
//! pinned once for each dead letter and retry whose failure history it holds.

use std::ops::{Bound, Range};

use millpond_protocol::{LogIndex, Offset, TopicId};

use crate::ids::RecordId;
use crate::table::{Key, Owner, Store, Table, TableId, owns_tables};

#[derive(Debug)]
pub struct Pins {
    bodies: Table<(TopicId, Offset), u32>,
    records: Table<RecordId, u32>,
    /// For a pinned body that was redriven to its topic, the newest such copy. Empty below `Level::Tasks`.
    pub copies: Table<(TopicId, Offset), (TopicId, Offset)>,
    /// Changes to the counts of `records` that `write_back` has yet to make. Messages that fail together share a record,
    /// so a thousand of them change its row once. Empty between log records.
    pending: Vec<(RecordId, i64)>,
}

/// The number of failure records whose changes are summed at a time.
const PENDING_MAX: usize = 8;

owns_tables!(Pins: bodies, records, copies);

impl Pins {
    pub fn new(store: &Store) -> Self {
        Self {
            bodies: Table::new(TableId(Owner::Queue, 0), store),
            records: Table::new(TableId(Owner::Queue, 1), store),
            copies: Table::new(TableId(Owner::Queue, 5), store),
            pending: Vec::new(),
        }
    }

    pub fn pin_body(&mut self, body: (TopicId, Offset)) {
        if let Some(count) = self.bodies.get_or_insert(body, 1) {
            self.bodies.replace(body, count + 1);
        }
    }

    pub fn unpin_body(&mut self, body: (TopicId, Offset)) {
        add(&mut self.bodies, body, -1);
        if !self.copies.is_empty() && !self.has_body(body) {
            self.copies.remove(body);
        }
    }

    pub fn pin_record(&mut self, record_id: Option<RecordId>) {
        self.count_record(record_id, 1);
    }

    pub fn unpin_record(&mut self, record_id: Option<RecordId>) {
        self.count_record(record_id, -1);
    }

    fn count_record(&mut self, record_id: Option<RecordId>, change: i64) {
        let Some(record_id) = record_id else {
            return;
        };
        if let Some((_, sum)) = self.pending.iter_mut().find(|(id, _)| *id == record_id) {
            *sum += change;
            return;
        }
        if self.pending.len() == PENDING_MAX {
            self.write_back();
        }
        self.pending.push((record_id, change));
    }

    /// Brings the counts of the failure records up to date.
    pub fn write_back(&mut self) {
        for (record_id, change) in self.pending.drain(..) {
            add(&mut self.records, record_id, change);
        }
    }

    pub fn has_body(&self, body: (TopicId, Offset)) -> bool {
        self.bodies.contains(body)
    }

    /// Returns the number of dead letters, aliases and reopened messages that refer to a body.
    pub fn references_to(&self, body: (TopicId, Offset)) -> u32 {
        self.bodies.get(body).map_or(0, |count| *count)
    }

    pub fn has_record(&self, record_id: RecordId) -> bool {
        debug_assert!(self.pending.is_empty(), "a log record is being applied");
        self.records.contains(record_id)
    }

    pub fn bodies_between(&self, topic: TopicId, first: Offset, end: Offset) -> u64 {
        self.bodies.count((topic, first)..(topic, end))
    }

    /// Returns the first pinned body in `first..end`.
    pub fn next_body(&self, topic: TopicId, first: Offset, end: Offset) -> Option<Offset> {
        let next = self.bodies.first_in((topic, first)..(topic, end));
        next.map(|(_, offset)| offset)
    }

    /// Returns the topics that have pinned bodies, in order. They may have been deleted.
    pub fn topics(&self) -> impl Iterator<Item = TopicId> {
        let after = |topic: &TopicId| {
            let last = Bound::Excluded((*topic, Offset(u64::MAX)));
            self.bodies.first_in((last, Bound::Unbounded))
        };
        let first = self.bodies.first_in(..).map(|(topic, _)| topic);
        std::iter::successors(first, move |topic| after(topic).map(|(next, _)| next))
    }

    pub fn bodies_in(&self, topic: TopicId, offsets: Range<u64>) -> impl Iterator<Item = u64> {
        let range = (topic, Offset(offsets.start))..(topic, Offset(offsets.end));
        self.bodies.keys(range).map(|(_, offset)| offset.0)
    }

    pub fn count_records(&self, first: LogIndex, last: LogIndex) -> u64 {
        debug_assert!(self.pending.is_empty(), "a log record is being applied");
        let at = |index, record| RecordId { index, record };
        self.records.count(at(first, 0)..=at(last.max(first), u32::MAX))
    }

    pub fn records_between(
        &self,
        first: LogIndex,
        last: LogIndex,
    ) -> impl Iterator<Item = RecordId> {
        debug_assert!(self.pending.is_empty(), "a log record is being applied");
        let at = |index, record| RecordId { index, record };
        self.records.keys(at(first, 0)..=at(last.max(first), u32::MAX))
    }
}

/// Changes a count. A count of 0 has no row.
fn add<K: Key>(pins: &mut Table<K, u32>, key: K, change: i64) {
    let changed = |count: u32| (i64::from(count) + change).clamp(0, u32::MAX.into()) as u32;
    let edit = |count: &mut u32| {
        *count = changed(*count);
        *count
    };
    match pins.edit_in_run(key, edit) {
        Some(0) => pins.delete(key),
        None if change > 0 => pins.insert_new(key, changed(0)),
        _ => {}
    }
}
