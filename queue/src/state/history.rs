//! The part of the messages' history that belongs to no subscription: the operators at work, and the rows to drop.

use std::ops::Range;
use std::sync::Arc;

use millpond_protocol::{Offset, SubscriptionId, Timestamp, TopicId};

use super::volatile::progress::Progress;
use crate::record::{BulkRecord, EditRecord, Record, ReportsRecord};
use crate::table::codec::{Decoder, Encoder, join};
use crate::table::{Owner, Row, Store, Table, TableId, owns_tables, shared_text};

#[derive(Debug)]
pub struct SharedHistory {
    /// Keyed by `Task::key`. A row goes when its task ends.
    operators: Table<u128, Name>,
    /// For each subscription, the offsets among which it may have rows of messages that its topic has removed.
    stale: Table<u64, Range<u64>>,
    /// The blocks of task indexes whose messages may all be gone: from a topic and a number up to the row's number.
    stale_blocks: Table<(TopicId, Offset), u64>,
    /// For each topic, the offsets among which it may remember messages that are in no subscription's history. Empty
    /// below `Level::Successors`.
    orphaned: Table<u64, Range<u64>>,
    /// The operator behind the record that is being applied. Empty between records, and if there is none.
    pub operator: Arc<str>,
    /// The reports for the settlements of the next record. Empty between log entries.
    pub next_reports: ReportsRecord,
    /// Volatile.
    pub progress: Progress,
    /// Volatile: the time of the last update of a topic that this broker has logged.
    pub topic_updated_at: Timestamp,
}

owns_tables!(SharedHistory: operators, stale, stale_blocks, orphaned);

/// Something that an operator has asked for.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Task {
    /// The record after an `Operator` record.
    NextRecord,
    BulkAction(u64),
    /// A seek or a purge that takes steps.
    Reset(Timestamp),
}

#[derive(Clone, Debug)]
struct Name(Arc<str>);

impl SharedHistory {
    /// Creates the queue's tables 2, 3, 6 and 7.
    pub fn new(store: &Store) -> Self {
        Self {
            operators: Table::new(TableId(Owner::Queue, 2), store),
            stale: Table::new(TableId(Owner::Queue, 3), store),
            stale_blocks: Table::new(TableId(Owner::Queue, 6), store),
            orphaned: Table::new(TableId(Owner::Queue, 7), store),
            operator: Arc::default(),
            next_reports: ReportsRecord::default(),
            progress: Progress::default(),
            topic_updated_at: Timestamp::default(),
        }
    }

    pub fn set_operator(&mut self, task: Task, name: Arc<str>) {
        self.operators.insert(task.key(), Name(name));
    }

    pub fn take_operator(&mut self, task: Task) -> Option<Arc<str>> {
        self.operators.remove(task.key()).map(|name| name.0)
    }

    /// Notes that a subscription may have rows to drop among these offsets.
    pub fn mark_stale(&mut self, id: SubscriptionId, offsets: Range<u64>) {
        mark(&mut self.stale, id.0.into(), offsets);
    }

    /// Removes and returns the mark of the first subscription from `from` on, wrapping around.
    pub fn pop_stale(&mut self, from: u64) -> Option<(SubscriptionId, Range<u64>)> {
        let stale = &mut self.stale;
        let (id, offsets) = stale.pop_first_in(from..).or_else(|| stale.pop_first_in(..))?;
        Some((SubscriptionId(id as u32), offsets))
    }

    pub fn mark_stale_blocks(&mut self, id: TopicId, numbers: Range<u64>) {
        let key = (id, Offset(numbers.start));
        let widen = |end: &mut u64| *end = numbers.end.max(*end);
        if self.stale_blocks.edit(key, widen).is_none() {
            self.stale_blocks.insert_new(key, numbers.end);
        }
    }

    pub fn pop_stale_blocks(&mut self) -> Option<(TopicId, Range<u64>)> {
        let ((id, start), end) = self.stale_blocks.pop_first_in(..)?;
        Some((id, start.0..end))
    }

    /// Notes that some of these messages may have lost their last history.
    pub fn mark_orphaned(&mut self, id: TopicId, offsets: Range<u64>) {
        mark(&mut self.orphaned, id.0.into(), offsets);
    }

    pub fn pop_orphaned(&mut self) -> Option<(TopicId, Range<u64>)> {
        let (id, offsets) = self.orphaned.pop_first_in(..)?;
        Some((TopicId(id as u32), offsets))
    }

    pub fn has_orphaned(&self) -> bool {
        !self.orphaned.is_empty()
    }

    pub fn has_operators(&self) -> bool {
        !self.operators.is_empty()
    }

    pub fn has_stale(&self) -> bool {
        !self.stale.is_empty()
    }
}

impl Task {
    /// Returns the task that a record carries out or continues.
    pub fn of(record: &Record<'_>) -> Self {
        match record {
            Record::Bulk(BulkRecord::Step { id, .. }) => Self::Reset(*id),
            Record::Edit(edit) => match **edit {
                EditRecord::BulkActionStep { bulk_action, .. }
                | EditRecord::BulkActionStepSkipping { bulk_action, .. }
                | EditRecord::CancelBulkAction { bulk_action } => Self::BulkAction(bulk_action),
                _ => Self::NextRecord,
            },
            _ => Self::NextRecord,
        }
    }

    pub fn key(self) -> u128 {
        match self {
            Self::NextRecord => 0,
            Self::BulkAction(bulk_action) => join(1, bulk_action),
            Self::Reset(id) => join(2, id.0),
        }
    }
}

/// Stores a range, or widens the one that `key` has so that it includes this one.
fn mark(marks: &mut Table<u64, Range<u64>>, key: u64, offsets: Range<u64>) {
    let widen = |known: &mut Range<u64>| {
        *known = known.start.min(offsets.start)..known.end.max(offsets.end);
    };
    if marks.edit(key, widen).is_none() {
        marks.insert_new(key, offsets);
    }
}

impl Row for Name {
    fn encode(&self, out: &mut Vec<u8>) {
        out.text(&self.0);
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        input.text().map(shared_text).map(Self)
    }

    fn heap_bytes(&self) -> usize {
        self.0.len()
    }
}

impl Row for Range<u64> {
    fn encode(&self, out: &mut Vec<u8>) {
        out.number(self.start);
        out.number(self.end);
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        Some(input.number()?..input.number()?)
    }
}
