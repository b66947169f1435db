//! Tests of the rules for the circuit breaker and the rate limit.

use super::{SECOND, delivered, settle, started};
use crate::history::{Event, FlowRules, FlowSeen, RateLimit, SettleKind, Tally};
use crate::oracle::Invariant::{self, I13, I14};
use crate::oracle::check_flow;

/// Checks events under a limit of one lease per second, a burst of two, and a `breaker_max` of ten seconds.
fn violated(events: &[Event]) -> Vec<Invariant> {
    let rules = Event::Throttled(FlowRules {
        sub: 0,
        rate: Some(RateLimit { token_us: SECOND, burst: 2 }),
        breaker_max_us: Some(10 * SECOND),
    });
    let found = check_flow([&rules].into_iter().chain(events));
    found.iter().map(|v| v.invariant).collect()
}

fn closed(at: u64) -> Event {
    Event::Flow(FlowSeen { at, ..FlowSeen::default() })
}

fn open(at: u64, messages: &[Tally]) -> Event {
    Event::Flow(FlowSeen { at, opened_at: Some(0), messages: messages.to_vec() })
}

fn leased(offset: u64) -> Tally {
    Tally { offset, is_leased: true, ..Tally::default() }
}

#[test]
fn a_restart_grants_no_new_burst() {
    let third_at = |at| {
        let burst = [1, 2].map(|n| delivered(n, 1, 1, 0));
        let third = delivered(3, 1, 1, at);
        violated(&[&burst[..], &[started(&[]), closed(at), third]].concat())
    };
    assert_eq!(third_at(SECOND), []);
    assert_eq!(third_at(SECOND - 1), [I14]);
}

#[test]
fn an_outage_ends_only_with_a_cause() {
    let [ack, _] = settle(1, 1, 1, SettleKind::Ack, 0);
    assert_eq!(violated(&[open(0, &[]), ack, started(&[]), closed(1)]), []);
    assert_eq!(violated(&[open(0, &[]), started(&[]), closed(1)]), [I13]);
}

#[test]
fn an_outage_allows_one_new_lease() {
    let then = |leases: &[Tally]| violated(&[open(0, &[leased(0)]), open(1, leases)]);
    assert_eq!(then(&[leased(0), leased(1)]), []);
    assert_eq!(then(&[leased(1), leased(2)]), [I13]);
}

#[test]
fn a_nack_counts_as_a_delivery_only_after_breaker_max() {
    let counted_at = |at| {
        let [nack, settled] = settle(1, 1, 1, SettleKind::Nack { delay_ms: None }, at);
        let counted = Tally { ended_deliveries: 1, ..Tally::default() };
        violated(&[open(0, &[leased(0)]), nack, open(at, &[counted]), settled])
    };
    assert_eq!(counted_at(10 * SECOND), []);
    assert_eq!(counted_at(10 * SECOND - 1), [I13]);
}
