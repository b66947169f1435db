//! Tracks the recent behavior of a *party*, which is either the whole endpoint or one tenant: its
//! pace, and whether it is down.

use std::time::Duration;

use tokio::time::Instant;

use super::pace::Pace;
use super::tentative::TentativePace;
use super::{CROWD, Limits, MEMORY, OUTAGE_MESSAGES, Report, Signal, Suspect, Ticket};

const FLAKY_OUTAGE_MESSAGES: u32 = 16;
/// Each false alarm doubles the time for which failures must last to be an outage, up to this many times.
const FALSE_ALARMS_MAX: u32 = 4;
const FALSE_ALARM_MEMORY: Duration = Duration::from_secs(600);

pub(super) struct Party {
    /// The pace that the endpoint asks for, with 429 or `Retry-After`.
    pub asked: Pace,
    pub tentative: TentativePace,
    /// One bit for each of the latest responses. A set bit is a failure that counts towards a
    /// crowd.
    pub recent: u16,
    /// The latest start of a request that has succeeded, and the latency of the last success.
    accepted_start: Option<Instant>,
    pub latency: Duration,
    failing: Option<Failing>,
    /// The latency of the last failure.
    failure_latency: Duration,
    /// The number of *false alarms*, and the time at which the last one ended. Those are the
    /// outages that have ended since a failed message last succeeded. They may all have been caused
    /// by one batch of bad messages, which can be worked off only while the breaker is closed.
    false_alarms: (u32, Instant),
    pub heard_at: Instant,
}

/// The failures that suggest an outage, since the last success of a request that was not older than them.
#[derive(Copy, Clone)]
struct Failing {
    first_start: Instant,
    /// The time of the first failure, or of a late success.
    since: Instant,
    count: u32,
    /// The number of those failures that count towards opening the breaker. Retries do not count in
    /// a batch or at a flaky endpoint. They may be bad messages with a few unlucky ones among them,
    /// which probes would take hours to find.
    unexplained: u32,
    /// How many of those it takes. At a flaky endpoint, a few in a row are chance.
    needed: u32,
}

/// The controller's view of the endpoint, in which a party judges a failure.
#[derive(Copy, Clone)]
pub(super) struct Situation {
    /// The time between two requests without any pace.
    pub floor: Duration,
    pub is_flaky: bool,
    /// Whether failed retries may open the breaker.
    pub counts_retries: bool,
    pub now: Instant,
}

impl Party {
    pub fn new(now: Instant) -> Self {
        Self {
            asked: Pace::new(now),
            tentative: TentativePace::new(now),
            recent: 0,
            accepted_start: None,
            latency: Duration::ZERO,
            failing: None,
            failure_latency: Duration::ZERO,
            false_alarms: (0, now),
            heard_at: now,
        }
    }

    pub fn start(&mut self, now: Instant) {
        self.asked.start(now);
        self.tentative.start(now);
    }

    pub fn accepted(&mut self, ticket: &Ticket, limits: &Limits, floor: Duration, now: Instant) {
        if self.is_down(limits, now) {
            self.false_alarms = (FALSE_ALARMS_MAX.min(self.false_alarms(now) + 1), now);
        }
        self.recent <<= 1;
        self.accepted_start = self.accepted_start.max(Some(ticket.started));
        // The late success of an earlier request only postpones an outage.
        let is_late = |failing: &Failing| ticket.started < failing.first_start;
        self.failing = self.failing.filter(is_late).map(|it| Failing { since: now, ..it });
        self.heard_at = now;
        self.latency = now - ticket.started;
        self.asked.accepted(ticket.started, floor, now);
        self.tentative.accepted(ticket.started, floor, now);
    }

    /// Notes the success of a message that had failed. Returns whether that shows that an earlier
    /// outage was real and not a false alarm.
    pub fn recovered(&mut self) -> bool {
        std::mem::take(&mut self.false_alarms.0) > 0
    }

    pub fn failed(&mut self, report: &Report, suspect: &Suspect, situation: Situation) {
        let Situation { floor, now, .. } = situation;
        let signal = report.signal;
        let started = report.ticket.started;
        if now >= std::mem::replace(&mut self.heard_at, now) + MEMORY {
            self.recent = 0;
            self.failing = None;
        }
        self.failure_latency = now - started;
        let is_first = suspect.failures == 1;
        let is_overtaken = self.has_overtaken(&suspect.first);
        let is_news = is_first || situation.is_flaky;
        let is_recent = is_first && !is_overtaken;
        let points_to_outage = match signal {
            Signal::Refused => false,
            Signal::Unreachable => true,
            _ => is_recent || suspect.signal == Signal::Unreachable,
        };
        if points_to_outage {
            let begun =
                Failing { first_start: started, since: now, count: 0, unexplained: 0, needed: 0 };
            let failing = self.failing.get_or_insert(begun);
            failing.count = failing.count.saturating_add(1);
            let is_unexplained = is_recent && !suspect.was_excused && !report.is_retry;
            failing.unexplained = failing.unexplained.saturating_add(is_unexplained.into());
        }
        if let Some(failing) = &mut self.failing {
            failing.needed =
                if situation.is_flaky { FLAKY_OUTAGE_MESSAGES } else { OUTAGE_MESSAGES };
            if situation.counts_retries {
                failing.unexplained = failing.count;
            }
        }

        if signal == Signal::Declined {
            return;
        }
        self.recent = self.recent << 1 | u16::from(is_news || self.asked.is_slowed());
        // If one message keeps being refused while others succeed, its `Retry-After` applies only to that message.
        let may_ask =
            matches!(signal, Signal::Refused | Signal::Unavailable) && (is_news || !is_overtaken);
        if let Some(wait) = report.retry_after.filter(|_| may_ask) {
            self.asked.hold(wait, now);
            if signal == Signal::Refused || situation.is_flaky {
                self.asked.refused_with_hold(started, floor, now);
            }
        } else if signal != Signal::Refused {
            // Until a failed message has succeeded, nothing suggests a limiter. Timeouts are left to the window.
            let is_overload = situation.is_flaky
                && signal != Signal::TimedOut
                && (self.is_crowded()
                    || (signal == Signal::Unavailable && self.tentative.is_slowed()));
            let patience = self.patience(now);
            self.tentative.failed(started, is_overload, patience, floor, now);
        } else if !is_first && is_overtaken && self.asked.is_starved(now) {
            // A limiter would have let something through, so these may be bad messages with nothing between them.
            self.asked.relax(floor);
        } else if self.is_crowded() || self.asked.is_slowed() {
            self.asked.refused(floor, now);
        }
    }

    /// Returns when a request may start if `earlier` requests are ahead of it.
    pub fn turn(&self, earlier: u32) -> Instant {
        let tentative = self.tentative.pace().map(|pace| pace.turn(earlier));
        let asked = self.asked.turn(earlier);
        tentative.map_or(asked, |turn| turn.max(asked))
    }

    pub fn starts_until(&self, now: Instant, end: Instant) -> usize {
        let tentative = self.tentative.pace();
        let tentative = tentative.map_or(usize::MAX, |pace| pace.starts_until(now, end));
        tentative.min(self.asked.starts_until(now, end))
    }

    pub fn is_slowed(&self) -> bool {
        self.asked.is_slowed() || self.tentative.is_slowed()
    }

    pub fn is_crowded(&self) -> bool {
        self.recent.count_ones() >= CROWD
    }

    /// Returns when the failures began, if there are enough of them for an outage.
    pub fn down_since(&self, now: Instant) -> Option<Instant> {
        let Failing { since, count, .. } = self.failing?;
        (count >= OUTAGE_MESSAGES && now < self.heard_at + MEMORY).then_some(since)
    }

    /// Returns whether the failures have lasted long enough to be an outage. Failures may arrive
    /// sooner than successes, so the requests that began at the same time are given time to
    /// succeed.
    pub fn is_down(&self, limits: &Limits, now: Instant) -> bool {
        let patience = self.patience(now);
        // A batch of bad messages that hang takes that much longer to pass.
        let wait =
            limits.outage_after * patience + self.failure_latency * (patience - 1) + self.latency;
        let since = self.down_since(now);
        self.failing.is_some_and(|it| it.unexplained >= it.needed)
            && since.is_some_and(|since| now >= since + wait)
    }

    /// Returns whether a request that started after this one has succeeded.
    pub fn has_overtaken(&self, ticket: &Ticket) -> bool {
        self.accepted_start > Some(ticket.started)
    }

    pub fn false_alarms(&self, now: Instant) -> u32 {
        let (count, at) = self.false_alarms;
        if now < at + FALSE_ALARM_MEMORY { count } else { 0 }
    }

    fn patience(&self, now: Instant) -> u32 {
        1 << self.false_alarms(now)
    }
}
