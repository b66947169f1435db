//! The send IDs that say where a message comes from: a row of an outbox table, or a purged job that is sent again.
//!
//! They share the header of other send IDs, which the libraries neither show nor forward.

use super::{Message, MessageView, SEND_ID_HEADER};

const ROW_PREFIX: &str = "row:";
const RETURNED_PREFIX: &str = "returned:";

/// Identifies a row of an outbox table, together with its idempotency key.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct OutboxRow<'a> {
    /// A hash of the table's address and name.
    pub table: u32,
    /// Any text that differs between two rows with the same idempotency key.
    pub row: &'a str,
}

/// Names the row that a message comes from, so that a broker recognizes it after its idempotency window.
#[must_use]
pub fn with_outbox_row(message: Message, OutboxRow { table, row }: OutboxRow<'_>) -> Message {
    without(message).header(SEND_ID_HEADER, format!("{ROW_PREFIX}{table}:{row}"))
}

/// Marks a purged job that was first sent at `offset`, so that it replaces no later job with its coalesce key.
#[must_use]
pub fn with_first_offset(message: Message, offset: u64) -> Message {
    without(message).header(SEND_ID_HEADER, format!("{RETURNED_PREFIX}{offset}"))
}

/// Removes the send ID from a copy that must not count as a repeat of its original.
#[must_use]
pub fn without(mut message: Message) -> Message {
    message.headers.retain(|(name, _)| name != SEND_ID_HEADER);
    message
}

/// Returns the outbox row that a message comes from.
#[must_use]
pub fn outbox_row<'a>(message: &MessageView<'a>) -> Option<OutboxRow<'a>> {
    let (table, row) = after(message, ROW_PREFIX)?.split_once(':')?;
    Some(OutboxRow { table: table.parse().ok()?, row })
}

/// Returns the first offset of a purged job that has been sent again.
#[must_use]
pub fn first_offset(message: &MessageView<'_>) -> Option<u64> {
    after(message, RETURNED_PREFIX)?.parse().ok()
}

fn after<'a>(message: &MessageView<'a>, prefix: &str) -> Option<&'a str> {
    std::str::from_utf8(message.send_id()?.strip_prefix(prefix.as_bytes())?).ok()
}
