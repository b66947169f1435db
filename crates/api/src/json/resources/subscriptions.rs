//! Subscriptions, with their circuit breakers, lanes, ledgers and keys.

use millpond_protocol::call::{self, BreakerStatus, KeyList, KeyStatus, LaneCounts};
use millpond_protocol::control::SubscriptionView;
use millpond_protocol::policy::{SubscriptionConfig, SubscriptionMode};
use millpond_protocol::rules::SubscriptionRules;
use serde::Serialize;

use crate::json::{MessageKey, Time, Word};

/// A subscription and its figures.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Subscription<'a> {
    pub topic: &'a str,
    pub name: &'a str,
    pub mode: Word<SubscriptionMode>,
    pub paused: bool,
    /// Every message below this offset is finished.
    pub floor: u64,
    /// Ready, in flight and scheduled.
    pub backlog: u64,
    pub ready: u64,
    pub in_flight: u64,
    pub scheduled: u64,
    pub dead: u64,
    /// QUIC consumers.
    pub consumers: u32,
    pub oldest_ready_ms: Option<u64>,
    pub next_due: Option<Time>,
    pub pinned_bytes: u64,
    /// Why deliveries are blocked.
    pub stalled: Option<&'a str>,
    pub dead_letter: &'a str,
    #[cfg_attr(feature = "openapi", schemars(with = "super::stored::Stored<SubscriptionConfig>"))]
    pub config: &'a SubscriptionConfig,
}

/// A subscription with its rules.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct SubscriptionDetails<'a> {
    #[serde(flatten)]
    pub subscription: Subscription<'a>,
    #[cfg_attr(feature = "openapi", schemars(with = "super::stored::Stored<SubscriptionRules>"))]
    pub rules: &'a SubscriptionRules,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Breaker<'a>"))]
    pub breaker: Option<Breaker<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Lanes<'a>"))]
    pub lanes: Option<Lanes<'a>>,
    /// Absent from the response that creates the subscription.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Option<Ledger>"))]
    pub ledger: Option<Option<Ledger>>,
    /// Present if settings, or conditions of the filter, may not do what they appear to say.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// Present in the response to GET if the subscription has a circuit breaker.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Breaker<'a> {
    #[cfg_attr(feature = "openapi", schemars(extend("enum" = ["closed", "open", "half_open"])))]
    pub state: &'a str,
    pub opened_at: Option<Time>,
    pub next_probe_at: Option<Time>,
    pub in_flight_limit: Option<u32>,
    /// With fair sharing, the number of keys for which it is open. Null if it is closed or open for all.
    pub open_keys: Option<u32>,
    /// The failure that opened it. Null if it is closed, or if the token may not read the topic's messages.
    pub opened_by: Option<crate::json::Attempt<'a>>,
}

/// Present in the response to GET if the subscription has order by key, fair sharing, priorities or a filter.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Lanes<'a> {
    /// Messages whose key, priority and headers have yet to be read.
    pub unsorted: u64,
    /// The offset up to which messages have been sorted.
    pub sorted_to: u64,
    /// Keys with unfinished messages. Null without order by key or fair sharing.
    pub keys: Option<u64>,
    /// The unfinished messages of each priority from 0 to 9. Null without priorities.
    pub priorities: Option<&'a [u64]>,
    /// Messages that the filter has excluded since the broker started.
    pub filtered: u64,
    /// Messages that the filter has tested since it was set, or 0 if it has matched any.
    pub unmatched: u64,
}

/// The messages of a subscription, counted by how they finished. `entered` is the sum of the other counts.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Ledger {
    /// When counting began.
    pub since: Time,
    /// A redrive or a seek back makes a message enter again.
    pub entered: u64,
    /// The backlog.
    pub unfinished: u64,
    /// Acknowledged, or committed in stream mode.
    pub acked: u64,
    /// Made dead letters, for any reason.
    pub dead_lettered: u64,
    /// Cancelled by an operator.
    pub cancelled: u64,
    /// Excluded by the filter.
    pub filtered: u64,
    /// Expired without a dead letter, under `drop_expired`.
    pub expired: u64,
    /// Evicted by the topic's limit without a dead letter.
    pub dropped: u64,
    /// Removed by a purge.
    pub purged: u64,
    /// Passed by a seek, or taken away by a move task, a redrive or a resend.
    pub skipped: u64,
    /// Replaced by a newer message with the same coalesce key.
    pub replaced: u64,
}

/// A key that has unfinished messages or is blocked.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Key<'a> {
    #[serde(flatten)]
    pub key: MessageKey<'a>,
    /// True if the message from which the key is read is corrupt or has been removed. `key` is then null.
    pub key_unknown: bool,
    pub backlog: u64,
    pub in_flight: u32,
    /// The offset of the message that the others wait for.
    pub holder: Option<u64>,
    pub holder_due: Option<Time>,
    pub holder_failures: u32,
    /// The dead letters that block the key.
    pub dead_letters: u64,
    /// Whether it waits for a holder that has failed or is not due, for a dead letter, for its limit of leases, or for
    /// its rate.
    pub blocked: bool,
    /// When the rate per key next allows a delivery. Null if it allows one now.
    pub rate_limited_until: Option<Time>,
}

/// A page of keys.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct KeyPage<'a> {
    pub keys: Vec<Key<'a>>,
    /// Pass this as `from` to continue. Null at the end. It is a string, because JavaScript would round it.
    pub next: Option<String>,
}

impl<'a> From<&'a SubscriptionView> for Subscription<'a> {
    fn from(view: &'a SubscriptionView) -> Self {
        Self {
            topic: &view.topic,
            name: &view.name,
            mode: Word(view.config.mode),
            paused: view.paused,
            floor: view.floor.0,
            backlog: view.backlog,
            ready: view.ready,
            in_flight: view.in_flight,
            scheduled: view.scheduled,
            dead: view.dead,
            consumers: view.consumers,
            oldest_ready_ms: view.oldest_ready_ms,
            next_due: view.next_due.map(Time),
            pinned_bytes: view.pinned_bytes,
            stalled: view.stalled.as_deref(),
            dead_letter: &view.dead_letter,
            config: &view.config,
        }
    }
}

impl<'a> SubscriptionDetails<'a> {
    /// Returns the details without the optional fields.
    #[must_use]
    pub fn new(view: &'a SubscriptionView, rules: &'a SubscriptionRules) -> Self {
        Self {
            subscription: view.into(),
            rules,
            breaker: None,
            lanes: None,
            ledger: None,
            warnings: Vec::new(),
        }
    }

    /// Adds the state that only a query of this one subscription reads.
    #[must_use]
    pub fn with_state(
        self,
        breaker: Option<&'a BreakerStatus>,
        lanes: Option<&'a LaneCounts>,
        ledger: Option<&call::Ledger>,
    ) -> Self {
        Self {
            breaker: breaker.map(Breaker::from),
            lanes: lanes.map(Lanes::from),
            ledger: Some(ledger.map(Ledger::from)),
            ..self
        }
    }
}

impl<'a> From<&'a BreakerStatus> for Breaker<'a> {
    fn from(status: &'a BreakerStatus) -> Self {
        Self {
            state: &status.state,
            opened_at: status.opened_at.map(Time),
            next_probe_at: status.next_probe_at.map(Time),
            in_flight_limit: status.in_flight_limit,
            open_keys: status.open_keys,
            opened_by: status.opened_by.as_ref().map(Into::into),
        }
    }
}

impl<'a> From<&'a LaneCounts> for Lanes<'a> {
    fn from(counts: &'a LaneCounts) -> Self {
        Self {
            unsorted: counts.unsorted,
            sorted_to: counts.sorted_to.0,
            keys: counts.keys,
            priorities: Some(&counts.priorities[..]).filter(|counts| !counts.is_empty()),
            filtered: counts.filtered,
            unmatched: counts.unmatched,
        }
    }
}

impl From<&call::Ledger> for Ledger {
    fn from(ledger: &call::Ledger) -> Self {
        Self {
            since: Time(ledger.since),
            entered: ledger.entered,
            unfinished: ledger.unfinished,
            acked: ledger.acked,
            dead_lettered: ledger.dead_lettered,
            cancelled: ledger.cancelled,
            filtered: ledger.filtered,
            expired: ledger.expired,
            dropped: ledger.dropped,
            purged: ledger.purged,
            skipped: ledger.skipped,
            replaced: ledger.replaced,
        }
    }
}

impl<'a> From<&'a KeyStatus> for Key<'a> {
    fn from(status: &'a KeyStatus) -> Self {
        Self {
            key: MessageKey::new(status.key.as_deref().unwrap_or_default()),
            key_unknown: status.key.is_none(),
            backlog: status.backlog,
            in_flight: status.in_flight,
            holder: status.holder.map(|offset| offset.0),
            holder_due: status.holder_due.map(Time),
            holder_failures: status.holder_failures,
            dead_letters: status.dead_letters,
            blocked: status.is_blocked,
            rate_limited_until: status.rate_limited_until.map(Time),
        }
    }
}

impl<'a> From<&'a KeyList> for KeyPage<'a> {
    fn from(list: &'a KeyList) -> Self {
        Self {
            keys: list.keys.iter().map(Key::from).collect(),
            next: list.next.map(|next| next.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json::value;

    #[test]
    fn a_ledger_has_a_field_for_every_cause() {
        let ledger = call::Ledger::default();
        let object = value(&Ledger::from(&ledger));
        for (cause, count) in ledger.finished() {
            assert_eq!(object[cause], count, "{cause}");
        }
    }
}
