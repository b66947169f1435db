//! Limits the requests in flight, so that those which queue at the endpoint do not time out.
//!
//! As in Envoy's gradient controller, the limit is scaled by a target latency over the measured one. Envoy's target is the
//! lowest latency, which it measures by throttling now and then. A webhook's latency depends on its message, and only a
//! timeout does harm, so the target here is three quarters of the timeout.
//!
//! ```text
//! 1 <= limit <= push_concurrency
//! ```

use std::time::Duration;

use tokio::time::Instant;

use super::Ticket;

/// The number of successes after which the limit grows although that may exceed the target.
const SUCCESSES_PER_TRIAL: usize = 32;
const INTERVAL_MIN: Duration = Duration::from_micros(50);

pub(super) struct Window {
    concurrency: usize,
    limit: usize,
    /// The successes since the limit last changed.
    successes: usize,
    /// The latency without a queue.
    fastest: Duration,
    average: Duration,
    /// The latest start of a request that succeeded quickly. Earlier ones that are still running were not in a queue.
    quick_start: Option<Instant>,
    /// An upper bound on the time that the endpoint spends on each request, assuming that all of
    /// its current latency is queueing.
    service: Option<Duration>,
}

impl Window {
    pub fn new(concurrency: usize) -> Self {
        Self {
            concurrency,
            limit: concurrency,
            successes: 0,
            fastest: Duration::MAX,
            average: Duration::ZERO,
            quick_start: None,
            service: None,
        }
    }

    /// Notes a success. `answered` counts the responses that came while this request was in flight, including its own.
    pub fn accepted(&mut self, ticket: &Ticket, answered: u64, took: Duration, timeout: Duration) {
        // Requests that start together arrive in any order, so only those that were answered count as ahead of it.
        let queued = answered.clamp(1, ticket.concurrency as u64);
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
                self.reduce(ticket, fitting);
            }
            return;
        }
        if took <= target / 2 {
            self.quick_start = self.quick_start.max(Some(ticket.started));
        }
        self.successes += 1;
        let needed = match fitting > self.limit {
            true => self.limit.min(SUCCESSES_PER_TRIAL),
            false => SUCCESSES_PER_TRIAL,
        };
        if self.successes >= needed {
            self.limit = self.concurrency.min(self.limit + 1);
            self.successes = 0;
        }
    }

    /// Notes a request that the endpoint, or a proxy before it, has not answered within `took`.
    pub fn timed_out(&mut self, ticket: &Ticket, took: Duration) {
        if ticket.concurrency > 1 {
            self.reduce(ticket, self.harmless(took).max(ticket.concurrency / 2));
        }
    }

    pub fn reset(&mut self) {
        self.limit = self.concurrency;
    }

    pub fn limit(&self) -> usize {
        self.limit
    }

    pub fn is_reduced(&self) -> bool {
        self.limit < self.concurrency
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
    fn reduce(&mut self, ticket: &Ticket, limit: usize) {
        if self.quick_start <= Some(ticket.started) {
            self.limit = limit.clamp(1, self.limit);
            self.successes = 0;
        }
    }
}
