//! Replays a copy of a log up to just before a purge. That recovers the messages that the purge
//! removed, with all their state.

use std::io;

use millpond_protocol::{Offset, Timestamp};
use millpond_queue::{BulkOperation, BulkRecord, Queue, Record};
use millpond_wal::storage::{Storage, StorageFile};
use millpond_wal::{
    Log, Options, ReplayEnd, ReplayEntry, ReplayError, ReplayRecord, Replayed, RowSink,
};

use super::open::{OpenShardError, Replayer};
use crate::shard::tables;

/// The state just before the first purge or deletion of a topic after a given moment. If the log
/// has no such record, it is the state at the end of the log.
pub(crate) struct BeforePurge<S: Storage> {
    pub log: Log<S>,
    pub queue: Queue,
    pub purged_at: Option<Timestamp>,
    /// The topic's next offset at the given moment, if the log continues past that moment.
    pub end_at_moment: Option<Offset>,
}

struct Search<'a> {
    replayer: Replayer,
    topic: &'a str,
    moment: Timestamp,
    end_at_moment: Option<Offset>,
}

/// The reason why the replay ends early.
enum Stop {
    Purge(Timestamp),
    Failed(OpenShardError),
}

impl<S: Storage> BeforePurge<S> {
    /// Replays the log up to the first purge of `topic` after `moment`. The log's snapshot must not
    /// be later than `moment`. No broker may be started on this log afterwards.
    pub fn find(
        storage: S,
        options: Options,
        table_bytes: u64,
        topic: &str,
        moment: Timestamp,
    ) -> io::Result<Self> {
        let restore = |snapshot, source| tables::restore(snapshot, source, table_bytes);
        let opened = Log::open_lazily(storage, options, tables::is_page, restore);
        let (opened, queue) = opened.map_err(io::Error::other)?;
        let mut log = opened.log;
        let mut search = Search {
            replayer: Replayer::new(queue.map_err(io::Error::other)?, &log),
            topic,
            moment,
            end_at_moment: None,
        };
        let end = log.replay(|step, rows| match step {
            Replayed::Entry(entry) => search.apply(&entry, rows),
            Replayed::Lost(lost) => {
                search.replayer.skip_lost(lost);
                Ok(())
            }
        });
        let purged_at = match end {
            Ok(ReplayEnd::Healthy) => None,
            Ok(ReplayEnd::Damaged { range }) => {
                return Err(io::Error::other(format!("entries {range} are corrupt")));
            }
            Err(ReplayError::Apply(Stop::Purge(time))) => Some(time),
            Err(ReplayError::Apply(Stop::Failed(error))) => return Err(io::Error::other(error)),
            Err(error) => return Err(io::Error::other(error.to_string())),
        };
        Ok(Self {
            log,
            queue: search.replayer.queue,
            purged_at,
            end_at_moment: search.end_at_moment,
        })
    }

    /// Fails if the queue could not read a page, in which case its results may have been
    /// incomplete.
    pub fn check(&self) -> io::Result<()> {
        tables::check(&self.queue).map_err(io::Error::other)
    }
}

impl Search<'_> {
    /// Applies an entry in parts, because the moment and the purge may each lie between its records.
    fn apply(
        &mut self,
        entry: &ReplayEntry<'_>,
        rows: &mut RowSink<'_, impl StorageFile>,
    ) -> Result<(), Stop> {
        let moment = self.moment.0;
        if self.end_at_moment.is_none() {
            let applied = (self.replayer).apply_entry(entry, |record| record.stamp <= moment, rows);
            applied.map_err(Stop::Failed)?;
            if entry.records().all(|record| record.stamp <= moment) {
                return Ok(());
            }
            let queue = &self.replayer.queue;
            let view = queue.topic_id(self.topic);
            let view = view.and_then(|id| queue.topic_view(id));
            self.end_at_moment = Some(view.map_or(Offset(0), |view| view.next));
        }
        // Only the state just before a purge tells whether it is refused.
        let mut applied_to = moment;
        for record in entry.records().filter(|record| record.stamp > moment) {
            // A record that cannot be decoded is reported when it is applied.
            let Ok(decoded) = Record::decode(record.kind, record.body) else {
                continue;
            };
            if decoded.operation().is_some() {
                self.apply_between(entry, applied_to, record.stamp - 1, rows)?;
                applied_to = record.stamp - 1;
                if self.is_purge(&decoded) {
                    return Err(Stop::Purge(Timestamp(record.stamp)));
                }
            }
        }
        self.apply_between(entry, applied_to, u64::MAX, rows)
    }

    /// Applies an entry's records with timestamps after `after`, up to and including `last`.
    fn apply_between(
        &mut self,
        entry: &ReplayEntry<'_>,
        after: u64,
        last: u64,
        rows: &mut RowSink<'_, impl StorageFile>,
    ) -> Result<(), Stop> {
        let is_wanted = |record: &ReplayRecord<'_>| after < record.stamp && record.stamp <= last;
        self.replayer.apply_entry(entry, is_wanted, rows).map_err(Stop::Failed)
    }

    /// Returns whether `record` would purge or delete the topic if it were applied next.
    fn is_purge(&self, record: &Record<'_>) -> bool {
        let queue = &self.replayer.queue;
        let is_refused = matches!(
            *record,
            Record::Bulk(BulkRecord::Confirmed { operation, position, .. })
                if queue.check_position(operation, position).is_err()
        );
        !is_refused
            && matches!(
                record.operation(),
                Some(BulkOperation::Purge(id) | BulkOperation::DeleteTopic(id))
                    if queue.topic_id(self.topic) == Some(id)
            )
    }
}
