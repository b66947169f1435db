//! The failed pushes that are not their message's fault, and so cost no attempt.
//!
//! Only the pusher sees the responses that tell a bad message from overload or an outage, so from level 3 on it decides,
//! and logs its decision with the nack. `record/settlement.rs` describes how the log stores it.

use millpond_protocol::Timestamp;
use millpond_protocol::push::PUSH_BREAKER_CODES;

use super::lease_end::{EndedLease, LeaseEnd};
use crate::level::Level;
use crate::limits::PUSH_CONSUMER;
use crate::queue::Queue;
use crate::record::{Excuse, FailureKind};
use crate::state::dirty;
use crate::state::subscription::Subscription;
use crate::state::subscription::flow::{GONE_CODE, OpeningFailure};

/// Each dispatch pass steps over the held keys.
const HELD_KEYS_MAX: usize = 256;
/// The status of an endpoint that is up, but gets too many requests.
const REFUSED_CODE: u32 = 429;

impl Excuse {
    /// Separates the end of a lease from its excuse. The code of any other consumer stays whole.
    pub(super) fn split(
        mut ending: LeaseEnd,
        ended: &EndedLease<'_>,
        sub: Option<&Subscription>,
        level: Level,
    ) -> (LeaseEnd, Option<Self>) {
        if let LeaseEnd::Failure { code, .. } = &mut ending
            && let Some((excuse, own_code)) = Self::decode(*code)
            && sub.is_some_and(|sub| sub.is_pushers(ended, level))
        {
            *code = own_code.into();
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
