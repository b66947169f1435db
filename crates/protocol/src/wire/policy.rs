//! Topic and subscription settings, with their units, ranges and defaults.

use serde::{Deserialize, Serialize};

use crate::basics::ids::{Offset, Timestamp};
use crate::basics::limits::{BACKOFF_LIST_MAX, DELAY_MS_MAX, MAX_IN_FLIGHT_MAX};

/// The action taken when a topic reaches `max_bytes` or `max_messages`.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OnLimit {
    /// Refuses publishes with `BacklogLimit` until consumers catch up. This is the default.
    #[default]
    RefusePublish,
    /// Moves the oldest unfinished messages to their subscriptions' dead-letter topics, with reason `expired`.
    DeadLetter,
    /// Drops the oldest messages, whether or not they are finished.
    Drop,
}

/// A topic's settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicConfig {
    /// How long messages are retained for replay even if every subscription has finished them, in milliseconds.
    /// Default: 0, which keeps a message only while it is needed.
    pub retention_ms: u64,
    /// The topic's size limit in bytes, at least 1. Default: `None`, limited only by the disk.
    pub max_bytes: Option<u64>,
    /// The topic's limit in messages, at least 1. Default: `None`, unlimited.
    pub max_messages: Option<u64>,
    /// The action taken at either limit. Default: refuse publishes.
    pub on_limit: OnLimit,
    /// The time to live of messages that set none, in milliseconds, at least 1. Default: `None`, they never expire.
    pub ttl_ms: Option<u64>,
}

/// How a subscription distributes messages to its consumers.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SubscriptionMode {
    /// Each message is leased to one consumer and settled individually. This is the default.
    #[default]
    Queue,
    /// One active consumer reads in strict offset order and commits a consumer offset.
    Stream,
}

/// The random part of a backoff. It is derived from a hash, so a retry's due time is the same after a restart.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Jitter {
    /// Waits between half of the backoff and all of it. This is the default.
    #[default]
    Equal,
    /// Waits between zero and the whole backoff.
    Full,
    /// Waits exactly the backoff.
    None,
}

/// How long a message waits for its retry after a failure, before [`Jitter`] is applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Backoff {
    /// Waits `initial_ms * multiplier^(failures - 1)`, capped at `max_ms`.
    Exponential {
        /// The wait after the first failure, in milliseconds. Range: 1 ms to 30 days.
        initial_ms: u64,
        /// The multiplier in thousandths, so 2,000 doubles the wait. Range: 1,000 to 100,000.
        multiplier_milli: u32,
        /// The longest wait, in milliseconds. Range: `initial_ms` to 30 days.
        max_ms: u64,
    },
    /// Waits `wait_ms` milliseconds after every failure, 0 to 30 days.
    Fixed { wait_ms: u64 },
    /// Waits the n-th entry after the n-th failure, and repeats the last entry after that. The list has 1 to 64 entries
    /// in milliseconds, each 0 to 30 days.
    List { waits_ms: Vec<u64> },
}

impl Default for Backoff {
    /// Returns an exponential backoff that starts at 1 s and doubles up to 10 min.
    fn default() -> Self {
        Self::Exponential { initial_ms: 1_000, multiplier_milli: 2_000, max_ms: 600_000 }
    }
}

/// A subscription's settings.
///
/// Three durations are independent of each other: `lease_ms` detects a dead consumer, `processing_timeout_ms` detects a
/// stuck handler, and `backoff` spaces out retries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubscriptionConfig {
    /// Queue or stream. Fixed when the subscription is created. Default: queue.
    pub mode: SubscriptionMode,
    /// How long leases last if the consumer stops renewing them, in milliseconds. The client renews them automatically.
    /// Range: 1 s to 12 h. Default: 30 s.
    pub lease_ms: u64,
    /// How long a handler may run once it has started, in milliseconds. Range: 100 ms to 24 h. Default: 5 min.
    pub processing_timeout_ms: u64,
    /// How long a live consumer may hold a prefetched message without starting it, in milliseconds. Range: 1 s to 24 h.
    /// Default: 1 min.
    pub hold_max_ms: u64,
    /// The wait before a retry. Default: 1 s, doubling up to 10 min.
    pub backoff: Backoff,
    /// The random part of that wait. Default: [`Jitter::Equal`].
    pub jitter: Jitter,
    /// The number of failures after which a message is dead-lettered. Range: 1 to 65,535. Default: 16.
    pub max_attempts: u32,
    /// The number of deliveries, failed or not, after which a message is dead-lettered. Range: 1 to 1,000,000. Default:
    /// 100. If it is left at the default and `max_attempts` is higher, the broker raises it to `max_attempts` + 100.
    pub max_deliveries: u32,
    /// The time since publishing after which an unfinished message is dead-lettered, in milliseconds, at least 1.
    /// Default: `None`, no limit.
    pub max_age_ms: Option<u64>,
    /// The maximum number of messages leased at once across all consumers. Messages that are waiting for a retry do not
    /// count. Range: 1 to 1,000,000. Default: 100,000.
    pub max_in_flight: u32,
    /// The name of the dead-letter topic. Default: `None`, which means `TOPIC.SUBSCRIPTION.dead`.
    pub dead_letter: Option<String>,
}

impl Default for SubscriptionConfig {
    fn default() -> Self {
        Self {
            mode: SubscriptionMode::Queue,
            lease_ms: 30_000,
            processing_timeout_ms: 300_000,
            hold_max_ms: 60_000,
            backoff: Backoff::default(),
            jitter: Jitter::default(),
            max_attempts: 16,
            max_deliveries: MAX_DELIVERIES_DEFAULT,
            max_age_ms: None,
            max_in_flight: 100_000,
            dead_letter: None,
        }
    }
}

/// Changes to a [`SubscriptionConfig`], with the same units and ranges. A field that is `None` keeps its value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubscriptionPatch {
    pub lease_ms: Option<u64>,
    pub processing_timeout_ms: Option<u64>,
    pub hold_max_ms: Option<u64>,
    pub backoff: Option<Backoff>,
    pub jitter: Option<Jitter>,
    pub max_attempts: Option<u32>,
    /// If `None` and the new `max_attempts` exceeds the current value, the broker raises it to `max_attempts` + 100.
    pub max_deliveries: Option<u32>,
    /// `Some(None)` removes the limit.
    pub max_age_ms: Option<Option<u64>>,
    pub max_in_flight: Option<u32>,
    /// The change is refused while the subscription has dead letters in another topic.
    pub dead_letter: Option<String>,
}

/// Changes to a [`TopicConfig`], with the same units and ranges. A field that is `None` keeps its value, and
/// `Some(None)` removes a limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicPatch {
    pub retention_ms: Option<u64>,
    pub max_bytes: Option<Option<u64>>,
    pub max_messages: Option<Option<u64>>,
    pub on_limit: Option<OnLimit>,
    pub ttl_ms: Option<Option<u64>>,
}

/// The start position of a new subscription, or the target of a seek.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StartAt {
    /// The earliest retained message. This is the default.
    #[default]
    Earliest,
    /// The next message to be published.
    Latest,
    /// The message at this offset.
    Offset(Offset),
    /// The first message published at or after this time. Build it from a `SystemTime` with `Time(time.into())`.
    Time(Timestamp),
}

/// A setting is outside its allowed range.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{name} must be {min} to {max}, not {found}")]
pub struct PolicyError {
    pub name: &'static str,
    pub min: u64,
    pub max: u64,
    pub found: u64,
}

const HOUR_MS: u64 = 3_600_000;
const MAX_DELIVERIES_DEFAULT: u32 = 100;

impl Backoff {
    /// Checks that waits are at most 30 days, the multiplier is 1 to 100, and a list has 1 to 64 entries.
    pub fn check(&self) -> Result<(), PolicyError> {
        match self {
            Self::Exponential { initial_ms, multiplier_milli, max_ms } => {
                within("backoff initial (ms)", *initial_ms, 1, DELAY_MS_MAX)?;
                within(
                    "backoff multiplier (thousandths)",
                    u64::from(*multiplier_milli),
                    1_000,
                    100_000,
                )?;
                within("backoff max (ms)", *max_ms, *initial_ms, DELAY_MS_MAX)
            }
            Self::Fixed { wait_ms } => within("backoff wait (ms)", *wait_ms, 0, DELAY_MS_MAX),
            Self::List { waits_ms } => {
                within("backoff list length", waits_ms.len() as u64, 1, BACKOFF_LIST_MAX as u64)?;
                let each = |&ms| within("backoff list wait (ms)", ms, 0, DELAY_MS_MAX);
                waits_ms.iter().try_for_each(each)
            }
        }
    }
}

impl SubscriptionConfig {
    /// Checks that every setting is within its range.
    pub fn check(&self) -> Result<(), PolicyError> {
        self.backoff.check()?;
        within("lease (ms)", self.lease_ms, 1_000, 12 * HOUR_MS)?;
        within("processing timeout (ms)", self.processing_timeout_ms, 100, 24 * HOUR_MS)?;
        within("hold max (ms)", self.hold_max_ms, 1_000, 24 * HOUR_MS)?;
        within("max attempts", u64::from(self.max_attempts), 1, 65_535)?;
        within("max deliveries", u64::from(self.max_deliveries), 1, 1_000_000)?;
        let max = u64::from(MAX_IN_FLIGHT_MAX);
        within("max in flight", u64::from(self.max_in_flight), 1, max)?;
        match self.max_age_ms {
            Some(ms) => within("max age (ms)", ms, 1, u64::MAX / 2_000),
            None => Ok(()),
        }
    }

    /// Returns this policy for a new subscription, with the default `max_deliveries` raised if it would cut
    /// `max_attempts` short. Any other `max_deliveries` was chosen on purpose and stays.
    #[must_use]
    pub fn with_room_for_attempts(mut self) -> Self {
        if self.max_deliveries == MAX_DELIVERIES_DEFAULT && self.max_attempts > self.max_deliveries
        {
            self.max_deliveries = deliveries_for(self.max_attempts);
        }
        self
    }

    /// Returns a copy with the patch applied. The mode cannot be changed.
    #[must_use]
    pub fn patched(&self, patch: &SubscriptionPatch) -> Self {
        let mut next = self.clone();
        set(&mut next.lease_ms, &patch.lease_ms);
        set(&mut next.processing_timeout_ms, &patch.processing_timeout_ms);
        set(&mut next.hold_max_ms, &patch.hold_max_ms);
        set(&mut next.backoff, &patch.backoff);
        set(&mut next.jitter, &patch.jitter);
        set(&mut next.max_attempts, &patch.max_attempts);
        set(&mut next.max_deliveries, &patch.max_deliveries);
        set(&mut next.max_age_ms, &patch.max_age_ms);
        set(&mut next.max_in_flight, &patch.max_in_flight);
        if patch.dead_letter.is_some() {
            next.dead_letter.clone_from(&patch.dead_letter);
        }
        next
    }
}

impl SubscriptionPatch {
    /// Returns this patch with `max_deliveries` raised if the patch does not set it and the `current` value would cut
    /// the new `max_attempts` short.
    #[must_use]
    pub fn with_room_for_attempts(mut self, current: &SubscriptionConfig) -> Self {
        let exceeding = self.max_attempts.filter(|attempts| *attempts > current.max_deliveries);
        self.max_deliveries = self.max_deliveries.or(exceeding.map(deliveries_for));
        self
    }
}

/// Returns a delivery limit that allows every attempt, and the default number of releases on top.
const fn deliveries_for(attempts: u32) -> u32 {
    attempts.saturating_add(MAX_DELIVERIES_DEFAULT)
}

impl TopicConfig {
    /// Checks that every setting is within its range.
    pub fn check(&self) -> Result<(), PolicyError> {
        within("retention (ms)", self.retention_ms, 0, u64::MAX / 2_000)?;
        within("max bytes", self.max_bytes.unwrap_or(1), 1, u64::MAX)?;
        within("max messages", self.max_messages.unwrap_or(1), 1, u64::MAX)?;
        within("ttl (ms)", self.ttl_ms.unwrap_or(1), 1, u64::MAX / 2_000)
    }

    /// Returns a copy with the patch applied.
    #[must_use]
    pub fn patched(&self, patch: &TopicPatch) -> Self {
        let mut next = self.clone();
        set(&mut next.retention_ms, &patch.retention_ms);
        set(&mut next.max_bytes, &patch.max_bytes);
        set(&mut next.max_messages, &patch.max_messages);
        set(&mut next.on_limit, &patch.on_limit);
        set(&mut next.ttl_ms, &patch.ttl_ms);
        next
    }
}

fn set<T: Clone>(slot: &mut T, change: &Option<T>) {
    if let Some(value) = change {
        slot.clone_from(value);
    }
}

pub(crate) fn within(
    name: &'static str,
    found: u64,
    min: u64,
    max: u64,
) -> Result<(), PolicyError> {
    if (min..=max).contains(&found) { Ok(()) } else { Err(PolicyError { name, min, max, found }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_are_within_their_ranges() {
        assert_eq!(SubscriptionConfig::default().check(), Ok(()));
        assert_eq!(TopicConfig::default().check(), Ok(()));
    }

    #[test]
    fn an_empty_backoff_list_is_refused() {
        assert!(Backoff::List { waits_ms: vec![] }.check().is_err());
    }

    #[test]
    fn a_patch_changes_only_what_it_names() {
        let patch = SubscriptionPatch { max_attempts: Some(3), ..Default::default() };
        let next = SubscriptionConfig::default().patched(&patch);
        assert_eq!(next, SubscriptionConfig { max_attempts: 3, ..Default::default() });
    }
}
