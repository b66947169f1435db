//! The order in which a subscription's leased messages were delivered, which its circuit breaker needs.
//!
//! Clients send a batch's acks before its nacks, so failures that arrive in a row may not have happened in a row. A failure
//! is *overtaken*, and no sign of an outage, if a message that was delivered after it has been acknowledged. Offsets cannot
//! tell that: priorities, delays, fair sharing and retries all deliver out of offset order.
//!
//! Invariant: the runs do not overlap. They cover the leases that were granted under `breaker_after`, and may also cover
//! a bounded number of revoked ones.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::state::subscription::lease::Leases;

/// The runs of revoked leases are removed once there are this many more runs than twice the leases. Records depend on it.
const STALE_RUNS_MAX: u64 = 64;

/// Deliveries are numbered from 1. A lease that is not known here precedes them all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryOrder {
    /// By first offset.
    runs: BTreeMap<u64, NumberedRun>,
    last_delivered: u64,
    last_acked: u64,
}

/// Consecutive messages that were delivered one after another.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct NumberedRun {
    end: u64,
    last_number: u64,
}

impl DeliveryOrder {
    /// Notes the delivery of these messages, which `leases` already has.
    pub fn deliver(&mut self, offsets: Range<u64>, leases: &Leases) {
        self.remove(offsets.clone());
        self.last_delivered += offsets.end - offsets.start;
        let run = NumberedRun { end: offsets.end, last_number: self.last_delivered };
        self.runs.insert(offsets.start, run);
        if self.runs.len() as u64 > 2 * leases.count() + STALE_RUNS_MAX {
            let is_leased = |first, end| leases.between(first, end).next().is_some();
            self.runs.retain(|first, run| is_leased(*first, run.end));
        }
    }

    /// Notes that these messages have been acknowledged.
    pub fn ack(&mut self, offsets: Range<u64>) {
        self.last_acked = self.last_acked.max(self.remove(offsets));
    }

    /// Notes that a lease has ended without an ack. Returns whether it was overtaken.
    pub fn end_lease(&mut self, offset: u64) -> bool {
        self.remove(offset..offset + 1) < self.last_acked
    }

    /// Forgets these messages, and returns the highest of their numbers, or 0 if none is known.
    fn remove(&mut self, Range { start, end }: Range<u64>) -> u64 {
        let mut highest = 0;
        // Go through the overlapping runs from the last, and put back the parts of each that lie outside the range.
        while let Some((&first, &run)) = self.runs.range(..end).next_back()
            && run.end > start
        {
            let cut_at = |end: u64| NumberedRun {
                end,
                last_number: run.last_number.saturating_sub(run.end - end),
            };
            highest = highest.max(cut_at(run.end.min(end)).last_number);
            self.runs.remove(&first);
            if run.end > end {
                self.runs.insert(end, run);
            }
            if first < start {
                self.runs.insert(first, cut_at(start));
            }
        }
        highest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ack_overtakes_what_was_delivered_before_it_whatever_the_offsets() {
        let mut order = DeliveryOrder::default();
        let leases = Leases::default();
        order.deliver(20..23, &leases);
        order.deliver(10..15, &leases);
        order.deliver(0..2, &leases);
        order.ack(12..13);
        let overtaken = [22, 20, 10, 11, 13, 14, 0].map(|offset| order.end_lease(offset));
        assert_eq!(overtaken, [true, true, true, true, false, false, false]);
        order.deliver(20..21, &leases);
        assert!(!order.end_lease(20), "its retry follows the ack");
    }

    #[test]
    fn revoked_leases_are_forgotten() {
        let mut order = DeliveryOrder::default();
        let leases = Leases::default();
        for offset in 0..1_000 {
            order.deliver(offset..offset + 1, &leases);
            assert!(order.runs.len() as u64 <= STALE_RUNS_MAX);
        }
    }
}
