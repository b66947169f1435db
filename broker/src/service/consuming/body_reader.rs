//! Reads the bodies of a known series of messages, so that nearby ones share one read of the log.

use std::collections::VecDeque;

use millpond_protocol::{Offset, TopicId, WireError};
use millpond_wal::storage::{DirStorage, Storage};

use crate::bodies::scattered::Span;
use crate::bodies::{Bodies, BodyError, RECORD_BYTES_FREE, ReadSize, Run};
use crate::shard::skip_messages;

/// The memory that [`BodyReader::read_small`] may use: a read's target, and a partly used record at each of its ends.
pub(in crate::service) const SMALL_READ_BYTES_MAX: usize =
    READ_BYTES_TARGET + 2 * RECORD_BYTES_FREE;
/// One read of the log covers the following bodies within this many offsets.
const READ_SPAN_MAX: u64 = 2_048;
/// Such a read ends with the record in which it reaches this size.
const READ_BYTES_TARGET: usize = 256 << 10;

pub(in crate::service) struct BodyReader<'a, S: Storage = DirStorage> {
    bodies: &'a Bodies<S>,
    /// The messages of the last read, from the one that was asked for last.
    last_read: (TopicId, VecDeque<Run>),
}

impl<'a, S: Storage> BodyReader<'a, S> {
    pub fn new(bodies: &'a Bodies<S>) -> Self {
        let last_read = (TopicId(0), VecDeque::new());
        Self { bodies, last_read }
    }

    /// Returns a message as a run of one, or `None` if it is corrupt or has just been removed. `following` are the
    /// bodies that the caller will ask for next. The caller must have reserved memory for a message of any size.
    pub async fn read(
        &mut self,
        body: (TopicId, Offset),
        following: impl Iterator<Item = (TopicId, Offset)>,
    ) -> Result<Option<Run>, WireError> {
        unless_missing(self.try_read(body, following).await).map_err(BodyError::into_wire_error)
    }

    /// Like [`Self::read`], but fails for a corrupt or removed message.
    pub async fn try_read(
        &mut self,
        body: (TopicId, Offset),
        following: impl Iterator<Item = (TopicId, Offset)>,
    ) -> Result<Option<Run>, BodyError> {
        if let Some(run) = self.take_from_last_read(body) {
            return Ok(Some(run));
        }
        let span = span(body, following);
        match self.read_log(span, ReadSize::Records(READ_BYTES_TARGET)).await {
            Err(BodyError::TooLarge { .. }) => self.read_log(span, ReadSize::LargeRecord).await,
            read => read,
        }
    }

    /// Like [`Self::read`], but fails with `TooLarge` rather than use more than [`SMALL_READ_BYTES_MAX`].
    pub async fn read_small(
        &mut self,
        body: (TopicId, Offset),
        following: impl Iterator<Item = (TopicId, Offset)>,
    ) -> Result<Option<Run>, BodyError> {
        if let Some(run) = self.take_from_last_read(body) {
            return Ok(Some(run));
        }
        let span = span(body, following);
        unless_missing(self.read_log(span, ReadSize::Records(READ_BYTES_TARGET)).await)
    }

    async fn read_log(&mut self, span: Span, size: ReadSize) -> Result<Option<Run>, BodyError> {
        let Span { topic, offset, .. } = span;
        self.last_read.1.clear();
        let read = self.bodies.read_span(span, size).await;
        // A read from the cache does not yield, and examining what it returns takes time.
        tokio::task::yield_now().await;
        self.last_read = (topic, read?.into());
        Ok(self.take_from_last_read((topic, offset)))
    }

    /// Returns a message from the last read, and drops those before it.
    fn take_from_last_read(&mut self, (topic, offset): (TopicId, Offset)) -> Option<Run> {
        let runs =
            Some(&mut self.last_read).filter(|read| read.0 == topic).map(|read| &mut read.1)?;
        while runs.front()?.end() <= offset {
            runs.pop_front();
        }
        let run = runs.front_mut().filter(|run| run.base <= offset)?;
        let skipped = (offset.0 - run.base.0) as u32;
        run.messages = skip_messages(&run.messages, skipped);
        run.base = offset;
        run.count -= skipped;
        Some(run.part(offset, 1, usize::MAX))
    }
}

/// Turns the error for a corrupt or removed message into `None`.
fn unless_missing(read: Result<Option<Run>, BodyError>) -> Result<Option<Run>, BodyError> {
    match read {
        Err(BodyError::Damaged { .. } | BodyError::Gone(_)) => Ok(None),
        read => read,
    }
}

/// Returns the offsets from a body to the last of the nearby ones that follow it.
fn span(
    (topic, first): (TopicId, Offset),
    following: impl Iterator<Item = (TopicId, Offset)>,
) -> Span {
    let mut last = first;
    for body in following {
        if body.0 != topic || body.1 <= last || body.1.0 - first.0 >= READ_SPAN_MAX {
            break;
        }
        last = body.1;
    }
    Span { topic, offset: first, count: (last.0 - first.0 + 1) as u32 }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use millpond_protocol::{Message, Sequence};
    use millpond_queue::PUBLISH_FIXED_BYTES;
    use millpond_wal::sim::SimStorage;
    use millpond_wal::{Log, Options, RecordId, Row};

    use super::*;

    const TOPIC: TopicId = TopicId(3);

    fn message(offset: u64) -> BytesMut {
        let mut encoded = BytesMut::new();
        Message::new(format!("{offset:1000}")).encode(Sequence(1), &mut encoded);
        encoded
    }

    /// Returns a log with two batches of `count` messages.
    fn two_batches(storage: &SimStorage, count: u64) -> Log<SimStorage> {
        let options = Options { segment_bytes: 4 << 20, ..Options::default() };
        let mut log = Log::open(storage.clone(), options).unwrap().log;
        log.replay(|_, _| Ok::<(), std::convert::Infallible>(())).unwrap();
        for base in [0, count] {
            let mut body = BytesMut::zeroed(PUBLISH_FIXED_BYTES);
            (base..base + count).for_each(|offset| body.extend_from_slice(&message(offset)));
            let mut group = log.new_group();
            group.push(base + 1, 1, &[&body]);
            let index = log.append_durable(group).unwrap().index;
            log.add_row(Row {
                topic: TOPIC.0,
                base,
                count: count as u32,
                skip: 0,
                place: RecordId { index, record: 0 },
                stamp: base + 1,
            });
            log.set_applied(index);
        }
        log
    }

    #[tokio::test]
    async fn one_read_serves_a_whole_batch_and_ends_with_it() {
        // Both sizes exceed the target of a read, and the second exceeds `RECORD_BYTES_FREE` too.
        for count in [600, 1_200] {
            let storage = SimStorage::new(1);
            let log = two_batches(&storage, count);
            let bodies = Bodies::new(log.reader(), 4 << 20, 1);
            let mut reader = BodyReader::new(&bodies);
            let following = |offset: u64| (offset + 1..2 * count).map(|at| (TOPIC, Offset(at)));
            reader.try_read((TOPIC, Offset(0)), following(0)).await.unwrap();

            for file in storage.list().unwrap() {
                storage.fail_reads(&file, 0..u64::MAX).unwrap();
            }
            for offset in 1..count {
                let run = reader.try_read((TOPIC, Offset(offset)), following(offset)).await;
                assert_eq!(run.unwrap().unwrap().messages, message(offset));
            }
            let beyond = reader.try_read((TOPIC, Offset(count)), following(count)).await;
            assert!(matches!(beyond, Err(BodyError::Unreadable { .. })), "{beyond:?}");
        }
    }
}
