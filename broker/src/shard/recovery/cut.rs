//! The shard's part in cutting a bad record and all later ones off its log. It finds out what those
//! records contained, and skips the offsets and IDs that they may have assigned. The records are
//! decoded, but never applied.

use std::collections::BTreeMap;
use std::io;

use millpond_protocol::message::PLAIN_BYTES as MESSAGE_BYTES_MIN;
use millpond_protocol::{LogIndex, Offset, Timestamp, TopicId};
use millpond_queue::{Expired, Loss, Queue, Record};
use millpond_wal::storage::Storage;
use millpond_wal::{IndexRange, Log, Options, ReplayRecord, Replayed};
use serde::{Deserialize, Serialize};

use super::open::Replayer;
use crate::host::clock::Clock;
use crate::shard::records::applying::{LoggedRecord, Position};
use crate::shard::records::subject::{Subject, push_topic};
use crate::shard::{Fatal, Shard, tables};

/// An upper bound on the number of follow-ups that one step of the groups dead-letters. A bound is
/// needed because the step's record does not list them.
const GROUP_STEP_OFFSETS_MAX: u64 = 4_096;

/// The records of a log from a bad one on.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Tail {
    /// The bad record.
    pub first: LoggedRecord,
    pub last_entry: u64,
    pub last_time: Timestamp,
    /// Sorted by topic.
    pub records: Vec<TailRecords>,
    /// An upper bound on the number of offsets that the records can have assigned in any one topic.
    pub offsets_max: u64,
}

/// The records of a [`Tail`] that have one subject.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TailRecords {
    pub subject: Subject,
    pub count: u64,
    /// The number of messages that they publish.
    pub messages: u64,
}

/// A callback for each publish in the tail. It receives the record's position, the topic, the
/// encoded messages, and the indexes of the record's follow-ups among all its messages.
pub(crate) type MessageSink<'a> =
    &'a mut dyn FnMut(Position, &str, &[u8], &[u32]) -> io::Result<()>;

/// Replays the log up to the record `at`, and reads the rest. It writes nothing. On a member, the tail includes the
/// entries that are not known to be committed.
pub(crate) fn read_tail<S: Storage>(
    storage: S,
    options: Options,
    table_bytes: u64,
    at: Position,
    sink: MessageSink<'_>,
) -> io::Result<Tail> {
    let restore = |snapshot, source| tables::restore(snapshot, source, table_bytes);
    let (opened, queue) =
        Log::open_lazily(storage, options, tables::is_page, restore).map_err(io::Error::other)?;
    let covered = opened.log.applied().0;
    let last_entry = opened.log.durable().0;
    if at.entry <= covered {
        return Err(io::Error::other(format!(
            "a snapshot covers the entries up to {covered}, so record {at} is never applied again"
        )));
    }
    if at.entry > last_entry {
        return Err(no_such_record(at, last_entry));
    }
    let mut replayer = Replayer::new(queue.map_err(io::Error::other)?, &opened.log);
    let mut reader = TailReader {
        at,
        sink,
        first: None,
        last_time: Timestamp(0),
        counts: BTreeMap::new(),
        offsets_max: 0,
        aged: BTreeMap::new(),
    };
    let end = millpond_wal::preview(opened.log, |step, rows| {
        let is_kept = |record: &ReplayRecord<'_>| position_of(record) < at;
        match step {
            Replayed::Lost(lost) if lost.range.first.0 > at.entry => {
                reader.offsets_max += lost.bytes_max / MESSAGE_BYTES_MIN as u64;
            }
            Replayed::Lost(lost) => replayer.skip_lost(lost),
            Replayed::Entry(entry) => {
                let kept = replayer.apply_entry(&entry, is_kept, rows);
                kept.map_err(io::Error::other)?;
                for record in entry.records().filter(|record| !is_kept(record)) {
                    reader.read(&replayer.queue, &record)?;
                }
            }
        }
        Ok(())
    });
    check_previewed(end)?;
    reader.finish(last_entry)
}

/// Fails unless a preview has reached the end of the log.
pub(in crate::shard) fn check_previewed(
    end: Result<Option<IndexRange>, millpond_wal::ReplayError<io::Error>>,
) -> io::Result<()> {
    match end {
        Ok(None) => Ok(()),
        Ok(Some(range)) => Err(io::Error::other(format!(
            "entries {range} are corrupt; `millpond log verify` says what to do first"
        ))),
        Err(millpond_wal::ReplayError::Apply(error)) => Err(error),
        Err(error) => Err(io::Error::other(error.to_string())),
    }
}

impl<S: Storage, C: Clock> Shard<S, C> {
    /// Logs the loss of a tail that was cut off, in the same way as a salvage logs the loss of
    /// corrupt entries.
    ///
    /// Replay would find no gap at this position, and so would ignore the record. Both snapshots
    /// must therefore cover the record before a broker starts.
    pub(crate) fn skip_tail(&mut self, tail: &Tail) -> Result<(), Fatal> {
        let term = self.leave_cluster()?;
        self.queue.skip_lost_entries(&Loss {
            from: LogIndex(tail.first.position.entry),
            to: LogIndex(tail.last_entry),
            appended: None,
            messages_max: tail.offsets_max,
        });
        for record in self.queue.open_losses() {
            self.log_alone(term, &record)?;
        }
        Ok(())
    }
}

/// Sums up the records of a tail. The queue has the state before the first of them.
struct TailReader<'a> {
    at: Position,
    sink: MessageSink<'a>,
    first: Option<LoggedRecord>,
    last_time: Timestamp,
    /// The numbers of records and of messages.
    counts: BTreeMap<Subject, (u64, u64)>,
    offsets_max: u64,
    /// The offset below which a topic's messages may have been dead-lettered for their age.
    aged: BTreeMap<TopicId, Offset>,
}

impl TailReader<'_> {
    fn read(&mut self, queue: &Queue, stored: &ReplayRecord<'_>) -> io::Result<()> {
        let record = Record::decode(stored.kind, stored.body).map_err(io::Error::other)?;
        let position = position_of(stored);
        let time = Timestamp(stored.stamp);
        let mut subject = Subject::default();
        subject.set(queue, &record);
        self.last_time = time;
        self.first.get_or_insert_with(|| LoggedRecord { position, time, subject: subject.clone() });
        if matches!(record, Record::Hint(_) | Record::IdentifiedHint(..)) {
            return Ok(());
        }
        let mut publishes = Vec::from_iter(record.as_publish());
        let mut follow_ups = Vec::new();
        match &record {
            Record::AckAndPublish(step) => {
                publishes.extend(step.publishes().map(|(publish, _)| publish))
            }
            Record::Group(group) => {
                publishes.extend(group.publishes().map(|(publish, _)| publish));
                let waiting = group.members.iter().filter(|member| member.wait.is_some());
                follow_ups.extend(waiting.map(|member| member.output));
            }
            _ => {}
        }
        if publishes.is_empty() {
            self.count_moves(queue, &record, stored.body.len() as u64);
        }
        self.counts.entry(subject).or_default().0 += 1;
        for publish in publishes {
            let mut subject = Subject { kind: "Publish".to_owned(), ..Subject::default() };
            push_topic(&mut subject.topic, queue, publish.topic);
            (self.sink)(position, &subject.topic, publish.messages, &follow_ups)?;
            self.counts.entry(subject).or_default().1 += u64::from(publish.count);
            self.offsets_max += u64::from(publish.count);
        }
        Ok(())
    }

    /// Counts the offsets that a record other than a publish can have assigned, by dead-lettering,
    /// moving or scheduling messages. Unless the record names messages by ranges, each takes at
    /// least one byte of it, so its size in `bytes` is an upper bound.
    fn count_moves(&mut self, queue: &Queue, record: &Record<'_>, bytes: u64) {
        // Expiry by age moves all messages below an offset. Each later record covers the earlier
        // range again, so count only how far the offset has advanced.
        let mut aged = |topic: Option<TopicId>, below: Offset| {
            let Some(view) = topic.and_then(|topic| queue.topic_view(topic)) else {
                return below.0;
            };
            let known = self.aged.entry(view.id).or_insert(view.first);
            let growth = below.0.saturating_sub(known.0);
            *known = below.max(*known);
            growth * u64::from(view.subscriptions)
        };
        let copies = |topic| queue.topic_view(topic).map_or(1, |view| view.subscriptions.max(1));
        let moved: u64 = match record {
            Record::SettleGroups(record) => {
                let ranges = record.groups.iter().flat_map(|group| &group.ranges);
                ranges.map(|range| u64::from(range.count)).sum()
            }
            Record::Expire(Expired::Held { ranges, .. }) => {
                ranges.iter().map(|range| u64::from(range.count)).sum()
            }
            Record::Damaged { topic, ranges } => {
                let count: u64 = ranges.iter().map(|run| u64::from(run.count)).sum();
                count * u64::from(copies(*topic))
            }
            Record::Expire(Expired::Ttl { topic, .. }) => bytes * u64::from(copies(*topic)),
            Record::Expire(Expired::TopicTtl { topic, below }) => aged(Some(*topic), *below),
            Record::Expire(Expired::MaxAge { subscription, below }) => {
                let names = queue.names_of_subscription(*subscription);
                aged(names.and_then(|(topic, _)| queue.topic_id(&topic)), *below)
            }
            Record::Groups(_) => GROUP_STEP_OFFSETS_MAX,
            _ => bytes,
        };
        self.offsets_max += moved;
    }

    fn finish(self, last_entry: u64) -> io::Result<Tail> {
        let at = self.at;
        let first = self.first.filter(|first| first.position == at);
        let first = first.ok_or_else(|| no_such_record(at, last_entry))?;
        let records = |(subject, (count, messages))| TailRecords { subject, count, messages };
        Ok(Tail {
            first,
            last_entry,
            last_time: self.last_time,
            records: self.counts.into_iter().map(records).collect(),
            offsets_max: self.offsets_max,
        })
    }
}

fn no_such_record(at: Position, last_entry: u64) -> io::Error {
    io::Error::other(format!(
        "it has no record {at}, and its last entry is {last_entry}; `millpond log dump` lists the records"
    ))
}

pub(in crate::shard) fn position_of(record: &ReplayRecord<'_>) -> Position {
    Position { entry: record.place.index.0, record: record.place.record }
}
