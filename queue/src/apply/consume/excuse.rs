//! The failed pushes that are not their message's fault, and so cost no attempt.
//!
//! Only the pusher sees the responses that tell a bad message from overload or an outage, so from level 3 on it decides,
//! and logs its decision with the nack. The released [`Settlement`] cannot gain a variant, so the decision travels in the
//! upper half of the nack's code, which a push never uses otherwise. It is removed before anything is stored or shown.

use millpond_protocol::Timestamp;
use millpond_protocol::push::PUSH_BREAKER_CODES;

use super::lease_end::{EndedLease, LeaseEnd};
use crate::level::Level;
use crate::limits::PUSH_CONSUMER;
use crate::queue::Queue;
use crate::record::{FailureKind, Settlement};
use crate::state::dirty;
use crate::state::subscription::Subscription;
use crate::state::subscription::flow::{GONE_CODE, OpeningFailure};

/// Each dispatch pass steps over the held keys.
const HELD_KEYS_MAX: usize = 256;
/// The status of an endpoint that is up, but gets too many requests.
const REFUSED_CODE: u32 = 429;

/// Why a nack costs no attempt. Records depend on the values.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Excuse {
    /// The endpoint is overloaded, or the cause is not known yet. The message waits for the nack's delay.
    Deferred = 1,
    /// The endpoint is down. This opens the breaker.
    Outage = 2,
    /// The message was not sent, because its key is being slowed. The key waits for the nack's delay.
    KeyHeld = 3,
    /// The endpoint has responded with 410 Gone, and the subscription is about to be paused.
    Gone = 4,
}

impl Excuse {
    /// Returns the settlement by which [`PUSH_CONSUMER`] gives this excuse. It needs [`Level::Causes`].
    #[must_use]
    pub fn nack(self, code: u16, reason: String, delay_ms: Option<u64>) -> Settlement {
        Settlement::Nack {
            delay_ms,
            code: (self as u32) << 16 | u32::from(code),
            reason,
        }
    }

    /// Separates the end of a lease from its excuse.
    pub(super) fn split(
        mut ending: LeaseEnd,
        ended: &EndedLease<'_>,
        sub: Option<&Subscription>,
        level: Level,
    ) -> (LeaseEnd, Option<Self>) {
        let all = [Self::Deferred, Self::Outage, Self::KeyHeld, Self::Gone];
        if let LeaseEnd::Failure { code, .. } = &mut ending
            && let Some(excuse) = all.into_iter().find(|it| *it as u32 == *code >> 16)
            && sub.is_some_and(|sub| sub.is_pushers(ended, level))
        {
            *code &= 0xffff;
            return (ending, Some(excuse));
        }
        (ending, None)
    }
}

impl Queue {
    /// Notes an excused failure, and returns how it counts. It stays a failure if there is a breaker to decide that.
    pub(super) fn excused_ending(
        &mut self,
        ended: &EndedLease<'_>,
        ending: LeaseEnd,
        excuse: Excuse,
        now: Timestamp,
    ) -> LeaseEnd {
        let Some(sub) = self.subscriptions.get_mut(&ended.sub) else {
            return ending;
        };
        let LeaseEnd::Failure { code, delay_ms, .. } = ending else {
            return ending;
        };
        match excuse {
            Excuse::KeyHeld => {
                let key = sub.fair_key(ended.offset);
                let held = &mut sub.dispatch.held_keys;
                held.retain(|_, until| *until > now);
                let key = key.filter(|key| held.len() < HELD_KEYS_MAX || held.contains_key(key));
                held.extend(key.map(|key| (key, now.plus_ms(delay_ms.unwrap_or(0)))));
                LeaseEnd::Recall
            }
            Excuse::Gone => {
                self.dirty.mark(dirty::flow(ended.sub, 0));
                sub.flow.opened_by = Some(OpeningFailure {
                    at: now,
                    duration_ms: 0,
                    consumer: PUSH_CONSUMER.to_owned(),
                    kind: FailureKind::Nack,
                    code: GONE_CODE,
                    error: "HTTP 410".to_owned(),
                });
                LeaseEnd::Recall
            }
            Excuse::Deferred | Excuse::Outage => {
                sub.dispatch.deferred_code = Some(code);
                let has_breaker = sub.rules.has_breaker();
                if has_breaker && code == REFUSED_CODE {
                    // The pusher's pace deals with overload. Probes would only wait ever longer.
                    self.end_outages_probed_by(ended);
                }
                match has_breaker {
                    true => ending,
                    false => LeaseEnd::Uncharged {
                        delay_ms,
                        has_failed: true,
                    },
                }
            }
        }
    }
}

impl Subscription {
    /// Returns whether a nack without an excuse opens the breaker. The default codes of a push subscription leave that to
    /// the pusher.
    pub(super) fn opens_at_code(&self, code: u32, ended: &EndedLease<'_>, level: Level) -> bool {
        let codes = self.rules.breaker_codes.as_deref().unwrap_or_default();
        codes.contains(&code) && !(codes == PUSH_BREAKER_CODES && self.is_pushers(ended, level))
    }

    /// Returns whether the pusher held this lease. On other subscriptions, any worker may have its name.
    fn is_pushers(&self, ended: &EndedLease<'_>, level: Level) -> bool {
        level >= Level::Causes
            && self.rules.is_push()
            && ended.run.term.is_some()
            && &**ended.consumer == PUSH_CONSUMER
    }
}
