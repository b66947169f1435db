//! Finds the stored messages in the bytes of a publish record. They were verified before they were logged.

use bytes::Bytes;
use millpond_protocol::message::MessageView;
use millpond_queue::{PUBLISH_FIXED_BYTES, kind, publish_count};

/// A position among the messages of one record, which only moves forward.
pub(crate) struct RecordMessages {
    body: Bytes,
    /// The number of messages before the position, and the position in `body`.
    passed: u32,
    at: usize,
    /// The record's number of messages, or `None` if other data follows the messages. If it is
    /// known, the last run needs no parsing, because it ends with the record.
    count: Option<u32>,
}

impl RecordMessages {
    pub fn new(kind: u8, body: &Bytes) -> Self {
        Self {
            body: body.clone(),
            passed: 0,
            at: PUBLISH_FIXED_BYTES.min(body.len()),
            count: publish_count(body)
                .filter(|_| !matches!(kind, kind::Keyed | kind::AckAndPublish | kind::Group)),
        }
    }

    /// Returns the `count` messages that follow the first `skip` of the record, and their position in it. Runs must be
    /// taken in order.
    pub fn take(&mut self, skip: u32, count: u32) -> (usize, Bytes) {
        self.advance_to(skip);
        let start = self.at;
        let end = skip.saturating_add(count);
        if self.count.is_some_and(|all| end >= all) {
            return (start, self.body.slice(start..));
        }
        self.advance_to(end);
        (start, self.body.slice(start..self.at))
    }

    fn advance_to(&mut self, messages: u32) {
        let rest = after_messages(&self.body[self.at..], messages.saturating_sub(self.passed));
        self.passed = messages;
        self.at = self.body.len() - rest.len();
    }
}

/// Returns the messages that follow the first `skip`.
pub(crate) fn skip_messages(messages: &Bytes, skip: u32) -> Bytes {
    messages.slice(messages.len() - after_messages(messages, skip).len()..)
}

/// Returns the bytes after the first `count` messages, or none if there are fewer.
fn after_messages(mut rest: &[u8], count: u32) -> &[u8] {
    for _ in 0..count {
        match MessageView::split(rest) {
            Ok((_, after)) => rest = after,
            Err(_) => return &[],
        }
    }
    rest
}
