//! Tracks the producers of one publish stream: their state, their credit, and the acks not yet sent. Does no I/O.
//!
//! ```text
//! opening -> open -> ending -> removed
//! received <= granted            per producer; a violation ends only that producer
//! ```
//!
//! Handles increase. A handle above the highest one so far was never opened, which is a protocol error. Any other
//! missing handle belongs to a producer that has ended, and frames that its client sent before learning that are
//! ignored.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use millpond_protocol::control::{Leaving, OpenProducer, ProducerOpened};
use millpond_protocol::frame::FrameError;
use millpond_protocol::hot::{AckKind, AckRow, Credit, PublishAck};
use millpond_protocol::limits::{MESSAGE_BYTES_MAX, STREAM_PRODUCERS_MAX};
use millpond_protocol::{
    Epoch, ErrorCode, ProducerHandle, ProducerKey, Sequence, TopicId, WireError,
};

use crate::health::Pressure;
use crate::resources::memory::Share;
use crate::service::publishing::producer::check_id;

/// The number of messages that a producer may have in flight without backpressure.
const WINDOW_MESSAGES: u32 = 16_384;
/// With a publish rate, the window holds a quarter of a second's messages. More would only wait in the network, where
/// the client cannot take them back when they time out.
const RATE_WINDOWS_PER_S: u32 = 4;
/// The bytes that a producer may have in flight without backpressure. Memory is protected by the memory budget, not by
/// this.
const WINDOW_BYTES: u64 = 64 << 20;
/// The windows under backpressure. They still hold a message of the maximum size.
const PRESSURE_WINDOW_MESSAGES: u32 = 256;
const PRESSURE_WINDOW_BYTES: u64 = 2 * MESSAGE_BYTES_MAX as u64;

/// The capacity for ack rows that a producer keeps between acks. Most acks have one row or a few.
const ROWS_KEPT_MAX: usize = 16;

const _: () = assert!(PRESSURE_WINDOW_BYTES <= WINDOW_BYTES);

/// The producers of a stream, by handle.
#[derive(Default)]
pub struct ProducerTable {
    by_handle: HashMap<ProducerHandle, ProducerEntry>,
    /// The highest handle ever used on the stream.
    highest: ProducerHandle,
    /// The publish rate of the connection's token, in messages per second.
    rate_per_s: Option<u32>,
    /// How long the last batch waited for that rate.
    rate_wait: Duration,
}

enum ProducerEntry {
    Opening {
        anonymous: bool,
        /// Set if the producer ended before the shard opened it: how it left, and the error if the broker ended it.
        left: Option<(Leaving, Option<WireError>)>,
    },
    Open(Box<ProducerState>),
    /// Further frames are ignored. The entry is removed when `ProducerEnded` is written.
    Ending(Box<ProducerState>),
}

/// The identity under which a producer's batches are submitted to the shard.
pub struct ProducerIdentity {
    pub topic: TopicId,
    pub producer: ProducerKey,
    pub epoch: Epoch,
    /// The memory limits of the connection, plus the topic's.
    pub share: Share,
}

struct ProducerState {
    identity: Arc<ProducerIdentity>,
    anonymous: bool,
    /// These three counters are cumulative since the producer was opened.
    received: Credit,
    granted: Credit,
    completed: Credit,
    /// Results not yet acknowledged to the client.
    rows: Vec<AckRow>,
}

/// An anonymous producer that has left for good, so the shard can drop its state.
pub struct Reclaimable {
    pub producer: ProducerKey,
    pub epoch: Epoch,
}

/// The result of opening a producer.
pub enum OpenOutcome {
    Open(ProducerOpened),
    /// The producer ended while it was being opened.
    Left(Option<Reclaimable>, Option<WireError>),
}

impl ProducerTable {
    pub fn new(rate_per_s: Option<u32>) -> Self {
        Self { rate_per_s, ..Self::default() }
    }

    /// Records how long a batch waits for the token's publish rate. Acks report a wait as backpressure.
    pub fn set_rate_wait(&mut self, wait: Duration) {
        self.rate_wait = wait;
    }

    /// Returns the number of messages that a producer may have in flight, unless the broker is under pressure.
    pub fn window_messages(&self) -> u32 {
        let of_rate = |per_s: u32| (per_s / RATE_WINDOWS_PER_S).clamp(1, WINDOW_MESSAGES);
        self.rate_per_s.map_or(WINDOW_MESSAGES, of_rate)
    }

    /// Adds a producer that the shard is about to open.
    ///
    /// # Errors
    /// The outer error ends the stream. The inner error ends only this producer.
    pub fn start_opening(
        &mut self,
        open: &OpenProducer,
    ) -> Result<Result<(), WireError>, FrameError> {
        if open.handle <= self.highest {
            return Err(FrameError::Body(
                "a producer's handle must be higher than those before it on the stream",
            ));
        }
        self.highest = open.handle;
        if self.is_full() {
            let text = format!(
                "a stream has at most {STREAM_PRODUCERS_MAX} producers; open another stream"
            );
            return Ok(Err(WireError::new(ErrorCode::LimitReached, text)));
        }
        if let Err(error) = check_id(open) {
            return Ok(Err(error));
        }
        let opening = ProducerEntry::Opening { anonymous: open.producer_id.is_none(), left: None };
        self.by_handle.insert(open.handle, opening);
        Ok(Ok(()))
    }

    /// Records that the shard has opened a producer. Returns `None` if it was not being opened.
    pub fn opened(
        &mut self,
        handle: ProducerHandle,
        identity: ProducerIdentity,
        last_sequence: Sequence,
        pressure: Pressure,
    ) -> Option<OpenOutcome> {
        let Some(ProducerEntry::Opening { anonymous, left }) = self.by_handle.remove(&handle)
        else {
            return None;
        };
        if let Some((leaving, error)) = left {
            return Some(OpenOutcome::Left(reclaimable(leaving, anonymous, &identity), error));
        }
        let credit = credit(Credit::default(), pressure, self.window_messages());
        let opened = ProducerOpened {
            handle,
            topic: identity.topic,
            producer: identity.producer,
            epoch: identity.epoch,
            last_sequence,
            credit,
        };
        let open = ProducerState {
            identity: Arc::new(identity),
            anonymous,
            received: Credit::default(),
            granted: credit,
            completed: Credit::default(),
            rows: Vec::new(),
        };
        self.by_handle.insert(handle, ProducerEntry::Open(Box::new(open)));
        Some(OpenOutcome::Open(opened))
    }

    /// Looks up the producer of a batch. Returns `None` if the producer has ended and the batch should be ignored.
    ///
    /// # Errors
    /// The outer error ends the stream. The inner error ends only this producer.
    pub fn lookup(
        &self,
        handle: ProducerHandle,
    ) -> Result<Option<Result<Arc<ProducerIdentity>, WireError>>, FrameError> {
        self.check_used(handle)?;
        Ok(match self.by_handle.get(&handle) {
            Some(ProducerEntry::Open(open)) => Some(Ok(Arc::clone(&open.identity))),
            Some(ProducerEntry::Opening { left: None, .. }) => Some(Err(overrun())),
            Some(ProducerEntry::Opening { .. } | ProducerEntry::Ending(_)) | None => None,
        })
    }

    /// Charges a batch to the producer's credit. Fails if the credit is exceeded.
    pub fn receive(
        &mut self,
        handle: ProducerHandle,
        messages: u64,
        bytes: u64,
    ) -> Result<(), WireError> {
        let Some(ProducerEntry::Open(open)) = self.by_handle.get_mut(&handle) else {
            return Err(overrun());
        };
        open.received.max_messages += messages;
        open.received.max_bytes += bytes;
        let covered = open.received.max_messages <= open.granted.max_messages
            && open.received.max_bytes <= open.granted.max_bytes;
        if covered { Ok(()) } else { Err(overrun()) }
    }

    /// Stops accepting batches from a producer. Returns the error to report now, or `None` if the producer is still
    /// being opened, in which case `opened` returns the error later.
    pub fn end(&mut self, handle: ProducerHandle, error: WireError) -> Option<WireError> {
        if let Some(ProducerEntry::Opening { left, .. }) = self.by_handle.get_mut(&handle) {
            *left = Some((Leaving::ForGood, Some(error)));
            return None;
        }
        self.mark_ending(handle);
        Some(error)
    }

    /// Handles a client's request to close a producer. Returns `Some` if the close should be confirmed now, with the
    /// producer's state to drop, if any.
    pub fn leave(
        &mut self,
        handle: ProducerHandle,
        leaving: Leaving,
    ) -> Result<Option<Option<Reclaimable>>, FrameError> {
        self.check_used(handle)?;
        let reclaimable = match self.by_handle.get_mut(&handle) {
            Some(ProducerEntry::Open(open)) => reclaimable(leaving, open.anonymous, &open.identity),
            Some(ProducerEntry::Opening { left, .. }) => {
                left.get_or_insert((leaving, None));
                return Ok(None);
            }
            Some(ProducerEntry::Ending(_)) | None => return Ok(None),
        };
        self.mark_ending(handle);
        Ok(Some(reclaimable))
    }

    /// Closes all producers for good, because the client has ended the stream cleanly.
    pub fn leave_all(&mut self) -> Vec<Reclaimable> {
        let handles: Vec<_> = self.by_handle.keys().copied().collect();
        let left =
            handles.into_iter().filter_map(|handle| self.leave(handle, Leaving::ForGood).ok()?);
        left.flatten().collect()
    }

    /// Returns true while the shard has yet to respond to a request to open a producer.
    pub fn is_opening(&self) -> bool {
        let opening = |entry: &ProducerEntry| matches!(entry, ProducerEntry::Opening { .. });
        self.by_handle.values().any(opening)
    }

    /// Removes a producer whose end is being reported to the client.
    pub fn forget(&mut self, handle: ProducerHandle) {
        self.by_handle.remove(&handle);
    }

    /// Records the result of a batch for the next ack. Returns false if the producer has been removed.
    pub fn record_result(
        &mut self,
        handle: ProducerHandle,
        messages: u64,
        bytes: u64,
        rows: Vec<AckRow>,
    ) -> bool {
        let Some(ProducerEntry::Open(open) | ProducerEntry::Ending(open)) =
            self.by_handle.get_mut(&handle)
        else {
            return false;
        };
        open.completed.max_messages += messages;
        open.completed.max_bytes += bytes;
        merge(&mut open.rows, rows);
        true
    }

    /// Appends an ack with the recorded results and fresh credit.
    pub fn put_ack(&mut self, handle: ProducerHandle, pressure: Pressure, out: &mut BytesMut) {
        let window_messages = self.window_messages();
        let Some(ProducerEntry::Open(open) | ProducerEntry::Ending(open)) =
            self.by_handle.get_mut(&handle)
        else {
            return;
        };
        let credit = credit(open.completed, pressure, window_messages);
        let pressure = if pressure.reason.is_none() && !self.rate_wait.is_zero() {
            Pressure { reason: Some(ErrorCode::Quota), retry_after: self.rate_wait }
        } else {
            pressure
        };
        open.granted.max_messages = open.granted.max_messages.max(credit.max_messages);
        open.granted.max_bytes = open.granted.max_bytes.max(credit.max_bytes);
        let mut ack = PublishAck {
            handle,
            credit,
            pressure: pressure.reason,
            retry_after_ms: pressure.retry_after.as_millis() as u32,
            rows: std::mem::take(&mut open.rows),
        };
        ack.encode(out);
        ack.rows.clear();
        ack.rows.shrink_to(ROWS_KEPT_MAX);
        open.rows = ack.rows;
    }

    /// Returns the producers that can be sent an ack.
    pub fn handles(&self) -> impl Iterator<Item = ProducerHandle> {
        let open = |(&handle, entry): (_, &ProducerEntry)| {
            matches!(entry, ProducerEntry::Open(_) | ProducerEntry::Ending(_)).then_some(handle)
        };
        self.by_handle.iter().filter_map(open)
    }

    /// Returns true if no further producer may be opened.
    ///
    /// Closed producers do not count, even before the close is confirmed, because the client no longer counts them
    /// either. The response budget limits how many of those there can be.
    fn is_full(&self) -> bool {
        let is_active = |entry: &&ProducerEntry| match entry {
            ProducerEntry::Opening { left, .. } => left.is_none(),
            ProducerEntry::Open(_) => true,
            ProducerEntry::Ending(_) => false,
        };
        self.by_handle.len() >= STREAM_PRODUCERS_MAX
            && self.by_handle.values().filter(is_active).count() >= STREAM_PRODUCERS_MAX
    }

    fn mark_ending(&mut self, handle: ProducerHandle) {
        if let Some(ProducerEntry::Open(open) | ProducerEntry::Ending(open)) =
            self.by_handle.remove(&handle)
        {
            self.by_handle.insert(handle, ProducerEntry::Ending(open));
        }
    }

    fn check_used(&self, handle: ProducerHandle) -> Result<(), FrameError> {
        if handle > self.highest || handle == ProducerHandle(0) {
            return Err(FrameError::Body(
                "it names a producer that was never opened on this stream",
            ));
        }
        Ok(())
    }
}

fn reclaimable(
    leaving: Leaving,
    anonymous: bool,
    identity: &ProducerIdentity,
) -> Option<Reclaimable> {
    (anonymous && leaving == Leaving::ForGood)
        .then_some(Reclaimable { producer: identity.producer, epoch: identity.epoch })
}

/// Computes the cumulative credit: everything completed so far, plus one window.
fn credit(completed: Credit, pressure: Pressure, window_messages: u32) -> Credit {
    let (messages, bytes) = match pressure.reason {
        None => (window_messages, WINDOW_BYTES),
        Some(_) => (window_messages.min(PRESSURE_WINDOW_MESSAGES), PRESSURE_WINDOW_BYTES),
    };
    Credit {
        max_messages: completed.max_messages + u64::from(messages),
        max_bytes: completed.max_bytes + bytes,
    }
}

fn overrun() -> WireError {
    let text = "the producer sent more than its credit allows; use a client that honours credit";
    WireError::new(ErrorCode::CreditOverrun, text)
}

/// Appends rows, merging consecutive ones of the same kind, such as the batches of one commit.
fn merge(rows: &mut Vec<AckRow>, more: Vec<AckRow>) {
    for row in more {
        match rows.last_mut() {
            Some(last) if last.kind == row.kind && continues(last, &row) => {
                last.count += row.count;
                last.last_sequence = row.last_sequence;
            }
            _ => rows.push(row),
        }
    }
}

fn continues(last: &AckRow, row: &AckRow) -> bool {
    let unknown = row.kind == AckKind::DuplicateUnknown;
    unknown || last.offset.0 + u64::from(last.count) == row.offset.0
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::MemoryConfig;
    use crate::resources::memory::MemoryBudget;
    use millpond_protocol::Offset;

    #[test]
    fn consecutive_rows_are_merged() {
        let row = |offset, count| AckRow {
            last_sequence: Sequence(offset + u64::from(count)),
            offset: Offset(offset),
            count,
            kind: AckKind::Appended,
        };
        let mut rows = vec![row(0, 2)];
        merge(&mut rows, vec![row(2, 3), row(9, 1)]);
        assert_eq!(rows, [row(0, 5), row(9, 1)]);
    }

    #[test]
    fn the_row_buffer_shrinks_after_a_large_ack() {
        let mut table = ProducerTable::default();
        let handle = ProducerHandle(1);
        assert_eq!(table.start_opening(&open(1)), Ok(Ok(())));
        let identity = ProducerIdentity {
            topic: TopicId(1),
            producer: ProducerKey(1),
            epoch: Epoch(1),
            share: MemoryBudget::new(&MemoryConfig::default()).connection(None),
        };
        table.opened(handle, identity, Sequence(0), Pressure::default());
        let rows = (1..=1_000).map(|nth| AckRow {
            last_sequence: Sequence(nth),
            offset: Offset(2 * nth),
            count: 1,
            kind: AckKind::Duplicate,
        });
        table.record_result(handle, 1_000, 0, rows.collect());
        table.put_ack(handle, Pressure::default(), &mut BytesMut::new());
        let Some(ProducerEntry::Open(open)) = table.by_handle.get(&handle) else {
            panic!("the producer should be open");
        };
        assert!(open.rows.capacity() <= ROWS_KEPT_MAX);
    }

    #[test]
    fn credit_never_shrinks_below_what_one_message_needs() {
        let pressure = Pressure { reason: Some(ErrorCode::DiskLow), ..Pressure::default() };
        let credit = credit(Credit::default(), pressure, WINDOW_MESSAGES);
        assert!(credit.max_bytes >= MESSAGE_BYTES_MAX as u64 && credit.max_messages > 0);
    }

    #[test]
    fn reused_and_unknown_handles_are_protocol_errors() {
        let mut table = ProducerTable::default();
        assert!(table.lookup(ProducerHandle(1)).is_err(), "never opened");
        assert_eq!(table.start_opening(&open(3)), Ok(Ok(())));
        for used in [0, 1, 3] {
            assert!(table.start_opening(&open(used)).is_err(), "{used}");
        }
        assert!(table.lookup(ProducerHandle(0)).is_err());
        assert!(table.lookup(ProducerHandle(4)).is_err());
        assert!(table.leave(ProducerHandle(4), Leaving::ForNow).is_err());
        let ignored = table.lookup(ProducerHandle(2));
        assert!(matches!(ignored, Ok(None)));
    }

    #[test]
    fn a_stream_holds_a_bounded_number_of_producers() {
        let mut table = ProducerTable::default();
        for handle in 1..=STREAM_PRODUCERS_MAX as u32 {
            assert_eq!(table.start_opening(&open(handle)), Ok(Ok(())));
        }
        let next = open(STREAM_PRODUCERS_MAX as u32 + 1);
        let refused = table.start_opening(&next).unwrap().unwrap_err();
        assert_eq!(refused.code, ErrorCode::LimitReached);
        table.forget(ProducerHandle(7));
        let next = open(STREAM_PRODUCERS_MAX as u32 + 2);
        assert_eq!(table.start_opening(&next), Ok(Ok(())));
    }

    #[test]
    fn a_closed_producer_frees_its_slot_before_the_close_is_confirmed() {
        let mut table = ProducerTable::default();
        for handle in 1..=STREAM_PRODUCERS_MAX as u32 {
            assert_eq!(table.start_opening(&open(handle)), Ok(Ok(())));
        }
        let left = table.leave(ProducerHandle(7), Leaving::ForNow);
        assert!(
            matches!(left, Ok(None)),
            "the close is confirmed once the producer has been opened"
        );
        let next = open(STREAM_PRODUCERS_MAX as u32 + 1);
        assert_eq!(table.start_opening(&next), Ok(Ok(())));
    }

    fn open(handle: u32) -> OpenProducer {
        OpenProducer {
            handle: ProducerHandle(handle),
            topic: "t".to_owned(),
            producer_id: None,
            resume: None,
        }
    }
}
