//! Handles the failed pushes that are not their message's fault, and so cost no attempt.
//!
//! Only the pusher sees the HTTP responses that distinguish a bad message from an overloaded or
//! unavailable endpoint. From level 3 on, it therefore makes that decision, and attaches it to the
//! nack as an *excuse*: the reason why the nack costs no attempt. `record/consuming/settlement.rs`
//! declares `Excuse` and describes how the log stores it.

use millpond_protocol::Timestamp;
use millpond_protocol::push::PUSH_BREAKER_CODES;

use super::lease_end::{EndedLease, LeaseEnd};
use crate::level::Level;
use crate::limits::{PUSH_BAD_MESSAGE_CODES, PUSH_CONSUMER};
use crate::queue::Queue;
use crate::record::{Excuse, FailureKind};
use crate::state::dirty;
use crate::state::subscription::Subscription;
use crate::state::subscription::flow::{GONE_CODE, OpeningFailure};

/// The maximum number of keys whose deliveries are on hold. It is bounded because every dispatch
/// pass has to skip them.
const HELD_KEYS_MAX: usize = 256;
/// The HTTP status of an endpoint that is up, but receives too many requests.
const REFUSED_CODE: u32 = 429;

impl Queue {
    /// Extracts the `Excuse` from the code of a pusher's nack, applies its effects, and returns how
    /// the lease has ended.
    ///
    /// After overload or an outage, the ending remains a failure if the subscription has a circuit
    /// breaker, which then decides its cost. A nack from any other consumer is returned with its
    /// code unchanged.
    pub(super) fn read_excuse(
        &mut self,
        ended: &mut EndedLease<'_>,
        mut ending: LeaseEnd,
        now: Timestamp,
    ) -> LeaseEnd {
        let level = self.rule_level();
        let delay_ms = ending.delay_ms();
        let LeaseEnd::Failure { code, .. } = &mut ending else {
            return ending;
        };
        // Otherwise bad messages at the head of every key would prolong an outage that has ended.
        if level >= Level::Successors
            && PUSH_BAD_MESSAGE_CODES.contains(code)
            && let Some(sub) = self.subscriptions.get(&ended.sub)
            && sub.is_pushers(ended, level)
            && sub.has_pushers_breaker(level)
        {
            self.end_outages_probed_by(ended);
        }
        let Some((excuse, own_code)) = Excuse::decode(*code) else {
            return ending;
        };
        let sub = self.subscriptions.get_mut(&ended.sub);
        let Some(sub) = sub.filter(|sub| sub.is_pushers(ended, level)) else {
            return ending;
        };
        *code = own_code.into();
        ended.excuse = Some(excuse);
        let code = *code;
        match excuse {
            Excuse::KeyHeld => {
                let key = sub.fair_key(ended.offset);
                let held = &mut sub.dispatch.held_keys;
                held.retain(|_, until| *until > now);
                let key = key.filter(|key| held.len() < HELD_KEYS_MAX || held.contains_key(key));
                held.extend(key.map(|key| (key, now.plus_ms(delay_ms.unwrap_or(0)))));
                LeaseEnd::Unsent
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
                LeaseEnd::Unsent
            }
            Excuse::Deferred | Excuse::Outage => {
                sub.dispatch.deferred_code = Some(code);
                let has_breaker = sub.rules.has_breaker();
                if has_breaker && code == REFUSED_CODE {
                    // The pusher handles overload by slowing down. If the breaker stayed open, the
                    // waits between its probes would only keep growing.
                    self.end_outages_probed_by(ended);
                }
                if has_breaker { ending } else { LeaseEnd::Deferred { delay_ms } }
            }
        }
    }
}

impl Subscription {
    /// Returns whether a nack with this code and no `Excuse` opens the breaker. If a push
    /// subscription has the default breaker codes, it does not, because the pusher detects outages
    /// itself.
    pub(super) fn opens_at_code(&self, code: u32, ended: &EndedLease<'_>, level: Level) -> bool {
        let codes = self.rules.breaker_codes.as_deref().unwrap_or_default();
        codes.contains(&code) && !(codes == PUSH_BREAKER_CODES && self.is_pushers(ended, level))
    }

    /// Returns whether the broker's pusher held this lease. The consumer name alone does not prove
    /// that, because a worker of an ordinary subscription may use the same name.
    fn is_pushers(&self, ended: &EndedLease<'_>, level: Level) -> bool {
        level >= Level::Causes
            && self.rules.is_push()
            && ended.run.term.is_some()
            && &**ended.consumer == PUSH_CONSUMER
    }
}
