//! Which messages a filter may discard.

use super::*;

#[test]
fn a_first_filter_applies_only_to_later_messages() {
    let mut case = Case::with(Level::NEWEST, SubscriptionRules::new());
    case.publish("bbb");
    case.set_rules(only_key("a"));
    case.publish("ab");
    case.settle_down();
    assert_eq!(case.backlog_and_dead(), (4, 0));
}

#[test]
fn an_unsorted_message_is_tested_by_the_filter_of_its_time() {
    let mut case = Case::new();
    case.publish("abc");
    case.set_rules(SubscriptionRules::new().priorities(true));
    for key in ["a", "b", "c"] {
        case.set_rules(only_key(key));
        case.publish("abc");
    }
    case.settle_down();
    assert_eq!(case.consume(6, None), [0, 1, 2, 3, 7, 11]);
    assert_eq!(case.ledger(), "12 = 0 unfinished + 6 acked + 6 filtered");
}

#[test]
fn beyond_the_filters_that_are_remembered_messages_are_kept() {
    let mut case = Case::new();
    case.publish("x");
    case.set_rules(SubscriptionRules::new().priorities(true));
    for key in 0..10 {
        case.set_rules(only_key(&key.to_string()));
        case.publish("x");
    }
    case.settle_down();
    assert_eq!(case.consume(3, None), [0, 1, 2]);
    assert_eq!(case.ledger(), "11 = 0 unfinished + 3 acked + 8 filtered");
}

#[test]
fn a_seek_filters_the_messages_that_it_replays_but_none_that_waits() {
    for is_sorted in [false, true] {
        let mut case = Case::new();
        case.retain(case.topic);
        case.publish("abbb");
        case.consume(2, None);
        case.set_rules(only_key("a"));
        if is_sorted {
            case.settle_down();
        }
        case.seek(0);
        case.settle_down();
        assert_eq!(case.consume(3, None), [0, 2, 3]);
        assert_eq!(case.ledger(), "6 = 0 unfinished + 5 acked + 1 filtered");
    }
}

#[test]
fn a_filter_without_a_match_counts_what_it_has_discarded() {
    let mut case = Case::with(Level::NEWEST, only_key("a"));
    let unmatched = |case: &Case| case.rig.queue.unmatched(case.sub);
    case.publish("bbb");
    assert_eq!(unmatched(&case), 3);
    case.publish("ab");
    assert_eq!(unmatched(&case), 0);
    case.set_rules(only_key("c"));
    case.publish("ab");
    assert_eq!(unmatched(&case), 2);
}

#[test]
fn a_dead_letter_that_only_a_filter_has_finished_stays() {
    let mut case = Case::with(Level::NEWEST, SubscriptionRules::new());
    let topic = case.dead_topic();
    let pager = subscribe(&mut case.rig, topic, "pager", only_key("a"));
    case.rig.consumer(pager, 2, 0);
    case.publish_dead("bab");
    case.settle_down();
    case.consume_in(pager, 2, 1, None);
    case.settle_down();
    assert_eq!(case.backlog_and_dead(), (0, 2));
    assert_eq!(case.rig.queue.topic_usage(topic).messages, 2);
    assert_eq!(case.redrive(RedriveTarget::Subscription).done, 2);
}

#[test]
fn a_dead_letter_is_handled_once_one_reader_has_had_it_and_the_others_have_excluded_it() {
    let mut case = Case::new();
    let topic = case.dead_topic();
    let first = subscribe(&mut case.rig, topic, "first", only_key("a"));
    case.rig.consumer(first, 2, 0);
    case.retain(topic);
    case.publish_dead("abc");
    case.settle_down();
    case.consume_in(first, 2, 1, None);
    // The second reader excludes `a` after the first has had it, and has `b` after the first has excluded it.
    let second = subscribe(&mut case.rig, topic, "second", only_key("b"));
    case.rig.consumer(second, 3, 0);
    case.settle_down();
    case.consume_in(second, 3, 1, None);
    case.update_topic(topic, |patch| patch.retention_ms = Some(0));
    case.settle_down();
    let letters = case.rig.dead_letters("t", "s");
    assert_eq!(Vec::from_iter(letters.iter().map(|letter| letter.0)), [2]);
}

#[test]
fn a_redrive_to_the_topic_reaches_the_subscription_whose_filter_has_changed_since() {
    let mut case = Case::with(Level::NEWEST, only_key("a"));
    let other = subscribe(&mut case.rig, case.topic, "other", only_key("b"));
    case.publish_dead("a");
    case.set_rules(only_key("b"));
    assert_eq!(case.redrive(RedriveTarget::Topic).done, 1);
    case.settle_down();
    assert_eq!(case.backlog_and_dead(), (1, 0));
    assert_eq!(case.rig.view(other).backlog, 0);
}
