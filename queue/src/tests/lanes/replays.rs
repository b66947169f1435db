//! A replay stays in order with the messages that were in progress at its seek.

use millpond_protocol::policy::SubscriptionPatch;
use millpond_protocol::rules::TaskOrder;

use super::*;

/// Returns the rules of each kind of subscription that keeps order, with its `max_in_flight`.
fn kinds() -> Vec<(SubscriptionRules, u32)> {
    let none = SubscriptionRules::new;
    vec![
        (ordered(), 100),
        (ordered(), 1),
        (ordered().task_order(TaskOrder::Sent), 100),
        (none().max_in_flight_per_key(1), 100),
        (none(), 1),
        (only("@key"), 1),
        (none().max_retrying(1), 1),
        (none().priorities(true).max_retrying(1), 1),
        (none().task_order(TaskOrder::Sent).max_retrying(1), 1),
        (none().task_order(TaskOrder::Fair), 1),
    ]
}

impl Lanes {
    /// Returns a subscription that has acknowledged messages 0 and 1 of one key, and is running 2.
    fn running_third(rules: SubscriptionRules, max_in_flight: u32) -> Self {
        let config = TopicConfig { retention_ms: 3_600_000, ..TopicConfig::default() };
        let mut lanes = Self::at(Level::NEWEST, config, &[], rules);
        let patch = SubscriptionPatch {
            max_in_flight: Some(max_in_flight),
            ..SubscriptionPatch::default()
        };
        let subscription = lanes.sub;
        lanes.rig.apply(&Record::SubscriptionUpdate { subscription, patch });
        lanes.publish(&["a", "a", "a"]);
        for offset in 0..3 {
            assert_eq!(lanes.get(1), [offset]);
            if offset < 2 {
                lanes.ack(offset);
            }
        }
        lanes
    }

    fn send_update(&mut self) {
        let update = message("a").with_coalesce_key("k");
        self.rig.append_keyed(self.topic, std::slice::from_ref(&update));
        self.published.push(update);
    }

    fn sort_all(&mut self) {
        while self.rig.queue.has_unsorted() {
            let record = self.sort_record();
            self.rig.apply(&record);
        }
    }

    /// Acknowledges messages while any is ready. Returns their offsets and attempts.
    fn work(&mut self) -> Vec<(u64, u32)> {
        self.sort_all();
        self.rig.grant(1, 100);
        let mut done = Vec::new();
        while let [got] = self.rig.run()[..] {
            self.ack(got.offset);
            done.push((got.offset, got.attempt));
        }
        done
    }
}

#[test]
fn a_retry_follows_the_replay_with_its_attempts_and_its_due_time() {
    for kind @ (rules, max_in_flight) in &kinds() {
        for is_due in [true, false] {
            let mut lanes = Lanes::running_third(rules.clone(), *max_in_flight);
            lanes.nack(2);
            lanes.seek();
            if !is_due {
                assert_eq!(lanes.work(), [(0, 1), (1, 1)], "{kind:?}");
            }
            lanes.rig.wait(1_001);
            let all = [(0, 1), (1, 1), (2, 2)];
            assert_eq!(lanes.work(), all[if is_due { 0 } else { 2 }..], "{kind:?}");
        }
    }
}

#[test]
fn a_job_that_has_taken_over_a_backoff_follows_the_replay() {
    for kind @ (rules, max_in_flight) in &kinds() {
        for seeks_first in [true, false] {
            let mut lanes = Lanes::running_third(rules.clone(), *max_in_flight);
            lanes.ack(2);
            lanes.send_update();
            assert_eq!(lanes.get(1), [3], "{kind:?}");
            lanes.nack(3);
            if seeks_first {
                lanes.seek();
                lanes.sort_all();
                lanes.send_update();
            } else {
                lanes.send_update();
                lanes.seek();
            }
            lanes.rig.wait(1_001);
            let all = [(0, 1), (1, 1), (2, 1), (4, 1)];
            assert_eq!(lanes.work(), all, "{kind:?} {seeks_first}");
        }
    }
}

#[test]
fn a_running_update_runs_again_after_the_replayed_ones_even_without_an_order() {
    let tasks = |order| SubscriptionRules::new().task_order(order);
    for rules in [SubscriptionRules::new(), tasks(TaskOrder::Fair), tasks(TaskOrder::Sent)] {
        for has_free_slot in [true, false] {
            let config = TopicConfig { retention_ms: 3_600_000, ..TopicConfig::default() };
            let mut lanes = Lanes::with(config, &[], rules.clone());
            lanes.send_update();
            assert_eq!(lanes.get(1), [0]);
            lanes.ack(0);
            lanes.send_update();
            assert_eq!(lanes.get(1), [1]);
            lanes.seek();
            if has_free_slot {
                lanes.sort_all();
                assert_eq!(lanes.rig.take_granted(lanes.sub, 2), []);
            }
            lanes.ack(1);
            lanes.sort_all();
            let mut runs = Vec::new();
            while let [lease] = lanes.rig.take_granted(lanes.sub, 2)[..] {
                lanes.rig.act(lanes.sub, lease, Action::Ack).unwrap();
                runs.push(lease.offset.0);
            }
            assert_eq!(runs, [0, 1], "{rules:?} {has_free_slot}");
        }
    }
}

#[test]
fn a_running_message_keeps_its_lease_and_is_replayed_after_its_ack() {
    for kind @ (rules, max_in_flight) in &kinds() {
        for (is_sorted, seeks) in [(true, 1), (false, 1), (true, 2)] {
            let mut lanes = Lanes::running_third(rules.clone(), *max_in_flight);
            for _ in 0..seeks {
                lanes.seek();
                if is_sorted {
                    assert_eq!(lanes.work(), [], "{kind:?}");
                }
            }
            lanes.publish(&["a"]);
            assert_eq!(lanes.rig.ack(lanes.sub, 1, 2, 1), settled(1));
            assert_eq!(lanes.work(), [(0, 1), (1, 1), (2, 1), (3, 1)], "{kind:?}");
        }
    }
}

#[test]
fn a_running_message_that_fails_is_retried_after_the_replay_and_only_once() {
    for kind @ (rules, max_in_flight) in &kinds() {
        let mut lanes = Lanes::running_third(rules.clone(), *max_in_flight);
        lanes.seek();
        lanes.nack(2);
        lanes.rig.wait(1_001);
        assert_eq!(lanes.work(), [(0, 1), (1, 1), (2, 2)], "{kind:?}");
    }
}

#[test]
fn a_running_message_that_dies_stays_dead() {
    for kind @ (rules, max_in_flight) in &kinds() {
        let mut lanes = Lanes::running_third(rules.clone(), *max_in_flight);
        lanes.seek();
        lanes.reject(2);
        assert_eq!(lanes.work(), [(0, 1), (1, 1)], "{kind:?}");
    }
}

#[test]
fn a_late_ack_after_the_replay_does_not_leave_the_older_message_last() {
    for kind @ (rules, max_in_flight) in &kinds() {
        let mut lanes = Lanes::running_third(rules.clone(), *max_in_flight);
        lanes.nack(2);
        lanes.seek();
        assert_eq!(lanes.work(), [(0, 1), (1, 1)], "{kind:?}");
        assert_eq!(lanes.rig.ack(lanes.sub, 1, 2, 1), settled(1));
        assert_eq!(lanes.work(), [(2, 1)], "{kind:?}");
    }
}

#[test]
fn strict_order_holds_while_replayed_messages_fail() {
    let is_strict =
        |(rules, _): &(SubscriptionRules, u32)| rules.is_ordered() || rules.max_retrying.is_some();
    for kind @ (rules, max_in_flight) in kinds().iter().filter(|kind| is_strict(kind)) {
        let mut lanes = Lanes::running_third(rules.clone(), *max_in_flight);
        lanes.nack(2);
        lanes.publish(&["a"]);
        lanes.seek();
        lanes.sort_all();
        lanes.rig.wait(1_001);
        for offset in 0..4 {
            assert_eq!(lanes.get(100), [offset], "{kind:?}");
            lanes.nack(offset);
            assert_eq!(lanes.get(0), NONE, "{kind:?}");
            lanes.rig.wait(1_001);
            assert_eq!(lanes.get(0), [offset], "{kind:?}");
            lanes.ack(offset);
        }
    }
}

#[test]
fn a_running_message_of_another_key_is_not_replayed() {
    let mut lanes = Lanes::running_third(ordered(), 100);
    lanes.ack(2);
    lanes.publish(&["b", ""]);
    assert_eq!(lanes.get(2), [3, 4]);
    lanes.seek();
    lanes.sort_all();
    lanes.ack(3);
    lanes.ack(4);
    assert_eq!(lanes.work(), [(0, 1), (1, 1), (2, 1)]);
}

#[test]
fn a_seek_that_replays_nothing_before_a_running_message_does_not_replay_it() {
    for kind @ (rules, max_in_flight) in &kinds() {
        let mut lanes = Lanes::running_third(rules.clone(), *max_in_flight);
        let subscription = lanes.sub;
        let to = StartPosition::At(Offset(2));
        lanes.rig.apply(&Record::SubscriptionSeek { subscription, to });
        lanes.ack(2);
        assert_eq!(lanes.work(), [], "{kind:?}");
    }
}

#[test]
fn a_replay_inside_a_visibility_take_waits_for_the_whole_take() {
    let config = TopicConfig { retention_ms: 3_600_000, ..TopicConfig::default() };
    let mut lanes = Lanes::with(config, &[], ordered());
    lanes.publish(&["a", "a", "a"]);
    let sub = lanes.sub;
    let taken = lanes.rig.take_leases(sub, LeaseKind::Visibility, 30_000);
    lanes.rig.act(sub, taken[1], Action::Delete).unwrap();
    lanes.seek();
    for lease in [taken[0], taken[2]] {
        assert_eq!(lanes.work(), []);
        lanes.rig.act(sub, lease, Action::Delete).unwrap();
    }
    assert_eq!(lanes.work(), [(1, 1), (2, 1)]);
}
