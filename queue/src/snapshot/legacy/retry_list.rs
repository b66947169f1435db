//! Reads retry chunks in snapshot format 1: a count followed by independently encoded entries.

use millpond_protocol::{SessionId, Timestamp};
use serde::Deserialize;

use super::retry_deltas::{FailureRow, RetryRow};
use crate::ids::RecordId;
use crate::record::FailureKind;
use crate::state::subscription::redelivery::SettlementKind;
use crate::state::topic::Overrides;

/// Returns `None` if the chunk is invalid.
pub fn read(chunk: &[u8]) -> Option<Vec<RetryRow<'_>>> {
    let entries: Vec<RetryChunk<'_>> = postcard::from_bytes_exact(chunk).ok()?;
    Some(entries.into_iter().map(RetryChunk::row).collect())
}

/// One retry entry.
#[derive(Deserialize)]
struct RetryChunk<'a> {
    offset: u64,
    failures: u32,
    deliveries: u32,
    releases: u32,
    redrives: u32,
    delivery: u32,
    session: SessionId,
    settled: Option<SettlementKind>,
    suspect: bool,
    lost: bool,
    due: Option<Timestamp>,
    first_attempt_at: Option<Timestamp>,
    record_id: Option<RecordId>,
    overrides: Option<Overrides>,
    earlier: Vec<(u32, SessionId)>,
    #[serde(borrow)]
    history: Vec<FailureChunk<'a>>,
}

/// A failure's time, duration, consumer, kind and code.
type FailureChunk<'a> = (Timestamp, u64, &'a str, FailureKind, u32);

impl<'a> RetryChunk<'a> {
    fn row(self) -> RetryRow<'a> {
        let failure = |(at, duration_ms, consumer, kind, code)| FailureRow {
            at,
            duration_ms,
            consumer,
            kind,
            code,
        };
        let mut before: Vec<_> = self.history.into_iter().map(failure).collect();
        let last = before.pop();
        RetryRow {
            offset: self.offset,
            failures: self.failures,
            deliveries: self.deliveries,
            releases: self.releases,
            redrives: self.redrives,
            delivery: self.delivery,
            session: self.session,
            settled: self.settled,
            suspect: self.suspect,
            lost: self.lost,
            due: self.due,
            first_attempt_at: self.first_attempt_at,
            record_id: self.record_id,
            overrides: self.overrides,
            earlier: self.earlier,
            before,
            last,
        }
    }
}
