//! A seek only adds and removes messages.

use super::*;

fn retaining(rules: SubscriptionRules) -> Case {
    let mut case = Case::with(Level::NEWEST, rules);
    case.retain(case.topic);
    case
}

impl Case {
    /// Returns the messages that can be delivered once all are sorted.
    fn deliverable(&mut self) -> Vec<u64> {
        self.settle_down();
        self.rig.grant(1, 100);
        let mut offsets = self.rig.offsets();
        offsets.sort_unstable();
        offsets
    }
}

#[test]
fn a_seek_leaves_running_waiting_and_cancelled_messages_as_they_are() {
    let mut case = retaining(SubscriptionRules::new());
    case.publish("aaaaaa");
    case.consume(2, Some(nack()));
    case.consume(1, None);
    case.rig.grant(1, 1);
    assert_eq!(case.rig.offsets(), [3]);
    let own = Collection::Subscription(case.sub);
    let later = case.rig.now.plus_ms(60_000);
    case.rig.edit(&own, Change::Cancel, &[4]);
    case.rig.edit(&own, Change::Reschedule(later), &[5]);
    case.seek(1);
    assert_eq!(case.deliverable(), [2]);
    assert_eq!(case.rig.ack(case.sub, 1, 3, 1), settled(1));
}

#[test]
fn a_seek_does_not_replay_a_message_that_has_been_replaced() {
    let mut case = retaining(SubscriptionRules::new());
    case.publish_dead("a");
    case.redrive(RedriveTarget::Topic);
    case.seek(0);
    assert_eq!(case.deliverable(), [1]);
}

#[test]
fn a_seek_back_keeps_a_redriven_message_and_its_age() {
    for target in [0, 1] {
        let mut case = retaining(SubscriptionRules::new().drop_expired(true));
        case.send(Message { ttl_ms: 1_000, ..Message::new("x") });
        case.consume(1, Some(reject()));
        case.publish("a");
        case.consume(1, None);
        case.rig.run_for(2_000);
        case.redrive(RedriveTarget::Subscription);
        case.seek(target);
        assert_eq!(case.deliverable(), [0, 1]);
    }
}

#[test]
fn a_seek_forward_skips_a_redriven_message_where_it_returned() {
    for (target, left) in [(2, &[0, 2, 3][..]), (3, &[3])] {
        let mut case = Case::new();
        case.publish_dead("a");
        case.publish("a");
        case.redrive(RedriveTarget::Subscription);
        case.publish("aa");
        let seek = Record::SubscriptionSeek {
            subscription: case.sub,
            to: StartPosition::At(Offset(target)),
        };
        assert_eq!(case.rig.queue.impact(&seek, case.rig.now).dropped, 4 - left.len() as u64);
        case.seek(target);
        assert_eq!(case.deliverable(), left);
    }
}

#[test]
fn a_repeated_seek_lets_nothing_past_the_filter() {
    let mut case = retaining(only_key("a"));
    case.publish("bba");
    case.seek(0);
    case.seek(0);
    assert_eq!(case.deliverable(), [2]);
}

#[test]
fn seeks_around_a_new_filter_have_the_same_result_however_far_sorting_is() {
    for is_sorted in [false, true] {
        let mut case = retaining(only_key("a"));
        case.publish("abc");
        case.consume(1, None);
        case.seek(0);
        if is_sorted {
            case.settle_down();
        }
        case.set_rules(only_key("b"));
        case.seek(0);
        assert_eq!(case.deliverable(), [0, 1]);
    }
}

#[test]
fn a_replayed_message_waits_for_the_holder_of_its_key() {
    let mut case = retaining(SubscriptionRules::new().order_by_key(true));
    case.publish("aaa");
    case.consume(1, None);
    case.rig.grant(1, 1);
    assert_eq!(case.rig.offsets(), [1]);
    case.seek(0);
    assert_eq!(case.deliverable(), [0; 0]);
    case.rig.ack(case.sub, 1, 1, 1);
    assert_eq!(case.rig.offsets(), [0]);
}
