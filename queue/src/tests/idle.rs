//! Subscriptions that expire, and topics that drop their messages while they have none.

use millpond_protocol::policy::{SubscriptionPatch, TopicPatch};
use millpond_protocol::rules::{SubscriptionRules, TopicRules};

use super::*;
use crate::limits::{SESSION_GRACE_MS, STEP_ROWS_MAX};
use crate::{ExpiredSubscription, LeaseKind, Rules};

const AFTER_MS: u64 = 60_000;

impl Rig {
    fn expiring(&mut self, topic: TopicId, name: &str) -> SubscriptionId {
        let sub = self.sub(topic, name);
        self.set_idle_rules(sub, SubscriptionRules::new().expire_after_ms(AFTER_MS));
        sub
    }

    fn set_idle_rules(&mut self, subscription: SubscriptionId, rules: SubscriptionRules) {
        let update =
            Record::SubscriptionUpdate { subscription, patch: SubscriptionPatch::default() };
        let update = update.with_rules(Rules::Subscription(rules)).unwrap();
        assert_eq!(self.apply(&update), Applied::Done);
    }

    fn has_subscription(&self, sub: SubscriptionId) -> bool {
        self.queue.subscription_config(sub).is_some()
    }

    /// Checks that a subscription expires after `ms`, and no sooner.
    #[track_caller]
    fn assert_expires_in(&mut self, sub: SubscriptionId, ms: u64) {
        self.run_for(ms - 10);
        assert!(self.has_subscription(sub), "it has expired early");
        self.run_for(20);
        assert!(!self.has_subscription(sub), "it has not expired");
    }

    fn expiries(&mut self) -> Vec<ExpiredSubscription> {
        let expiries = self.take_effects().into_iter().filter_map(|effect| match effect {
            Effect::SubscriptionExpired(expired) => Some(*expired),
            _ => None,
        });
        expiries.collect()
    }
}

fn idle_subscription() -> (Rig, TopicId, SubscriptionId) {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.expiring(topic, "s");
    (rig, topic, sub)
}

fn drop_unsubscribed(topic: TopicId) -> Record<'static> {
    let rules = Rules::Topic(TopicRules::new().drop_unsubscribed(true));
    Record::TopicUpdate { topic, patch: TopicPatch::default() }.with_rules(rules).unwrap()
}

#[test]
fn an_expiry_drops_only_the_messages_that_no_other_subscription_awaits() {
    let (mut rig, topic, sub) = idle_subscription();
    rig.publish(topic, 3);
    let start = StartPosition::At(Offset(2));
    rig.apply(&Record::SubscriptionCreate { topic, name: "other", config: plain(), start });
    rig.assert_expires_in(sub, AFTER_MS);
    let [expired] = &rig.expiries()[..] else { panic!("one expiry is reported") };
    assert_eq!((&*expired.name, expired.backlog, expired.dropped), ("s", 3, 2));
    let ledger = rig.queue.topic_ledger(topic).unwrap();
    assert_eq!((ledger.dropped, ledger.unfinished), (2, 1));
    assert_eq!(rig.queue.first_kept(topic), Offset(2));
    assert_eq!(rig.queue.topic_id("t.s.dead"), None);
}

#[test]
fn the_idle_time_begins_when_the_last_use_ends() {
    let long_ms = 3 * AFTER_MS + 777;
    let (mut rig, _, sub) = idle_subscription();
    rig.consumer(sub, 1, 1);
    rig.run_for(long_ms);
    rig.end(1);
    rig.assert_expires_in(sub, AFTER_MS);

    let (mut rig, _, sub) = idle_subscription();
    rig.wait_for(sub, 1, LeaseKind::Native, 1_000, long_ms);
    rig.assert_expires_in(sub, long_ms + AFTER_MS);

    for kind in [LeaseKind::Native, LeaseKind::Visibility] {
        let (mut rig, topic, sub) = idle_subscription();
        rig.publish(topic, 1);
        assert_eq!(rig.take(sub, kind, long_ms).len(), 1);
        rig.assert_expires_in(sub, long_ms + AFTER_MS);
    }

    let (mut rig, _, subscription) = idle_subscription();
    rig.apply(&Record::SubscriptionPause { subscription });
    rig.run_for(long_ms);
    rig.apply(&Record::SubscriptionResume { subscription });
    rig.assert_expires_in(subscription, AFTER_MS);

    let (mut rig, _, sub) = idle_subscription();
    rig.set_idle_rules(sub, SubscriptionRules::new().push_url("http://hook.test/"));
    rig.run_for(long_ms);
    rig.set_idle_rules(sub, SubscriptionRules::new().push_url(""));
    rig.assert_expires_in(sub, AFTER_MS);
}

#[test]
fn the_time_of_an_outage_or_a_stall_does_not_count() {
    let (mut rig, _, sub) = idle_subscription();
    rig.run_for(AFTER_MS / 2);
    rig.wait(100 * AFTER_MS);
    rig.restart_from_snapshot();
    rig.run_for(SESSION_GRACE_MS + AFTER_MS / 2);
    rig.wait(100 * AFTER_MS);
    rig.queue.grant_stall_grace(100 * AFTER_MS, rig.now);
    rig.assert_expires_in(sub, AFTER_MS / 2);
}

#[test]
fn a_record_before_the_expiry_saves_the_subscription() {
    let rescues: [fn(&mut Rig, SubscriptionId); 4] = [
        |rig, sub| rig.consumer(sub, 1, 1),
        |rig, subscription| _ = rig.apply(&Record::SubscriptionPause { subscription }),
        |rig, sub| assert_eq!(rig.take(sub, LeaseKind::Native, 1_000).len(), 1),
        |rig, sub| rig.set_idle_rules(sub, SubscriptionRules::new().expire_after_ms(2 * AFTER_MS)),
    ];
    for rescue in rescues {
        let (mut rig, topic, sub) = idle_subscription();
        rig.publish(topic, 1);
        rig.run();
        rig.wait(AFTER_MS);
        let [Proposal::Log(expiry)] = &rig.dispatch()[..] else { panic!("the expiry is proposed") };
        rescue(&mut rig, sub);
        rig.apply(expiry);
        assert!(rig.has_subscription(sub) && rig.expiries().is_empty());
        assert_eq!(rig.queue.topic_ledger(topic).unwrap().dropped, 0);
    }
}

#[test]
fn large_subscriptions_of_one_topic_expire_in_steps_and_in_turn() {
    let mut rig = Rig::large();
    let topic = rig.topic("t");
    let subs = ["a", "b"].map(|name| rig.expiring(topic, name));
    let delayed = Message::new("x").delay(std::time::Duration::from_secs(3_600));
    rig.publish_messages(topic, &vec![delayed; 2 * STEP_ROWS_MAX]);
    rig.run();
    rig.wait(AFTER_MS);
    for proposal in rig.dispatch() {
        rig.enact(&proposal, &mut Vec::new());
    }
    assert!(rig.queue.has_bulk_operations());
    rig.run_for(1_000);
    assert_eq!(subs.map(|sub| rig.has_subscription(sub)), [false; 2]);
    let dropped = Vec::from_iter(rig.expiries().iter().map(|expired| expired.dropped));
    assert_eq!(dropped, [0, 2 * STEP_ROWS_MAX as u64]);
    rig.queue.check_invariants();
}

#[test]
fn a_topic_drops_its_messages_only_while_it_has_no_subscription() {
    let mut rig = Rig::new();
    let topic = rig.topic_with("t", TopicConfig { max_messages: Some(3), ..Default::default() });
    rig.publish(topic, 2);
    assert_eq!(rig.queue.impact(&drop_unsubscribed(topic), rig.now).dropped, 2);
    rig.apply(&drop_unsubscribed(topic));
    for _ in 0..3 {
        rig.publish(topic, 3);
    }
    assert_eq!(rig.queue.first_kept(topic), Offset(11));
    let subscription = rig.sub(topic, "s");
    rig.publish(topic, 2);
    assert_eq!(rig.view(subscription).backlog, 2);
    let deletion = Record::SubscriptionDelete { subscription };
    let impact = rig.queue.impact(&deletion, rig.now);
    assert_eq!((impact.dropped, impact.kept), (2, 0));
    rig.apply(&deletion);
    assert_eq!(rig.queue.topic_ledger(topic).unwrap().dropped, 13);
    assert_eq!(rig.queue.first_kept(topic), Offset(13));
}

#[test]
fn dropped_messages_stay_for_the_retention() {
    let mut rig = Rig::new();
    let topic = rig.topic_with("t", TopicConfig { retention_ms: 10_000, ..Default::default() });
    rig.apply(&drop_unsubscribed(topic));
    rig.publish(topic, 2);
    rig.run_for(9_000);
    assert_eq!(rig.queue.first_kept(topic), Offset(0));
    rig.run_for(3_000);
    assert_eq!(rig.queue.first_kept(topic), Offset(2));
}

#[test]
fn neither_rule_drops_a_dead_letter() {
    let (mut rig, topic, sub) = idle_subscription();
    let dead = rig.queue.topic_id("t.s.dead").unwrap();
    rig.apply(&drop_unsubscribed(dead));
    let reader = rig.expiring(dead, "reader");
    rig.publish(topic, 1);
    rig.consumer(sub, 1, 1);
    rig.run();
    rig.settle(sub, 1, 0, 1, reject());
    rig.assert_expires_in(reader, AFTER_MS);
    assert_eq!(rig.dead_letters("t", "s").len(), 1);
    rig.end(1);
    rig.assert_expires_in(sub, AFTER_MS);
    assert_eq!(rig.queue.topic_usage(dead).messages, 1);
}
