//! Translates between a subscription's rules and the controller. It derives the controller's limits
//! from the rules, and turns its decisions into settlements. A nack that should cost no attempt
//! carries an `Excuse`, which gives the queue the reason.
//!
//! With the default breaker codes, the controller decides what is an outage. With other codes, or
//! none, the user's choice applies: a listed code opens the breaker at once, and any other failure
//! costs an attempt unless it is a 429, a 504 or a timeout.

use std::time::Duration;

use millpond_protocol::push::PUSH_BREAKER_CODES;
use millpond_protocol::rules::SubscriptionRules;
use millpond_queue::{BREAKER_MS_DEFAULT, Excuse, PROBE_MS_DEFAULT, Settlement};

use super::control::{Decision, Limits, Signal};
use super::response::{GONE_STATUS, Verdict};
use crate::observe::metrics::PushResult;

/// The wait of a message during an outage, if the rules do not let that outage open the breaker.
const OUTAGE_WAIT: Duration = Duration::from_secs(5);

pub(super) fn limits(rules: &SubscriptionRules) -> Limits {
    Limits {
        concurrency: rules.push_concurrency_or_default() as usize,
        timeout: Duration::from_millis(rules.push_timeout_or_default_ms()),
        outage_after: Duration::from_millis(rules.breaker_probe_ms.unwrap_or(PROBE_MS_DEFAULT)),
        patience: Duration::from_millis(rules.breaker_max_ms.unwrap_or(BREAKER_MS_DEFAULT)),
    }
}

/// Returns the reason why a failure costs no attempt, or `None` if the decision or the rules say
/// that it does cost one.
pub(super) fn choose(
    verdict: &Verdict,
    decision: Decision,
    rules: &SubscriptionRules,
) -> Option<Excuse> {
    let is_default = codes(rules) == PUSH_BREAKER_CODES;
    let is_gone = verdict.result == PushResult::Gone;
    let is_overload = matches!(verdict.signal, Signal::Refused | Signal::TimedOut);
    match decision {
        _ if is_gone => Some(Excuse::of_gone_endpoint(rules)),
        Decision::Outage if is_default => Some(Excuse::Outage),
        Decision::Defer(_) | Decision::Outage
            if is_default || (is_overload && !is_listed(verdict, rules)) =>
        {
            Some(Excuse::Deferred)
        }
        _ => None,
    }
}

pub(super) fn settlement(
    verdict: Verdict,
    excuse: Option<Excuse>,
    decision: Decision,
) -> Settlement {
    match (excuse, verdict.settlement) {
        (None, mut settlement) => {
            if let Decision::Postpone(wait) = decision
                && let Settlement::Nack { delay_ms, .. } = &mut settlement
            {
                *delay_ms = Some(whole_ms(wait).max(verdict.retry_ms));
            }
            settlement
        }
        (Some(excuse), Settlement::Nack { code, reason, .. }) => {
            let wait = match decision {
                // The application has seen the message, so the retry comes no sooner than after a failed attempt.
                Decision::Defer(wait) if verdict.signal == Signal::Declined => {
                    Some(wait.max(Duration::from_millis(verdict.retry_ms)))
                }
                Decision::Defer(wait) => Some(wait),
                _ => (excuse == Excuse::Deferred).then_some(OUTAGE_WAIT),
            };
            excuse.nack(code as u16, reason, wait.max(verdict.retry_after).map(whole_ms))
        }
        (Some(excuse), _) => excuse.nack(GONE_STATUS, format!("HTTP {GONE_STATUS}"), None),
    }
}

/// Returns the settlement that gives a message back, and stops the deliveries of its key for `time`.
pub(super) fn key_held(time: Duration) -> Settlement {
    Excuse::KeyHeld.nack(0, String::new(), Some(whole_ms(time)))
}

/// Returns whether a result might open the breaker. The queue makes the actual decision, so this
/// may return true too often, but must never miss a case.
pub(super) fn may_open_breaker(
    verdict: &Verdict,
    excuse: Option<Excuse>,
    rules: &SubscriptionRules,
    failures_in_a_row: u32,
) -> bool {
    if !matches!(verdict.settlement, Settlement::Nack { .. }) {
        return excuse == Some(Excuse::Outage);
    }
    let is_left_to_controller = codes(rules) == PUSH_BREAKER_CODES;
    // With fair sharing, each key has its own count.
    let is_reached = |after| rules.is_fair() || failures_in_a_row >= after;
    excuse == Some(Excuse::Outage)
        || (is_listed(verdict, rules) && !is_left_to_controller)
        || rules.breaker_after.is_some_and(is_reached)
}

fn codes(rules: &SubscriptionRules) -> &[u32] {
    rules.breaker_codes.as_deref().unwrap_or_default()
}

fn is_listed(verdict: &Verdict, rules: &SubscriptionRules) -> bool {
    matches!(verdict.settlement, Settlement::Nack { code, .. } if codes(rules).contains(&code))
}

fn whole_ms(time: Duration) -> u64 {
    time.as_micros().div_ceil(1_000) as u64
}

#[cfg(test)]
mod tests {
    use super::super::response::{Reply, classify_reply};
    use super::*;

    const DEFER: Decision = Decision::Defer(Duration::from_secs(1));

    fn verdict(status: u16) -> Verdict {
        let reply = Reply::Response { status, retry_after: None, reason: String::new() };
        classify_reply(reply, &[], |_| 0)
    }

    #[test]
    fn codes_that_a_user_has_chosen_keep_their_meaning() {
        let deferred = Some(Excuse::Deferred);
        for (codes, expected) in [
            (PUSH_BREAKER_CODES.to_vec(), [deferred, deferred, Some(Excuse::Outage)]),
            (vec![502], [deferred, None, None]),
            (vec![429], [None, None, None]),
            (Vec::new(), [deferred, None, None]),
        ] {
            let rules = SubscriptionRules::new().breaker_codes(codes.clone());
            let results = [(429, DEFER), (502, DEFER), (502, Decision::Outage)];
            let excuses =
                results.map(|(status, decision)| choose(&verdict(status), decision, &rules));
            assert_eq!(excuses, expected, "{codes:?}");
        }
        let none = SubscriptionRules::new();
        assert_eq!(choose(&verdict(504), Decision::Outage, &none), deferred);
    }

    #[test]
    fn a_410_stops_only_its_key_if_keys_have_breakers() {
        let rules = SubscriptionRules::new().breaker_codes(PUSH_BREAKER_CODES);
        let excuse = |rules| choose(&verdict(410), Decision::Settle, &rules);
        assert_eq!(excuse(rules.clone()), Some(Excuse::Gone));
        assert_eq!(excuse(rules.fair(true)), Some(Excuse::Outage));
        assert_eq!(excuse(SubscriptionRules::new().fair(true)), Some(Excuse::Gone));
    }

    #[test]
    fn only_an_outage_a_chosen_code_or_enough_failures_may_open_the_breaker() {
        let default = SubscriptionRules::new().breaker_codes(PUSH_BREAKER_CODES);
        assert!(may_open_breaker(&verdict(503), Some(Excuse::Outage), &default, 1));
        assert!(!may_open_breaker(&verdict(503), None, &default, 1));
        let may_open = |rules: &SubscriptionRules, status, count| {
            may_open_breaker(&verdict(status), None, rules, count)
        };
        let rules = SubscriptionRules::new().breaker_codes([503]);
        assert!(may_open(&rules, 503, 1) && !may_open(&rules, 500, 1_000));
        let rules = rules.breaker_after(5);
        assert!(!may_open(&rules, 500, 4) && may_open(&rules, 500, 5));
        assert!(may_open(&rules.fair(true), 500, 1));
    }
}
