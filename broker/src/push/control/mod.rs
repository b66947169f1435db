//! Decides how fast one subscription pushes, and what a failure costs its message. It reads no clock and does no I/O.
//!
//! A single failure does not show its cause, so it is *deferred*: retried soon, without costing an
//! attempt. A failure is called *excused* if it is attributed to something other than its message,
//! and so does not count against that message. Later responses distinguish the three causes:
//!
//! | cause | evidence | consequence |
//! |---|---|---|
//! | a bad message | it keeps failing, although later requests succeed or too few others fail | its attempts count |
//! | overload | several refusals among the latest responses, or latency near the timeout | a slower `pace`, a smaller `window` |
//! | an outage | several messages fail, and none succeeds for some time | the queue's breaker opens |
//!
//! A status such as 404 or 500 comes from the application, so it is deferred only while there may be an outage.
//!
//! Only a 429 is sure to mean overload. Other failures slow the pace only while that helps (`tentative`), and count for
//! less against their messages while healthy ones fail too (`flakiness`).
//!
//! On a quiet subscription, a bad message looks like an outage behind a proxy. Waiting for evidence
//! would block its key for hours and show no error, so its failures cost attempts after a grace
//! period that is long enough for a restart of the endpoint. If there really is an outage, the
//! message's retry policy carries it through, and at worst it becomes a dead letter, which can be
//! redriven. Once a third message fails, none of them is charged.
//!
//! With fair sharing, a key that has failed is also judged on its own, as a *tenant*. Its failures count against the whole
//! endpoint only while they alternate with those of several other tenants.

mod flakiness;
mod gain;
mod pace;
mod party;
mod tentative;
#[cfg(test)]
mod tests;
mod window;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

use self::flakiness::Flakiness;
use self::party::{Party, Situation};
use self::window::{Circumstances, Window};

/// If at least this many of the last 16 responses are failures, they are a *crowd* and are not
/// treated as a coincidence.
const CROWD: u32 = 4;
const OUTAGE_MESSAGES: u32 = 3;
/// This many deferred messages or more are a *batch*. Probes would take too long to find the
/// healthy messages among them.
const BATCH: usize = 16;
/// A message is bad once its blame has reached `BLAME_MAX`. A failure adds `CLEAR_BLAME` if the evidence is clear, and
/// otherwise at most `UNCLEAR_BLAME`, if there has been a success since its last failure.
const BLAME_MAX: f64 = 1.0;
const CLEAR_BLAME: f64 = 0.5;
const UNCLEAR_BLAME: f64 = 0.125;
/// The evidence against a message is clear once this many other requests have succeeded since its
/// first request.
const WITNESSES: u64 = 4;
/// While many messages are failing, a message's blame grows at most once per this many latencies,
/// because the retries that succeed are the last to respond.
const CROWD_LATENCIES: u32 = 2;
/// A message that fails without evidence for any cause is deferred for this many times `outage_after`.
const GRACE_FACTOR: u32 = 3;
/// The maximum number of outages that may excuse one message's failures. There must be a limit,
/// because a few bad messages alone can look like one outage after another.
const OUTAGES_EXCUSED: u32 = 2;
/// The wait of a deferred message, which doubles with each of its failures.
const DEFERRAL_MIN: Duration = Duration::from_millis(250);
const DEFERRAL_MAX: Duration = Duration::from_secs(60);
/// *Futile* retries, which will probably fail again, get this share of the endpoint's time. They
/// get the larger share if no other message has needed the endpoint for `DEFERRAL_MAX`.
const FUTILE_SHARE: f64 = 1.0 / 6.0;
const FUTILE_SHARE_IDLE: f64 = 0.8;
/// The shortest time by which a futile retry is postponed. The longest time grows with the blame,
/// from `DEFERRAL_MAX` up to `POSTPONED_FACTOR` times that.
const POSTPONED_MIN: Duration = Duration::from_secs(1);
const POSTPONED_FACTOR: f64 = 60.0;
/// While healthy messages fail too, a retry is futile from this blame on.
const FUTILE_BLAME: f64 = 0.1;
/// Among the messages that fail while others succeed, one in this many is a sample whose first
/// retry is never postponed.
const SAMPLE_EVERY: u64 = 4;
/// The multiplier of Fibonacci hashing.
const SCATTER: u64 = 0x9e37_79b9_7f4a_7c15;
/// A 504 that arrives sooner than this is not treated as a proxy's timeout.
const GATEWAY_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// A failure is forgotten if no other follows it in this time, which is above the longest wait between two probes.
const MEMORY: Duration = Duration::from_secs(2 * 3_600);
/// The limits on tracked messages and tenants. Beyond them, the message with the lowest offset and
/// the tenant that has been quiet longest are forgotten.
const SUSPECTS_MAX: usize = 4_096;
const TENANTS_MAX: usize = 256;

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) struct Limits {
    pub concurrency: usize,
    pub timeout: Duration,
    /// How long failures must last to be an outage.
    pub outage_after: Duration,
    /// After this time, failures cost attempts whatever their cause.
    pub patience: Duration,
}

/// The meaning of a request's result for the endpoint.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Signal {
    Accepted,
    /// 429.
    Refused,
    /// 503, which rate limiters also send.
    Unavailable,
    /// 502, or a connection that ended too soon.
    Broken,
    /// 504, or no response in time.
    TimedOut,
    /// No connection was made, so the message is not at fault.
    Unreachable,
    /// Any other status. It counts against its message at once, unless there may be an outage.
    Declined,
    /// A reject code, 410, 413 or 422, or a message that could not be read. The cause is known, so it is no evidence.
    Final,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// The result stands: a success is acknowledged, and a failure costs an attempt.
    Settle,
    /// A failure costs an attempt, and its retry waits for at least this long.
    Postpone(Duration),
    Defer(Duration),
    Outage,
}

/// A request, and the state in which it started.
#[derive(Copy, Clone, Debug)]
pub(super) struct Ticket {
    offset: u64,
    tenant: Option<u64>,
    pub started: Instant,
    /// The requests in flight, including this one.
    concurrency: usize,
    accepted_before: u64,
    /// The number of requests that started before this one.
    number: u64,
}

#[derive(Copy, Clone, Debug)]
pub(super) struct Report {
    pub ticket: Ticket,
    pub signal: Signal,
    pub retry_after: Option<Duration>,
    /// The requests that are still in flight.
    pub others: usize,
    /// Whether the message has already used an attempt.
    pub is_retry: bool,
}

pub(super) struct Controller {
    limits: Limits,
    /// Makes the jitter differ from that of other subscriptions, which may share the endpoint.
    seed: u64,
    window: Window,
    endpoint: Party,
    tenants: BTreeMap<u64, Party>,
    /// The last `CROWD` different tenants that have failed.
    failed_tenants: VecDeque<u64>,
    /// The messages whose last request has failed, by offset.
    suspects: BTreeMap<u64, Suspect>,
    started: u64,
    accepted: u64,
    flakiness: Flakiness,
    /// The time until which futile retries have used up their share of the endpoint.
    futile_until: Instant,
    /// The number of retries that have failed although a later request had succeeded. It is reset
    /// when a retry succeeds.
    futile_retries: usize,
    /// The last time that a request started for a message that is not a suspect.
    unsuspected_at: Instant,
}

#[derive(Copy, Clone)]
struct Suspect {
    first: Ticket,
    /// `since` is the time of the message's first failure, even if that was excused, and
    /// `failed_at` is that of its last.
    since: Instant,
    failed_at: Instant,
    failures: u32,
    blame: f64,
    blamed_at: Instant,
    /// The controller's count of successes at the time of the message's last failure.
    accepted: u64,
    /// The time of the message's first failure since the last success of any message.
    failing_since: Instant,
    /// The number of outages that have excused the message's failures.
    outages: u32,
    /// Whether an outage, a 429 or a failed connection has ever explained one of the message's
    /// failures. If so, the evidence against it never counts as clear.
    was_excused: bool,
    /// The signal of its last failure, and whether that cost an attempt.
    signal: Signal,
    was_charged: bool,
}

impl Controller {
    pub fn new(limits: Limits, seed: u64, now: Instant) -> Self {
        Self {
            limits,
            seed,
            window: Window::new(limits.concurrency),
            endpoint: Party::new(now),
            tenants: BTreeMap::new(),
            failed_tenants: VecDeque::new(),
            suspects: BTreeMap::new(),
            started: 0,
            accepted: 0,
            flakiness: Flakiness::default(),
            futile_until: now,
            futile_retries: 0,
            unsuspected_at: now,
        }
    }

    /// Changes the limits other than the concurrency, and keeps what has been learned.
    pub fn set_limits(&mut self, limits: Limits) {
        self.limits = limits;
    }

    /// Notes the start of a request while `others` are in flight.
    pub fn start(
        &mut self,
        offset: u64,
        tenant: Option<u64>,
        others: usize,
        now: Instant,
    ) -> Ticket {
        let ticket = Ticket {
            offset,
            tenant,
            started: now,
            concurrency: others + 1,
            accepted_before: self.accepted,
            number: self.started,
        };
        self.started += 1;
        self.parties_mut(&ticket).for_each(|party| party.start(now));
        if !self.suspects.contains_key(&offset) {
            self.unsuspected_at = now;
        }
        ticket
    }

    /// Learns from the result of a request, and decides how to settle its message.
    pub fn finish(&mut self, mut report: Report, now: Instant) -> Decision {
        let ticket = report.ticket;
        let took = now - report.ticket.started;
        if report.signal == Signal::TimedOut
            && took < GATEWAY_TIMEOUT_MIN.min(self.limits.timeout / 2)
        {
            report.signal = Signal::Broken;
        }
        let known = self.suspects.remove(&ticket.offset);
        let known = known.filter(|suspect| now < suspect.failed_at + MEMORY);
        if report.signal == Signal::Accepted {
            self.learn_from_success(&ticket, known, now);
            return Decision::Settle;
        }
        if matches!(report.signal, Signal::Declined | Signal::Final) {
            let floor = self.window.natural_interval();
            self.parties_mut(&ticket)
                .for_each(|party| party.tentative.accepted(ticket.started, floor, now));
        }
        if report.signal == Signal::Final {
            return Decision::Settle;
        }
        let mut suspect = known.unwrap_or(Suspect {
            first: ticket,
            since: now,
            failed_at: now,
            failures: 0,
            blame: 0.0,
            blamed_at: now,
            accepted: 0,
            failing_since: now,
            outages: 0,
            was_excused: false,
            signal: report.signal,
            was_charged: false,
        });
        if suspect.failures == 0 {
            suspect.first = ticket;
        }
        if suspect.accepted != self.accepted {
            suspect.failing_since = now;
        }
        suspect.failed_at = now;
        suspect.failures = suspect.failures.saturating_add(1);
        if suspect.blame < BLAME_MAX {
            self.learn_from_failure(&report, &suspect, now);
        }
        let decision = self.judge(&report, &mut suspect, now);
        let decision = self.postpone(decision, &report, &suspect, now);
        suspect.accepted = self.accepted;
        suspect.signal = report.signal;
        suspect.was_charged = matches!(decision, Decision::Settle | Decision::Postpone(_));
        suspect.was_excused |= report.signal.is_blameless();
        if self.suspects.len() >= SUSPECTS_MAX {
            self.suspects.pop_first();
        }
        self.suspects.insert(ticket.offset, suspect);
        decision
    }

    /// Returns the number of requests that may run at once.
    pub fn concurrency(&self) -> usize {
        self.window.limit()
    }

    /// Returns when the next request may start, whatever its tenant.
    pub fn next_start(&self) -> Instant {
        self.endpoint.turn(0)
    }

    /// Returns the number of requests that the pace lets start from `now` until `end`.
    pub fn starts_until(&self, now: Instant, end: Instant) -> usize {
        self.endpoint.starts_until(now, end)
    }

    /// Returns when a tenant's request may start if `earlier` requests are ahead of it, or `None`
    /// if the tenant is not being slowed.
    pub fn tenant_turn(&self, tenant: u64, earlier: u32, now: Instant) -> Option<Instant> {
        Some(self.tenants.get(&tenant)?.turn(earlier)).filter(|turn| *turn > now)
    }

    /// Updates the controller after a success. `earlier` has the message's failures, if it had any.
    fn learn_from_success(&mut self, ticket: &Ticket, earlier: Option<Suspect>, now: Instant) {
        self.accepted += 1;
        self.flakiness.accepted();
        // An outage explains the failures before its end, so they are no evidence against their messages.
        let is_down = |party: &Party| party.is_down(&self.limits, now);
        let ends_outage = self.parties(ticket).any(is_down);
        if ends_outage {
            let is_everyones = is_down(&self.endpoint);
            self.suspects
                .values_mut()
                .filter(|it| is_everyones || it.first.tenant == ticket.tenant)
                .for_each(Suspect::excuse);
        }
        let took = now - ticket.started;
        if earlier.is_some_and(|it| it.signal == Signal::TimedOut) {
            self.window.recovered();
        }
        self.window.accepted(
            ticket,
            self.accepted - ticket.accepted_before,
            took,
            self.limits.timeout,
        );
        let limits = self.limits;
        let floor = self.window.natural_interval();
        self.parties_mut(ticket).for_each(|party| party.accepted(ticket, &limits, floor, now));
        let Some(earlier) = earlier else {
            return;
        };
        if earlier.failures > 0 && !ends_outage {
            self.flakiness.recovered(earlier.failures, now);
        }
        self.futile_retries = 0;
        let parties = self.parties_mut(ticket);
        if parties.fold(false, |was_real, party| party.recovered() | was_real) {
            self.suspects.values_mut().for_each(|it| it.outages = 0);
            self.futile_until = now;
        }
    }

    fn learn_from_failure(&mut self, report: &Report, suspect: &Suspect, now: Instant) {
        let situation = self.situation(now);
        let tenant = report.ticket.tenant;
        let tenant = tenant.filter(|_| report.signal != Signal::Unreachable);
        let mut is_news = true;
        if let Some(key) = tenant {
            let is_other = !self.failed_tenants.contains(&key);
            self.failed_tenants.retain(|other| *other != key);
            self.failed_tenants.push_front(key);
            self.failed_tenants.truncate(CROWD as usize);
            let party = self.track(key, now);
            is_news = party.recent == 0 || (is_other && !party.asked.is_starved(now));
            party.failed(report, suspect, situation);
        }
        if is_news {
            // A tenant's Retry-After speaks only for that tenant.
            let retry_after = report.retry_after.filter(|_| tenant.is_none());
            let report = Report { retry_after, ..*report };
            self.endpoint.failed(&report, suspect, situation);
        } else if report.signal != Signal::Refused {
            let pace = &mut self.endpoint.tentative;
            pace.tenant_failed(report.ticket.started, situation.floor, now);
        }
        if report.signal == Signal::TimedOut {
            let is_crowded = self.parties(&report.ticket).any(Party::is_crowded);
            let circumstances =
                Circumstances { timeout: self.limits.timeout, accepted: self.accepted, is_crowded };
            self.window.timed_out(&report.ticket, now - report.ticket.started, circumstances);
        }
    }

    fn judge(&self, report: &Report, suspect: &mut Suspect, now: Instant) -> Decision {
        let parties = || self.parties(&report.ticket);
        let down_since = || parties().filter_map(|party| party.down_since(now));
        let since = down_since().fold(suspect.first.started, Instant::min);
        if now >= since + self.limits.patience {
            return Decision::Settle;
        }
        let deferral = Decision::Defer(suspect.wait(self.seed));
        if report.signal == Signal::Refused {
            return deferral;
        }
        if parties().any(|party| party.is_down(&self.limits, now)) {
            return Decision::Outage;
        }
        // While an outage may be beginning, no message is blamed.
        if report.signal == Signal::Unreachable || down_since().next().is_some() {
            return deferral;
        }
        if report.signal == Signal::Declined {
            return Decision::Settle;
        }
        if suspect.failures > 1 && self.endpoint.has_overtaken(&suspect.first) {
            self.add_blame(&report.ticket, suspect, now);
        }
        if self.has_used_up_grace(report, suspect, now) {
            suspect.blame = BLAME_MAX;
        }
        // If a request timed out while it was the only one, the message is to blame: the endpoint
        // may have worked on it all that time, and no other request competed with it.
        let has_timed_out_alone = report.signal == Signal::TimedOut
            && report.ticket.concurrency + report.others == 1
            && report.ticket.accepted_before == self.accepted
            && parties().all(|party| party.recent.count_ones() <= 1)
            && !self.flakiness.is_flaky(now);
        if suspect.blame >= BLAME_MAX || has_timed_out_alone { Decision::Settle } else { deferral }
    }

    /// Adds blame to a message that has failed again although a request that started later has
    /// succeeded.
    fn add_blame(&self, ticket: &Ticket, suspect: &mut Suspect, now: Instant) {
        let is_early = self.suspects.len() >= CROWD as usize
            && now < suspect.blamed_at + self.endpoint.latency * CROWD_LATENCIES;
        if is_early || suspect.blame >= BLAME_MAX {
            return;
        }
        let is_clear = self.accepted - suspect.first.accepted_before >= WITNESSES
            && !suspect.was_excused
            && !self.parties(ticket).any(Party::is_slowed);
        let most = if is_clear { CLEAR_BLAME } else { UNCLEAR_BLAME };
        suspect.blame = match self.flakiness.blame(suspect.since) {
            None if is_clear => suspect.blame + most,
            _ if self.accepted == suspect.accepted => return,
            None => suspect.blame + most,
            // Chance also explains its failures from before the endpoint was known to be flaky.
            Some(each) => (suspect.blame + each.min(most)).min(each * f64::from(suspect.failures)),
        };
        suspect.blamed_at = now;
    }

    /// Delays a retry that will probably fail again, so that slow bad messages cannot fill the window.
    fn postpone(
        &mut self,
        decision: Decision,
        report: &Report,
        suspect: &Suspect,
        now: Instant,
    ) -> Decision {
        if report.signal.is_blameless() || report.signal == Signal::Declined {
            return decision;
        }
        if suspect.failures > 1 && self.endpoint.has_overtaken(&suspect.first) {
            self.futile_retries = self.futile_retries.saturating_add(1);
        }
        if self.flakiness.is_flaky(now) && suspect.blame < FUTILE_BLAME {
            return decision;
        }
        // If all retries waited behind those of a bad batch, none could show that healthy messages fail too.
        if suspect.is_sample() && self.endpoint.has_overtaken(&suspect.first) {
            return decision;
        }
        // A message that may be healthy must not wait for long. A false alarm suggests that it is one of a bad batch.
        let blame = match self.has_false_alarm(&report.ticket, now) {
            _ if self.futile_retries >= BATCH => BLAME_MAX,
            true => suspect.blame.max(CLEAR_BLAME),
            false => suspect.blame,
        };
        let mut longest = DEFERRAL_MAX.mul_f64(POSTPONED_FACTOR.powf(blame.min(BLAME_MAX)));
        let gap = self.futile_gap(&report.ticket, now);
        // A quick failure need not wait behind slow ones. Near the limit, there may be more suspects than are remembered.
        let failing = self.suspects.len() + 1;
        if failing < SUSPECTS_MAX / 2 {
            longest = longest.min(gap * failing as u32);
        }
        let wait = self.futile_until.saturating_duration_since(now);
        if wait < longest && decision != Decision::Outage {
            self.futile_until = now + wait + gap;
        }
        match (decision, wait.min(longest)) {
            (_, wait) if wait < POSTPONED_MIN => decision,
            (Decision::Settle, wait) => Decision::Postpone(wait),
            (Decision::Defer(least), wait) => Decision::Defer(wait.max(least)),
            _ => decision,
        }
    }

    /// Returns the interval at which requests like this one would use exactly the share of the
    /// endpoint that futile retries get.
    fn futile_gap(&self, ticket: &Ticket, now: Instant) -> Duration {
        let took = (now - ticket.started) / self.window.limit() as u32;
        let share =
            if now > self.unsuspected_at + DEFERRAL_MAX { FUTILE_SHARE_IDLE } else { FUTILE_SHARE };
        took.max(self.endpoint.asked.interval()).div_f64(share)
    }

    /// Returns whether a message has failed for longer than the grace period without evidence
    /// either way. There has been no success that would put the blame on it, and too few other
    /// messages are failing to suggest an outage.
    fn has_used_up_grace(&self, report: &Report, suspect: &Suspect, now: Instant) -> bool {
        let mut grace = self.limits.outage_after * GRACE_FACTOR;
        let is_slowed = self.parties(&report.ticket).any(Party::is_slowed);
        if report.signal == Signal::Unavailable && is_slowed {
            // A limiter may let nothing through for the rest of its period.
            grace += DEFERRAL_MAX;
        }
        // A message that has not failed again for so long has left the subscription.
        let is_failing = |other: &&Suspect| {
            !other.was_charged
                && other.outages < OUTAGES_EXCUSED
                && now < other.failed_at + DEFERRAL_MAX * 2 + self.limits.timeout
        };
        let mut others = self.suspects.values().filter(is_failing);
        let by_chance = self.flakiness.blame(suspect.since);
        now >= suspect.failing_since + grace
            && by_chance.is_none_or(|blame| blame * f64::from(suspect.failures) >= BLAME_MAX)
            && others.nth(OUTAGE_MESSAGES as usize - 2).is_none()
    }

    fn has_false_alarm(&self, ticket: &Ticket, now: Instant) -> bool {
        self.parties(ticket).any(|it| it.false_alarms(now) > 0)
    }

    fn situation(&self, now: Instant) -> Situation {
        let is_flaky = self.flakiness.is_flaky(now);
        let is_deferred = |it: &&Suspect| !it.was_charged && now < it.failed_at + MEMORY;
        let mut deferred = self.suspects.values().rev().filter(is_deferred);
        Situation {
            counts_retries: !is_flaky && deferred.nth(BATCH - 1).is_none(),
            floor: self.window.natural_interval(),
            is_flaky,
            now,
        }
    }

    fn track(&mut self, tenant: u64, now: Instant) -> &mut Party {
        if self.tenants.len() >= TENANTS_MAX && !self.tenants.contains_key(&tenant) {
            let quietest = self.tenants.iter().min_by_key(|(_, party)| party.heard_at);
            let quietest = quietest.map(|(key, _)| *key);
            self.tenants.retain(|key, _| Some(*key) != quietest);
        }
        self.tenants.entry(tenant).or_insert_with(|| Party::new(now))
    }

    fn parties(&self, ticket: &Ticket) -> impl Iterator<Item = &Party> {
        let tenant = ticket.tenant.and_then(|key| self.tenants.get(&key));
        std::iter::once(&self.endpoint).chain(tenant)
    }

    fn parties_mut(&mut self, ticket: &Ticket) -> impl Iterator<Item = &mut Party> {
        let tenant = ticket.tenant.and_then(|key| self.tenants.get_mut(&key));
        std::iter::once(&mut self.endpoint).chain(tenant)
    }
}

impl Signal {
    /// Returns whether this is a failure that says nothing about its message.
    fn is_blameless(self) -> bool {
        matches!(self, Self::Refused | Self::Unreachable)
    }
}

impl Suspect {
    /// Forgets the message's failures at the end of an outage, unless `OUTAGES_EXCUSED` outages
    /// have already ended without its success.
    fn excuse(&mut self) {
        if self.failures > 0 && self.outages < OUTAGES_EXCUSED {
            self.failures = 0;
            self.blame = 0.0;
            self.outages += 1;
            self.was_excused = true;
        }
    }

    fn is_sample(&self) -> bool {
        let draw = self.first.offset.wrapping_mul(SCATTER) >> 40;
        self.failures == 1 && draw.is_multiple_of(SAMPLE_EVERY)
    }

    /// Returns the wait of a deferral. Jitter keeps it from meeting the same phase of a limiter's period each time.
    fn wait(&self, seed: u64) -> Duration {
        let seed =
            (self.first.offset ^ seed << 24 ^ u64::from(self.failures) << 48).wrapping_mul(SCATTER);
        let jitter = (seed >> 56) as f64 / 512.0;
        let doubled = DEFERRAL_MIN * (1 << (self.failures - 1).min(16));
        DEFERRAL_MAX.min(doubled).mul_f64(1.0 - jitter)
    }
}
