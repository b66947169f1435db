//! The rules of the rate limit and of the circuit breaker.
//!
//! ```text
//!            a nack with a breaker code, or N different messages failed with no ack between them
//!   closed ────────────────────────────────────────────────────────────────────────────────────▶ open
//!      ▲                                                                                        │  ▲
//!      │ three probes in a row succeed, or one does and all others were tried     wait is over  ▼  │ the probe fails
//!      └───────────────────────────────────────────────────────────────────────────────────── half-open
//! ```
//!
//! The time from opening to closing is an *outage*. During it, at most one new lease is in flight
//! at a time, which is the *probe*. Nacks, timeouts and releases then count towards neither
//! `max_attempts` nor `max_deliveries`. Rejects and lost sessions count as usual.
//!
//! In a queue of tasks these rules open a breaker for each task instead (`tasks.rs`), unless it has fair sharing.
//!
//! The pusher detects outages itself, and opens the breaker by nacking with `Excuse::Outage`
//! (`excuse.rs`). If the endpoint responds to a probe with 429, the breaker closes. From level 4
//! on, any ack closes it too.
//!
//! With fair sharing, keys stand for tenants, and one of them can fail alone. From level 2 on, each key whose failures open
//! the breaker therefore gets an outage of its own (`state/subscription/flow/keys.rs`), which one acknowledged probe
//! ends. The whole subscription has an outage only if several keys have failed with no ack between them.

use std::ops::Range;

use millpond_protocol::call::compared_error;
use millpond_protocol::control::LeaseName;
use millpond_protocol::rules::SubscriptionRules;
use millpond_protocol::{SubscriptionId, Timestamp};

use super::lease_end::{EndedLease, LeaseEnd};
use crate::level::Level;
use crate::planted::{self, Bug};
use crate::policy::mix;
use crate::queue::{Queue, Scheduler};
use crate::record::{Excuse, FailureKind, KeyHash};
use crate::state::dirty;
use crate::state::subscription::Subscription;
use crate::state::subscription::flow::{
    Bucket, DeliveryOrder, Flow, KeyBreakers, OPENERS_MAX, OpeningFailure, Outage, PROBE_MS_MAX,
    PROBES_TO_CLOSE, PUSH_RAMP_START, RAMP_START, WaitGrowth,
};
use crate::state::subscription::lease::LeaseRun;
use crate::state::subscription::sorting::Sorting;
use crate::state::volatile::timers::Timer;

impl Subscription {
    /// Returns whether the breaker lets these leases be granted. It may have opened after they were proposed.
    pub(super) fn breaker_admits(&self, run: &LeaseRun, now: Timestamp) -> bool {
        let is_probe = |outage| run.end - run.first == 1 && self.may_probe(outage, now);
        self.flow.outage.as_ref().is_none_or(is_probe)
    }

    /// Counts `count` new leases of `run` against the rate limit, and notes them for the breaker.
    pub(super) fn count_leases(
        &mut self,
        run: &LeaseRun,
        count: u64,
        now: Timestamp,
        level: Level,
    ) {
        if let Some(bucket) = Bucket::of(&self.rules) {
            self.flow.full_at_ns = bucket.take(self.flow.full_at_ns, count, now);
        }
        if let Some(outage) = &mut self.flow.outage {
            outage.begin_probe(run.name_of(run.first), now);
        }
        if level < Level::Accounting || self.rules.breaker_after.is_none() || !self.has_breaker() {
            return;
        }
        // Parts of the run may have been refused.
        let granted = self.leases.between(run.first, run.end);
        for lease in granted.filter(|it| (it.session, it.delivery) == (run.session, run.delivery)) {
            let offsets = lease.first.max(run.first)..lease.end.min(run.end);
            self.flow.order.deliver(offsets, &self.leases);
        }
    }

    /// Updates the breaker for a lease that has ended without an ack, and returns whether an outage
    /// waives its cost. `ending` is `None` if the breaker is to ignore this lease.
    pub(super) fn end_under_breaker(
        &mut self,
        ended: &EndedLease<'_>,
        ending: Option<LeaseEnd>,
        now: Timestamp,
        level: Level,
        scheduler: &mut Scheduler,
    ) -> bool {
        debug_assert!(self.rules.has_breaker(), "the caller checks the rules");
        let offset = ended.offset;
        let run = &ended.run;
        let excuse = ended.excuse;
        let (is_overtaken, key) = match level {
            Level::First => {
                let is_first_delivery = run.delivery == self.delivery_base + 1;
                (offset < self.flow.acked_end && is_first_delivery, None)
            }
            _ => (self.flow.order.end_lease(offset), self.fair_key(offset)),
        };
        let failure = match ending {
            Some(LeaseEnd::Failure {
                kind: kind @ (FailureKind::Nack | FailureKind::ProcessingTimeout),
                code,
                started_at,
                ..
            }) => Some((kind, code, started_at)),
            // A release that marks a suspect without a settlement comes from a lost session, which
            // counts as usual.
            Some(LeaseEnd::Release { suspect, .. }) if ended.settled || !suspect => None,
            _ => return false,
        };
        let has_failed = failure.is_some();
        if self.flow.outage.is_some() || key.is_some_and(|key| self.has_key_outage(key)) {
            let lease = run.name_of(offset);
            let is_overlong_probe = |outage: &Outage| {
                outage.probe == Some(lease) && outage.is_overlong(&self.rules, now)
            };
            let is_charged = (excuse.is_none() && self.outages().any(is_overlong_probe))
                || planted::is(Bug::OutageCharges);
            if has_failed {
                self.fail_probe(lease, key, now, level);
            }
            if excuse.is_some() {
                self.spread_probe(Some(lease), now);
            }
            if has_failed
                && self.has_pushers_breaker(level)
                && run.delivery == self.delivery_base + 1
            {
                let Flow { outage, keys, .. } = &mut self.flow;
                let outages = outage.iter_mut().chain(keys.outages.values_mut());
                outages.filter(|it| it.probe == Some(lease)).for_each(|it| it.hasten(now));
            }
            return !is_charged;
        }
        let Some((kind, code, started_at)) = failure else {
            return false;
        };
        let opening = || {
            (level >= Level::Accounting).then(|| OpeningFailure {
                at: now,
                duration_ms: started_at.map_or(0, |start| now.ms_since(start)),
                consumer: ended.consumer.to_string(),
                kind,
                code,
                error: compared_error(ended.error).to_owned(),
            })
        };
        if excuse == Some(Excuse::Outage) {
            self.flow.keys.failing.extend(key);
            self.flow.opened_by = opening();
            self.open_breaker(key, now, scheduler);
            self.spread_probe(None, now);
            return true;
        }
        if kind == FailureKind::Nack && excuse.is_none() && self.opens_at_code(code, ended, level) {
            // A message that still fails after others have closed the breaker is at fault itself. Otherwise it would
            // open the breaker again and again, and never run out of attempts.
            if !self.flow.openers.insert(offset) {
                return false;
            }
            if self.flow.openers.len() > OPENERS_MAX {
                self.flow.openers.pop_first();
            }
            self.flow.keys.failing.extend(key);
            self.flow.opened_by = opening();
            self.open_breaker(key, now, scheduler);
            return true;
        }
        if let Some(after) = self.rules.breaker_after.filter(|_| !is_overtaken) {
            self.flow.failing.insert(offset);
            self.flow.keys.failing.extend(key);
            if self.flow.failing.len() >= after as usize {
                self.flow.opened_by = opening();
                self.open_breaker(key, now, scheduler);
            }
        }
        excuse.is_some()
    }

    /// Updates the outages, if any, whose probe is this failed lease.
    fn fail_probe(&mut self, lease: LeaseName, key: Option<KeyHash>, now: Timestamp, level: Level) {
        let growth = if self.has_pushers_breaker(level) {
            WaitGrowth::WithAge
        } else {
            WaitGrowth::Doubling
        };
        let Flow { outage, keys, .. } = &mut self.flow;
        let is_probed = |outage: &&mut Outage| outage.probe == Some(lease);
        let of_key = key.and_then(|key| keys.outages.get_mut(&key));
        if let Some(outage) = of_key.filter(is_probed) {
            outage.lengthen_wait(growth, now);
            outage.fail_probe(now);
        }
        if let Some(outage) = outage.as_mut().filter(is_probed) {
            // If the failure can be attributed to the key, only that key's own outage waits longer.
            // The subscription's wait stays the same, so that it soon probes with another key.
            if !key.is_some_and(|key| keys.open(key, &self.rules, now)) {
                outage.lengthen_wait(growth, now);
            }
            outage.fail_probe(now);
        }
    }

    /// Shortens the wait after `probe` by a pseudo-random amount of up to half, so that
    /// subscriptions with the same endpoint do not all probe at the same time.
    fn spread_probe(&mut self, probe: Option<LeaseName>, now: Timestamp) {
        if let Some(outage) = self.flow.outage.as_mut().filter(|it| it.probe == probe) {
            let jitter_ms = mix(mix(self.id.0.into()) ^ now.0) % (outage.wait_ms / 2 + 1);
            outage.probe_at = now.plus_ms(outage.wait_ms - jitter_ms);
        }
    }

    /// Opens the breaker for each key that has failed. Also opens it for the whole subscription,
    /// unless `key` is the only key that has failed.
    fn open_breaker(&mut self, key: Option<KeyHash>, now: Timestamp, scheduler: &mut Scheduler) {
        self.flow.failing.clear();
        self.counters.breaker_openings += 1;
        let keys = &mut self.flow.keys;
        let failing = std::mem::take(&mut keys.failing);
        let all_fit = failing.iter().all(|key| keys.open(*key, &self.rules, now));
        if key.is_some() && failing.len() == 1 && all_fit {
            // Remember this key. If another key fails before any ack, the outage probably affects
            // all keys.
            keys.failing = failing;
            return;
        }
        self.flow.ramp = None;
        self.flow.outage = Some(Outage::begin(&self.rules, now));
        scheduler.timers.arm(Timer::Breaker(self.id), now);
        scheduler.breakers_changed.insert(self.id);
    }

    /// Ends the outage of each key whose probe is among these acknowledged messages. Also ends the
    /// outage of each key that has had no message to probe with for a long time, because it would
    /// otherwise never end.
    fn close_key_outages(&mut self, acked: Range<u64>, now: Timestamp) {
        let Some(lanes) = &self.lanes else {
            return;
        };
        self.flow.keys.outages.retain(|key, outage| {
            let has_succeeded = outage.probe.is_some_and(|probe| acked.contains(&probe.offset.0));
            let is_idle =
                outage.probe_at.plus_ms(PROBE_MS_MAX) <= now && !lanes.keys.contains(*key);
            !has_succeeded && !is_idle
        });
    }
}

impl Queue {
    /// Updates the breaker after the messages `first..end` have been acknowledged. The caller checks that there is a
    /// breaker, so that other subscriptions pay for no lookup.
    pub(super) fn note_acks(&mut self, id: SubscriptionId, first: u64, end: u64) {
        let level = self.rule_level();
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        debug_assert!(sub.rules.has_breaker(), "the caller checks the rules");
        self.dirty.mark(dirty::flow(id, 0));
        sub.flow.failing.clear();
        sub.flow.keys.failing.clear();
        match level {
            Level::First => sub.flow.acked_end = end,
            _ => sub.flow.order.ack(first..end),
        }
        sub.close_key_outages(first..end, self.last);
        sub.flow.openers.retain(|offset| !(first..end).contains(offset));
        let grown = sub.flow.ramp.map(|limit| u64::from(limit) + (end - first));
        let grown = grown.filter(|limit| *limit < u64::from(sub.config.max_in_flight));
        sub.flow.ramp = grown.map(|limit| limit as u32);
        if sub.has_pushers_breaker(level) {
            return self.close_breaker(id);
        }
        let Some(outage) = &mut sub.flow.outage else {
            return;
        };
        if outage.probe.take_if(|probe| (first..end).contains(&probe.offset.0)).is_none() {
            return;
        }
        outage.successes += 1;
        outage.probe_at = self.last;
        if outage.successes >= PROBES_TO_CLOSE || !self.has_untried_messages(id) {
            self.close_breaker(id);
        }
    }

    /// Returns whether a message is ready that has never been delivered.
    ///
    /// Failed probes are due again at once, so counting them would let a few bad messages keep the
    /// breaker open. Delayed messages that this subscription has already finished can make the
    /// result false too early. That is harmless, because deliveries ramp up gradually after the
    /// breaker closes.
    fn has_untried_messages(&self, id: SubscriptionId) -> bool {
        let sub = self.subscriptions.get(&id);
        let both = sub.and_then(|sub| Some((sub, self.topics.get(&sub.topic)?)));
        both.is_some_and(|(sub, topic)| {
            if sub.lanes.is_some() {
                return sub.probe_candidates().iter().any(|(_, is_untried)| *is_untried);
            }
            sub.backlog(topic.next)
                > sub.leases.count()
                    + sub.retries.waiting()
                    + sub.retries.awaiting_parts()
                    + topic.delays.len()
        })
    }

    /// Closes the breaker at an operator's request. That does not show that the messages which
    /// opened it are at fault, so they may open it again.
    pub(in crate::apply) fn reset_breaker(&mut self, id: SubscriptionId) {
        if let Some(tasks) = self.subscriptions.get_mut(&id).and_then(Subscription::tasks_mut) {
            tasks.resume_all(self.last);
        }
        if let Some(sub) =
            self.subscriptions.get_mut(&id).filter(|sub| sub.outages().next().is_some())
        {
            sub.flow.openers.clear();
            sub.flow.keys = KeyBreakers::default();
            self.dirty.mark(dirty::flow(id, 0));
            self.close_breaker(id);
        }
    }

    /// Ends the outages whose probe is this lease, because its response has shown that the endpoint is up.
    pub(super) fn end_outages_probed_by(&mut self, ended: &EndedLease<'_>) {
        let Some(sub) = self.subscriptions.get_mut(&ended.sub) else {
            return;
        };
        let is_probed = |outage: &Outage| outage.probe == Some(ended.run.name_of(ended.offset));
        sub.flow.keys.outages.retain(|_, outage| !is_probed(outage));
        if sub.flow.outage.as_ref().is_some_and(is_probed) {
            self.close_breaker(ended.sub);
        }
    }

    /// Ends an outage, if there is one.
    fn close_breaker(&mut self, id: SubscriptionId) {
        let level = self.rule_level();
        if let Some(sub) = self.subscriptions.get_mut(&id)
            && sub.flow.outage.take().is_some()
        {
            let start = if sub.has_pushers_breaker(level) { PUSH_RAMP_START } else { RAMP_START };
            sub.flow.ramp = Some(start).filter(|limit| *limit < sub.config.max_in_flight);
            self.dirty.mark(dirty::flow(id, 0));
            self.scheduler.breakers_changed.insert(id);
            self.wake(id);
        }
    }

    /// Brings the state into line with rules that have just been changed.
    pub(in crate::apply) fn flow_rules_changed(&mut self, id: SubscriptionId, now: Timestamp) {
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        // Limit the bucket's debt to what the new rate allows, which is none if the rate was
        // removed. Below `Level::Tasks`, this also stops the debt from a slow rate from delaying
        // deliveries under a faster one.
        let empty_at = Bucket::of(&sub.rules).map_or(0, |bucket| bucket.empty_at(now));
        sub.flow.full_at_ns = sub.flow.full_at_ns.min(empty_at);
        if !sub.has_breaker() {
            if sub.flow.outage.is_some() {
                self.scheduler.breakers_changed.insert(id);
            }
            sub.flow = Flow {
                full_at_ns: sub.flow.full_at_ns,
                opened_by: sub.flow.gone().cloned(),
                ..Flow::default()
            };
        }
        if sub.rules.breaker_after.is_none() {
            sub.flow.failing.clear();
            sub.flow.keys.failing.clear();
            sub.flow.order = DeliveryOrder::default();
        }
        if !sub.rules.is_fair() {
            sub.flow.keys = KeyBreakers::default();
        }
        self.dirty.mark(dirty::flow(id, 0));
    }
}

/// Returns whether these rules have no meaning for a stream subscription.
#[must_use]
pub fn needs_queue_mode(rules: &SubscriptionRules) -> bool {
    let rules = SubscriptionRules::new().updated(rules);
    rules.has_breaker()
        || rules.rate_per_hour.is_some()
        || rules.drop_expired.is_some()
        || rules.max_retrying.is_some()
        || rules.task_order.is_some()
        || rules.mentions_push()
        || Sorting::is_needed(&rules)
}
