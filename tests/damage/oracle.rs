//! The expected contents of the golden store: every acknowledged message and its entry, the location of every entry,
//! and the state after each entry at which replay may have to stop.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{ControlFlow, Range};

use bytes::Bytes;
use millpond_broker::shard::io::AppendedBatch;
use millpond_protocol::{LogIndex, MessageView, Offset, Timestamp, TopicId};
use millpond_queue::{Queue, Record, RecordId};
use millpond_wal::{DumpItem, Log, Replayed};

use crate::disk::{Contents, Disk};
use crate::driver;
use crate::golden::{Golden, NEXT_MINUTE};

/// A state, as the chunks of a full snapshot.
pub type State = Vec<(u64, Bytes)>;

pub struct Oracle {
    pub contents: Contents,
    pub messages: BTreeMap<(TopicId, Offset), AckedMessage>,
    /// The entries by index, without those that compaction dropped.
    pub entries: BTreeMap<u64, EntryAt>,
    pub segments: BTreeMap<String, SegmentAt>,
    /// The highest confirmed index. A later entry may be treated as a torn write.
    pub confirmed: u64,
    pub last: u64,
    /// The state after each replayed entry, without the effects of a startup.
    pub stopped: BTreeMap<u64, State>,
    /// The state after the first and second startups of the intact store.
    pub whole: [State; 2],
    /// The same, if the last entry is treated as a torn write.
    pub without_last: [State; 2],
    pub topics: BTreeSet<TopicId>,
}

/// One acknowledged message.
#[derive(Clone)]
pub struct AckedMessage {
    pub bytes: Bytes,
    pub index: u64,
    /// The message is still needed: it is neither finished by every subscription nor reclaimed.
    pub live: bool,
}

pub struct EntryAt {
    pub file: String,
    /// One range, or one for each record if the segment is packed.
    pub bytes: Vec<Range<u64>>,
}

pub struct SegmentAt {
    pub first: u64,
    pub last: u64,
}

impl Oracle {
    pub fn of(golden: &Golden) -> Self {
        let disk = Disk::of(&golden.contents);
        let (entries, segments, confirmed) = inspect(&disk);
        let last = *entries.keys().next_back().expect("there are entries");
        assert!(confirmed < last, "the last entry must be unconfirmed");
        let without_last = without(&golden.contents, &entries[&last]);
        let (shard, recovered, _) = driver::open(&disk, NEXT_MINUTE).expect("the store is intact");
        assert!(recovered.report.torn.is_empty() && !recovered.damaged, "{recovered:?}");
        let messages = messages(&golden.accepted, shard.queue());
        Self {
            contents: golden.contents.clone(),
            topics: messages.keys().map(|(topic, _)| *topic).collect(),
            messages,
            stopped: stops(&golden.contents),
            whole: started_twice(&golden.contents),
            without_last: started_twice(&without_last),
            entries,
            segments,
            confirmed,
            last,
        }
    }

    pub fn bytes(&self) -> usize {
        self.contents.values().map(|bytes| bytes.len()).sum()
    }

    /// Returns the entries that overlap this byte range of a file.
    pub fn entries_at<'a>(
        &'a self,
        file: &'a str,
        bytes: Range<u64>,
    ) -> impl Iterator<Item = u64> + 'a {
        let hit = move |entry: &EntryAt| {
            let overlaps = |part: &Range<u64>| part.start < bytes.end && bytes.start < part.end;
            entry.file == file && entry.bytes.iter().any(overlaps)
        };
        let entries = self.entries.iter();
        entries.filter(move |(_, entry)| hit(entry)).map(|(index, _)| *index)
    }
}

/// Returns whether a segment's header has the flag of the packed layout.
pub fn is_packed(segment: &[u8]) -> bool {
    segment[10] & 2 != 0
}

/// Returns the entries by index, the segments by name, and the confirmed index.
pub fn inspect(disk: &Disk) -> (BTreeMap<u64, EntryAt>, BTreeMap<String, SegmentAt>, u64) {
    let mut entries = BTreeMap::new();
    let mut segments = BTreeMap::new();
    let mut confirmed = 0;
    let mut file = String::new();
    let contents = disk.contents();
    millpond_wal::dump(disk, millpond_wal::LogIndex(0), |dumped| {
        match dumped {
            DumpItem::Segment { file: name, range, .. } => {
                file = name.to_owned();
                let first = range.first.0;
                let last = range.last.0;
                segments.insert(file.clone(), SegmentAt { first, last });
            }
            DumpItem::Entry { header, position, mut records } => {
                confirmed = confirmed.max(header.durable.0);
                let bytes = match records.next() {
                    Some(record) if is_packed(&contents[&file]) => 24 + record.body.len() as u64,
                    _ => (96 + u64::from(header.payload_bytes)).next_multiple_of(4096),
                };
                let entry = entries
                    .entry(header.index.0)
                    .or_insert_with(|| EntryAt { file: file.clone(), bytes: Vec::new() });
                entry.bytes.push(position..position + bytes);
            }
            DumpItem::Damaged(range) => panic!("the golden store is corrupt: {range}"),
        }
        ControlFlow::Continue(())
    })
    .expect("the store is intact");
    (entries, segments, confirmed)
}

pub fn messages(
    accepted: &[AppendedBatch],
    queue: &Queue,
) -> BTreeMap<(TopicId, Offset), AckedMessage> {
    let mut acked = BTreeMap::new();
    for accepted in accepted {
        let mut rest: &[u8] = &accepted.messages;
        for nth in 0..u64::from(accepted.count) {
            let (view, remainder) = MessageView::split(rest).expect("it was accepted");
            rest = remainder;
            let offset = Offset(accepted.base.0 + nth);
            let message = AckedMessage {
                bytes: Bytes::copy_from_slice(view.bytes()),
                index: accepted.place.index.0,
                live: queue.is_live(accepted.topic, offset),
            };
            assert!(acked.insert((accepted.topic, offset), message).is_none());
        }
        assert!(rest.is_empty());
    }
    acked
}

/// Returns the state at the snapshot and after each later entry.
fn stops(contents: &Contents) -> BTreeMap<u64, State> {
    let disk = Disk::of(contents);
    let mut opened = Log::open(disk, driver::options().log).expect("the store is intact");
    let snapshot = opened.snapshot.take().expect("there is a snapshot");
    let chunks = snapshot.chunks().map(|chunk| chunk.expect("the store is intact"));
    let options = millpond_queue::Options {
        seed: u64::from_le_bytes(*b"the gold"),
        ..millpond_queue::Options::default()
    };
    let mut queue = Queue::restore(options, chunks.map(|(id, bytes)| (id.0, bytes)))
        .expect("it was written by a queue");
    let mut stops = BTreeMap::from([(snapshot.index().0, queue.chunks())]);
    let end = opened.log.replay(|step, _| {
        let Replayed::Entry(entry) = step else {
            panic!("no loss was accepted");
        };
        for record in entry.records() {
            let decoded = Record::decode(record.kind, record.body)?;
            let place =
                RecordId { index: LogIndex(record.place.index.0), record: record.place.record };
            queue.apply(place, Timestamp(record.stamp), &decoded, &mut Vec::new());
        }
        stops.insert(entry.index.0, queue.chunks());
        Ok::<(), millpond_queue::RecordError>(())
    });
    end.expect("the store is intact");
    stops
}

fn without(contents: &Contents, entry: &EntryAt) -> Contents {
    let mut contents = contents.clone();
    let mut bytes = contents[&entry.file].to_vec();
    bytes[entry.bytes[0].start as usize..entry.bytes[0].end as usize].fill(0);
    contents.insert(entry.file.clone(), bytes.into());
    contents
}

fn started_twice(contents: &Contents) -> [State; 2] {
    let disk = Disk::of(contents);
    [(); 2].map(|()| {
        let opened = driver::open(&disk, NEXT_MINUTE);
        let (shard, recovered, _) = opened.expect("the store is intact");
        assert!(!recovered.damaged);
        shard.queue().chunks()
    })
}
