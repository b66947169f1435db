//! The position that a stream consumer saves with its results.
//!
//! An offset alone does not identify a message, because a restore or a re-created topic gives it out again. So the position
//! also has the topic and the identity that the ID of its last message carries. The broker lists its identities when it activates
//! a consumer, and that list shows up to which offset it has the messages that the checkpoint has seen:
//!
//! ```text
//! the checkpoint's topic     its identity   messages are new from
//! is another                                0
//! is this one                is listed      the checkpoint, or the end of that identity if a restore has cut it short
//! is this one                is not listed  the last restore, or the start of the identity that now has its last offset
//! ```
//!
//! Times decide only where identities cannot: for a checkpoint without an origin, and beside the last row, where a copy of
//! the data directory that was put back has left no record of a restore.

mod stored;
#[cfg(test)]
mod tests;

use millpond_protocol::control::StreamHistory;
use millpond_protocol::{Offset, Timestamp};

use super::stream::StreamMessage;
use crate::error::Error;

/// How far a saved time may be ahead of the broker's, because it may come from the application's clock.
const CLOCK_SKEW_MAX_MS: u64 = 60_000;

/// Tells the messages that a stream consumer has processed from new ones, even after a restore or in a topic that was
/// created again. Save it atomically with the results, with Serde or as three numbers. The default is the position before any message.
///
/// Load it at each [`StreamEvent::Activated`](crate::StreamEvent::Activated), because another consumer may have gone on meanwhile.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StreamCheckpoint {
    /// The offset after the last processed message.
    pub next_offset: Offset,
    /// The latest time at which a processed message was published, or became a dead letter.
    pub latest: Timestamp,
    /// Identifies the topic, and the run of the broker, that gave the last processed message its offset. It fits an `i64`.
    ///
    /// While it is 0, a message with a reused offset is recognized by its later time, which fails if the clock was wrong.
    pub origin: u64,
}

impl StreamCheckpoint {
    /// Returns a checkpoint from its saved fields. If you have saved only the offset so far, pass the current time.
    #[must_use]
    pub fn new(next_offset: Offset, latest: Timestamp) -> Self {
        Self { next_offset, latest, origin: 0 }
    }

    /// Sets the saved [`origin`](Self::origin).
    #[must_use]
    pub fn with_origin(self, origin: u64) -> Self {
        Self { origin, ..self }
    }

    /// Moves past a new message and returns true. Returns false for one that has been processed.
    ///
    /// # Errors
    /// `StreamGap` if a consumer has committed messages between this checkpoint and this message. The checkpoint is then unchanged.
    /// Messages that were purged, have expired or were skipped by a seek are no gap.
    pub fn try_advance(&mut self, message: &StreamMessage) -> Result<bool, Error> {
        self.check_gap(message)?;
        Ok(self.advance(message))
    }

    /// Like [`try_advance`](Self::try_advance), but moves past a gap too, with a warning in the log.
    #[must_use = "a message must be processed only if it is new"]
    pub fn advance(&mut self, message: &StreamMessage) -> bool {
        if let Err(error) = self.check_gap(message) {
            tracing::warn!(%error, "a stream's checkpoint skips messages");
        }
        // A dead letter has the publish time of its original.
        let died_at = message.dead_letter().map(|letter| letter.dead_at);
        let time = died_at.unwrap_or(message.published_at());
        self.advance_to(message.offset(), time, &message.history)
    }

    fn check_gap(&self, message: &StreamMessage) -> Result<(), Error> {
        let committed = message.history.committed;
        if self.next_offset < committed.min(message.offset()) {
            return Err(Error::StreamGap { checkpoint: self.next_offset, committed });
        }
        Ok(())
    }

    fn advance_to(&mut self, offset: Offset, time: Timestamp, history: &StreamHistory) -> bool {
        let is_reused = offset < self.next_offset;
        if is_reused && !self.is_replaced(offset, time, history) {
            return false;
        }
        // The times of a lost history say nothing about this one.
        self.latest = if is_reused { time } else { self.latest.max(time) };
        self.next_offset = offset.next();
        self.origin = topic_part(history) << 32 | u64::from(history.identity_at(offset));
        true
    }

    /// Returns whether the message at an offset that this checkpoint has passed is another than the one that it saw.
    fn is_replaced(&self, offset: Offset, time: Timestamp, history: &StreamHistory) -> bool {
        let is_later = time > self.latest;
        if self.origin == 0 {
            // A broker's time never goes back, so a time from its future belongs to a history that it has lost.
            if self.latest <= history.now.plus_ms(CLOCK_SKEW_MAX_MS) {
                return is_later;
            }
        } else if self.origin >> 32 != topic_part(history) {
            return true;
        } else if let Some(end) = history.end_of(self.origin as u32) {
            return offset >= end;
        }
        let last = Offset(self.next_offset.0 - 1);
        is_later
            || offset >= history.start_of_run(last)
            || history.restored_at.is_some_and(|at| offset >= at)
    }
}

/// Returns the upper half of an origin, which is never 0.
fn topic_part(history: &StreamHistory) -> u64 {
    u64::from(history.topic.0) + 1
}
