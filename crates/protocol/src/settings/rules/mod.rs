//! Rules: the settings of topics and subscriptions that were added after version 0.1.0.
//!
//! [`TopicConfig`](crate::TopicConfig) and [`SubscriptionConfig`](crate::SubscriptionConfig) cannot gain a field,
//! because their encoding has no field names. Rules use tagged fields on the wire, in the log and in snapshots, so a
//! new rule is one more entry below. A broker refuses a rule that it does not know, whether it comes from a client or
//! from its data directory.
//!
//! Every rule is optional. An update leaves a rule that is `None` as it is, and removes a rule that is set to its
//! type's default value, such as an empty string.

mod task;

pub use self::task::{TaskRule, TaskRules};
use crate::basics::limits::DELAY_MS_MAX;
use crate::settings::filter::Filter;
use crate::settings::push::{
    PUSH_CONCURRENCY_DEFAULT, PUSH_TIMEOUT_MS_DEFAULT, PUSH_TIMEOUT_MS_MAX, PUSH_URL_BYTES_MAX,
};
use crate::wire::fields::{postcard_values, tagged};
use crate::wire::policy::{PolicyError, within};

/// The maximum length of a description, in bytes.
pub const DESCRIPTION_BYTES_MAX: usize = 1_024;
/// The limit on a subscription's waiting retries unless [`SubscriptionRules::max_retrying`] sets another.
pub const MAX_RETRYING_DEFAULT: u64 = 1_000_000;
/// The idempotency window unless [`TopicRules::idempotency_window_ms`] sets another: 1 hour. Records depend on it.
pub const IDEMPOTENCY_WINDOW_MS_DEFAULT: u64 = 3_600_000;
/// The limit on a unique key's claim unless [`TopicRules::unique_max_ms`] sets another: 24 hours. Records depend on it.
pub const UNIQUE_MAX_MS_DEFAULT: u64 = 24 * 3_600_000;
/// The maximum of [`TopicRules::history_ms`]: 365 days.
const HISTORY_MS_MAX: u64 = 365 * 24 * 3_600_000;

/// Defines a set of rules with its builder methods and its update logic. Each rule is written
/// `TAG => name(argument of its builder method): Type`. An attribute after `where` is only for the field. A rate per hour
/// names its rate per day after `|`.
macro_rules! rules {
    ($(#[$meta:meta])* pub struct $name:ident {
        $($(#[$field_meta:meta])* $tag:literal => $field:ident($argument:ty): $type:ty $(| $daily:ident)? $(where #[$only:meta])?,)*
    }) => {
        tagged! {
            $(#[$meta])*
            #[derive(serde::Serialize)]
            #[non_exhaustive]
            pub struct $name {
                $($(#[$field_meta])* $(#[$only])? $tag => $field: Option<$type>,)*
            }
        }

        impl $name {
            /// Returns a set with no rules.
            #[must_use]
            pub fn new() -> Self {
                Self::default()
            }

            $(
                $(#[$field_meta])*
                #[must_use]
                pub fn $field(mut self, value: $argument) -> Self {
                    self.$field = Some(value.into());
                    $(self.$daily = None;)?
                    self
                }
            )*

            /// Returns whether no rule is set.
            #[must_use]
            pub fn is_empty(&self) -> bool {
                *self == Self::default()
            }

            /// Returns these rules with each rule that `changes` sets replaced or removed.
            #[must_use]
            pub fn updated(&self, changes: &Self) -> Self {
                #[allow(unused_mut, reason = "a set may have no rates")]
                let mut rules = Self {
                    $($field: updated(&self.$field, &changes.$field),)*
                };
                $($(
                    let rate = updated(&per_day(self.$field, self.$daily), &per_day(changes.$field, changes.$daily));
                    (rules.$field, rules.$daily) = rate.map_or((None, None), rate_fields);
                )?)*
                rules
            }
        }
    };
}

rules! {
    /// The settings of a topic beyond its [`TopicConfig`](crate::TopicConfig).
    pub struct TopicRules {
        /// Free text for operators, such as the topic's purpose or owner. At most 1,024 bytes; empty removes it.
        1 => description(impl Into<String>): String,
        /// How long a message's idempotency key stays claimed, in milliseconds. A change applies to new claims only.
        /// Range: 1 s to 30 days; 0 restores the default of 1 hour.
        2 => idempotency_window_ms(u64): u64,
        /// The longest time for which a unique key stays claimed after its message is first due, in milliseconds. A
        /// change applies to new claims only. Range: 1 s to 30 days; 0 restores the default of 24 hours.
        3 => unique_max_ms(u64): u64,
        /// How long a finished message can still be found, explained and run again, in milliseconds. Unlike a retention,
        /// it lets no seek or new subscription replay the message, and it ends early if the topic's limit or the disk
        /// needs the space. At most 365 days; 0 removes the rule.
        4 => history_ms(u64): u64,
        /// Drops the topic's messages while it has no subscription, instead of keeping them for the next one. It has no
        /// effect on a dead-letter topic.
        5 => drop_unsubscribed(bool): bool,
    }
}

rules! {
    /// The settings of a subscription beyond its [`SubscriptionConfig`](crate::SubscriptionConfig).
    ///
    /// ```
    /// # use millpond_protocol::rules::SubscriptionRules;
    /// let rules = SubscriptionRules::new().description("Charges cards; owned by the payments team");
    /// assert!(rules.check().is_ok());
    /// ```
    pub struct SubscriptionRules {
        /// Free text for operators, such as the subscription's purpose or owner. At most 1,024 bytes; empty removes it.
        1 => description(impl Into<String>): String,
        /// Drops a message that exceeds its time to live or the subscription's max age, instead of dead-lettering it.
        2 => drop_expired(bool): bool,
        /// Limits deliveries per hour, over all consumers and including retries. They are spread evenly, apart from
        /// bursts. At most one million per second; 0 removes the limit. Beside `rate_per_day`, it is only approximate.
        3 => rate_per_hour(u64): u64 | rate_per_day,
        /// The number of deliveries that may go out at once after an idle time. At most 1,000,000. Default: one
        /// second's worth, and at least 1.
        4 => rate_burst(u32): u32,
        /// Opens the circuit breaker when this many different messages have failed with no ack between them. Range: 2
        /// to 1,000; 0 removes the rule.
        5 => breaker_after(u32): u32,
        /// Opens the circuit breaker at a nack with one of these codes, which then costs no attempt. At most 16 codes,
        /// none of them 0; an empty list removes the rule.
        6 => breaker_codes(impl Into<Vec<u32>>): Vec<u32>,
        /// The wait before an open breaker lets a probe through, in milliseconds. It doubles after each failed probe, up
        /// to 1 minute. Range: 100 ms to 1 hour. Default: 5 s.
        7 => breaker_probe_ms(u64): u64,
        /// The time after which the failed probes of an open breaker cost attempts again, in milliseconds. Range: 1 s to
        /// 30 days. Default: 6 hours.
        8 => breaker_max_ms(u64): u64,
        /// Stops first deliveries while this many messages wait to be delivered again, whether or not they are due. At
        /// most one trillion; 0 restores the default of 1,000,000.
        9 => max_retrying(u64): u64,
        /// Delivers the messages of each key one at a time, in offset order. A message holds its key until it is
        /// acknowledged, dead or cancelled. Messages without a key are unordered. Can be set only at creation.
        10 => order_by_key(bool): bool,
        /// With `order_by_key`, stops a key for as long as one of its messages is a dead letter. By default the key
        /// continues with its next message. Can be set only at creation.
        11 => block_key_on_dead(bool): bool,
        /// Gives the next delivery to the key with the fewest leases, so that one key's backlog does not delay the
        /// others. Messages without a key count as one key.
        12 => fair(bool): bool,
        /// Limits the leases of each key, and implies `fair`. Range: 1 to 100,000; 0 removes the limit.
        13 => max_in_flight_per_key(u32): u32,
        /// Delivers messages of a higher priority first, retries included.
        14 => priorities(bool): bool,
        /// Delivers only the messages that match, and finishes the others. An empty filter removes the rule.
        15 => filter(Filter): Filter,
        /// Has the broker post each message to this URL, whose origin its configuration must allow. At most 2,048 bytes;
        /// empty removes it. A subscription without breaker codes gets those in
        /// [`PUSH_BREAKER_CODES`](crate::push::PUSH_BREAKER_CODES) with its URL, unless the same request has an empty
        /// list. Every push rule needs `admin`, and other tokens see only the URL's origin.
        16 => push_url(impl Into<String>): String,
        /// The time that the endpoint has to respond, in milliseconds. Range: 100 ms to 15 minutes; 0 restores the
        /// default of 30 s.
        17 => push_timeout_ms(u64): u64,
        /// Limits the requests in flight. Range: 1 to 1,000; 0 restores the default of 16.
        18 => push_concurrency(u32): u32,
        /// Dead-letters a message at once if the endpoint responds with one of these statuses. At most 64, from 300 to
        /// 599; an empty list removes the rule.
        19 => push_reject_codes(impl Into<Vec<u32>>): Vec<u32>,
        /// The versions of the active secrets, newest first. This is the broker's own state: it neither accepts it from
        /// a client nor reports it as a rule.
        #[doc(hidden)]
        20 => push_secret_versions(impl Into<Vec<u32>>): Vec<u32> where #[serde(skip)],
        /// Limits the deliveries of each key per hour, over all consumers and including retries. Messages without a key
        /// are not limited. Implies `fair`, unless there is order by key. At most one million per second; 0 removes the
        /// limit. Beside `rate_per_key_per_day`, it is only approximate.
        21 => rate_per_key_per_hour(u64): u64 | rate_per_key_per_day,
        /// The number of deliveries that a key may get at once after an idle time. At most 1,000,000. Default: one
        /// second's worth, and at least 1.
        22 => burst_per_key(u32): u32,
        /// Decides which task's job is delivered next, and makes the subscription a queue of tasks. It has no effect
        /// on the order if there are rules about keys.
        23 => task_order(TaskOrder): TaskOrder,
        /// Replaces `rate_per_hour` by a rate per day. The broker reports it only if it is not a whole number per hour.
        24 => rate_per_day(u64): u64,
        /// Replaces `rate_per_key_per_hour` in the same way.
        25 => rate_per_key_per_day(u64): u64,
        /// Deletes the subscription once it has had no consumer for this many milliseconds, and drops the messages that
        /// only it was waiting for. A paused subscription and one with a push URL never expire. Range: 1 s to 30 days; 0
        /// removes the rule.
        26 => expire_after_ms(u64): u64,
    }
}

/// The order in which a queue delivers the jobs of different tasks.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum TaskOrder {
    /// Like `Fair`, unless the subscription is older than version 0.4.0, or runs one job at a time.
    #[default]
    Auto,
    /// The task with the fewest running jobs goes next.
    Fair,
    /// Jobs go in the order of their sends, and pass only those of a task that is held.
    Sent,
}

postcard_values!(TaskOrder);

impl TopicRules {
    /// Returns the idempotency window that is in effect, in milliseconds.
    #[must_use]
    pub fn idempotency_window_or_default_ms(&self) -> u64 {
        let set = self.idempotency_window_ms.filter(|ms| *ms > 0);
        set.unwrap_or(IDEMPOTENCY_WINDOW_MS_DEFAULT)
    }

    /// Returns the limit on a unique key's claim that is in effect, in milliseconds.
    #[must_use]
    pub fn unique_max_or_default_ms(&self) -> u64 {
        let set = self.unique_max_ms.filter(|ms| *ms > 0);
        set.unwrap_or(UNIQUE_MAX_MS_DEFAULT)
    }

    /// Checks that every rule is within its range.
    pub fn check(&self) -> Result<(), PolicyError> {
        let window_ms = self.idempotency_window_or_default_ms();
        within("idempotency window (ms)", window_ms, 1_000, DELAY_MS_MAX)?;
        within("unique max (ms)", self.unique_max_or_default_ms(), 1_000, DELAY_MS_MAX)?;
        let history_ms = self.history_ms.unwrap_or(0);
        within("history (ms)", history_ms, 0, HISTORY_MS_MAX)?;
        check_description(self.description.as_deref())
    }
}

impl SubscriptionRules {
    /// Sets [`rate_per_hour`](Self::rate_per_hour) from a rate per second.
    #[must_use]
    pub fn rate_per_second(self, rate: u32) -> Self {
        self.rate_per_hour(u64::from(rate) * 3_600)
    }

    /// Returns the rate limit per day, in whichever unit it is set.
    #[must_use]
    pub fn daily_rate(&self) -> Option<u64> {
        per_day(self.rate_per_hour, self.rate_per_day)
    }

    /// Returns the rate limit of each key per day, in whichever unit it is set.
    #[must_use]
    pub fn daily_rate_per_key(&self) -> Option<u64> {
        per_day(self.rate_per_key_per_hour, self.rate_per_key_per_day)
    }

    /// Returns whether the messages of a key are delivered in order.
    #[must_use]
    pub fn is_ordered(&self) -> bool {
        self.order_by_key == Some(true)
    }

    /// Returns whether keys share deliveries fairly, because of `fair`, `max_in_flight_per_key`, or a rate per key
    /// without order by key.
    #[must_use]
    pub fn is_fair(&self) -> bool {
        self.fair == Some(true)
            || self.max_in_flight_per_key.is_some_and(|max| max > 0)
            || self.has_rate_per_key() && !self.is_ordered()
    }

    /// Returns whether the deliveries of each key have a rate limit.
    #[must_use]
    pub fn has_rate_per_key(&self) -> bool {
        self.daily_rate_per_key().is_some_and(|rate| rate > 0)
    }

    /// Returns whether a rule can open the circuit breaker.
    #[must_use]
    pub fn has_breaker(&self) -> bool {
        self.breaker_after.is_some_and(|after| after > 0)
            || self.breaker_codes.as_ref().is_some_and(|codes| !codes.is_empty())
    }

    /// Returns whether the broker posts the messages to a URL.
    #[must_use]
    pub fn is_push(&self) -> bool {
        self.push_url.as_ref().is_some_and(|url| !url.is_empty())
    }

    /// Returns whether any push rule is set or removed.
    #[must_use]
    pub fn mentions_push(&self) -> bool {
        self.push_url.is_some()
            || self.push_timeout_ms.is_some()
            || self.push_concurrency.is_some()
            || self.push_reject_codes.is_some()
            || self.push_secret_versions.is_some()
    }

    /// Returns the push timeout that is in effect, in milliseconds.
    #[must_use]
    pub fn push_timeout_or_default_ms(&self) -> u64 {
        let set = self.push_timeout_ms.filter(|ms| *ms > 0);
        set.unwrap_or(PUSH_TIMEOUT_MS_DEFAULT)
    }

    /// Returns the limit on push requests in flight that is in effect.
    #[must_use]
    pub fn push_concurrency_or_default(&self) -> u32 {
        let set = self.push_concurrency.filter(|count| *count > 0);
        set.unwrap_or(PUSH_CONCURRENCY_DEFAULT)
    }

    /// Returns the versions of the secrets that sign each push, newest first. There is at least one.
    #[must_use]
    pub fn active_secret_versions(&self) -> Vec<u32> {
        let set = self.push_secret_versions.clone();
        set.filter(|all| !all.is_empty()).unwrap_or_else(|| vec![1])
    }

    /// Checks that every rule is within its range.
    pub fn check(&self) -> Result<(), PolicyError> {
        // 0 removes a rule, so it is always allowed.
        let optional = |name, value: Option<u64>, min, max| match value {
            None | Some(0) => Ok(()),
            Some(value) => within(name, value, min, max),
        };
        optional("rate (per hour)", self.rate_per_hour, 1, 3_600_000_000)?;
        optional("burst", self.rate_burst.map(u64::from), 1, 1_000_000)?;
        optional("breaker after (messages)", self.breaker_after.map(u64::from), 2, 1_000)?;
        optional("breaker probe (ms)", self.breaker_probe_ms, 100, 3_600_000)?;
        optional("breaker max (ms)", self.breaker_max_ms, 1_000, DELAY_MS_MAX)?;
        optional("expire after (ms)", self.expire_after_ms, 1_000, DELAY_MS_MAX)?;
        optional("max retrying", self.max_retrying, 1, 1_000_000_000_000)?;
        let per_key = self.max_in_flight_per_key.map(u64::from);
        optional("max in flight per key", per_key, 1, 100_000)?;
        let key_rate = self.rate_per_key_per_hour;
        optional("rate per key (per hour)", key_rate, 1, 3_600_000_000)?;
        optional("rate (per day)", self.rate_per_day, 1, 86_400_000_000)?;
        let key_rate = self.rate_per_key_per_day;
        optional("rate per key (per day)", key_rate, 1, 86_400_000_000)?;
        let key_burst = self.burst_per_key.map(u64::from);
        optional("burst per key", key_burst, 1, 1_000_000)?;
        let codes = self.breaker_codes.as_deref().unwrap_or_default();
        within("number of breaker codes", codes.len() as u64, 0, 16)?;
        for code in codes {
            within("breaker code", u64::from(*code), 1, u64::from(u32::MAX))?;
        }
        self.check_push()?;
        check_description(self.description.as_deref())
    }

    fn check_push(&self) -> Result<(), PolicyError> {
        let url_bytes = self.push_url.as_ref().map_or(0, String::len) as u64;
        within("push URL (bytes)", url_bytes, 0, PUSH_URL_BYTES_MAX as u64)?;
        let timeout_ms = self.push_timeout_or_default_ms();
        within("push timeout (ms)", timeout_ms, 100, PUSH_TIMEOUT_MS_MAX)?;
        let concurrency = u64::from(self.push_concurrency_or_default());
        within("push concurrency", concurrency, 1, 1_000)?;
        let codes = self.push_reject_codes.as_deref().unwrap_or_default();
        within("number of push reject codes", codes.len() as u64, 0, 64)?;
        for code in codes {
            within("push reject code", u64::from(*code), 300, 599)?;
        }
        Ok(())
    }
}

/// Returns the fields per hour and per day that hold a rate. The second is set only if the first cannot be exact. The
/// first is then rounded down, though not to 0, so that programs which know only that field still see a limit.
#[must_use]
pub fn rate_fields(per_day: u64) -> (Option<u64>, Option<u64>) {
    match per_day % 24 {
        0 => (Some(per_day / 24), None),
        _ => (Some((per_day / 24).max(1)), Some(per_day)),
    }
}

/// Reverses [`rate_fields`]. A rate that is too high stays too high, and a whole number per hour.
fn per_day(per_hour: Option<u64>, per_day: Option<u64>) -> Option<u64> {
    per_day.or(per_hour.map(|rate| rate.min(u64::MAX / 24) * 24))
}

fn check_description(text: Option<&str>) -> Result<(), PolicyError> {
    let bytes = text.map_or(0, str::len) as u64;
    within("description (bytes)", bytes, 0, DESCRIPTION_BYTES_MAX as u64)
}

fn updated<T: Clone + Default + PartialEq>(current: &Option<T>, change: &Option<T>) -> Option<T> {
    let value = change.as_ref().or(current.as_ref())?;
    (*value != T::default()).then(|| value.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_update_keeps_replaces_or_removes_a_rule() {
        let with = |text: &str| SubscriptionRules::new().description(text);
        assert_eq!(with("a").updated(&SubscriptionRules::new()), with("a"));
        assert_eq!(with("a").updated(&with("b")), with("b"));
        assert!(with("a").updated(&with("")).is_empty());
    }

    #[test]
    fn a_rate_in_one_unit_replaces_the_rate_in_the_other() {
        let none = SubscriptionRules::new;
        let fields = |rules: &SubscriptionRules| (rules.rate_per_hour, rules.rate_per_day);
        let daily = none().updated(&none().rate_per_day(47));
        assert_eq!(fields(&daily), (Some(1), Some(47)));
        for (change, expected) in [
            (none().fair(true), (Some(1), Some(47))),
            (none().rate_per_hour(1), (Some(1), None)),
            (daily.clone().rate_per_hour(5), (Some(5), None)),
            (daily.clone().rate_per_day(3), (Some(1), Some(3))),
            (none().rate_per_day(48), (Some(2), None)),
            (none().rate_per_hour(0), (None, None)),
            (none().rate_per_day(0), (None, None)),
        ] {
            assert_eq!(fields(&daily.updated(&change)), expected, "{change:?}");
        }
    }

    #[test]
    fn a_description_is_limited_in_bytes() {
        let rules = |chars| TopicRules::new().description("é".repeat(chars));
        assert_eq!(rules(512).check(), Ok(()));
        assert_eq!(rules(513).check().unwrap_err().found, 1_026);
    }
}
