//! The count of the messages that could be delivered now.

use super::rates::each_second;
use super::*;

impl Lanes {
    fn runnable(&self) -> u64 {
        let view = self.rig.view(self.sub);
        self.rig.queue.runnable(&view, self.rig.now)
    }

    /// Checks the count, and that a consumer then gets exactly that many.
    #[track_caller]
    fn assert_runs(&mut self, expected: usize) {
        assert_eq!(self.runnable(), expected as u64);
        self.rig.consumer(self.sub, 100 + self.rig.log.len() as u64, expected as u64 + 5);
        assert_eq!((self.rig.offsets().len(), self.runnable()), (expected, 0));
    }
}

#[test]
fn the_count_is_what_a_consumer_gets_under_each_rule() {
    let none = SubscriptionRules::new;
    for (rules, expected) in [
        (none(), 9),
        (none().fair(true).priorities(true), 9),
        (only("@key=a"), 4),
        (ordered(), 5),
        (none().max_in_flight_per_key(2), 6),
        (none().rate_per_hour(60).rate_burst(4), 4),
        (each_second(1), 5),
        (each_second(3).max_in_flight_per_key(2), 6),
        (each_second(3).order_by_key(true).rate_per_hour(60), 1),
    ] {
        let mut lanes = Lanes::new(rules);
        lanes.publish(&["a/1", "a/2", "a", "a", "b", "b", "", "", ""]);
        lanes.assert_runs(expected);
    }
}

#[test]
fn a_pause_and_max_in_flight_limit_the_count() {
    let mut lanes = Lanes::new(SubscriptionRules::new().fair(true));
    lanes.publish(&["a"; 5]);
    let subscription = lanes.sub;
    lanes.rig.apply(&Record::SubscriptionPause { subscription });
    assert_eq!(lanes.runnable(), 0);
    lanes.rig.apply(&Record::SubscriptionResume { subscription });
    let patch = millpond_protocol::policy::SubscriptionPatch {
        max_in_flight: Some(3),
        ..Default::default()
    };
    lanes.rig.apply(&Record::SubscriptionUpdate { subscription, patch });
    assert_eq!(lanes.get(1), [0]);
    lanes.assert_runs(2);
}

#[test]
fn keys_behind_a_retry_or_a_dead_letter_count_for_nothing_until_they_are_free() {
    let mut lanes = Lanes::new(ordered().block_key_on_dead(true));
    lanes.publish(&["a", "b", "a", "b", "a"]);
    assert_eq!(lanes.get(2), [0, 1]);
    lanes.nack(0);
    lanes.reject(1);
    lanes.rig.end(1);
    assert_eq!((lanes.rig.view(lanes.sub).ready, lanes.runnable()), (3, 0));
    lanes.rig.run_for(1_001);
    lanes.assert_runs(1);
}

#[test]
fn time_alone_raises_the_count_of_a_subscription_without_consumers() {
    let mut lanes = Lanes::new(each_second(1).max_in_flight_per_key(5));
    lanes.publish(&["a", "b", "b"]);
    assert_eq!(lanes.get(2), [0, 1]);
    lanes.nack(0);
    lanes.ack(1);
    lanes.send(message("c").delay(std::time::Duration::from_millis(500)));
    lanes.rig.end(1);
    assert_eq!(lanes.runnable(), 0);
    lanes.rig.wait(501);
    assert_eq!(lanes.runnable(), 1);
    lanes.rig.wait(501);
    lanes.assert_runs(3);
}

#[test]
fn an_open_breaker_needs_one_consumer_for_its_probe() {
    for is_fair in [false, true] {
        let mut lanes = Lanes::new(SubscriptionRules::new().breaker_codes([5]).fair(is_fair));
        lanes.publish(&["a"; 5]);
        assert_eq!(lanes.get(1), [0]);
        lanes.nack(0);
        assert_eq!(lanes.runnable(), 1);
        lanes.rig.wait(5_001);
        lanes.assert_runs(1);
    }
}

#[test]
fn at_the_limit_on_retries_only_due_retries_count() {
    let mut lanes = Lanes::new(SubscriptionRules::new().max_retrying(1));
    lanes.publish(&["a"; 5]);
    assert_eq!(lanes.get(1), [0]);
    lanes.nack(0);
    assert_eq!(lanes.runnable(), 0);
    lanes.rig.wait(1_001);
    assert_eq!(lanes.runnable(), 1);
}

#[test]
fn keys_beyond_those_that_are_read_count_as_much_as_they_could() {
    let keys = Vec::from_iter((0..120).map(|nth| message(&format!("k{}", nth % 40))));
    for (rules, expected) in [
        (ordered(), 40),
        (SubscriptionRules::new().max_in_flight_per_key(2), 80),
        (each_second(100), 120),
    ] {
        let mut lanes = Lanes::new(rules);
        lanes.rig.publish_messages(lanes.topic, &keys);
        lanes.assert_runs(expected);
    }
}

#[test]
fn a_key_does_not_count_while_its_cancelled_handler_may_still_run() {
    let mut lanes = Lanes::new(ordered());
    lanes.rig.end(1);
    lanes.publish(&["a", "a"]);
    let range = LeaseRange { offset: Offset(0), count: 1, delivery: Delivery(1) };
    let take = crate::TakeRecord {
        subscription: lanes.sub,
        kind: LeaseKind::Native,
        lease_ms: 10_000,
        ranges: vec![range],
    };
    lanes.rig.apply(&Record::WorkerTake(take));
    let messages = Collection::Subscription(lanes.sub);
    lanes.rig.edit(&messages, Change::CancelRunning, &[0]);
    lanes.publish(&["b"]);
    assert_eq!((lanes.rig.view(lanes.sub).ready, lanes.runnable()), (2, 1));
    lanes.rig.wait(10_001);
    lanes.assert_runs(2);
}
