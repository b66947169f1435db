//! Plans how to undo a step of the clock by cutting the log. It finds where the cut begins, and
//! which of the messages that were sent since then are unfinished.
//!
//! The records after a clock step can be applied, unlike those after a bad record. Applying them
//! shows which messages were stored and not recognized as repeats, and what has happened to them
//! since.

use std::collections::BTreeMap;
use std::io;

use millpond_api::timestamp::rfc3339;
use millpond_protocol::{Offset, Timestamp};
use millpond_queue::{AppendedRun, Applied, Queue};
use millpond_wal::storage::Storage;
use millpond_wal::{Log, Options, ReplayRecord, Replayed};

use super::cut::{check_previewed, position_of};
use super::open::Replayer;
use crate::host::clock::Clock;
use crate::shard::records::applying::Position;
use crate::shard::tables;
use crate::shard::time::clock_steps::{ClockStep, is_ahead};

/// A step of the clock, and the state at the end of the log.
pub(crate) struct Undo {
    pub step: ClockStep,
    queue: Queue,
    /// For each record after the last snapshot that stored messages: its timestamp, and the offsets
    /// of those messages.
    stored: BTreeMap<Position, (Timestamp, Vec<AppendedRun>)>,
}

/// A message that was stored after the step.
pub(crate) struct Sent<'a> {
    /// `None` if its topic was deleted.
    pub topic: Option<&'a str>,
    /// Whether a subscription still awaits it, or it is a dead letter.
    pub is_unfinished: bool,
    /// The time from its publish to the last record.
    pub age_ms: u64,
}

impl Undo {
    /// Replays the whole log, and finds the step after `known_until` that moved the log's time
    /// ahead of `clock`. It writes nothing.
    pub fn plan<S: Storage>(
        storage: S,
        options: Options,
        table_bytes: u64,
        known_until: Timestamp,
        clock: &impl Clock,
    ) -> io::Result<Self> {
        let restore = |snapshot, source| tables::restore(snapshot, source, table_bytes);
        let opened = Log::open_lazily(storage, options, tables::is_page, restore);
        let (opened, queue) = opened.map_err(io::Error::other)?;
        let mut replayer = Replayer::new(queue.map_err(io::Error::other)?, &opened.log);
        let mut stored = BTreeMap::new();
        let mut note = |record: &ReplayRecord<'_>, outcome: &Applied| {
            if let runs @ [_, ..] = outcome.appended() {
                let time = Timestamp(record.stamp);
                stored.insert(position_of(record), (time, runs.to_vec()));
            }
        };
        let end = millpond_wal::preview(opened.log, |step, rows| match step {
            Replayed::Lost(lost) => {
                replayer.skip_lost(lost);
                Ok(())
            }
            Replayed::Entry(entry) => {
                let applied = replayer.apply_observed(&entry, |_| true, rows, &mut note);
                applied.map_err(io::Error::other)
            }
        });
        check_previewed(end)?;
        let last = replayer.queue.last_timestamp();
        if !is_ahead(last, clock) {
            return Err(io::Error::other(format!(
                "its last record, of {}, is not ahead of this machine's clock; if that clock is wrong, correct it first",
                rfc3339(last)
            )));
        }
        let steps = replayer.clock_steps.after(known_until);
        let step = steps.filter(|step| !is_ahead(step.from, clock)).last();
        Ok(Self { step: step.ok_or_else(no_step)?, queue: replayer.queue, stored })
    }

    /// Describes the message at `index` of a record. Returns `None` if it was refused, or was a repeat.
    pub fn sent(&self, position: Position, index: u32) -> Option<Sent<'_>> {
        let (time, runs) = self.stored.get(&position)?;
        let mut runs = runs.iter();
        let run = runs.find(|run| (run.skip..run.skip + run.count).contains(&index))?;
        let offset = run.base.0 + u64::from(index - run.skip);
        let live = (self.queue).live_bodies(run.topic, Offset(offset), Offset(offset + 1));
        Some(Sent {
            topic: self.queue.name_of_topic(run.topic),
            is_unfinished: live.unfinished_bytes + live.pinned_bytes > 0,
            age_ms: self.queue.last_timestamp().ms_since(*time),
        })
    }
}

/// Returns the error for a directory that has no state from before a step.
pub(crate) fn no_step() -> io::Error {
    io::Error::other(
        "it has no step of the clock that can still be undone; in a cluster, try another member, and otherwise see \
         \"The clock was wrong\" in docs/operate/troubleshooting.md",
    )
}
