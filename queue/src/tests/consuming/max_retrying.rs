//! The limit on waiting retries, and every way in which first deliveries go on after it.

use millpond_protocol::policy::OnLimit;
use millpond_protocol::rules::SubscriptionRules;

use super::*;

const HOUR_MS: u64 = 3_600_000;

/// Returns a subscription with 20 messages that is at its limit: 0 and 1 are retried in one hour and in two.
fn at_limit(config: TopicConfig) -> (Rig, TopicId, SubscriptionId) {
    let mut rig = Rig::new();
    let topic = rig.topic_with("t", config);
    let sub = rig.sub(topic, "s");
    rig.set_rules(sub, SubscriptionRules::new().max_retrying(2));
    rig.publish(topic, 20);
    rig.consumer(sub, 1, 2);
    for got in rig.run() {
        let later = Settlement::Nack {
            delay_ms: Some((got.offset + 1) * HOUR_MS),
            code: 0,
            reason: String::new(),
        };
        rig.settle(sub, 1, got.offset, got.delivery, later);
    }
    rig.grant(1, 3);
    assert_eq!(rig.run(), []);
    (rig, topic, sub)
}

#[test]
fn the_view_and_the_explanation_name_the_limit() {
    let (rig, _, sub) = at_limit(TopicConfig::default());
    assert!(rig.view(sub).stalled.unwrap().contains("max_retrying"));
    assert_eq!(rig.reasons(sub, 2), ["max_retrying"]);
    assert_eq!(rig.reasons(sub, 1), ["backoff"]);
}

#[test]
fn first_deliveries_go_on_when_a_retry_is_leased() {
    let (mut rig, ..) = at_limit(TopicConfig::default());
    rig.wait(HOUR_MS);
    assert_eq!(rig.offsets(), [0, 2, 3]);
}

#[test]
fn first_deliveries_go_on_when_the_limit_is_raised_or_removed() {
    for limit in [3, 0] {
        let (mut rig, _, sub) = at_limit(TopicConfig::default());
        rig.set_rules(sub, SubscriptionRules::new().max_retrying(limit));
        assert_eq!(rig.offsets(), [2, 3, 4]);
    }
}

#[test]
fn first_deliveries_go_on_after_a_late_ack() {
    let (mut rig, _, sub) = at_limit(TopicConfig::default());
    rig.ack(sub, 1, 1, 1);
    assert_eq!(rig.offsets(), [2, 3, 4]);
}

#[test]
fn first_deliveries_go_on_when_retries_expire() {
    let (mut rig, topic, _) =
        at_limit(TopicConfig { ttl_ms: Some(60_000), ..TopicConfig::default() });
    rig.run_for(50_000);
    let young = rig.publish(topic, 2);
    let got = rig.run_for(11_000);
    let got: Vec<_> = got.iter().map(|(_, got)| got.offset).collect();
    assert_eq!(got, [young, young + 1]);
}

#[test]
fn first_deliveries_go_on_when_retries_are_dropped() {
    let (mut rig, topic, _) = at_limit(TopicConfig {
        max_messages: Some(20),
        on_limit: OnLimit::Drop,
        ..TopicConfig::default()
    });
    rig.publish(topic, 1);
    assert_eq!(rig.offsets(), [2, 3, 4]);
}
