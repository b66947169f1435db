//! The durable state of a subscription's rate limit and circuit breaker, and the number of deliveries that they allow.
//!
//! Only `apply` changes this state (`apply/consume/flow.rs`), so a restart, a failover or a seek grants no new burst and closes
//! no breaker. Snapshots store it as it is.

mod delivery_order;
mod keys;

use std::collections::BTreeSet;

use millpond_protocol::Timestamp;
use millpond_protocol::control::LeaseName;
use millpond_protocol::push::{PUSH_BREAKER_CODES, PUSH_CONCURRENCY_DEFAULT};
use millpond_protocol::rules::{MAX_RETRYING_DEFAULT, SubscriptionRules, TaskRules};
use serde::{Deserialize, Serialize};

pub use self::delivery_order::DeliveryOrder;
#[cfg(test)]
pub use self::keys::KEY_OUTAGES_MAX;
pub use self::keys::KeyBreakers;
use super::Subscription;
use super::lanes::Layout;
use crate::level::Level;
use crate::limits::PUSH_CONSUMER;
use crate::record::{Excuse, FailureKind};
use crate::state::session::Session;

// Records depend on these values.
pub const PROBE_MS_DEFAULT: u64 = 5_000;
/// Doubling does not lengthen the wait between probes beyond this.
pub const PROBE_MS_MAX: u64 = 60_000;
pub const BREAKER_MS_DEFAULT: u64 = 6 * 3_600_000;
/// The number of acknowledged probes in a row that close the breaker.
pub const PROBES_TO_CLOSE: u32 = 3;
/// The limit on leases just after the breaker has closed.
pub const RAMP_START: u32 = 4;
/// The same for the pusher's breaker, which a batch of bad messages may have opened. Those never raise the limit.
pub const PUSH_RAMP_START: u32 = PUSH_CONCURRENCY_DEFAULT;
/// The pusher's breaker waits for one part in this many of the outage's age.
const PUSH_WAIT_PARTS: u64 = 64;
const HASTENED_PARTS: u64 = 8;
/// The number of messages that are remembered as having opened the breaker.
pub const OPENERS_MAX: usize = 1_000;
/// The status that pauses a push subscription, or stops one of its keys.
pub const GONE_CODE: u32 = 410;
const DAY_NS: u64 = 86_400_000_000_000;
/// A burst is cut to what its rate issues in 400 years, so that the time at which its bucket is full fits 64 bits.
const FILL_NS_MAX: u64 = 400 * 365 * DAY_NS;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flow {
    /// When the rate limit's bucket will be full again, in nanoseconds of broker time.
    pub full_at_ns: u64,
    /// The messages that have failed since the last ack. Fewer than `breaker_after`.
    pub failing: BTreeSet<u64>,
    /// The offset after the message that was acknowledged last. `order` replaces it from level 2 on.
    pub acked_end: u64,
    /// Unacknowledged messages whose breaker code has opened the breaker.
    pub openers: BTreeSet<u64>,
    /// Set while the breaker is open or half-open.
    pub outage: Option<Outage>,
    /// The limit on leases after an outage, until it has grown to `max_in_flight`.
    pub ramp: Option<u32>,
    #[serde(skip)]
    pub order: DeliveryOrder,
    #[serde(skip)]
    pub keys: KeyBreakers,
    /// From level 2 on, the failure that last opened the breaker. From level 3 on, it may be the 410 behind a pause.
    #[serde(skip)]
    pub opened_by: Option<OpeningFailure>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpeningFailure {
    pub at: Timestamp,
    pub duration_ms: u64,
    pub consumer: String,
    pub kind: FailureKind,
    pub code: u32,
    pub error: String,
}

impl Flow {
    /// Returns the 410 to which a push has led since the last resume.
    pub fn gone(&self) -> Option<&OpeningFailure> {
        let is_gone = |failure: &&OpeningFailure| {
            failure.code == GONE_CODE && failure.consumer == PUSH_CONSUMER
        };
        self.opened_by.as_ref().filter(is_gone)
    }

    /// Returns the snapshot chunk. The fields of level 2 follow the others, unless they are empty.
    pub fn encode(&self) -> Vec<u8> {
        let is_first_level =
            self.order == DeliveryOrder::default() && self.keys == KeyBreakers::default();
        let bytes = match &self.opened_by {
            None if is_first_level => postcard::to_vec(self),
            None => postcard::to_vec(&(self, &self.order, &self.keys)),
            Some(failure) => postcard::to_vec(&(self, &self.order, &self.keys, failure)),
        };
        bytes.expect("encoding into memory cannot fail")
    }

    /// Decodes a snapshot chunk. Returns `None` if it is invalid.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (mut flow, mut rest): (Self, _) = postcard::take_from_bytes(bytes).ok()?;
        if !rest.is_empty() {
            ((flow.order, flow.keys), rest) = postcard::take_from_bytes(rest).ok()?;
        }
        if !rest.is_empty() {
            flow.opened_by = Some(postcard::from_bytes(rest).ok()?);
        }
        Some(flow)
    }
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outage {
    pub since: Timestamp,
    /// The earliest time of the next probe, and the wait after a probe that fails.
    pub probe_at: Timestamp,
    pub wait_ms: u64,
    /// The last probe. Its lease may have ended.
    pub probe: Option<LeaseName>,
    /// The number of acknowledged probes since the last failed one.
    pub successes: u32,
}

/// How the wait between probes grows.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum WaitGrowth {
    Doubling,
    /// A probe may have failed as a bad message, so a few of them must not stop the search for a good one.
    WithAge,
}

impl Outage {
    pub fn begin(rules: &SubscriptionRules, now: Timestamp) -> Self {
        let wait_ms = rules.breaker_probe_ms.unwrap_or(PROBE_MS_DEFAULT);
        Self { since: now, probe_at: now.plus_ms(wait_ms), wait_ms, probe: None, successes: 0 }
    }

    /// Notes a probe. If it ends without a verdict, as when it is released, the next probe still waits.
    pub fn begin_probe(&mut self, lease: LeaseName, now: Timestamp) {
        self.probe = Some(lease);
        self.probe_at = now.plus_ms(self.wait_ms);
    }

    pub fn lengthen_wait(&mut self, growth: WaitGrowth, now: Timestamp) {
        let longer_ms = match growth {
            WaitGrowth::Doubling => self.wait_ms * 2,
            WaitGrowth::WithAge => now.ms_since(self.since) / PUSH_WAIT_PARTS,
        };
        self.wait_ms = self.wait_ms.max(longer_ms.min(PROBE_MS_MAX));
    }

    /// Shortens the wait after an untried probe while the outage is young, because it may be a batch of bad messages.
    pub fn hasten(&mut self, now: Timestamp) {
        if now.ms_since(self.since) < 2 * self.wait_ms {
            self.probe_at = now.plus_ms(self.wait_ms / HASTENED_PARTS);
        }
    }

    /// Notes a probe that has failed.
    pub fn fail_probe(&mut self, now: Timestamp) {
        self.successes = 0;
        self.probe_at = now.plus_ms(self.wait_ms);
    }

    /// Returns whether the outage has lasted so long that failed probes cost attempts again.
    pub fn is_overlong(&self, rules: &SubscriptionRules, now: Timestamp) -> bool {
        now >= self.since.plus_ms(rules.breaker_max_ms.unwrap_or(BREAKER_MS_DEFAULT))
    }
}

/// A token bucket, kept as the one time at which it is full (the generic cell rate algorithm).
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bucket {
    token_ns: u64,
    burst: u64,
}

impl Bucket {
    pub fn of(rules: &SubscriptionRules) -> Option<Self> {
        Self::new(rules.daily_rate()?, rules.rate_burst)
    }

    /// Returns the bucket that each key has.
    pub fn per_key(rules: &SubscriptionRules) -> Option<Self> {
        Self::new(rules.daily_rate_per_key()?, rules.burst_per_key)
    }

    pub fn of_task(rules: &TaskRules) -> Option<Self> {
        Self::new(rules.rate_per_day?, rules.burst)
    }

    /// Returns a bucket that gains a token every `ms`, which must not be 0.
    pub fn every(ms: u64, burst: u64) -> Self {
        let token_ns = ms.saturating_mul(1_000_000);
        Self { token_ns, burst }
    }

    fn new(per_day: u64, burst: Option<u32>) -> Option<Self> {
        let token_ns = DAY_NS.div_ceil(Some(per_day).filter(|rate| *rate > 0)?);
        let burst = burst.map_or(per_day / 86_400, u64::from);
        Some(Self { token_ns, burst: burst.clamp(1, FILL_NS_MAX / token_ns) })
    }

    /// Returns the time at which the bucket is full again after `count` tokens are taken at `now`.
    pub fn take(self, full_at_ns: u64, count: u64, now: Timestamp) -> u64 {
        let cost = count.saturating_mul(self.token_ns);
        full_at_ns.max(nanos(now)).saturating_add(cost)
    }

    /// Returns the time at which the bucket is full after one token has been put back.
    pub fn refund(self, full_at_ns: u64) -> u64 {
        full_at_ns.saturating_sub(self.token_ns)
    }

    /// Returns `full_at_ns` for a bucket that replaces `before` at `now`, and keeps as many of its tokens as fit.
    pub fn continued(self, before: Self, full_at_ns: u64, now: Timestamp) -> u64 {
        if self == before {
            return full_at_ns;
        }
        let credit_ns = before.empty_at(now).saturating_sub(full_at_ns.max(nanos(now)));
        let scaled_ns =
            u128::from(credit_ns) * u128::from(self.token_ns) / u128::from(before.token_ns);
        self.empty_at(now).saturating_sub(scaled_ns.try_into().unwrap_or(u64::MAX))
    }

    /// Returns `full_at_ns` for a bucket that is empty at `now`.
    pub fn empty_at(self, now: Timestamp) -> u64 {
        self.take(0, self.burst, now)
    }

    pub fn token_ns(self) -> u64 {
        self.token_ns
    }

    pub fn burst(self) -> u64 {
        self.burst
    }

    pub fn tokens(self, full_at_ns: u64, now: Timestamp) -> u64 {
        let missing = full_at_ns.saturating_sub(nanos(now)).div_ceil(self.token_ns);
        self.burst.saturating_sub(missing)
    }

    pub fn first_token_at(self, full_at_ns: u64) -> Timestamp {
        let others = (self.burst - 1).saturating_mul(self.token_ns);
        Timestamp(full_at_ns.saturating_sub(others).div_ceil(1_000))
    }
}

pub fn nanos(at: Timestamp) -> u64 {
    at.0.saturating_mul(1_000)
}

/// How many more deliveries one limit allows now.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Allowance {
    pub count: u64,
    /// When it will allow more without a new record, if it will.
    pub more_at: Option<Timestamp>,
}

/// Dispatch and explanations share these functions, so that they agree on why a message waits.
impl Subscription {
    /// Returns whether a rule limits this subscription's deliveries. They then leave only once their leases are durable,
    /// because a lease that is lost in a crash would not count against the limit.
    pub fn is_throttled(&self) -> bool {
        self.rules.rate_per_hour.is_some() || self.has_breaker()
    }

    /// Returns whether it has a circuit breaker of its own, which may also open for single keys.
    pub fn has_breaker(&self) -> bool {
        self.rules.has_breaker() && !self.breaks_by_task()
    }

    /// Returns whether its breaker opens only when the pusher finds that nothing succeeds. Any success then closes it.
    pub fn has_pushers_breaker(&self, level: Level) -> bool {
        level >= Level::Tasks
            && self.rules.is_push()
            && self.rules.breaker_after.is_none()
            && self.rules.breaker_codes.as_deref() == Some(&PUSH_BREAKER_CODES[..])
    }

    /// Returns how many more messages may be leased. Pending proposals and cancelled handlers count as leases do.
    pub fn free_leases(&self) -> u64 {
        self.free_leases_after(0)
    }

    /// Returns how many more messages may be leased once `acks` leases have ended.
    pub fn free_leases_after(&self, acks: u64) -> u64 {
        let max = self.config.max_in_flight.min(self.flow.ramp.unwrap_or(u32::MAX));
        (u64::from(max) + acks)
            .saturating_sub(self.leases.count() + self.dispatch.count + self.stopping.count())
    }

    /// Returns how many more messages a session may be given apart from its credit. It gets only a few while it is slow.
    pub fn session_allowance(&self, session: &Session, now: Timestamp) -> u64 {
        match self.sessions.len() {
            0 | 1 => session.left_to_hold(),
            _ => session.left_to_hold().min(session.left_to_buffer(now)),
        }
    }

    /// Describes the pause of a paused subscription.
    pub fn pause_reason(&self) -> &'static str {
        // If a 410 stops only its key, a pause has another cause.
        let pauses_all = Excuse::of_gone_endpoint(&self.rules) == Excuse::Gone;
        match self.flow.gone().filter(|_| pauses_all) {
            Some(_) => "the subscription is paused, because its endpoint responded with 410 Gone",
            None => "the subscription is paused",
        }
    }

    pub fn max_retrying(&self) -> u64 {
        self.rules.max_retrying.unwrap_or(MAX_RETRYING_DEFAULT)
    }

    /// Returns whether so many retries wait that first deliveries stop. A retry waits until its lease is applied.
    /// There is no such limit if keys take turns, because failing keys would stop the others. Nor has a queue of tasks
    /// one by default.
    pub fn is_at_max_retrying(&self) -> bool {
        let first = self.merged_overtaken().map(|_| self.next_unfinished(0));
        self.is_at_max_retrying_for(first.map_or(u64::MAX, |first| first + 1))
    }

    /// Likewise, for one message. The retries that it has overtaken do not count, because they wait for it.
    pub fn is_at_max_retrying_for(&self, offset: u64) -> bool {
        let merged = self.merged_overtaken();
        let overtaken = merged.map_or(0, |it| it.count_between(offset, it.end().max(offset)));
        let is_exempt = |Layout { uses_keys, has_tasks, .. }| {
            uses_keys || has_tasks && self.rules.max_retrying.is_none()
        };
        self.retries.waiting().saturating_sub(overtaken) >= self.max_retrying()
            && !self.lanes.as_ref().is_some_and(|lanes| is_exempt(lanes.layout))
    }

    pub fn rate_allowance(&self, now: Timestamp) -> Option<Allowance> {
        let bucket = Bucket::of(&self.rules)?;
        let full_at_ns = bucket.take(self.flow.full_at_ns, self.dispatch.count, now);
        let count = bucket.tokens(full_at_ns, now);
        let more_at = (count == 0).then(|| bucket.first_token_at(full_at_ns));
        Some(Allowance { count, more_at })
    }

    /// Returns `None` unless the breaker is open for the whole subscription.
    pub fn breaker_allowance(&self, now: Timestamp) -> Option<Allowance> {
        let outage = self.flow.outage?;
        let is_probing = self.dispatch.count > 0 || self.has_probe(&outage);
        Some(Allowance {
            count: u64::from(!is_probing && outage.probe_at <= now),
            more_at: Some(outage.probe_at).filter(|at| !is_probing && *at > now),
        })
    }

    /// Returns the outage of the whole subscription, and those of single keys.
    pub fn outages(&self) -> impl Iterator<Item = &Outage> + Clone {
        let of_keys = self.flow.keys.outages.values();
        self.flow.outage.iter().chain(of_keys)
    }

    /// Returns whether an outage allows another probe at `now`.
    pub fn may_probe(&self, outage: &Outage, now: Timestamp) -> bool {
        outage.probe_at <= now && !self.has_probe(outage)
    }

    /// Returns whether an outage's probe is leased.
    pub fn has_probe(&self, outage: &Outage) -> bool {
        outage.probe.is_some_and(|probe| {
            let run = self.leases.get(probe.offset.0);
            run.is_some_and(|run| run.delivery == probe.delivery.0)
        })
    }
}
