//! Reads the bodies of a known series of messages, so that nearby ones share one read of the log.

use std::collections::VecDeque;

use millpond_protocol::limits::FRAME_BYTES_MAX;
use millpond_protocol::{Offset, TopicId, WireError};
use millpond_wal::storage::DirStorage;

use crate::bodies::{Bodies, BodyError, RECORD_BYTES_FREE, Run};
use crate::shard::skip_messages;

/// The memory that [`BodyReader::read_small`] may use: a read's target, and a partly used record at each of its ends.
pub(in crate::service) const SMALL_READ_BYTES_MAX: usize =
    READ_BYTES_TARGET + 2 * RECORD_BYTES_FREE;
/// One read of the log covers the following bodies within this many offsets.
const READ_SPAN_MAX: u64 = 2_048;
/// The size at which such a read ends.
const READ_BYTES_TARGET: usize = 256 << 10;

pub(in crate::service) struct BodyReader<'a> {
    bodies: &'a Bodies<DirStorage>,
    /// The messages of the last read, from the one that was asked for last.
    last_read: (TopicId, VecDeque<Run>),
}

impl<'a> BodyReader<'a> {
    pub fn new(bodies: &'a Bodies<DirStorage>) -> Self {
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
        match self.read_nearby(body, following).await {
            Err(BodyError::TooLarge { .. }) => self.read_log(body, 1, FRAME_BYTES_MAX).await,
            read => read,
        }
    }

    /// Like [`Self::read`], but fails with `TooLarge` rather than use more than [`SMALL_READ_BYTES_MAX`].
    pub async fn read_small(
        &mut self,
        body: (TopicId, Offset),
        following: impl Iterator<Item = (TopicId, Offset)>,
    ) -> Result<Option<Run>, BodyError> {
        unless_missing(self.read_nearby(body, following).await)
    }

    async fn read_nearby(
        &mut self,
        body: (TopicId, Offset),
        following: impl Iterator<Item = (TopicId, Offset)>,
    ) -> Result<Option<Run>, BodyError> {
        if let Some(run) = self.take_from_last_read(body) {
            return Ok(Some(run));
        }
        let count = span(body, following);
        self.read_log(body, count, READ_BYTES_TARGET).await
    }

    async fn read_log(
        &mut self,
        (topic, offset): (TopicId, Offset),
        count: u32,
        bytes: usize,
    ) -> Result<Option<Run>, BodyError> {
        self.last_read.1.clear();
        let read = self.bodies.read(topic, offset, count, bytes).await;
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

/// Returns the number of offsets from a body to the last of the nearby ones that follow it.
fn span(
    (topic, first): (TopicId, Offset),
    following: impl Iterator<Item = (TopicId, Offset)>,
) -> u32 {
    let mut last = first;
    for body in following {
        if body.0 != topic || body.1 <= last || body.1.0 - first.0 >= READ_SPAN_MAX {
            break;
        }
        last = body.1;
    }
    (last.0 - first.0 + 1) as u32
}
