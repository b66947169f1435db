//! Decides whether a record may be in flight while later groups are admitted, dispatched and written.
//!
//! Each entry has a recovery hint with the counters at its start. Behind entries in flight, those counters must be
//! predicted, and salvage would give messages wrong offsets if they were off. So only records whose effect on them is
//! certain qualify: leases, acks, renewals, and publishes that no unapplied record can turn into repeats.

use millpond_protocol::{Offset, Sequence};

use crate::queue::Queue;
use crate::record::{LoggedSettlement, PublishRecord, Record, RecoveryHint, views};
use crate::state::topic::usage::Usage;
use crate::state::volatile::forecast::Forecast;

/// More bytes than the publishes in flight can add to the table of producers.
const PRODUCERS_GROWTH_MAX: u64 = 8 << 20;

impl Queue {
    /// Returns the forecast of a group with one more record, or `None` if that record's effect is not certain.
    ///
    /// Call it directly after the record's admission. `earlier` has the forecasts of all other unapplied groups, oldest first.
    #[must_use]
    pub fn forecast<'a>(
        &self,
        group: Forecast,
        record: &Record<'_>,
        earlier: impl Iterator<Item = &'a Forecast> + Clone,
    ) -> Option<Forecast> {
        match record.unnamed() {
            Record::Admitted(publish) | Record::Append(publish) => {
                self.forecast_publish(group, publish, &[], earlier)
            }
            Record::Keyed(keyed) => {
                self.forecast_publish(group, &keyed.publish, &keyed.check.repeats, earlier)
            }
            // Any other settlement may append a dead letter.
            Record::Settle { items, .. } => items.is_empty().then_some(group),
            Record::SettleTaken(record) => {
                use LoggedSettlement::{Ack, Delete, Extend};
                let mut settlements = record.items.iter().map(|item| &item.settlement);
                settlements.all(|it| matches!(it, Ack | Delete | Extend { .. })).then_some(group)
            }
            Record::Lease { .. }
            | Record::Take(_)
            | Record::WorkerTake(_)
            | Record::Commit { .. }
            | Record::Reports(_) => Some(group),
            _ => None,
        }
    }

    /// Returns whether the counters that salvage needs exactly are those of the current state.
    #[must_use]
    pub fn matches_hint(&self, hint: &RecoveryHint<'_>) -> bool {
        let has_offsets = hint.topics.iter().all(|hinted| {
            self.topics.get(&hinted.topic).is_some_and(|topic| topic.next == hinted.next.0)
        });
        let has_sequences = hint.producers.iter().all(|hinted| {
            self.producers.get(hinted.producer).is_some_and(|producer| producer.last == hinted.last)
        });
        has_offsets && has_sequences
    }

    /// Mirrors the checks of `apply`, and gives up wherever those would not simply append each message but the `repeats`.
    fn forecast_publish<'a>(
        &self,
        mut group: Forecast,
        publish: &PublishRecord<'_>,
        repeats: &[(u32, Offset)],
        earlier: impl Iterator<Item = &'a Forecast> + Clone,
    ) -> Option<Forecast> {
        // Dead letters take offsets too.
        let topic = self.topics.get(&publish.topic).filter(|topic| topic.sources.is_empty())?;
        let mut last = Sequence(0);
        if publish.has_producer() {
            let key = publish.producer;
            let producer = self.producers.get(key)?;
            let in_flight = earlier.clone().filter_map(|it| it.last_sequences.get(&key).copied());
            let unapplied = group.last_sequences.get(&key).copied().or(in_flight.max());
            last = unapplied.unwrap_or(producer.last);
            let may_be_evicted =
                self.producers.bytes() + PRODUCERS_GROWTH_MAX > self.options.dedup_bytes_max;
            let is_current = producer.topic == publish.topic && producer.epoch == publish.epoch;
            if may_be_evicted || !is_current || publish.previous != last {
                return None;
            }
        }
        let mut appended = Usage::default();
        for (index, message) in (0..).zip(views(publish.messages)) {
            if message.sequence() <= last || message.coalescing().is_some() {
                return None;
            }
            last = message.sequence();
            if repeats.binary_search_by_key(&index, |(at, _)| *at).is_ok() {
                continue;
            }
            if let Some(key) = message.idempotency_key() {
                let claim = (publish.topic, topic.claims.digest(key.bytes));
                let is_in_flight = earlier.clone().any(|it| it.claims.contains(&claim));
                if is_in_flight || !group.claims.insert(claim) {
                    return None;
                }
            }
            appended += Usage::of(1, message.bytes().len() as u64);
        }
        *group.appended.entry(publish.topic).or_default() += appended;
        if publish.has_producer() {
            group.last_sequences.insert(publish.producer, last);
        }
        Some(group)
    }
}
