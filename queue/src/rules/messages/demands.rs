//! Decides whether one run can stand for two sends with the same coalesce key.
//!
//! Every merge rests on this comparison: a repeat at admission, a debounce, and the replacement of a job that is due.
//!
//! Replay depends on this file, so a change to a result needs a new [`Level`](crate::level::Level).

use millpond_protocol::{MessageView, Timestamp};

use crate::state::subscription::Subscription;
use crate::state::topic::Topic;
use crate::state::topic::coalesced::{Origin, Terms};

/// A stretch that no stored message is in.
pub const NO_STRETCH: u64 = u64::MAX;
/// Delayed sends share a job if their due times differ by at most this, and by at most a tenth of the delay. Clients turn
/// a time of day into a delay, so sends for the same time differ by their latencies.
pub const DUE_SLACK_MS_MAX: u64 = 1_000;
const DUE_SLACK_DIVISOR: u64 = 10;

/// The demands of a send on the run that follows it.
#[derive(Copy, Clone, Debug)]
pub struct Demands {
    pub terms: Terms,
    sent_at: Timestamp,
    /// The end of its delay, unless that has been applied.
    due: Option<Timestamp>,
    /// The end of its own time to live, or else of the topic's.
    expires_at: Option<Timestamp>,
    /// In these two, 0 means the subscription's setting.
    max_attempts: u16,
    backoff_initial_ms: u32,
}

impl Demands {
    /// Returns the demands of a message that is sent at `now`, if it has a coalesce key.
    pub fn of_send(topic: &Topic, message: &MessageView<'_>, now: Timestamp) -> Option<Self> {
        let own_ttl_ms = Some(u64::from(message.ttl_ms())).filter(|ms| *ms > 0);
        Some(Self {
            terms: topic.terms_of(NO_STRETCH, message, now)?,
            sent_at: now,
            due: Some(now.plus_ms(message.full_delay_ms())),
            expires_at: own_ttl_ms.or(topic.config.ttl_ms).map(|ms| now.plus_ms(ms)),
            max_attempts: message.max_attempts(),
            backoff_initial_ms: message.backoff_initial_ms(),
        })
    }

    /// Returns the demands of a stored message, if it has a coalesce key and they are known.
    pub fn of_stored(topic: &Topic, offset: u64) -> Option<Self> {
        let terms = topic.coalesced.get(offset);
        let terms =
            terms.filter(|terms| matches!(terms.origin, Origin::Plain | Origin::Debounced))?;
        let own = topic.overrides_of(offset);
        let sent_at = topic.index.published_by(offset)?;
        let by_topic = topic.config.ttl_ms.map(|ms| sent_at.plus_ms(ms));
        Some(Self {
            terms,
            sent_at,
            due: topic.delays.get(offset),
            expires_at: own.expires_at.or(by_topic),
            max_attempts: own.max_attempts,
            backoff_initial_ms: own.backoff_initial_ms,
        })
    }

    /// Returns whether a job with these demands is due when a later send is. For a delayed send it need only be close,
    /// because `apply` postpones the job if that is earlier.
    pub fn are_due_with(&self, later: &Self, now: Timestamp) -> bool {
        let wanted = later.terms.due;
        let Some(due) = self.due.filter(|due| *due > now) else {
            return wanted <= now;
        };
        let slack_ms = DUE_SLACK_MS_MAX.min(wanted.ms_since(now) / DUE_SLACK_DIVISOR);
        self.terms.origin == Origin::Plain
            && due <= wanted.plus_ms(slack_ms)
            && wanted <= due.min(self.terms.due).plus_ms(slack_ms)
    }

    /// Returns whether a job with these demands meets those of `other`, apart from its due time, in a subscription, in which one of the two has
    /// `offset`. Without a subscription, that must hold whatever the next one's order, priorities and attempts are.
    pub fn cover(&self, other: &Self, sub: Option<&Subscription>, offset: u64) -> bool {
        let own = self.max_attempts;
        let others = other.max_attempts;
        let has_attempts = match sub.filter(|sub| !sub.awaits_task(offset)) {
            _ if own == others => true,
            Some(sub) => sub.max_attempts(offset, own) >= sub.max_attempts(offset, others),
            None => others > 0 && own > others,
        };
        let has_max_age = sub.is_some_and(|sub| sub.config.max_age_ms.is_some());
        self.have_place_of(other, sub)
            && has_attempts
            && self.backoff_initial_ms == other.backoff_initial_ms
            && self.priority_in(sub) >= other.priority_in(sub)
            && self.end_of_life() >= other.end_of_life()
            && (!has_max_age || self.sent_at >= other.sent_at)
    }

    /// Returns whether the two have the same coalesce key and share a lane's key, with nothing ordered between them.
    pub fn have_place_of(&self, other: &Self, sub: Option<&Subscription>) -> bool {
        let own = self.terms;
        let other = other.terms;
        let is_ordered = sub.is_none_or(|sub| sub.rules.is_ordered());
        let uses_keys = is_ordered || sub.is_some_and(|sub| sub.rules.is_fair());
        own.key == other.key
            && (!uses_keys || own.ordering_key == other.ordering_key)
            && (!is_ordered || own.stretch == other.stretch)
    }

    /// Returns the priority, or 0 if the subscription ignores it.
    pub fn priority_in(&self, sub: Option<&Subscription>) -> u8 {
        if sub.is_none_or(|sub| sub.rules.priorities == Some(true)) {
            self.terms.priority
        } else {
            0
        }
    }

    pub fn end_of_life(&self) -> Timestamp {
        self.expires_at.unwrap_or(Timestamp(u64::MAX))
    }
}
