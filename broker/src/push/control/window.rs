//! Limits the requests in flight, so that those which queue at the endpoint do not time out.
//!
//! As in Envoy's gradient controller, the limit is scaled by a target latency over the measured one. Envoy's target is the
//! lowest latency, which it measures by throttling now and then. A webhook's latency depends on its message, and only a
//! timeout does harm, so the target here is three quarters of the timeout.
//!
//! A timeout halves the limit, because the request may have waited in a queue. But messages that make the endpoint hang
//! time out at any limit. A request has *hung* if no queue can have delayed it: a later one has succeeded, or it was the
//! first in line at a small limit. If enough have hung, the smaller limit does not lower the share of timeouts. A *trial*
//! then lets timeouts raise the limit instead, until a message that had timed out succeeds.
//!
//! ```text
//! 1 <= limit <= push_concurrency
//! ```

use std::time::Duration;

use super::Ticket;

/// The number of successes after which the limit grows although that may exceed the target.
const SUCCESSES_PER_TRIAL: usize = 32;
const INTERVAL_MIN: Duration = Duration::from_micros(50);
/// A request that has hung adds this to the evidence for a trial, and a success takes 1 away.
const HUNG_WEIGHT: u32 = 4;
/// The evidence that starts a trial. It doubles after each trial in which a healthy message has timed out.
const EVIDENCE_MIN: u32 = 3 * HUNG_WEIGHT;
const EVIDENCE_MAX: u32 = 256 * HUNG_WEIGHT;
/// A trial ends after this many full windows of timeouts.
const TRIAL_WINDOWS: usize = 8;
/// Requests may arrive in any order if they start within the timeout divided by this.
const REORDER_DIVISOR: u32 = 16;

pub(super) struct Window {
    concurrency: usize,
    limit: usize,
    /// The successes since the limit last changed.
    successes: usize,
    /// The latency without a queue.
    fastest: Duration,
    average: Duration,
    /// An upper bound on the time that the endpoint spends on each request, assuming that all of
    /// its current latency is queueing.
    service: Option<Duration>,
    /// Of the requests that have succeeded, the one that started last.
    newest: Option<Ticket>,
    /// Whether the first request in line has hung, and nothing has succeeded since.
    is_stuck: bool,
    evidence: u32,
    evidence_needed: u32,
    /// The number of timeouts that remain of a trial.
    trial: usize,
}

/// The circumstances of a timeout.
#[derive(Copy, Clone)]
pub(super) struct Circumstances {
    pub timeout: Duration,
    /// The number of successes so far.
    pub accepted: u64,
    /// Whether too many of the latest have failed for a coincidence.
    pub is_crowded: bool,
}

impl Window {
    pub fn new(concurrency: usize) -> Self {
        Self {
            concurrency,
            limit: concurrency,
            successes: 0,
            fastest: Duration::MAX,
            average: Duration::ZERO,
            service: None,
            newest: None,
            is_stuck: false,
            evidence: 0,
            evidence_needed: EVIDENCE_MIN,
            trial: 0,
        }
    }

    /// Notes a success. `accepted` counts the successes that came while this request was in flight, including its own.
    pub fn accepted(&mut self, ticket: &Ticket, accepted: u64, took: Duration, timeout: Duration) {
        if self.newest.is_none_or(|newest| newest.number < ticket.number) {
            self.newest = Some(*ticket);
        }
        self.is_stuck = false;
        self.evidence = self.evidence.saturating_sub(1);
        // Requests that start together arrive in any order, so only those that have succeeded count as ahead of it.
        let queued = accepted.clamp(1, ticket.concurrency as u64);
        let service = INTERVAL_MIN.max(took / queued as u32);
        let earlier = self.service.filter(|_| took <= self.average * 3 / 2);
        self.service = Some(earlier.map_or(service, |earlier| earlier.min(service)));
        self.limit = self.limit.max(self.harmless(timeout));
        self.average = (self.average * 7 + took) / 8;
        if ticket.concurrency == 1 || took < self.fastest {
            self.fastest = took;
        }
        // An endpoint that is slow even without a queue gains nothing from fewer requests.
        let target = (self.fastest * 3 / 2).clamp(timeout * 3 / 4, timeout * 9 / 10);
        // The concurrency that meets the target, if the latency is all queueing.
        let fitting = (ticket.concurrency as f64 * target.div_duration_f64(took)) as usize;
        if took > target {
            // A queue delays every request. Single slow ones are slow for reasons of their own.
            if self.average > target {
                self.reduce(fitting);
            }
            return;
        }
        self.successes += 1;
        let needed = if fitting > self.limit {
            self.limit.min(SUCCESSES_PER_TRIAL)
        } else {
            SUCCESSES_PER_TRIAL
        };
        if self.successes >= needed {
            self.limit = self.concurrency.min(self.limit + 1);
            self.successes = 0;
        }
    }

    /// Notes the success of a message whose last request had timed out.
    pub fn recovered(&mut self) {
        if std::mem::take(&mut self.trial) > 0 {
            self.evidence_needed = EVIDENCE_MAX.min(self.evidence_needed * 2);
        }
        self.evidence = 0;
    }

    /// Notes a request that the endpoint, or a proxy before it, has not answered within `took`.
    pub fn timed_out(&mut self, ticket: &Ticket, took: Duration, circumstances: Circumstances) {
        let overtaken_from = ticket.started + took / REORDER_DIVISOR;
        let is_overtaken = self.newest.is_some_and(|newest| newest.started > overtaken_from);
        // A 504 that comes as quickly as a success has not waited in a queue.
        let is_quick =
            self.newest.is_some() && took < (self.fastest * 3 / 2).min(circumstances.timeout / 2);
        let has_successes = ticket.accepted_before < circumstances.accepted;
        let was_first =
            !has_successes && self.newest.is_some_and(|it| it.number + 1 == ticket.number);
        // At a larger limit, even the first request may have shared a processor with too many others.
        self.is_stuck |= was_first && self.limit <= self.harmless(took * 2).max(1);
        if is_overtaken || (is_quick && has_successes) || self.is_stuck {
            self.evidence += HUNG_WEIGHT;
        }
        if self.evidence >= self.evidence_needed {
            self.evidence = 0;
            self.is_stuck = false;
            self.trial = self.concurrency * TRIAL_WINDOWS;
        } else if self.trial > 1 {
            self.trial -= 1;
            self.limit = self.concurrency.min(self.limit + 1);
        } else if !is_overtaken && !is_quick && ticket.concurrency > 1 {
            let has_trial_failed = std::mem::take(&mut self.trial) > 0;
            if circumstances.is_crowded || has_trial_failed || self.limit < self.concurrency {
                self.reduce(self.harmless(took).max(ticket.concurrency / 2));
            }
        }
    }

    pub fn limit(&self) -> usize {
        self.limit
    }

    /// Returns the time between two requests when only the window limits them.
    pub fn natural_interval(&self) -> Duration {
        INTERVAL_MIN.max(self.average / self.limit as u32)
    }

    /// Returns the highest concurrency at which queueing takes at most half of `time`. Bad messages
    /// that hang cannot lower the limit below it.
    fn harmless(&self, time: Duration) -> usize {
        let count = self.service.map_or(0.0, |it| (time / 2).div_duration_f64(it));
        self.concurrency.min(count as usize)
    }

    /// Lowers the limit. The caller derives the new limit from the concurrency that the request
    /// saw, so several requests that end together do not lower it repeatedly.
    fn reduce(&mut self, limit: usize) {
        self.limit = limit.clamp(1, self.limit);
        self.successes = 0;
    }
}
