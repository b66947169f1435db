//! The record of nacks, rejects and releases in which equal ones share their reason and their failure history.
//!
//! A storm of retries catches up only if failures are cheap. Separate allocations took a quarter to a third of their
//! time.

use millpond_protocol::control::{LeaseName, Outcome};
use millpond_protocol::limits::SETTLE_OFFSETS_MAX;
use millpond_protocol::{Offset, SessionId, SubscriptionId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::record::{HistoryItem, LeaseRange, RecordError, SettleEntry, get, kind, put};

/// Has the effect of a `Settle` record with an item for each of its [`leases`](Self::leases). It is written from
/// `Level::Accounting` on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettleGroupsRecord {
    pub subscription: SubscriptionId,
    pub session: SessionId,
    pub groups: Vec<SettleGroup>,
    /// Empty, or a number for each settlement. For a nack with a delay, it replaces the delay of its group. It is
    /// encoded after the other fields, and only if it is not empty.
    #[serde(skip)]
    pub delays_ms: Vec<u64>,
}

/// Settlements that differ only in their leases, and nacks also in the length of their delays. The other fields are those of a [`SettleEntry`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettleGroup {
    pub ranges: Vec<LeaseRange>,
    pub outcome: Outcome,
    pub begun_at: Option<Timestamp>,
    pub history: Vec<HistoryItem>,
}

impl SettleGroupsRecord {
    /// Returns the settled leases in order, each with its group.
    pub fn leases(&self) -> impl Iterator<Item = (LeaseName, &SettleGroup)> {
        let groups = self.groups.iter();
        groups.flat_map(|group| group.leases().map(move |lease| (lease, group)))
    }

    /// Returns each settlement's entry in `delays_ms`, in the order of [`Self::leases`]. It never ends.
    pub fn own_delays_ms(&self) -> impl Iterator<Item = Option<u64>> {
        (0..).map(move |nth: usize| self.delays_ms.get(nth).copied())
    }

    /// Returns the number of settlements.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.ranges().map(|range| u64::from(range.count)).sum()
    }

    pub(in crate::record) fn encode(&self, out: &mut Vec<u8>) {
        put(self, out);
        if !self.delays_ms.is_empty() {
            put(&self.delays_ms, out);
        }
    }

    /// Refuses more settlements than one frame can have, because `apply` handles each of them separately.
    pub(in crate::record) fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let kind = kind::SettleGroups;
        let (mut record, delays): (Self, _) =
            postcard::take_from_bytes(bytes).map_err(|_| RecordError::Layout { kind })?;
        if !delays.is_empty() {
            record.delays_ms = get(kind, delays)?;
        }
        let count = record.count();
        let has_all_delays = count > 0 && record.delays_ms.len() as u64 == count;
        let has_last = |range: &LeaseRange| {
            let after_first = range.count.checked_sub(1);
            after_first.is_some_and(|count| range.offset.0.checked_add(count.into()).is_some())
        };
        let is_valid = count <= SETTLE_OFFSETS_MAX
            && (delays.is_empty() || has_all_delays)
            && record.ranges().all(has_last);
        is_valid.then_some(record).ok_or(RecordError::Layout { kind })
    }

    fn ranges(&self) -> impl Iterator<Item = &LeaseRange> {
        self.groups.iter().flat_map(|group| &group.ranges)
    }
}

impl SettleGroup {
    /// Creates a group of one settlement.
    pub(crate) fn new(entry: SettleEntry) -> Self {
        Self {
            ranges: vec![range_of(entry.lease)],
            outcome: entry.outcome,
            begun_at: entry.begun_at,
            history: entry.history,
        }
    }

    /// Appends a lease. It extends the last range if it can.
    pub(crate) fn push(&mut self, lease: LeaseName) {
        if let Some(last) = self.ranges.last_mut()
            && last.delivery == lease.delivery
            && last.offset.0.checked_add(last.count.into()) == Some(lease.offset.0)
        {
            last.count += 1;
        } else {
            self.ranges.push(range_of(lease));
        }
    }

    /// Returns the settlement of one of its leases, with the group's delay.
    #[must_use]
    pub fn entry(&self, lease: LeaseName) -> SettleEntry {
        SettleEntry {
            lease,
            outcome: self.outcome.clone(),
            begun_at: self.begun_at,
            history: self.history.clone(),
        }
    }

    fn leases(&self) -> impl Iterator<Item = LeaseName> {
        self.ranges.iter().flat_map(|range| {
            (0..u64::from(range.count)).map(move |nth| LeaseName {
                offset: Offset(range.offset.0 + nth),
                delivery: range.delivery,
            })
        })
    }
}

fn range_of(lease: LeaseName) -> LeaseRange {
    LeaseRange { offset: lease.offset, count: 1, delivery: lease.delivery }
}

#[cfg(test)]
mod tests {
    use millpond_protocol::Delivery;

    use super::*;
    use crate::record::Record;

    fn record_of(offset: u64, count: u32) -> Record<'static> {
        let group = SettleGroup {
            ranges: vec![LeaseRange { offset: Offset(offset), count, delivery: Delivery(2) }],
            outcome: Outcome::Nack { delay_ms: None, code: 9, reason: "no".into() },
            begun_at: Some(Timestamp(6)),
            history: Vec::new(),
        };
        Record::SettleGroups(SettleGroupsRecord {
            subscription: SubscriptionId(3),
            session: SessionId(5),
            groups: vec![group],
            delays_ms: Vec::new(),
        })
    }

    fn bytes_of(record: &Record<'_>) -> Vec<u8> {
        let mut bytes = Vec::new();
        record.encode(&mut bytes);
        bytes
    }

    #[test]
    fn the_bytes_never_change() {
        let record = record_of(7, 4);
        let bytes = [3, 5, 1, 1, 7, 4, 2, 0, 0, 9, 2, b'n', b'o', 1, 6, 0];
        assert_eq!((record.kind(), &*bytes_of(&record)), (39, &bytes[..]));
        assert_eq!(Record::decode(39, &bytes), Ok(record));
    }

    #[test]
    fn delays_follow_the_groups_and_must_be_one_for_each_settlement() {
        let plain = bytes_of(&record_of(7, 2));
        let bytes = [&plain[..], &[2, 8, 9]].concat();
        let record = Record::decode(39, &bytes).unwrap();
        assert!(matches!(&record, Record::SettleGroups(it) if it.delays_ms == [8, 9]));
        assert_eq!(bytes_of(&record), bytes);
        for delays in [&[0][..], &[1, 8], &[2, 8, 9, 0]] {
            assert!(Record::decode(39, &[&plain[..], delays].concat()).is_err());
        }
    }

    #[test]
    fn a_range_must_be_nonempty_bounded_and_within_the_offsets() {
        let decodes =
            |offset, count| Record::decode(39, &bytes_of(&record_of(offset, count))).is_ok();
        let max = SETTLE_OFFSETS_MAX as u32;
        assert!(decodes(0, max) && decodes(u64::MAX, 1));
        assert!(!decodes(0, max + 1) && !decodes(u64::MAX, 2) && !decodes(0, 0));
    }
}
