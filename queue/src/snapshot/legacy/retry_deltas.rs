//! Reads retry chunks in snapshot formats 2 and 3, which store each entry as its differences from the previous one.
//!
//! ```text
//! page     0 u8, then entries to the end
//! entry    u32 mask of the columns that differ from the previous entry (from zeros, for the first entry)
//!          for each set bit, lowest first: the wrapping difference, i64
//!          the consumer of the last failure, if its number is new: str
//!          each earlier lease, oldest first: delivery and session minus those of the last lease, i64 i64
//!          each earlier failure, oldest first: time minus that of the last failure i64, duration u64,
//!              consumer u64, its name if that number is new: str, kind u8, code u32
//! ```
//!
//! Numbers and strings use postcard. Consumers are numbered from 0 in order of appearance. An absent field leaves its
//! column unchanged, so the bytes depend only on the entries. A page has no entry count: truncation is detected by the
//! chunk's length and checksum.

use millpond_protocol::{LogIndex, SessionId, Timestamp};
use serde::Deserialize;

use crate::ids::RecordId;
use crate::record::FailureKind;
use crate::state::subscription::redelivery::SettlementKind;
use crate::state::topic::Overrides;

/// The stored fields of one retry entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetryRow<'a> {
    pub offset: u64,
    pub failures: u32,
    pub deliveries: u32,
    pub releases: u32,
    pub redrives: u32,
    pub delivery: u32,
    pub session: SessionId,
    pub settled: Option<SettlementKind>,
    pub suspect: bool,
    pub lost: bool,
    pub due: Option<Timestamp>,
    pub first_attempt_at: Option<Timestamp>,
    pub record_id: Option<RecordId>,
    pub overrides: Option<Overrides>,
    /// The delivery number and session of each lease before the last one.
    pub earlier: Vec<(u32, SessionId)>,
    /// The failures before the last one. Empty if `last` is `None`.
    pub before: Vec<FailureRow<'a>>,
    pub last: Option<FailureRow<'a>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailureRow<'a> {
    pub at: Timestamp,
    pub duration_ms: u64,
    pub consumer: &'a str,
    pub kind: FailureKind,
    pub code: u32,
}

/// The columns that differ most often come first, so that most masks take one byte.
const AT: usize = 0;
const RECORD: usize = 1;
const INDEX: usize = 2;
const FIRST_ATTEMPT: usize = 3;
const DURATION: usize = 4;
/// Stored relative to `AT`, because the same backoff gives many entries the same wait.
const DUE: usize = 5;
/// Stored minus the entry's index in the page, so that consecutive offsets do not differ.
const OFFSET: usize = 6;
const DELIVERY: usize = 7;
const CODE: usize = 8;
const SESSION: usize = 9;
const STATE: usize = 10;
const FAILURES: usize = 11;
const DELIVERIES: usize = 12;
const CONSUMER: usize = 13;
const RELEASES: usize = 14;
const REDRIVES: usize = 15;
const OVERRIDE_ATTEMPTS: usize = 16;
const OVERRIDE_BACKOFF: usize = 17;
const EARLIER: usize = 18;
const BEFORE: usize = 19;
const COLUMNS: usize = 20;

type Columns = [u64; COLUMNS];

// The `STATE` column holds, from the lowest bit: the settlement's number or 0, these flags, and the last failure's
// kind.
const SETTLEMENT_MASK: u64 = 3;
const SUSPECT: u64 = 1 << 2;
const LOST: u64 = 1 << 3;
const WAITS: u64 = 1 << 4;
const HAS_STARTED: u64 = 1 << 5;
const HAS_RECORD_ID: u64 = 1 << 6;
const HAS_OVERRIDES: u64 = 1 << 7;
const HAS_FAILED: u64 = 1 << 8;
const KIND_SHIFT: u32 = 9;
const STATE_END: u64 = 1 << 11;

/// Ordered by their numbers in the format. Settlements are numbered from 1, because 0 means none.
const SETTLEMENTS: [SettlementKind; 3] =
    [SettlementKind::Nack, SettlementKind::Reject, SettlementKind::Release];
const KINDS: [FailureKind; 4] = [
    FailureKind::Nack,
    FailureKind::Reject,
    FailureKind::ProcessingTimeout,
    FailureKind::SessionLost,
];
const _: () = assert!(STATE_END >> KIND_SHIFT == KINDS.len() as u64);

/// Returns whether a chunk is in this encoding. In format 1, a chunk began with its nonzero entry count.
pub fn is_page(chunk: &[u8]) -> bool {
    chunk.first() == Some(&0)
}

/// Decodes the rows of a page. At the first invalid row, yields `None` and stops.
pub fn read(chunk: &[u8]) -> impl Iterator<Item = Option<RetryRow<'_>>> {
    let mut reader = Reader { rest: chunk.get(1..).unwrap_or_default(), ..Reader::default() };
    std::iter::from_fn(move || {
        if reader.rest.is_empty() {
            return None;
        }
        let stepped = reader.step();
        if stepped.is_none() {
            reader.rest = &[];
        }
        Some(stepped.map(|()| reader.row()))
    })
}

/// A decoder that is positioned at a fully validated entry.
#[derive(Default)]
struct Reader<'a> {
    rest: &'a [u8],
    /// The number of entries read, including the current one.
    count: u64,
    columns: Columns,
    consumers: Vec<&'a str>,
    /// The consumer of the last failure, if there is one.
    consumer: &'a str,
    earlier: Vec<(u32, SessionId)>,
    before: Vec<FailureRow<'a>>,
}

impl<'a> Reader<'a> {
    /// Advances to the next entry. Returns `None` if its bytes are invalid.
    fn step(&mut self) -> Option<()> {
        let mut mask: u32 = self.take()?;
        if mask >> COLUMNS != 0 {
            return None;
        }
        while mask != 0 {
            let difference: i64 = self.take().filter(|difference| *difference != 0)?;
            let column = &mut self.columns[mask.trailing_zeros() as usize];
            *column = column.wrapping_add(difference as u64);
            mask &= mask - 1;
        }
        if !self.are_columns_valid() {
            return None;
        }
        if self.has(HAS_FAILED) {
            self.consumer = self.consumer(self.columns[CONSUMER])?;
        }
        // Each item consumes at least two bytes, so a corrupt count cannot make these lists larger than the input.
        self.earlier.clear();
        for _ in 0..self.columns[EARLIER] {
            let lease = self.lease(self.number(DELIVERY), SessionId(self.columns[SESSION]))?;
            self.earlier.push(lease);
        }
        self.before.clear();
        for _ in 0..self.columns[BEFORE] {
            let failure = self.failure()?;
            self.before.push(failure);
        }
        self.count += 1;
        Some(())
    }

    /// Returns whether every field that the entry has is within its range.
    fn are_columns_valid(&self) -> bool {
        let state = self.columns[STATE];
        let fits = |column: usize| u32::try_from(self.columns[column]).is_ok();
        let is_failure_valid = if self.has(HAS_FAILED) {
            fits(CODE)
        } else {
            state >> KIND_SHIFT == 0 && self.columns[BEFORE] == 0
        };
        let are_overrides_valid =
            u16::try_from(self.columns[OVERRIDE_ATTEMPTS]).is_ok() && fits(OVERRIDE_BACKOFF);
        state < STATE_END
            && is_failure_valid
            && (!self.has(HAS_RECORD_ID) || fits(RECORD))
            && (!self.has(HAS_OVERRIDES) || are_overrides_valid)
            && [DELIVERY, FAILURES, DELIVERIES, RELEASES, REDRIVES].into_iter().all(fits)
    }

    fn row(&self) -> RetryRow<'a> {
        let columns = &self.columns;
        RetryRow {
            offset: self.offset(),
            failures: self.number(FAILURES),
            deliveries: self.number(DELIVERIES),
            releases: self.number(RELEASES),
            redrives: self.number(REDRIVES),
            delivery: self.number(DELIVERY),
            session: SessionId(columns[SESSION]),
            settled: match (columns[STATE] & SETTLEMENT_MASK) as usize {
                0 => None,
                settlement_kind => Some(SETTLEMENTS[settlement_kind - 1]),
            },
            suspect: self.has(SUSPECT),
            lost: self.has(LOST),
            due: self.due(),
            first_attempt_at: self.has(HAS_STARTED).then_some(Timestamp(columns[FIRST_ATTEMPT])),
            record_id: self.record_id(),
            overrides: self.has(HAS_OVERRIDES).then_some(Overrides {
                max_attempts: columns[OVERRIDE_ATTEMPTS] as u16,
                backoff_initial_ms: self.number(OVERRIDE_BACKOFF),
                expires_at: None,
            }),
            earlier: self.earlier.clone(),
            before: self.before.clone(),
            last: self.has(HAS_FAILED).then_some(FailureRow {
                at: Timestamp(columns[AT]),
                duration_ms: columns[DURATION],
                consumer: self.consumer,
                kind: KINDS[(columns[STATE] >> KIND_SHIFT) as usize],
                code: self.number(CODE),
            }),
        }
    }

    fn offset(&self) -> u64 {
        self.columns[OFFSET].wrapping_add(self.count - 1)
    }

    fn due(&self) -> Option<Timestamp> {
        let due = Timestamp(self.columns[DUE].wrapping_add(self.columns[AT]));
        self.has(WAITS).then_some(due)
    }

    fn record_id(&self) -> Option<RecordId> {
        self.has(HAS_RECORD_ID).then_some(RecordId {
            index: LogIndex(self.columns[INDEX]),
            record: self.number(RECORD),
        })
    }

    /// Returns whether any of these flags is set in the `STATE` column.
    fn has(&self, flags: u64) -> bool {
        self.columns[STATE] & flags != 0
    }

    fn number(&self, column: usize) -> u32 {
        self.columns[column] as u32
    }

    fn lease(&mut self, delivery: u32, session: SessionId) -> Option<(u32, SessionId)> {
        let (earlier, session_delta): (i64, i64) = self.take()?;
        let earlier = u32::try_from(i64::from(delivery).checked_add(earlier)?).ok()?;
        Some((earlier, SessionId(session.0.wrapping_add(session_delta as u64))))
    }

    fn failure(&mut self) -> Option<FailureRow<'a>> {
        let (at, duration_ms, consumer): (i64, u64, u64) = self.take()?;
        let consumer = self.consumer(consumer)?;
        let (kind, code): (u8, u32) = self.take()?;
        Some(FailureRow {
            at: Timestamp(self.columns[AT].wrapping_add(at as u64)),
            duration_ms,
            consumer,
            kind: *KINDS.get(usize::from(kind))?,
            code,
        })
    }

    /// Returns the consumer with this number. If the number is new, reads its name from the input.
    fn consumer(&mut self, number: u64) -> Option<&'a str> {
        let number = usize::try_from(number).ok()?;
        if number == self.consumers.len() {
            let name = self.take()?;
            if self.consumers.contains(&name) {
                return None;
            }
            self.consumers.push(name);
        }
        self.consumers.get(number).copied()
    }

    fn take<T: Deserialize<'a>>(&mut self) -> Option<T> {
        let (value, rest) = postcard::take_from_bytes(self.rest).ok()?;
        self.rest = rest;
        Some(value)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn decoded(page: &[u8]) -> Option<Vec<RetryRow<'_>>> {
        read(page).collect()
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_decode_or_fail_without_panicking(mut bytes in vec(any::<u8>(), 1..200)) {
            bytes[0] = 0;
            let found: Vec<_> = read(&bytes).collect();
            prop_assert!(found.len() < bytes.len());
        }
    }

    #[test]
    fn invalid_columns_are_refused() {
        // The cases: an unknown column, a zero difference, a failure kind without a failure, an unknown state bit, a
        // consumer number out of sequence, and a value out of range.
        let bad: [(u32, i64); 6] = [
            (1 << COLUMNS, 1),
            (1 << RELEASES, 0),
            (1 << STATE, 1 << KIND_SHIFT),
            (1 << STATE, STATE_END as i64),
            (1 << STATE | 1 << CONSUMER, HAS_FAILED as i64),
            (1 << DELIVERY, 1 << 40),
        ];
        for (mask, difference) in bad {
            let mut page = vec![0];
            postcard::to_extend(&mask, &mut page).unwrap();
            for _ in 0..mask.count_ones() {
                postcard::to_extend(&difference, &mut page).unwrap();
            }
            assert_eq!(decoded(&page), None, "{mask:x}");
        }
        assert_eq!(decoded(&[0, 0]).unwrap().len(), 1);
    }
}
