//! A task's circuit breaker at level 4, which tries to tell an outage from a few bad jobs. Later levels leave it closed.
//!
//! One failure looks the same in both cases, so only a success decides. A job is *convicted* when it fails again after
//! another job, which started after its first failure, has succeeded. Until then it is *excused*, which
//! means that its failures cost no attempt.
//!
//! ```text
//!            one job fails twice                 five jobs have failed
//!   closed ──────────────────────▶ assumed ─────────────────────────▶ holding
//!      ▲                     failed jobs are probes           untried jobs are probes too
//!      └────────────────────────── any success ───────────────────────────┘
//! ```
//!
//! A job that failed in a long outage and then succeeds shows that the outage was real. The failures of that time are then
//! forgiven, so that a dependency that keeps going down convicts no job.
//!
//! Any other job that succeeds after a failure shows that the dependency is *flaky*: one of its servers is dead, or it
//! refuses some requests. For a while, a conviction then needs several times as many failures as such jobs have had.
//!
//! Until an outage is shown to be real, it counts as a *false alarm*. Each doubles the number of jobs that must fail before
//! the next one holds, so that a batch of bad jobs or a dead server does not keep stopping the task.
//!
//! After a false alarm, or at a flaky dependency, a failed probe proves little, so a young outage gets more of them.
//!
//! A *crowd* of failed jobs may be bad ones with a few unlucky ones among them, which probes would take hours to find. Its
//! retries therefore begin no outage for a long time, but are spaced out instead, and stay free while nothing succeeds.

mod waits;

use millpond_protocol::Timestamp;
use serde::{Deserialize, Serialize};

use self::waits::jitter_ms;
use super::{BreakerRules, JobKind};
use crate::state::subscription::flow::{Allowance, Bucket, PROBE_MS_MAX, RAMP_START};
use crate::table::Row;
use crate::table::codec::{Decoder, Encoder};

// Replaying a log depends on these values.
/// The number of different jobs that must fail, with no success between them, before untried jobs are held.
const FAILING_TO_HOLD: u32 = 5;
const FALSE_ALARMS_MAX: u32 = 7;
/// While the dependency is flaky, a conviction needs this many strikes for each that a job has survived, and for one more.
const STRIKES_PER_SURVIVED: u32 = 4;
/// The first few jobs that survive say little about how unlucky one can be.
const FLAKY_STRIKES_MIN: u32 = 16;
const SURVIVED_MAX: u32 = 15;
/// How long flakiness and false alarms are remembered.
const MEMORY_MS: u64 = 600_000;
/// A crowd's retries begin no outage until nothing has succeeded for this long.
const CROWD_PATIENCE_MS: u64 = 3_600_000;
/// The limit on leases once this many jobs of a crowd have failed in a row, if their retries may be overloading the dependency.
const CROWD_RAMP: u32 = 8;
/// While `FAILING_TO_HOLD` jobs have failed, a convicted one dies only with this many strikes.
const STRIKES_TO_DIE: u32 = 4;
/// Its free retries until then are spread over this time, so that they do not meet the same phase of a limiter.
const REPRIEVE_SPREAD_MS: u64 = 8_000;
/// The wait before the last attempt of a convicted job in a crowd, in which the others can show that chance fails jobs too.
const LAST_CHANCE_WAIT_MS: u64 = 10_000;
/// From this many on, the jobs that have failed are a crowd.
const CROWD: u64 = 16;
/// The jobs of a crowd that are probably bad are spaced so that this many run at once.
const SLOW_RUNNING: u64 = 2;
/// The number of untried jobs that probe without a wait, which lets good jobs pass a cluster of bad ones.
const UNTRIED_BURST: u64 = 8;
/// The number of untried probes that may run at once. They may hang, and fill workers' slots.
const UNTRIED_RUNNING_MAX: usize = 2;
/// The shortest wait after a failure that cost no attempt, which gives other jobs the time to succeed.
const EXCUSED_WAIT_MS: u64 = 1_000;
/// The limit on leases after an outage ends once it has grown to this.
const RAMP_END: u32 = 128;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Breaker {
    streak: Option<Streak>,
    outage: Option<TaskOutage>,
    /// The latest start of an attempt that has succeeded.
    success_started_at: Timestamp,
    /// The latest lease of an untried job. It stands in for the start of an attempt that the log does not show.
    untried_leased_at: Timestamp,
    /// The first failure and the end of the last outage.
    last_outage: (Timestamp, Timestamp),
    /// No failure up to this time leads to a conviction.
    forgiven_to: Timestamp,
    ramp: Option<u32>,
    /// The most failures that a job has had before its success, outside a long outage.
    survived: Recent,
    false_alarms: Recent,
    /// The recent time between two successes, and the start and the successes of its next measurement.
    success_gap_us: u64,
    measuring: (Timestamp, u32),
}

/// A number that returns to 0 if it is not set again.
#[derive(Copy, Clone, Debug, Default, Serialize, Deserialize)]
struct Recent {
    number: u32,
    until: Timestamp,
}

/// The different jobs that have failed since the last success.
#[derive(Copy, Clone, Debug, Serialize, Deserialize)]
struct Streak {
    since: Timestamp,
    /// Those whose failure may mean an outage.
    suspicious: u32,
    all: u32,
}

#[derive(Copy, Clone, Debug, Serialize, Deserialize)]
pub struct TaskOutage {
    pub since: Timestamp,
    pub is_holding: bool,
    /// The earliest time at which a job that has failed before is tried again, and the wait after that.
    probe_at: Timestamp,
    wait_ms: u64,
    /// The offset of such a job, while it runs.
    probe: Option<u64>,
    /// The offsets of the untried probes that run, their bucket, and their number so far.
    untried: [Option<u64>; UNTRIED_RUNNING_MAX],
    untried_full_at_ns: u64,
    untried_probes: u64,
}

/// A job's failures that the breaker has counted.
#[derive(Copy, Clone, Debug)]
pub struct Mark {
    /// The last of them.
    at: Timestamp,
    /// The first of those that are excused and not forgiven.
    since: Timestamp,
    standing: Standing,
    /// The failures since then that were evidence against the job.
    strikes: u32,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Standing {
    /// None of its failures may have meant an outage.
    Ordinary = 0,
    Excused = 1,
    Convicted = 2,
}

/// The kind of a failed attempt, as evidence of an outage.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum FailureClass {
    /// A nack with a breaker code.
    Suspicious(FailedAttempt),
    /// Any other under `breaker_after`, which has this value. `in_queue` different jobs of any task have failed before it.
    Counted {
        after: u32,
        in_queue: u32,
    },
    Ignored,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct FailedAttempt {
    pub started_at: Timestamp,
    pub is_last: bool,
    /// The number of the task's other jobs that wait for a retry.
    pub retrying: u64,
    /// The number of its unfinished jobs that have a mark, whether they wait or not.
    pub failing: u64,
    /// When a job of the task last succeeded.
    pub last_success_at: Option<Timestamp>,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Charge {
    Free { wait_ms: u64 },
    Attempt,
}

impl FailedAttempt {
    /// Returns the wait at which `running` of this many such attempts run at once.
    fn spacing_ms(self, jobs: u64, running: u64, now: Timestamp) -> u64 {
        now.ms_since(self.started_at).saturating_mul(jobs) / running
    }

    fn is_slow(self, rules: BreakerRules, now: Timestamp) -> bool {
        now.ms_since(self.started_at) >= rules.probe_ms
    }
}

impl Recent {
    fn get(self, now: Timestamp) -> u32 {
        if now < self.until { self.number } else { 0 }
    }

    fn set(&mut self, number: u32, now: Timestamp) {
        self.number = number;
        self.until = now.plus_ms(MEMORY_MS);
    }
}

impl Breaker {
    /// Judges a failed attempt of a job that has `mark`, and updates that.
    pub fn fail(
        &mut self,
        offset: u64,
        mark: &mut Option<Mark>,
        class: FailureClass,
        rules: BreakerRules,
        now: Timestamp,
    ) -> Charge {
        // An outage does not repair a flaky dependency, however long it lasts.
        if self.have_several_failed()
            && self.streak_ms(now) > PROBE_MS_MAX
            && self.survived.get(now) > 0
        {
            self.survived.set(self.survived.number, now);
        }
        let strikes_to_convict = self.strikes_to_convict(now);
        // The dependency may have turned out to be flaky since the conviction.
        if let Some(mark) = mark
            && mark.standing == Standing::Convicted
            && mark.strikes < strikes_to_convict
        {
            mark.standing = Standing::Excused;
        }
        let before = *mark;
        let pending = before.filter(|it| self.is_pending(*it));
        let kept = pending.or(before.filter(|it| it.standing == Standing::Convicted));
        let mut strikes = kept.map_or(0, |it| it.strikes);
        let was_holding = self.outage.is_some_and(|it| it.is_holding);
        let standing = before.map_or(Standing::Ordinary, |it| it.standing);
        let is_new = self.is_new_to_streak(before);
        self.fail_probe(offset, class, rules, now);
        let (standing, is_free) = match class {
            FailureClass::Ignored => return self.charge(was_holding, rules, now),
            FailureClass::Counted { after, in_queue } => {
                let streak = self.count(is_new.into(), 0, now);
                if streak.all.max(in_queue.saturating_add(is_new.into())) >= after {
                    self.open(streak.since, rules, now).is_holding = true;
                }
                (standing, was_holding)
            }
            // A bad job must not keep opening the breaker.
            FailureClass::Suspicious(attempt) if standing == Standing::Convicted => {
                // Its failures during an outage are no evidence against it.
                let is_strike = self.outage.is_none() && !self.may_crowd_be_down(attempt);
                let strikes = strikes.saturating_add(is_strike.into());
                mark.iter_mut().for_each(|it| it.strikes = strikes);
                return self.fail_convicted(offset, strikes, attempt, rules, now);
            }
            FailureClass::Suspicious(attempt) => {
                let is_first = is_new || standing == Standing::Ordinary;
                let is_expected = standing == Standing::Excused
                    && attempt.failing >= CROWD
                    && self.streak_ms(now) < CROWD_PATIENCE_MS.min(rules.max_ms);
                let streak = self.count(is_new.into(), (is_first && !is_expected).into(), now);
                let to_hold = FAILING_TO_HOLD << self.false_alarms.get(now);
                if is_expected {
                    if streak.all >= CROWD_RAMP && self.may_be_overloaded(attempt, rules, now) {
                        self.ramp = Some(CROWD_RAMP);
                    }
                } else if streak.suspicious >= to_hold {
                    self.open(streak.since, rules, now).is_holding = true;
                } else if !is_first {
                    self.open(streak.since, rules, now);
                }
                // The crowd may be in an outage, which one strike must not turn into convictions.
                let may_be_down = is_expected && streak.all >= to_hold && strikes_to_convict == 1;
                // A conviction cannot need more strikes, so a limiter that refuses most of a crowd must give fewer.
                let may_be_refused = self.survived.get(now) == SURVIVED_MAX
                    && self.may_crowd_be_down(attempt)
                    && pending.is_none_or(|it| now.ms_since(it.since) < rules.max_ms);
                let is_strike = is_first
                    && !may_be_down
                    && !may_be_refused
                    && before.is_some_and(|it| self.is_strike(it, attempt.started_at));
                strikes = strikes.saturating_add(is_strike.into());
                if is_strike && strikes >= strikes_to_convict {
                    // This may also be the first failure of a new outage, so one more must follow before the job dies.
                    (Standing::Convicted, attempt.is_last)
                } else {
                    (Standing::Excused, true)
                }
            }
        };
        let since = pending.map_or(now, |it| it.since);
        *mark = Some(Mark { at: now, since, standing, strikes });
        match (self.charge(is_free, rules, now), class) {
            (Charge::Free { .. }, FailureClass::Suspicious(attempt))
                if standing == Standing::Excused =>
            {
                Charge::Free { wait_ms: self.excused_wait_ms(offset, since, attempt, rules, now) }
            }
            (Charge::Free { .. }, FailureClass::Suspicious(attempt))
                if attempt.retrying >= CROWD =>
            {
                Charge::Free { wait_ms: LAST_CHANCE_WAIT_MS }
            }
            (charge, _) => charge,
        }
    }

    /// Notes the success of a job that has `mark`, in an attempt that began at `started_at`, if that is known.
    pub fn succeed(
        &mut self,
        mark: Option<Mark>,
        started_at: Option<Timestamp>,
        rules: BreakerRules,
        now: Timestamp,
    ) {
        let started_at = started_at.unwrap_or(self.untried_leased_at);
        self.success_started_at = self.success_started_at.max(started_at);
        self.ramp = self.ramp.map(|it| it + 1).filter(|it| *it < RAMP_END);
        self.streak = None;
        self.measure_success(now);
        if let Some(outage) = self.outage.take() {
            self.last_outage = (outage.since, now);
            // A cluster of bad jobs is passed sooner, and must not slow the others down.
            let is_real = outage.is_holding && now.ms_since(outage.since) >= rules.probe_ms;
            let start = RAMP_START << (2 * self.false_alarms.get(now));
            self.ramp = Some(start).filter(|start| is_real && *start < RAMP_END);
            if outage.is_holding {
                let count = FALSE_ALARMS_MAX.min(self.false_alarms.get(now) + 1);
                self.false_alarms.set(count, now);
            }
        }
        let Some(mark) = mark.filter(|it| it.standing != Standing::Ordinary) else {
            return;
        };
        let (since, end) = self.last_outage;
        if (since..end).contains(&mark.at) && end.ms_since(since) >= rules.probe_ms {
            if mark.standing == Standing::Excused {
                self.forgiven_to = end;
                self.false_alarms = Recent::default();
            }
        } else if mark.at >= self.forgiven_to {
            let survived = self.survived.get(now).max(mark.strikes.saturating_add(1));
            self.survived.set(survived.min(SURVIVED_MAX), now);
        }
    }

    /// Closes the breaker without a success, which proves nothing about any job.
    pub fn close(&mut self) {
        self.streak = None;
        self.outage = None;
        self.ramp = None;
    }

    /// Closes the breaker, and forgets how the dependency has behaved.
    pub fn reset(&mut self) {
        self.close();
        (self.survived, self.false_alarms) = Default::default();
    }

    /// Notes a lease, which is a probe during an outage.
    pub fn note_lease(&mut self, offset: u64, kind: JobKind, rules: BreakerRules, now: Timestamp) {
        if kind == JobKind::Untried {
            self.untried_leased_at = now;
        }
        let search_ms = self.search_wait_ms(rules, now);
        match (&mut self.outage, kind) {
            (Some(outage), JobKind::Tried) => {
                outage.probe = Some(offset);
                outage.probe_at = now.plus_ms(outage.wait_ms);
            }
            (Some(outage), JobKind::Untried) if outage.is_holding => {
                // A shorter wait uses only part of a token, so it also lengthens the burst.
                let bucket = Bucket::every(search_ms, UNTRIED_BURST);
                outage.untried_full_at_ns = bucket.take(outage.untried_full_at_ns, 1, now);
                outage.untried_probes += 1;
                if let Some(free) = outage.untried.iter_mut().find(|it| it.is_none()) {
                    *free = Some(offset);
                }
            }
            _ => {}
        }
    }

    pub(super) fn end_probe(&mut self, has_ended: impl Fn(u64) -> bool) {
        if let Some(outage) = &mut self.outage {
            for probe in outage.untried.iter_mut().chain([&mut outage.probe]) {
                probe.take_if(|offset| has_ended(*offset));
            }
        }
    }

    pub fn outage(&self) -> Option<&TaskOutage> {
        self.outage.as_ref()
    }

    /// Returns the limit on leases after an outage, which each success raises by one.
    pub fn ramp(&self) -> Option<u32> {
        self.ramp
    }

    /// Returns whether a job with this mark has not failed since the last success.
    pub fn is_new_to_streak(&self, mark: Option<Mark>) -> bool {
        mark.zip(self.streak).is_none_or(|(mark, streak)| mark.at < streak.since)
    }

    /// Returns `None` if jobs of this kind are not held, and otherwise whether one may go as a probe.
    pub fn probe_allowance(
        &self,
        kind: JobKind,
        rules: BreakerRules,
        now: Timestamp,
    ) -> Option<Allowance> {
        let outage = self.outage?;
        let (has_room, due) = match kind {
            JobKind::Tried => (outage.probe.is_none(), outage.probe_at),
            JobKind::Untried if outage.is_holding => (
                outage.untried.contains(&None),
                Bucket::every(rules.probe_ms, UNTRIED_BURST)
                    .first_token_at(outage.untried_full_at_ns),
            ),
            JobKind::Untried => return None,
        };
        Some(Allowance {
            count: u64::from(has_room && due <= now),
            more_at: Some(due).filter(|due| has_room && *due > now),
        })
    }

    /// Sets the time of the next probe, if this job was one that had failed before.
    fn fail_probe(
        &mut self,
        offset: u64,
        class: FailureClass,
        rules: BreakerRules,
        now: Timestamp,
    ) {
        let search_ms = self.search_wait_ms(rules, now);
        let lacks_untried = self.lacks_untried(rules, now);
        let Some(outage) = self.outage.as_mut().filter(|it| it.probe == Some(offset)) else {
            return;
        };
        // Later probes cost attempts.
        let may_search = lacks_untried && now.ms_since(outage.since) < rules.max_ms;
        outage.probe_at = now.plus_ms(match class {
            // The job has a fault of its own, so the dependency has not been tested.
            FailureClass::Ignored => rules.probe_ms,
            // Most of a crowd may be bad, so it takes over the search from the untried jobs.
            FailureClass::Suspicious(it) if it.failing >= CROWD && may_search => search_ms,
            _ => {
                outage.wait_ms = outage.wait_ms.max((outage.wait_ms * 2).min(PROBE_MS_MAX));
                outage.wait_ms
            }
        });
    }

    /// Judges a convicted job's failure with a breaker code, which `strikes` includes.
    fn fail_convicted(
        &mut self,
        offset: u64,
        strikes: u32,
        attempt: FailedAttempt,
        rules: BreakerRules,
        now: Timestamp,
    ) -> Charge {
        // After a false alarm, this many failures hold no other job. They must still save this one.
        if let Some(streak) = self.streak.filter(|it| it.suspicious >= FAILING_TO_HOLD) {
            self.open(streak.since, rules, now);
        }
        if self.outage.is_some() {
            return self.charge(true, rules, now);
        }
        let may_be_down = self.may_crowd_be_down(attempt);
        let may_be_unlucky = attempt.is_last
            && strikes < STRIKES_TO_DIE
            && attempt.failing >= u64::from(FAILING_TO_HOLD);
        let wait_ms = match self.streak_ms(now) {
            down_ms if down_ms >= rules.max_ms => return Charge::Attempt,
            down_ms if may_be_down => down_ms,
            _ if may_be_unlucky => jitter_ms(offset, REPRIEVE_SPREAD_MS, now),
            _ => return Charge::Attempt,
        };
        let wait_ms = wait_ms.max(attempt.spacing_ms(attempt.failing, SLOW_RUNNING, now));
        Charge::Free { wait_ms: wait_ms.clamp(EXCUSED_WAIT_MS, MEMORY_MS) }
    }

    fn count(&mut self, all: u32, suspicious: u32, now: Timestamp) -> Streak {
        let streak = self.streak.get_or_insert(Streak { since: now, suspicious: 0, all: 0 });
        streak.all = streak.all.saturating_add(all);
        streak.suspicious = streak.suspicious.saturating_add(suspicious);
        *streak
    }

    fn open(&mut self, since: Timestamp, rules: BreakerRules, now: Timestamp) -> &mut TaskOutage {
        self.ramp = None;
        self.outage.get_or_insert(TaskOutage {
            since,
            is_holding: false,
            probe_at: now.plus_ms(rules.probe_ms),
            wait_ms: rules.probe_ms,
            probe: None,
            untried: [None; UNTRIED_RUNNING_MAX],
            untried_full_at_ns: 0,
            untried_probes: 0,
        })
    }

    /// Returns whether no untried job has started for so long that none can be waiting, even for its turn as a probe.
    fn lacks_untried(&self, rules: BreakerRules, now: Timestamp) -> bool {
        now.ms_since(self.untried_leased_at) > 2 * rules.probe_ms
    }

    /// Returns whether a queue at the dependency may explain a failure. Unlike a server that hangs, it slows successes too.
    fn may_be_overloaded(
        &self,
        attempt: FailedAttempt,
        rules: BreakerRules,
        now: Timestamp,
    ) -> bool {
        let half_ms = now.ms_since(attempt.started_at) / 2;
        let was_slow = |at: Timestamp| at.ms_since(self.success_started_at) >= half_ms;
        self.outage.is_none()
            && attempt.is_slow(rules, now)
            && attempt.last_success_at.is_none_or(was_slow)
    }

    fn may_crowd_be_down(&self, attempt: FailedAttempt) -> bool {
        attempt.failing >= CROWD && self.have_several_failed()
    }

    fn have_several_failed(&self) -> bool {
        self.streak.is_some_and(|it| it.all >= FAILING_TO_HOLD)
    }

    /// Returns the time since the first failure that no success has followed, or 0.
    fn streak_ms(&self, now: Timestamp) -> u64 {
        self.streak.map_or(0, |it| now.ms_since(it.since))
    }

    fn strikes_to_convict(&self, now: Timestamp) -> u32 {
        match self.survived.get(now) {
            0 => 1,
            survived => FLAKY_STRIKES_MIN.max(STRIKES_PER_SURVIVED * (survived + 1)),
        }
    }

    /// Returns whether the failure of an attempt that began at `started_at` is evidence against a job with this mark.
    fn is_strike(&self, mark: Mark, started_at: Timestamp) -> bool {
        self.outage.is_none()
            && self.is_pending(mark)
            && mark.since < self.success_started_at
            && started_at > self.last_outage.1
    }

    /// Returns whether a mark's failures may yet lead to a conviction.
    fn is_pending(&self, mark: Mark) -> bool {
        mark.standing == Standing::Excused && mark.since >= self.forgiven_to
    }

    /// Nothing is free once an outage has lasted for `breaker_max`.
    fn charge(&self, is_free: bool, rules: BreakerRules, now: Timestamp) -> Charge {
        let is_overlong = |outage: TaskOutage| now >= outage.since.plus_ms(rules.max_ms);
        if is_free && !self.outage.is_some_and(is_overlong) {
            Charge::Free { wait_ms: EXCUSED_WAIT_MS }
        } else {
            Charge::Attempt
        }
    }
}

impl Row for Mark {
    fn encode(&self, out: &mut Vec<u8>) {
        out.fixed(self.at.0);
        out.number(self.at.0.saturating_sub(self.since.0));
        out.number(self.standing as u64);
        out.number(u64::from(self.strikes));
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        let at = Timestamp(input.fixed()?);
        let since = Timestamp(at.0.checked_sub(input.number()?)?);
        let all = [Standing::Ordinary, Standing::Excused, Standing::Convicted];
        let standing = *all.get(input.number::<usize>()?)?;
        Some(Self { at, since, standing, strikes: input.number()? })
    }
}

#[cfg(test)]
mod tests;
