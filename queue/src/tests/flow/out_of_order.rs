//! The circuit breaker of subscriptions that deliver out of offset order, and its outages of single keys.

use super::*;
use crate::state::subscription::flow::KEY_OUTAGES_MAX;

/// A subscription whose messages die at their first charged failure, and the key of each message.
struct Tenants {
    rig: Rig,
    topic: TopicId,
    sub: SubscriptionId,
    keys: Vec<String>,
}

impl Tenants {
    fn new(max_in_flight: u32, rules: SubscriptionRules) -> Self {
        let mut rig = Rig::new();
        let topic = rig.topic("t");
        let config = SubscriptionConfig { max_attempts: 1, max_in_flight, ..plain() };
        let sub = rig.sub_with(topic, "s", config);
        assert_eq!(rig.set_rules(sub, rules), Applied::Done);
        rig.consumer(sub, 1, 100_000);
        let keys = Vec::new();
        Self { rig, topic, sub, keys }
    }

    fn fair(rules: SubscriptionRules) -> Self {
        Self::new(1, rules.fair(true))
    }

    fn send(&mut self, key: &str, count: usize) {
        self.send_like(key, count, Message::new("x"));
    }

    fn send_like(&mut self, key: &str, count: usize, mut message: Message) {
        message.key = key.to_owned().into();
        self.rig.publish_messages(self.topic, &vec![message; count]);
        self.keys.extend(vec![key.to_owned(); count]);
    }

    /// Runs for `ms`, during which the keys that start with `down` fail. Returns the time and the key of each delivery.
    fn work(&mut self, ms: u64) -> Vec<(u64, &str)> {
        let keys = &self.keys;
        let succeeds = |offset: u64| !keys[offset as usize].starts_with("down");
        let seen = self.rig.work(self.sub, ms, succeeds).into_iter();
        seen.map(|(ms, offset)| (ms, &*keys[offset as usize])).collect()
    }

    fn recover(&mut self, ms: u64) {
        self.rig.work(self.sub, ms, |_| true);
    }

    fn status(&self) -> (String, Option<u32>) {
        let status = self.rig.queue.breaker_status(self.sub).unwrap();
        (status.state, status.open_keys)
    }

    fn backlog_and_dead(&self) -> (u64, u64) {
        let view = self.rig.view(self.sub);
        (view.backlog, view.dead)
    }
}

fn after(count: u32) -> SubscriptionRules {
    SubscriptionRules::new().breaker_after(count)
}

fn at_code() -> SubscriptionRules {
    SubscriptionRules::new().breaker_codes([DOWN])
}

fn urgent() -> Message {
    Message::new("x").header("mp-priority", "9")
}

/// Returns the number of dead letters after the last of 101 messages has succeeded first, and the others have failed.
fn deaths_after_an_urgent_ack(max_in_flight: u32) -> u64 {
    let mut tenants = Tenants::new(max_in_flight, after(5).priorities(true));
    tenants.send("down", 100);
    tenants.send_like("up", 1, urgent());
    assert_eq!(tenants.work(0)[0].1, "up");
    tenants.backlog_and_dead().1
}

#[test]
fn the_breaker_opens_after_the_ack_of_an_urgent_message() {
    for max_in_flight in [1, 1_000] {
        assert_eq!(deaths_after_an_urgent_ack(max_in_flight), 5);
    }
}

#[test]
fn the_breaker_opens_for_delayed_messages_that_a_later_one_has_passed() {
    let mut tenants = Tenants::new(1_000, after(5));
    let delayed = Message { delay_ms: 1_000, ..Message::new("x") };
    tenants.send_like("down", 100, delayed);
    tenants.send("up", 1);
    tenants.work(60_000);
    assert_eq!(tenants.backlog_and_dead(), (95, 5));
}

#[test]
fn nacks_that_follow_the_acks_of_a_fair_batch_do_not_open_the_breaker() {
    let mut tenants = Tenants::new(1_000, after(3).fair(true));
    tenants.send("up", 5);
    tenants.send("down", 5);
    let Tenants { rig, sub, .. } = &mut tenants;
    assert_eq!(rig.offsets()[..4], [0, 5, 1, 6]);
    rig.acks(*sub, 1, &[(0, 1, 5)]);
    rig.restart_from_snapshot();
    for offset in 5..10 {
        rig.nack(*sub, 1, offset, 1);
    }
    assert_eq!(tenants.backlog_and_dead(), (0, 5));
    assert_eq!(tenants.status(), ("closed".into(), None));
}

#[test]
fn a_failing_key_gets_only_probes_while_the_others_go_on() {
    for (rules, dead) in [(after(5), 5), (at_code(), 0)] {
        let mut tenants = Tenants::fair(rules);
        tenants.send("down", 200);
        let seen = tenants.work(200_000);
        let probes = seen.iter().map(|(ms, _)| ms / 1_000).filter(|s| *s > 0);
        assert_eq!(Vec::from_iter(probes), [5, 15, 35, 75, 135, 195]);
        assert_eq!(tenants.status(), ("open".into(), Some(1)));

        tenants.send("up", 50);
        assert_eq!(tenants.rig.reasons(tenants.sub, 199), ["breaker_open"]);
        assert_eq!(tenants.rig.reasons(tenants.sub, 200), ["queued"]);
        assert_eq!(tenants.work(10), [(0, "up"); 50]);
        assert_eq!(tenants.backlog_and_dead(), (200 - dead, dead));

        tenants.recover(60_000);
        assert_eq!(tenants.backlog_and_dead(), (0, dead));
        assert_eq!(tenants.status(), ("closed".into(), None));
    }
}

#[test]
fn several_failing_keys_stop_all_keys_until_the_probes_find_a_healthy_one() {
    for (rules, dead) in [(after(5), 5), (at_code(), 0)] {
        let mut tenants = Tenants::fair(rules);
        for nth in 0..10 {
            tenants.send(&format!("down-{nth}"), 20);
        }
        tenants.work(0);
        assert_eq!(tenants.status(), ("open".into(), None));
        tenants.send("up", 50);
        tenants.work(50_000);
        assert_eq!(tenants.backlog_and_dead(), (200 - dead, dead));
        assert_eq!(tenants.status(), ("open".into(), Some(10)));
        tenants.recover(60_000);
        assert_eq!(tenants.backlog_and_dead(), (0, dead));
    }
}

#[test]
fn an_outage_of_more_keys_than_can_be_tracked_kills_nothing_and_ends() {
    let mut tenants = Tenants::fair(at_code().breaker_probe_ms(100));
    tenants.rig.is_large = true;
    let count = KEY_OUTAGES_MAX as u64 + 50;
    for nth in 0..count {
        tenants.send(&format!("down-{nth}"), 1);
    }
    tenants.work(600_000);
    let outages = &tenants.rig.queue.subscriptions[&tenants.sub].flow.keys.outages;
    assert_eq!(outages.len(), KEY_OUTAGES_MAX);
    assert_eq!(tenants.backlog_and_dead(), (count, 0));
    tenants.recover(120_000);
    assert_eq!(tenants.backlog_and_dead(), (0, 0));
}

#[test]
fn a_bad_urgent_message_is_not_every_probe_of_its_key() {
    let mut tenants = Tenants::fair(at_code().priorities(true));
    tenants.send_like("a", 1, urgent());
    tenants.send("a", 10);
    tenants.rig.work(tenants.sub, 6_000, |offset| offset > 0);
    assert_eq!(tenants.backlog_and_dead(), (0, 1));
}

#[test]
fn a_keys_outage_survives_a_restart_and_ends_by_a_resume_or_with_fair_sharing() {
    let mut tenants = Tenants::fair(at_code());
    let subscription = tenants.sub;
    tenants.send("down", 10);
    tenants.work(0);
    tenants.rig.restart_from_snapshot();
    assert_eq!(tenants.status(), ("open".into(), Some(1)));
    tenants.rig.apply(&Record::SubscriptionResume { subscription });
    assert_eq!(tenants.status(), ("closed".into(), None));

    let mut tenants = Tenants::fair(at_code());
    tenants.send("down", 10);
    tenants.work(0);
    tenants.rig.set_rules(tenants.sub, SubscriptionRules::new().fair(false));
    assert_eq!(tenants.status(), ("closed".into(), None));
}

#[test]
fn a_keys_probes_cost_attempts_after_breaker_max_and_a_key_without_messages_is_forgotten() {
    let mut tenants = Tenants::fair(at_code().breaker_max_ms(30_000));
    tenants.send("down", 2);
    tenants.work(29_000);
    assert_eq!(tenants.backlog_and_dead(), (2, 0));
    tenants.work(300_000);
    assert_eq!(tenants.backlog_and_dead(), (0, 2));
    tenants.send("up", 1);
    tenants.work(0);
    assert_eq!(tenants.status(), ("closed".into(), None));
}
