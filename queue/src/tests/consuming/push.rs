//! Push subscriptions: their list, their secrets, their excuses, and the states in which they are refused or paused.

use millpond_protocol::policy::SubscriptionPatch;
use millpond_protocol::push::PUSH_BREAKER_CODES;
use millpond_protocol::rules::SubscriptionRules;
use millpond_protocol::{Backoff, SubscriptionMode};

use super::*;
use crate::{
    Excuse, LeaseKind, NamedRecord, PUSH_CONSUMER, Rules, Settlement as Action, retire_secret,
    rotate_secret,
};

fn push() -> SubscriptionRules {
    SubscriptionRules::new().push_url("https://a.example/hook")
}

#[test]
fn the_revision_changes_with_the_list_and_with_nothing_else() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let subscription = rig.sub(topic, "s");
    let other = rig.sub(topic, "other");
    let mut seen = (rig.queue.push_revision(), Vec::new());
    let mut assert_changed = |rig: &Rig, expected: bool| {
        let now = (rig.queue.push_revision(), rig.queue.push_subscriptions());
        assert_eq!((now.0 != seen.0, now.1 != seen.1), (expected, expected));
        seen = now;
    };
    rig.set_rules(subscription, push());
    assert_changed(&rig, true);
    rig.set_rules(other, SubscriptionRules::new().push_concurrency(2));
    rig.publish(topic, 1);
    assert_changed(&rig, false);
    let patch = SubscriptionPatch {
        backoff: Some(Backoff::Fixed { wait_ms: 5 }),
        ..SubscriptionPatch::default()
    };
    rig.apply(&Record::SubscriptionUpdate { subscription, patch });
    assert_changed(&rig, true);
    rig.set_rules(subscription, SubscriptionRules::new().push_url(""));
    assert_changed(&rig, true);
    rig.set_rules(other, push());
    assert_changed(&rig, true);
    rig.apply(&Record::SubscriptionDelete { subscription: other });
    assert_changed(&rig, true);
}

#[test]
fn push_rules_need_a_queue_subscription() {
    let none = SubscriptionRules::new;
    for rules in [
        push(),
        none().push_timeout_ms(1_000),
        none().push_concurrency(1),
        none().push_reject_codes([400]),
        none().push_secret_versions([2]),
    ] {
        for (mode, expected) in [
            (SubscriptionMode::Stream, Some(ErrorCode::WrongMode)),
            (SubscriptionMode::Queue, None),
        ] {
            let mut rig = Rig::new();
            let topic = rig.topic("t");
            let config = SubscriptionConfig { mode, ..SubscriptionConfig::default() };
            let sub = rig.sub_with(topic, "s", config);
            assert_eq!(code(&rig.set_rules(sub, rules.clone())), expected);
        }
    }
}

#[test]
fn a_restore_pauses_only_the_push_subscriptions() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let subs = [rig.sub(topic, "pushed"), rig.sub(topic, "pulled")];
    rig.set_rules(subs[0], push());
    rig.apply(&Record::Restored);
    let paused = subs.map(|sub| rig.queue.subscription_view(sub, rig.now).unwrap().paused);
    assert_eq!(paused, [true, false]);
}

#[test]
fn rotating_and_retiring_alternate_and_never_reuse_a_version() {
    let mut rules = push();
    for newest in 2..5 {
        assert!(retire_secret(&rules).is_err());
        rules = rules.updated(&rotate_secret(&rules).unwrap());
        assert_eq!(rules.active_secret_versions(), [newest, newest - 1]);
        assert!(rotate_secret(&rules).is_err());
        rules = rules.updated(&retire_secret(&rules).unwrap());
        assert_eq!(rules.active_secret_versions(), [newest]);
    }
}

/// Returns a subscription with the default breaker codes, one attempt and one message.
fn pushed_at(level: Level) -> (Rig, SubscriptionId) {
    let mut rig = Rig::at(level);
    let topic = rig.topic("t");
    let config = SubscriptionConfig { max_attempts: 1, max_deliveries: 1, ..plain() };
    let sub = rig.sub_with(topic, "s", config);
    rig.set_rules(sub, push().breaker_codes(PUSH_BREAKER_CODES));
    rig.publish(topic, 1);
    (rig, sub)
}

/// Takes the one ready message, and settles it under a consumer's name.
fn settle_as(rig: &mut Rig, sub: SubscriptionId, consumer: &str, action: Action) {
    let [lease] = rig.take_leases(sub, LeaseKind::Native, 9_000)[..] else {
        panic!("one message should be ready");
    };
    let record = rig.queue.settle_taken_record(sub, [(lease, action)]);
    let consumer = consumer.to_owned();
    rig.apply(&Record::Named(Box::new(NamedRecord { consumer, record })));
}

#[test]
fn a_default_code_opens_the_breaker_unless_the_pusher_can_give_excuses() {
    for (consumer, opens) in [("worker", true), (PUSH_CONSUMER, false)] {
        let (mut rig, sub) = pushed_at(Level::NEWEST);
        let nack = Action::Nack { delay_ms: None, code: 502, reason: String::new() };
        settle_as(&mut rig, sub, consumer, nack);
        assert_eq!(rig.queue.is_breaker_open(sub), opens);
        assert_eq!(rig.view(sub).dead, u64::from(!opens));
    }
}

#[test]
fn an_excused_failure_costs_nothing_and_only_an_outage_opens_the_breaker() {
    let (mut rig, sub) = pushed_at(Level::NEWEST);
    let deferred = Excuse::Deferred.nack(429, String::new(), Some(500));
    for _ in 0..3 {
        settle_as(&mut rig, sub, PUSH_CONSUMER, deferred.clone());
        assert_eq!((rig.view(sub).scheduled, rig.queue.is_breaker_open(sub)), (1, false));
        assert!(rig.view(sub).stalled.unwrap().contains("code 429"));
        rig.wait(501);
    }
    settle_as(&mut rig, sub, PUSH_CONSUMER, Excuse::Outage.nack(502, String::new(), None));
    let opened_by = rig.queue.breaker_status(sub).unwrap().opened_by;
    assert_eq!((opened_by.unwrap().code, rig.view(sub).dead), (502, 0));

    let (mut rig, sub) = pushed_at(Level::NEWEST);
    settle_as(&mut rig, sub, "worker", deferred.clone());
    assert_eq!(rig.view(sub).dead, 1);

    let (mut rig, sub) = pushed_at(Level::NEWEST);
    rig.set_rules(sub, SubscriptionRules::new().push_url(""));
    settle_as(&mut rig, sub, PUSH_CONSUMER, deferred);
    assert_eq!(rig.view(sub).dead, 1, "a worker only shares the name");
}

/// Returns the time until the next probe, in milliseconds.
fn probe_wait_ms(rig: &Rig, sub: SubscriptionId) -> u64 {
    let status = rig.queue.breaker_status(sub).unwrap();
    status.next_probe_at.unwrap().ms_since(rig.now)
}

#[test]
fn a_429_for_a_probe_closes_the_breaker() {
    for (is_fair, code) in [(false, 429), (true, 429), (false, 503), (true, 503)] {
        let mut rig = Rig::new();
        let topic = rig.topic("t");
        let sub = rig.sub(topic, "s");
        rig.set_rules(sub, push().breaker_codes(PUSH_BREAKER_CODES).fair(is_fair));
        rig.publish(topic, 1);
        for (excuse, code) in [(Excuse::Outage, 502), (Excuse::Deferred, code)] {
            rig.wait(5_001);
            let nack = excuse.nack(code, String::new(), Some(1));
            settle_as(&mut rig, sub, PUSH_CONSUMER, nack);
        }
        let state = rig.queue.breaker_status(sub).unwrap().state;
        assert_eq!(state == "closed", code == 429, "fair: {is_fair}");
    }
}

#[test]
fn a_413_or_422_for_a_probe_closes_the_breaker_and_costs_an_attempt_from_level_8() {
    for (level, code, closes) in [
        (Level::Holds, 422, false),
        (Level::Successors, 422, true),
        (Level::Successors, 413, true),
        (Level::Successors, 400, false),
    ] {
        let (mut rig, sub) = pushed_at(level);
        settle_as(&mut rig, sub, PUSH_CONSUMER, Excuse::Outage.nack(502, String::new(), Some(1)));
        rig.wait(5_001);
        let nack = Action::Nack { delay_ms: None, code, reason: String::new() };
        settle_as(&mut rig, sub, PUSH_CONSUMER, nack);
        assert_eq!(rig.queue.is_breaker_open(sub), !closes, "{level:?} {code}");
        assert_eq!(rig.view(sub).dead, u64::from(closes), "{level:?} {code}");
    }
}

#[test]
fn subscriptions_that_fail_together_do_not_probe_together() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let subs = Vec::from_iter((0..50).map(|nth| rig.sub(topic, &format!("s{nth}"))));
    for sub in &subs {
        rig.set_rules(*sub, push().breaker_codes(PUSH_BREAKER_CODES));
    }
    rig.publish(topic, 1);
    for _ in 0..2 {
        let mut tenths = std::collections::BTreeSet::new();
        for sub in &subs {
            let nack = Excuse::Outage.nack(502, String::new(), None);
            settle_as(&mut rig, *sub, PUSH_CONSUMER, nack);
            let found_ms = probe_wait_ms(&rig, *sub);
            assert!((2_000..=5_000).contains(&found_ms), "{found_ms}");
            tenths.insert(found_ms / 100);
        }
        assert!(tenths.len() >= 15, "{tenths:?}");
        rig.wait(5_001);
    }
}

#[test]
fn the_first_probe_is_the_newest_message_and_its_ack_closes_the_breaker() {
    for rules in [push(), push().priorities(true), push().fair(true)] {
        let mut rig = Rig::new();
        let topic = rig.topic("t");
        let sub = rig.sub(topic, "s");
        rig.set_rules(sub, rules.clone().breaker_codes(PUSH_BREAKER_CODES));
        rig.publish(topic, 1);
        let outage = Excuse::Outage.nack(502, String::new(), None);
        settle_as(&mut rig, sub, PUSH_CONSUMER, outage);
        rig.publish(topic, 20);
        rig.wait(5_001);
        settle_as(&mut rig, sub, PUSH_CONSUMER, Action::Ack);
        assert!(rig.queue.subscriptions[&sub].is_finished(20), "{rules:?}");
        assert_eq!(rig.queue.breaker_status(sub).unwrap().state, "closed");
        let others = rig.take_leases(sub, LeaseKind::Native, 9_000);
        assert!(!others.is_empty(), "the messages that it has passed follow");
    }
}

#[test]
fn a_new_ordered_key_is_the_next_probe_however_many_keys_have_failed() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let start = StartPosition::Earliest;
    let create = Record::SubscriptionCreate { topic, name: "s", config: plain(), start };
    let rules = push().breaker_codes(PUSH_BREAKER_CODES).order_by_key(true);
    let create = create.with_rules(Rules::Subscription(rules)).unwrap();
    let Applied::SubscriptionCreated(sub) = rig.apply(&create) else {
        panic!("the subscription was refused");
    };
    let keyed = |nth: u64| Message { key: nth.to_string().into(), ..Message::new("x") };
    rig.publish_messages(topic, &Vec::from_iter((0..100).map(keyed)));
    for excuse in [Excuse::Deferred; 9].into_iter().chain([Excuse::Outage]) {
        let leases = rig.take_leases(sub, LeaseKind::Native, 9_000);
        let nack = |lease| (lease, excuse.nack(500, String::new(), Some(1_000)));
        let record = rig.queue.settle_taken_record(sub, leases.into_iter().map(nack));
        let consumer = PUSH_CONSUMER.to_owned();
        rig.apply(&Record::Named(Box::new(NamedRecord { consumer, record })));
    }
    rig.wait(5_001);
    settle_as(&mut rig, sub, PUSH_CONSUMER, Excuse::Outage.nack(500, String::new(), None));
    rig.publish_messages(topic, &[keyed(100)]);
    rig.wait(5_001);
    settle_as(&mut rig, sub, PUSH_CONSUMER, Action::Ack);
    assert!(rig.queue.subscriptions[&sub].is_finished(100));
}

#[test]
fn the_wait_between_probes_grows_with_the_outage() {
    let (mut rig, sub) = pushed_at(Level::NEWEST);
    for _ in 0..10 {
        let nack = Excuse::Outage.nack(502, String::new(), None);
        settle_as(&mut rig, sub, PUSH_CONSUMER, nack);
        let wait_ms = probe_wait_ms(&rig, sub);
        rig.wait(wait_ms + 2);
    }
    let nack = Excuse::Outage.nack(502, String::new(), None);
    settle_as(&mut rig, sub, PUSH_CONSUMER, nack);
    assert!((2_000..=5_000).contains(&probe_wait_ms(&rig, sub)));
}

#[test]
fn a_410_explains_a_pause_until_the_next_resume() {
    let (mut rig, subscription) = pushed_at(Level::NEWEST);
    settle_as(&mut rig, subscription, PUSH_CONSUMER, Excuse::Gone.nack(0, String::new(), None));
    rig.apply(&Record::SubscriptionPause { subscription });
    rig.set_rules(subscription, SubscriptionRules::new().breaker_codes([]));
    rig.restart_from_snapshot();
    assert!(rig.view(subscription).stalled.unwrap().contains("410"));
    rig.apply(&Record::SubscriptionResume { subscription });
    rig.apply(&Record::SubscriptionPause { subscription });
    assert_eq!(rig.view(subscription).stalled.unwrap(), "the subscription is paused");
}

#[test]
fn a_410_that_has_stopped_only_its_key_explains_no_pause() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let subscription = rig.sub(topic, "s");
    rig.set_rules(subscription, push().breaker_codes(PUSH_BREAKER_CODES).fair(true));
    rig.publish(topic, 1);
    let gone = Excuse::Outage.nack(410, String::new(), None);
    settle_as(&mut rig, subscription, PUSH_CONSUMER, gone);
    rig.apply(&Record::SubscriptionPause { subscription });
    assert_eq!(rig.view(subscription).stalled.unwrap(), "the subscription is paused");
}

#[test]
fn an_upgrade_keeps_a_secret_and_a_new_subscription_of_the_same_name_has_another() {
    let (mut rig, mut subscription) = pushed_at(Level::Accounting);
    let topic = rig.queue.topic_id("t").unwrap();
    rig.wait(1);
    rig.apply(&Record::Level(Level::NEWEST.number()));
    let mut seen = rig.queue.push_secret_labels(subscription);
    assert_eq!(seen, [(1, "t/s/1".to_owned())]);
    for _ in 0..2 {
        rig.apply(&Record::SubscriptionDelete { subscription });
        subscription = rig.sub(topic, "s");
        let label = rig.queue.push_secret_labels(subscription).remove(0);
        assert!(!seen.contains(&label));
        seen.push(label);
    }
}
