//! The model's rules for the circuit breaker, the rate limit and `max_retrying`, as `docs/use/outages.md` states them.

use std::collections::BTreeSet;

use millpond_protocol::control::LeaseName;
use millpond_protocol::rules::SubscriptionRules;
use millpond_protocol::{ErrorCode, SubscriptionId, Timestamp};
use millpond_queue::{FailureKind, LeaseRange, Record, Rules, WithRules};

use crate::checks::proposals::is_in;
use crate::coverage::Rule;
use crate::rules::apply::{Observed, reasons};
use crate::state::*;

#[derive(Debug, Default)]
pub struct Breaker {
    /// The messages that have failed since the last ack.
    failing: BTreeSet<u64>,
    /// The leases that were granted under `breaker_after`, in order, and how many of them precede one that was acknowledged.
    delivered: Vec<LeaseName>,
    overtaken: Option<usize>,
    /// Messages whose code has opened the breaker, and so cannot open it again.
    openers: BTreeSet<u64>,
    pub outage: Option<Outage>,
    /// The limit on leases after an outage.
    pub ramp: Option<u32>,
}

#[derive(Clone, Copy, Debug)]
pub struct Outage {
    pub since: Timestamp,
    pub probe_at: Timestamp,
    wait_ms: u64,
    pub probe: Option<LeaseName>,
    pub successes: u32,
}

/// The leases that count against the rate limit. The model checks every span of time, where the core keeps a bucket.
#[derive(Debug, Default)]
pub struct Spending {
    /// The time of each lease since the rules last changed.
    grants: Vec<Timestamp>,
    /// The time of that change and the tokens that were left then, if there was a rate before it.
    carried: Option<(Timestamp, f64)>,
}

impl Spending {
    /// Returns the tokens that the leases so far leave at `now`. No change of the rules may add to them.
    fn tokens(&self, token_us: u64, burst: u64, now: Timestamp) -> f64 {
        let earned = |since: Timestamp| (now.0 - since.0) as f64 / token_us as f64;
        let spans = (1..).zip(self.grants.iter().rev());
        let spans =
            spans.map(|(count, first): (u32, _)| burst as f64 + earned(*first) - f64::from(count));
        let carried = self.carried.map(|(at, left)| left + earned(at) - self.grants.len() as f64);
        spans.chain(carried).fold(burst as f64, f64::min).max(0.0)
    }
}

/// Returns the time between two tokens, and the burst.
fn rate_of(rules: &SubscriptionRules) -> Option<(u64, u64)> {
    let per_hour = rules.rate_per_hour?;
    let burst = rules.rate_burst.map_or(per_hour / 3_600, u64::from);
    Some((3_600_000_000 / per_hour, burst.max(1)))
}

impl Model {
    pub fn apply_with_rules(&mut self, with: &WithRules<'_>, applied: &Observed<'_>) {
        let (Record::SubscriptionUpdate { subscription, .. }, Rules::Subscription(changes)) =
            with.parts()
        else {
            unreachable!("the model generates only updates of a subscription's rules");
        };
        let sub = self.subs.get(subscription);
        let set = SubscriptionRules::new().updated(changes);
        let needs_queue =
            set.has_breaker() || set.rate_per_hour.is_some() || set.max_retrying.is_some();
        let is_stream = sub.is_some_and(|sub| !sub.is_queue());
        if !applied.accepted(&reasons(&[
            (sub.is_none(), ErrorCode::UnknownSubscription),
            (changes.breaker_after == Some(1), ErrorCode::InvalidPolicy),
            (is_stream && needs_queue, ErrorCode::WrongMode),
        ])) {
            return;
        }
        let sub = self.subs.get_mut(subscription).unwrap();
        let left = rate_of(&sub.rules)
            .map(|(token_us, burst)| sub.spending.tokens(token_us, burst, applied.stamp));
        sub.rules = sub.rules.updated(changes);
        let both = left.zip(rate_of(&sub.rules));
        sub.spending = Spending {
            grants: Vec::new(),
            carried: both.map(|(left, (_, burst))| (applied.stamp, left.min(burst as f64))),
        };
        if sub.rules.breaker_after.is_none() {
            sub.breaker.failing.clear();
            sub.breaker.delivered = Vec::new();
            sub.breaker.overtaken = None;
        }
        if !sub.rules.has_breaker() && std::mem::take(&mut sub.breaker).outage.is_some() {
            self.reached.insert(Rule::BreakerRemoved);
        }
    }

    /// Returns whether an outage rules out this proposed lease, which is one of `ranges`.
    pub fn is_barred(
        &mut self,
        id: SubscriptionId,
        ranges: &[LeaseRange],
        lease: LeaseName,
        stamp: Timestamp,
    ) -> bool {
        let sub = &self.subs[&id];
        let is_alone = |range: &LeaseRange| range.count == 1 && is_in(&[*range], lease);
        let is_barred = sub.breaker.outage.is_some_and(|outage| {
            outage.probe_at > stamp || sub.has_probe() || !ranges.iter().any(is_alone)
        });
        if is_barred {
            self.reached.insert(Rule::LeaseBarred);
        }
        is_barred
    }

    pub fn note_lease(&mut self, id: SubscriptionId, lease: LeaseName, stamp: Timestamp) {
        let sub = self.subs.get_mut(&id).unwrap();
        if sub.rules.rate_per_hour.is_some() {
            sub.spending.grants.push(stamp);
        }
        if sub.rules.breaker_after.is_some() {
            sub.breaker.delivered.push(lease);
        }
        if let Some(outage) = &mut sub.breaker.outage {
            outage.probe = Some(lease);
            outage.probe_at = stamp.plus_ms(outage.wait_ms);
        }
    }

    /// Updates the breaker for a message that has just been acknowledged. `held` is its lease, unless that had ended.
    pub fn note_ack(
        &mut self,
        id: SubscriptionId,
        offset: u64,
        held: Option<LeaseName>,
        applied: &Observed<'_>,
    ) {
        let sub = self.subs.get_mut(&id).unwrap();
        if !sub.rules.has_breaker() {
            return;
        }
        let breaker = &mut sub.breaker;
        breaker.failing.clear();
        let position = breaker.delivered.iter().rposition(|lease| Some(*lease) == held);
        breaker.overtaken = breaker.overtaken.max(position);
        breaker.openers.remove(&offset);
        let grown = breaker.ramp.map(|limit| limit + 1);
        breaker.ramp = grown.filter(|limit| *limit < sub.config.max_in_flight);
        let Some(outage) = &mut breaker.outage else {
            return;
        };
        if outage.probe.take_if(|probe| probe.offset.0 == offset).is_none() {
            return;
        }
        outage.successes += 1;
        outage.probe_at = applied.stamp;
        let outage = *outage;
        let has_untried = self.has_untried(id, applied.stamp).unwrap_or_else(|| {
            applied.core.breaker_status(id).unwrap().opened_at == Some(outage.since)
        });
        let rule = match outage.successes {
            3.. => Rule::ClosedByThreeProbes,
            _ if has_untried => return,
            _ => Rule::ClosedByOneProbe,
        };
        self.reached.insert(rule);
        self.subs.get_mut(&id).unwrap().close_breaker();
    }

    /// Returns whether an untried message is ready. The core may miss one while the topic has a delayed message that
    /// the subscription no longer waits for, so the result is then `None`.
    fn has_untried(&self, id: SubscriptionId, now: Timestamp) -> Option<bool> {
        let sub = &self.subs[&id];
        let all = (0..).zip(&sub.items).map(|(at, item)| {
            let is_delayed = self.message(sub, at).ready_at() > now;
            (item.is_waiting() && item.is_untried(), is_delayed)
        });
        let all: BTreeSet<_> = all.collect();
        if all.contains(&(true, false)) {
            (!all.contains(&(false, true))).then_some(true)
        } else {
            Some(false)
        }
    }

    /// Closes the breaker at a resume.
    pub fn reset_breaker(&mut self, id: SubscriptionId) {
        let sub = self.subs.get_mut(&id).unwrap();
        if sub.breaker.outage.is_some() {
            sub.breaker.openers.clear();
            sub.close_breaker();
            self.reached.insert(Rule::ClosedByResume);
        }
    }

    /// Updates the breaker for a lease that ends in a failure, or with `None` in a release. Returns whether the breaker
    /// spares the message, so that neither this ending nor the delivery counts.
    pub fn is_spared(
        &mut self,
        id: SubscriptionId,
        offset: u64,
        failure: Option<(FailureKind, u32)>,
        now: Timestamp,
    ) -> bool {
        let sub = self.subs.get_mut(&id).unwrap();
        if !sub.rules.has_breaker() || matches!(failure, Some((FailureKind::SessionLost, _))) {
            return false;
        }
        let item = &sub.items[offset as usize];
        let lease = name(offset, item.leases.last().unwrap().delivery);
        if let Some(outage) = &mut sub.breaker.outage {
            let is_probe = outage.probe == Some(lease);
            if is_probe && failure.is_some() {
                outage.successes = 0;
                if outage.wait_ms < 60_000 {
                    outage.wait_ms = (outage.wait_ms * 2).min(60_000);
                }
                outage.probe_at = now.plus_ms(outage.wait_ms);
                self.reached.insert(Rule::ProbeFailed);
            }
            let max_ms = sub.rules.breaker_max_ms.unwrap_or(6 * 3_600_000);
            let is_charged = is_probe && outage.since.plus_ms(max_ms) <= now;
            if is_charged {
                self.reached.insert(Rule::ProbeCharged);
            }
            return !is_charged;
        }
        let Some((kind, code)) = failure else {
            return false;
        };
        let codes = sub.rules.breaker_codes.as_deref().unwrap_or_default();
        if kind == FailureKind::Nack && codes.contains(&code) {
            let opens = sub.breaker.openers.insert(offset);
            if opens {
                sub.open_breaker(now);
            }
            self.reached.insert(if opens { Rule::OpenedByCode } else { Rule::OpenerCharged });
            return opens;
        }
        let position = sub.breaker.delivered.iter().rposition(|it| *it == lease);
        let is_overtaken = position < sub.breaker.overtaken;
        if let Some(after) = sub.rules.breaker_after.filter(|_| !is_overtaken) {
            sub.breaker.failing.insert(offset);
            if sub.breaker.failing.len() >= after as usize {
                sub.open_breaker(now);
                self.reached.insert(Rule::OpenedByCount);
            }
        }
        false
    }

    /// Ends a lease that the breaker spares. The message is due after `delay_ms`, without a backoff.
    pub fn spare(
        &mut self,
        id: SubscriptionId,
        offset: u64,
        delay_ms: Option<u64>,
        applied: &Observed<'_>,
    ) {
        let item = self.item(id, offset);
        if item.leases.last().is_some_and(|past| past.kind().is_some()) {
            item.leases_at_spared_take = item.leases.len();
        }
        if item.is_restored {
            self.reached.insert(Rule::RestoredLeaseSpared);
        }
        self.recall(id, offset, applied);
        let item = self.item(id, offset);
        if let Some(ms) = delay_ms.filter(|ms| *ms > 0 && item.is_waiting()) {
            let due = applied.stamp.plus_ms(ms);
            item.state = State::Scheduled { from: due, to: due };
        }
    }

    /// Returns whether as many messages are leased or proposed as the subscription allows.
    pub fn is_at_max_in_flight(&self, sub: &Sub) -> bool {
        let (leased, proposed) = self.in_flight(sub);
        let max = sub.breaker.ramp.into_iter().chain([sub.config.max_in_flight]);
        leased + proposed >= u64::from(max.min().unwrap())
    }

    /// Returns the time from which the subscription can certainly deliver another message. Returns `None` if that takes
    /// a record.
    pub fn delivers_from(&self, sub: &Sub, now: Timestamp) -> Option<Timestamp> {
        if sub.paused || self.leases_suspended || self.is_at_max_in_flight(sub) {
            return None;
        }
        let (_, surely) = self.next_token(sub, now);
        Some(self.breaker_allows_from(sub)?.max(surely))
    }

    pub fn delivers(&self, sub: &Sub, now: Timestamp) -> bool {
        self.delivers_from(sub, now).is_some_and(|at| at <= now)
    }

    fn breaker_allows_from(&self, sub: &Sub) -> Option<Timestamp> {
        let Some(outage) = sub.breaker.outage else {
            return Some(Timestamp(0));
        };
        (!sub.has_probe() && self.in_flight(sub).1 == 0).then_some(outage.probe_at)
    }

    /// Returns the earliest and the latest time from which the rate allows another lease. Proposed leases count as
    /// granted at `now`.
    pub fn next_token(&self, sub: &Sub, now: Timestamp) -> (Timestamp, Timestamp) {
        let Some((token_us, burst)) = rate_of(&sub.rules) else {
            return (Timestamp(0), Timestamp(0));
        };
        let proposed = std::iter::repeat_n(now, self.in_flight(sub).1 as usize);
        let grants: Vec<_> = sub.spending.grants.iter().copied().chain(proposed).collect();
        // I14: the span from any grant to the next lease must be long enough for those beyond the burst.
        let spans = (2..).zip(grants.iter().rev()).filter_map(|(count, first): (u64, _)| {
            let beyond = count.checked_sub(burst).filter(|beyond| *beyond > 0)?;
            Some(first.0 + beyond * token_us)
        });
        let earliest = spans.max().unwrap_or(0);
        // Nor may the leases since a change exceed the tokens that were left, and those that have been earned since.
        let missing = sub.spending.carried.map(|(at, left)| (at, grants.len() as f64 + 1.0 - left));
        let Some((at, missing)) = missing.filter(|(_, missing)| *missing > -1e-4) else {
            return (Timestamp(earliest), Timestamp(earliest));
        };
        let refilled = at.0 + (missing * token_us as f64) as u64;
        // The core rounds the tokens down at each change.
        let rounding_us = 1 + token_us / 10_000;
        (Timestamp(earliest.max(refilled - 1)), Timestamp(earliest.max(refilled + rounding_us)))
    }

    /// Checks that the three rules allow this delivery.
    pub fn check_flow(&self, id: SubscriptionId, offset: u64, now: Timestamp) {
        let sub = &self.subs[&id];
        let (earliest, _) = self.next_token(sub, now);
        assert!(earliest <= now, "I14: {now:?} is too early: {sub:?}");
        let is_allowed = self.breaker_allows_from(sub).is_some_and(|at| at <= now);
        assert!(is_allowed, "I13: no probe is due at {now:?}: {sub:?}");
        assert!(!sub.withholds(offset), "beyond max_retrying: {sub:?}");
        let is_untried = |at: &u64| sub.items[*at as usize].is_untried();
        if sub.breaker.outage.is_some()
            && !is_untried(&offset)
            && self.must_be_isolated(sub, offset) == Some(false)
        {
            let untried = self.waiting(sub, now).into_iter().find(is_untried);
            assert_eq!(untried, None, "{offset} is the probe, but was tried before");
        }
    }

    /// Checks that an outage has taken back the messages that attached consumers had prefetched.
    pub fn check_prefetched_are_recalled(&self) {
        for (id, session) in &self.sessions {
            let outage = self.subs[&session.sub].breaker.outage;
            let Some(outage) = outage.filter(|_| session.attached && !self.is_ending(*id)) else {
                continue;
            };
            for lease in &session.sent[session.begun as usize..] {
                let is_kept =
                    self.holds(session.sub, *id, *lease) && !self.is_expiring(*id, *lease);
                assert!(
                    !is_kept || outage.probe == Some(*lease),
                    "{id:?} keeps {lease:?} in {outage:?}"
                );
            }
        }
    }
}

impl Sub {
    pub fn has_probe(&self) -> bool {
        let probe = self.breaker.outage.and_then(|outage| outage.probe);
        probe.is_some_and(|probe| {
            let lease = self.items[probe.offset.0 as usize].lease();
            lease.is_some_and(|(_, delivery)| delivery == probe.delivery)
        })
    }

    /// Returns whether `max_retrying` stops the delivery of this message.
    pub fn withholds(&self, offset: u64) -> bool {
        let retries = || self.count(|item| item.is_waiting() && !item.is_untried());
        self.items[offset as usize].is_untried()
            && self.rules.max_retrying.is_some_and(|max| retries() >= max)
    }

    fn open_breaker(&mut self, now: Timestamp) {
        let wait_ms = self.rules.breaker_probe_ms.unwrap_or(5_000);
        self.breaker.failing.clear();
        self.breaker.ramp = None;
        self.breaker.outage = Some(Outage {
            since: now,
            probe_at: now.plus_ms(wait_ms),
            wait_ms,
            probe: None,
            successes: 0,
        });
    }

    fn close_breaker(&mut self) {
        self.breaker.outage = None;
        self.breaker.ramp = (self.config.max_in_flight > 4).then_some(4);
    }
}
