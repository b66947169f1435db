//! The last rows that relays have published from each outbox table, from `Level::Holds` on.
//!
//! A relay that is killed leaves published rows in its table, and the next one may come after any time. It starts with the
//! oldest rows, so those are sent again before many others of that table. Rows are therefore forgotten by their number,
//! not by their age. Each table has a *ring* of slots, in which a new row takes the place of the oldest.
//!
//! Invariant: `offsets` has exactly the digests in `slots`.

use millpond_protocol::MessageView;
use millpond_protocol::message::send_id;

use super::Claims;
use crate::table::codec::{Decoder, Encoder, join, split};
use crate::table::{Owner, Row, Store, Table, TableId};

// Replaying a log depends on these values.
/// The slots of a ring, which hold ten rounds of a relay. Each takes about 50 bytes on disk.
const RING_SLOTS: u64 = 10_000;
/// The maximum number of a topic's rings. Tables whose hashes collide share one.
const RINGS_MAX: u32 = 4_096;

#[derive(Debug)]
pub struct OutboxRows {
    /// The offset of each row's message, by the row's digest.
    pub(crate) offsets: Table<u128, u64>,
    /// The slots of all rings, one ring after the other.
    pub(crate) slots: Table<u64, RowDigest>,
    /// The number of rows that each ring has had.
    pub(crate) counts: Table<u64, u64>,
}

#[derive(Copy, Clone, Debug)]
pub struct RowDigest(u128);

impl OutboxRows {
    pub fn new(owner: Owner, store: &Store) -> Self {
        Self {
            offsets: Table::new(TableId(owner, 33), store),
            slots: Table::new(TableId(owner, 34), store),
            counts: Table::new(TableId(owner, 35), store),
        }
    }

    pub fn clear(&mut self) {
        self.offsets.clear();
        self.slots.clear();
        self.counts.clear();
    }
}

impl Claims {
    /// Remembers a message's outbox row, if it has one. `offset` is its own, or that of the message that it repeats.
    pub fn note_row(&mut self, message: &MessageView<'_>, offset: u64) {
        let Some((ring, digest)) = self.ring_and_digest(message) else {
            return;
        };
        let rows = &mut self.outbox;
        if rows.offsets.get_or_insert(digest, offset).is_some() {
            return;
        }
        let count = rows.counts.get(ring).map_or(0, |count| *count);
        rows.counts.insert(ring, count + 1);
        let slot = ring * RING_SLOTS + count % RING_SLOTS;
        if let Some(oldest) = rows.slots.get(slot).map(|it| it.0) {
            rows.offsets.delete(oldest);
        }
        rows.slots.insert(slot, RowDigest(digest));
    }

    /// Returns the offset that a message's outbox row got when it was published before.
    pub fn stored_by_row(&self, message: &MessageView<'_>) -> Option<u64> {
        let (_, digest) = self.ring_and_digest(message)?;
        self.outbox.offsets.get(digest).map(|offset| *offset)
    }

    /// The digest leaves out the table, so that a row is also recognized after its database has moved.
    fn ring_and_digest(&self, message: &MessageView<'_>) -> Option<(u64, u128)> {
        let origin = send_id::outbox_row(message)?;
        let key = message.idempotency_key()?.bytes;
        let digest = self.digest(&[origin.row.as_bytes(), b"\0", key].concat());
        Some((u64::from(origin.table % RINGS_MAX), digest))
    }
}

impl Row for RowDigest {
    const PARTITION_ROWS: usize = 1_024;

    fn encode(&self, out: &mut Vec<u8>) {
        let (high, low) = split(self.0);
        out.fixed(high);
        out.fixed(low);
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        Some(Self(join(input.fixed()?, input.fixed()?)))
    }
}
