//! Fixed little-endian layouts of the records that every message causes.
//!
//! ```text
//! Publish  0 u32 topic | 4 u32 epoch | 8 u64 producer | 16 u64 previous | 24 u32 count | 28 u32 zero
//!          32 messages
//! Admitted the same as Publish
//! Append   the same, with 0 for producer, epoch and previous
//! Lease    0 u32 subscription | 4 u32 ranges | 8 u64 session
//!          16 ranges of 16: u64 offset, u32 count, u32 delivery
//! Settle   0 u32 subscription | 4 u32 acks | 8 u64 session
//!          16 acks of 16: u64 offset, u32 delivery, u32 run | postcard items, nothing if there are none
//! Commit   0 u32 subscription | 4 u32 zero | 8 u64 session | 16 u64 next
//! ```

use millpond_protocol::hot::AckRun;
use millpond_protocol::limits::{DELIVER_MESSAGES_MAX, SETTLE_OFFSETS_MAX};
use millpond_protocol::{
    Delivery, Epoch, Offset, ProducerKey, Sequence, SessionId, SubscriptionId, TopicId,
};
use zerocopy::byteorder::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::record::{LeaseRange, PublishRecord, Record, RecordError, get, kind, put};

/// Bytes before the messages of a publish record.
pub const PUBLISH_FIXED_BYTES: usize = size_of::<PublishFixed>();
/// Bytes before the ranges of a lease record.
pub const LEASE_FIXED_BYTES: usize = size_of::<Fixed>();

const _: () = assert!(PUBLISH_FIXED_BYTES == 32);
const _: () = assert!(LEASE_FIXED_BYTES == 16);
// `read` applies the offset limit of settlements to lease records too, so a delivery must fit within it.
const _: () = assert!(DELIVER_MESSAGES_MAX as u64 <= SETTLE_OFFSETS_MAX);

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct PublishFixed {
    topic: U32,
    epoch: U32,
    producer: U64,
    previous: U64,
    count: U32,
    /// The number of bytes after the messages. Only `Keyed` and `AckAndPublish` records have any.
    trailer: U32,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct Fixed {
    subscription: U32,
    count: U32,
    session: U64,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RunRow {
    offset: U64,
    a: U32,
    b: U32,
}

/// Returns the fixed part of a publish record, which the messages follow unchanged.
#[must_use]
pub fn publish_header(
    topic: TopicId,
    producer: ProducerKey,
    epoch: Epoch,
    previous: Sequence,
    count: u32,
) -> [u8; PUBLISH_FIXED_BYTES] {
    let fixed = PublishFixed {
        topic: topic.0.into(),
        epoch: epoch.0.into(),
        producer: producer.0.into(),
        previous: previous.0.into(),
        count: count.into(),
        trailer: 0.into(),
    };
    zerocopy::transmute!(fixed)
}

/// Returns the number of messages in a publish record of any kind.
#[must_use]
pub fn publish_count(bytes: &[u8]) -> Option<u32> {
    let (fixed, _) = PublishFixed::ref_from_prefix(bytes).ok()?;
    Some(fixed.count.get())
}

/// Returns the fixed part of a publish record in which `trailer_bytes` more bytes follow the messages.
pub(in crate::record) fn publish_with_trailer(
    publish: &PublishRecord<'_>,
    trailer_bytes: usize,
) -> [u8; PUBLISH_FIXED_BYTES] {
    let mut fixed: PublishFixed = zerocopy::transmute!(publish.header());
    fixed.trailer = (trailer_bytes as u32).into();
    zerocopy::transmute!(fixed)
}

/// Splits a record that begins with [`publish_with_trailer`] into the publish and the trailer.
pub(in crate::record) fn split_trailer(bytes: &[u8]) -> Option<(PublishRecord<'_>, &[u8])> {
    let (fixed, rest) = PublishFixed::ref_from_prefix(bytes).ok()?;
    let (messages, trailer) = rest.split_at(rest.len().checked_sub(fixed.trailer.get() as usize)?);
    Some((fixed.with(messages), trailer))
}

impl PublishFixed {
    fn with<'a>(&self, messages: &'a [u8]) -> PublishRecord<'a> {
        PublishRecord {
            topic: TopicId(self.topic.get()),
            producer: ProducerKey(self.producer.get()),
            epoch: Epoch(self.epoch.get()),
            previous: Sequence(self.previous.get()),
            count: self.count.get(),
            messages,
        }
    }
}

pub(in crate::record) fn encode(record: &Record<'_>, out: &mut Vec<u8>) {
    if let Some(publish) = record.as_publish() {
        out.extend_from_slice(&publish.header());
        out.extend_from_slice(publish.messages);
        return;
    }
    match record {
        Record::Lease { subscription, session, ranges } => {
            fixed(*subscription, ranges.len(), *session, out);
            for range in ranges {
                row(range.offset, range.count, range.delivery.0, out);
            }
        }
        Record::Settle { subscription, session, acks, items } => {
            fixed(*subscription, acks.len(), *session, out);
            for ack in acks {
                row(ack.offset, ack.delivery.0, ack.run, out);
            }
            if !items.is_empty() {
                put(items, out);
            }
        }
        Record::Commit { subscription, session, next } => {
            fixed(*subscription, 0, *session, out);
            out.extend_from_slice(&next.0.to_le_bytes());
        }
        _ => unreachable!("this record kind has no fixed layout"),
    }
}

pub(in crate::record) fn decode(kind: u8, bytes: &[u8]) -> Result<Record<'_>, RecordError> {
    read(kind, bytes).ok_or(RecordError::Layout { kind })
}

fn read(kind: u8, bytes: &[u8]) -> Option<Record<'_>> {
    if matches!(kind, kind::Publish | kind::Admitted | kind::Append) {
        let (fixed, messages) = PublishFixed::ref_from_prefix(bytes).ok()?;
        let publish = fixed.with(messages);
        return Some(match kind {
            kind::Admitted => Record::Admitted(publish),
            kind::Append => Record::Append(publish),
            _ => Record::legacy_publish(publish),
        });
    }
    let (fixed, rest) = Fixed::ref_from_prefix(bytes).ok()?;
    let subscription = SubscriptionId(fixed.subscription.get());
    let session = SessionId(fixed.session.get());
    if kind == kind::Commit {
        let next = U64::ref_from_bytes(rest).ok()?;
        return Some(Record::Commit { subscription, session, next: Offset(next.get()) });
    }
    let (rows, rest) =
        <[RunRow]>::ref_from_prefix_with_elems(rest, fixed.count.get() as usize).ok()?;
    if rows.iter().any(|row| overflows(kind, row)) {
        return None;
    }
    // Each offset can produce its own refusal or lost lease, so their total is bounded.
    let offsets = rows.iter().map(|row| u64::from(run_of(kind, row)));
    if offsets.sum::<u64>() > SETTLE_OFFSETS_MAX {
        return None;
    }
    if kind == kind::Lease {
        return rest.is_empty().then(|| Record::Lease {
            subscription,
            session,
            ranges: rows.iter().map(lease_range).collect(),
        });
    }
    let items = match rest {
        [] => Vec::new(),
        rest => get(kind, rest).ok()?,
    };
    Some(Record::Settle { subscription, session, acks: rows.iter().map(ack_run).collect(), items })
}

/// Returns whether a run is empty or extends past the largest possible offset.
fn overflows(kind: u8, row: &RunRow) -> bool {
    let run = run_of(kind, row);
    run == 0 || row.offset.get().checked_add(u64::from(run)).is_none()
}

fn run_of(kind: u8, row: &RunRow) -> u32 {
    let run = if kind == kind::Lease { row.a } else { row.b };
    run.get()
}

fn lease_range(row: &RunRow) -> LeaseRange {
    LeaseRange {
        offset: Offset(row.offset.get()),
        count: row.a.get(),
        delivery: Delivery(row.b.get()),
    }
}

fn ack_run(row: &RunRow) -> AckRun {
    AckRun { offset: Offset(row.offset.get()), delivery: Delivery(row.a.get()), run: row.b.get() }
}

fn fixed(subscription: SubscriptionId, count: usize, session: SessionId, out: &mut Vec<u8>) {
    let fixed = Fixed {
        subscription: subscription.0.into(),
        count: (count as u32).into(),
        session: session.0.into(),
    };
    out.extend_from_slice(fixed.as_bytes());
}

fn row(offset: Offset, a: u32, b: u32, out: &mut Vec<u8>) {
    let row = RunRow { offset: offset.0.into(), a: a.into(), b: b.into() };
    out.extend_from_slice(row.as_bytes());
}
