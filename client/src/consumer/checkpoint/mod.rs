//! The position that a stream consumer saves with its results.
//!
//! An offset alone does not identify a message, because a restore or a re-created topic gives it out again. The message
//! that then gets it is newer than all that the consumer has seen, so the position also has a time.

use millpond_protocol::{Offset, Timestamp};
use serde::{Deserialize, Serialize};

use super::stream::StreamMessage;

/// Tells the messages that a stream consumer has processed from new ones, even after a restore or in a topic that was
/// created again. Save it atomically with the results. The default is the position before any message.
///
/// A message with a reused offset is recognized by its later time. So start again from the default after you undo a step
/// of the broker's clock. A message that is redriven to its topic keeps its old time, and is mistaken for a processed one if
/// it gets a reused offset before any newly published message does.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StreamCheckpoint {
    /// The offset after the last processed message.
    pub next_offset: Offset,
    /// The latest time at which a processed message was published, or became a dead letter.
    pub latest: Timestamp,
}

impl StreamCheckpoint {
    /// Returns a checkpoint from its saved fields. If you have saved only the offset so far, pass the current time.
    #[must_use]
    pub fn new(next_offset: Offset, latest: Timestamp) -> Self {
        Self { next_offset, latest }
    }

    /// Moves past a new message and returns true. Returns false for one that has been processed.
    #[must_use = "a message must be processed only if it is new"]
    pub fn advance(&mut self, message: &StreamMessage) -> bool {
        // A dead letter has the publish time of its original.
        let died_at = message.dead_letter().map(|letter| letter.dead_at);
        self.advance_to(message.offset(), died_at.unwrap_or(message.published_at()))
    }

    fn advance_to(&mut self, offset: Offset, time: Timestamp) -> bool {
        let is_new = offset >= self.next_offset || time > self.latest;
        if is_new {
            *self = Self::new(offset.next(), self.latest.max(time));
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_higher_offset_or_a_later_time_is_new() {
        let mut checkpoint = StreamCheckpoint::default();
        let mut are_new = |messages: &[(u64, u64)]| -> Vec<_> {
            let advance = |&(offset, time)| checkpoint.advance_to(Offset(offset), Timestamp(time));
            messages.iter().map(advance).collect()
        };
        // The last was redriven to the topic.
        let first = [(0, 10), (1, 10), (2, 20), (3, 5)];
        assert_eq!(are_new(&first), [true; 4]);
        assert_eq!(are_new(&first), [false; 4]);
        let restored = [(0, 10), (1, 30), (2, 30)];
        assert_eq!(are_new(&restored), [false, true, true]);
        assert_eq!(are_new(&restored), [false; 3]);
    }
}
