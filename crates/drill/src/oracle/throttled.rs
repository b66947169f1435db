//! The part of the oracle that checks the circuit breaker (I13) and the rate limit (I14).
//!
//! Deliveries show neither when a breaker opened nor when a lease was logged. So this part also reads samples of the
//! subscription's state, which are taken after each commit and each recovery.

use std::collections::{BTreeMap, BTreeSet};

use super::Invariant::{I13, I14};
use super::Violations;
use crate::history::{Delivery, Event, FlowRules, FlowSeen, SettleKind, Settlement, Tally};

#[derive(Debug, Default)]
pub struct Throttled {
    rules: Option<FlowRules>,
    seen: FlowSeen,
    /// The time of the sample before `seen`. The leases now being delivered were logged between the two.
    seen_before: u64,
    /// The earliest time at which the rate limit's bucket can be full again.
    full_at: u64,
    /// The messages that have been leased ever since the first sample of this outage.
    old_leases: BTreeSet<u64>,
    /// Settlement batches that may still take effect, by ID.
    settling: BTreeMap<u64, PendingBatch>,
    /// A resume, which closes the breaker, may still take effect.
    is_resuming: bool,
    /// The next sample is the first after a restart or a failover.
    is_recovering: bool,
}

#[derive(Debug)]
struct PendingBatch {
    has_ack: bool,
    /// The outage in which the shard received it.
    opened_at: Option<u64>,
    /// The index of each nack of a leased message, with the message's counts at that time.
    nacks: Vec<(usize, Tally)>,
}

impl Throttled {
    pub fn observe(&mut self, now: usize, event: &Event, violations: &mut Violations) {
        if let Event::Throttled(rules) = event {
            self.rules = Some(*rules);
        }
        let Some(rules) = self.rules else {
            return;
        };
        match event {
            Event::Started { .. } => self.is_recovering = true,
            Event::Resuming { sub } if *sub == rules.sub => self.is_resuming = true,
            // The administrator does one task at a time.
            Event::Paused { sub } if *sub == rules.sub => self.is_resuming = false,
            Event::Flow(seen) => self.sampled(now, seen, violations),
            Event::Delivered(delivery) if delivery.sub == rules.sub => {
                self.check_rate(now, delivery, violations);
            }
            Event::Taken(take) => {
                for (delivery, _) in take.messages.iter().filter(|(d, _)| d.sub == rules.sub) {
                    self.check_rate(now, delivery, violations);
                }
            }
            Event::SettleTaken { id, sub, items, .. } if *sub == rules.sub => {
                self.settling.insert(*id, self.pending(items));
            }
            Event::Settled { id, refused } => {
                if let Some(batch) = self.settling.remove(id) {
                    self.check_nacks(now, &batch, refused, violations);
                }
            }
            _ => {}
        }
    }

    /// Returns whether `at` is in the current outage, after the record that began it and before `breaker_max`.
    fn is_protected(&self, at: u64) -> bool {
        let max_us = self.rules.and_then(|rules| rules.breaker_max_us);
        let outage = self.seen.opened_at.zip(max_us);
        outage.is_some_and(|(since, max_us)| since < at && at < since + max_us)
    }

    fn tally(&self, offset: u64) -> Option<Tally> {
        let mut messages = self.seen.messages.iter();
        messages.find(|tally| tally.offset == offset).copied()
    }

    fn pending(&self, items: &[Settlement]) -> PendingBatch {
        let nacks = items.iter().enumerate().filter_map(|(ordinal, item)| {
            let is_nack = matches!(item.how, SettleKind::Nack { .. });
            let tally = self.tally(item.offset)?;
            (is_nack && tally.is_leased).then_some((ordinal, tally))
        });
        PendingBatch {
            has_ack: items.iter().any(|item| item.how == SettleKind::Ack),
            opened_at: self.seen.opened_at,
            nacks: nacks.collect(),
        }
    }

    fn sampled(&mut self, now: usize, seen: &FlowSeen, violations: &mut Violations) {
        let before = std::mem::replace(&mut self.seen, seen.clone());
        self.seen_before = before.at;
        let leased = seen.messages.iter().filter(|tally| tally.is_leased);
        let leased: BTreeSet<_> = leased.map(|tally| tally.offset).collect();
        if seen.opened_at == before.opened_at {
            self.old_leases.retain(|offset| leased.contains(offset));
        } else {
            self.old_leases.clone_from(&leased);
            let may_close = self.is_resuming || self.settling.values().any(|batch| batch.has_ack);
            if let Some(since) = before.opened_at {
                violations.check(may_close, I13, || {
                    format!(
                        "event {now}: the outage since {since} ended without an ack or a resume"
                    )
                });
            }
        }
        if std::mem::take(&mut self.is_recovering) {
            self.settling.clear();
        }
        violations.check(leased.len() <= self.old_leases.len() + 1, I13, || {
            let probes = &leased - &self.old_leases;
            format!("event {now}: offsets {probes:?} are all leased as probes")
        });
        for tally in &seen.messages {
            let is_charged = tally.charged_at.is_some_and(|at| self.is_protected(at));
            violations.check(!is_charged, I13, || {
                format!("event {now}: a failure in an outage was charged: {tally:?}")
            });
        }
    }

    /// Checks that the accepted nacks of a batch that fell wholly into one outage raised no counter.
    fn check_nacks(
        &self,
        now: usize,
        batch: &PendingBatch,
        refused: &[usize],
        violations: &mut Violations,
    ) {
        if batch.opened_at != self.seen.opened_at || !self.is_protected(self.seen.at) {
            return;
        }
        for (_, before) in batch.nacks.iter().filter(|(n, _)| !refused.contains(n)) {
            let Some(after) = self.tally(before.offset) else {
                continue;
            };
            let is_charged = after.is_exhausted
                || after.failures > before.failures
                || after.ended_deliveries > before.ended_deliveries;
            violations.check(!is_charged, I13, || {
                format!("event {now}: a nack in an outage turned {before:?} into {after:?}")
            });
        }
    }

    /// Takes a token as early as the lease can have been logged, and checks that it existed by the latest such time.
    fn check_rate(&mut self, now: usize, delivery: &Delivery, violations: &mut Violations) {
        let Some(rate) = self.rules.and_then(|rules| rules.rate) else {
            return;
        };
        self.full_at = self.full_at.max(self.seen_before) + rate.token_us;
        let empty_at = self.seen.at + rate.burst * rate.token_us;
        violations.check(self.full_at <= empty_at, I14, || {
            let early_us = self.full_at - empty_at;
            format!("event {now}: leased {early_us} us before {rate:?} allows: {delivery:?}")
        });
    }
}
