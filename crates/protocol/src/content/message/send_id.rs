//! The send IDs that say where a message comes from: a row of an outbox table, or a purged job that is sent again.
//!
//! They share the header of other send IDs, which older brokers accept, and which the libraries neither show nor forward.

use super::{MessageBuilder, MessageView, SEND_ID_HEADER};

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

impl MessageBuilder {
    /// Names the row that this message comes from, so that a broker recognizes it after its idempotency window.
    #[doc(hidden)]
    #[must_use]
    pub fn with_outbox_row(self, OutboxRow { table, row }: OutboxRow<'_>) -> Self {
        self.without_send_id().header(SEND_ID_HEADER, format!("{ROW_PREFIX}{table}:{row}"))
    }

    /// Marks a purged job that was first sent at `offset`, so that it replaces no later job with its coalesce key.
    #[doc(hidden)]
    #[must_use]
    pub fn returned_from(self, offset: u64) -> Self {
        self.without_send_id().header(SEND_ID_HEADER, format!("{RETURNED_PREFIX}{offset}"))
    }

    /// Removes the send ID from a copy that must not count as a repeat of its original.
    #[doc(hidden)]
    #[must_use]
    pub fn without_send_id(mut self) -> Self {
        self.headers.retain(|(name, _)| name != SEND_ID_HEADER);
        self
    }
}

impl<'a> MessageView<'a> {
    /// Returns the outbox row that the message comes from.
    #[doc(hidden)]
    #[must_use]
    pub fn outbox_row(&self) -> Option<OutboxRow<'a>> {
        let (table, row) = self.send_id_after(ROW_PREFIX)?.split_once(':')?;
        Some(OutboxRow { table: table.parse().ok()?, row })
    }

    /// Returns the first offset of a purged job that has been sent again.
    #[doc(hidden)]
    #[must_use]
    pub fn returned_from(&self) -> Option<u64> {
        self.send_id_after(RETURNED_PREFIX)?.parse().ok()
    }

    fn send_id_after(&self, prefix: &str) -> Option<&'a str> {
        std::str::from_utf8(self.send_id()?.strip_prefix(prefix.as_bytes())?).ok()
    }
}
