//! Begins a new identity, and drops the earlier identities that no retained message uses. A *run*
//! is a range of a topic's offsets that share one identity. See `state/identities.rs`.

use std::ops::Range;

use millpond_protocol::{LogIndex, Offset, Timestamp, TopicId};

use crate::effect::Applied;
use crate::level::Level;
use crate::queue::Queue;
use crate::record::{Identity, IdentityRecord};
use crate::state::dirty;
use crate::state::identities::{RECENT_MAX, Run};

/// The number of runs that each startup examines for removal. It examines two more for each run
/// that it has just ended. Replaying a log depends on this value.
const EXAMINED_MIN: usize = 4_096;

impl Queue {
    /// Applies an `Identity` record of the entry `index`.
    pub(crate) fn begin_identity(
        &mut self,
        index: LogIndex,
        now: Timestamp,
        record: IdentityRecord,
    ) -> Applied {
        let run = self.identities.begin(record, now);
        if self.has_level(Level::Holds) {
            self.identities.end_entry_run(index, run);
        }
        let topics = self.topics.values();
        let live = topics.filter_map(|topic| Some((topic.id, Offset(topic.next.checked_sub(1)?))));
        // The messages of a deleted topic live on as dead letters, or in the topics to which they were moved.
        let deleted = self.pins.topics();
        let deleted = deleted.filter(|id| !self.topics.contains_key(id));
        let ends = live.chain(deleted.map(|id| (id, Offset(u64::MAX))));
        let ends = Vec::from_iter(ends.filter(|last| self.identities.run_of(*last).is_none()));
        for last in &ends {
            self.identities.runs.insert_new(*last, run);
        }
        self.drop_unused_runs(now, EXAMINED_MIN + 2 * ends.len());
        self.dirty.mark(dirty::IDENTITIES);
        Applied::Done
    }

    /// Begins the identity that a recovery hint names, if its record was among the lost entries.
    pub fn recover_identity(&mut self, index: LogIndex, now: Timestamp, identity: Identity) {
        if self.identities.current() != Some(identity) {
            let head = self.identities.head.as_ref();
            let store = head.map_or(self.identities.store, |head| head.store);
            self.begin_identity(index, now, IdentityRecord { identity, store });
        }
    }

    /// Examines the next `count` runs, and drops those that are no longer used. The offsets of a
    /// dropped run become part of the run after it.
    fn drop_unused_runs(&mut self, now: Timestamp, count: usize) {
        let Some(head) = &self.identities.head else {
            return;
        };
        let mut cursor = head.cursor;
        let mut examined = 0;
        let mut unused = Vec::new();
        for ((topic, last), run) in self.identities.runs.range(head.cursor..).take(count) {
            let first = if topic == cursor.0 { cursor.1.0 } else { 0 };
            let end = last.0.saturating_add(1);
            // A recent run is kept, so that the ID of a forgotten message can be distinguished from
            // an ID that never existed.
            let is_recent = head.count.saturating_sub(run.ended_by) < RECENT_MAX as u64;
            if !is_recent && !self.uses_run(topic, first..end, &run, now) {
                unused.push((topic, last));
            }
            cursor = (topic, Offset(end));
            examined += 1;
        }
        for key in unused {
            self.identities.runs.delete(key);
        }
        if let Some(head) = &mut self.identities.head {
            head.cursor = if examined < count { Default::default() } else { cursor };
        }
    }

    /// Returns whether a run is still needed: one of its messages is retained, or a repeated
    /// publish may still have to return the ID of one.
    fn uses_run(&self, id: TopicId, offsets: Range<u64>, run: &Run, now: Timestamp) -> bool {
        let first = Offset(offsets.start);
        let end = Offset(offsets.end);
        let is_in_topic = self.topics.get(&id).is_some_and(|topic| {
            let window_ms = topic.rules.idempotency_window_or_default_ms();
            topic.next_remembered(first.0) < end.0
                || topic.aliases.first_in(offsets).is_some()
                || (!topic.claims.rows.is_empty() && now < run.ended_at.plus_ms(window_ms))
        });
        is_in_topic || self.pins.next_body(id, first, end).is_some()
    }
}
