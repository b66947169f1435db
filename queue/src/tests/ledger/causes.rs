//! A message is removed only for a cause, and a limit evicts only what has waited longest.

use super::*;

impl Case {
    fn unsubscribe(&mut self) {
        self.rig.apply(&Record::SubscriptionDelete { subscription: self.sub });
    }

    fn resubscribe(&mut self, rules: SubscriptionRules) {
        self.sub = subscribe(&mut self.rig, self.topic, "s", rules);
        self.rig.consumer(self.sub, 1, 0);
        self.settle_down();
    }

    fn watch_from_latest(&mut self) {
        self.rig.apply(&Record::SubscriptionCreate {
            topic: self.topic,
            name: "monitor",
            config: plain(),
            start: StartPosition::Latest,
        });
    }

    fn unclaimed(&self) -> u64 {
        self.rig.queue.unclaimed_count(self.topic)
    }

    fn topic_ledger(&self) -> String {
        equation(&self.rig.queue.topic_ledger(self.topic).unwrap())
    }
}

/// Returns a topic without subscriptions that has a message for each key.
fn with_backlog(keys: &str) -> Case {
    let mut case = Case::with(Level::NEWEST, SubscriptionRules::new());
    case.publish(keys);
    case.unsubscribe();
    case
}

#[test]
fn a_subscription_that_starts_late_leaves_the_backlog() {
    let mut case = with_backlog("aaa");
    case.watch_from_latest();
    let ranges = vec![crate::OffsetRun { offset: Offset(0), count: 3 }];
    case.rig.apply(&Record::Reclaim { topic: case.topic, ranges });
    let shown = (case.unclaimed(), case.rig.queue.live_between(case.topic, Offset(0), Offset(3)));
    case.resubscribe(SubscriptionRules::new());
    assert_eq!((shown, case.backlog_and_dead().0), ((3, 3), 3));
}

#[test]
fn a_filter_discards_later_messages_but_not_the_backlog() {
    let mut case = with_backlog("abb");
    case.resubscribe(only_key("a"));
    case.publish("bbbb");
    case.consume(1, None);
    assert_eq!((case.unclaimed(), case.rig.queue.topic_usage(case.topic).messages), (2, 2));
    assert_eq!(case.topic_ledger(), "7 = 2 unfinished + 1 acked + 4 filtered");
}

#[test]
fn a_seek_past_untested_messages_leaves_them_to_other_subscriptions() {
    let mut case = with_backlog("bb");
    case.sub = subscribe(&mut case.rig, case.topic, "s", only_key("a"));
    case.seek(2);
    assert_eq!(case.unclaimed(), 2);
}

#[test]
fn a_deleted_subscription_leaves_what_no_other_has_handled() {
    let mut case = Case::with(Level::NEWEST, SubscriptionRules::new());
    let other = subscribe(&mut case.rig, case.topic, "other", only_key("a"));
    case.rig.consumer(other, 2, 0);
    case.publish("abb");
    case.consume_in(other, 2, 1, None);
    let impact =
        case.rig.queue.impact(&Record::SubscriptionDelete { subscription: case.sub }, case.rig.now);
    case.unsubscribe();
    case.resubscribe(SubscriptionRules::new());
    assert_eq!((impact.kept, case.backlog_and_dead().0), (2, 2));
}

#[test]
fn deleting_the_last_subscription_does_not_count_a_message_that_its_own_ttl_keeps() {
    let mut case = with_backlog("");
    let patch = TopicPatch { ttl_ms: Some(Some(1_000)), ..TopicPatch::default() };
    let topic = case.topic;
    case.rig.apply(&Record::TopicUpdate { topic, patch });
    case.send(Message { ttl_ms: 60_000, ..Message::new("x") });
    case.watch_from_latest();
    case.rig.run_for(2_000);
    case.sub = case.rig.queue.subscription_id(topic, "monitor").unwrap();
    let subscription = case.sub;
    let deletion = Record::SubscriptionDelete { subscription };
    assert_eq!(case.rig.queue.impact(&deletion, case.rig.now).dropped, 0);
    case.unsubscribe();
    case.rig.run_for(2_000);
    assert_eq!(case.unclaimed(), 1);
}

#[test]
fn redriven_messages_outlive_their_subscription() {
    for is_retained in [false, true] {
        let mut case = Case::new();
        if is_retained {
            case.retain(case.topic);
        }
        case.publish_dead("ab");
        case.redrive(RedriveTarget::Subscription);
        case.watch_from_latest();
        case.unsubscribe();
        case.rig.run_for(7_200_000);
        assert_eq!(case.unclaimed(), 2);
        case.resubscribe(only_key("b"));
        let offset = Offset(case.consume(1, None)[0]);
        assert_eq!(case.rig.queue.body_of(case.topic, offset).1, Offset(1));
    }
}

#[test]
fn a_parked_dead_letter_outlives_its_reader() {
    let mut case = Case::with(Level::NEWEST, SubscriptionRules::new());
    let topic = case.dead_topic();
    subscribe(&mut case.rig, topic, "pager", only_key("b"));
    let subscription = case.rig.sub(topic, "reader");
    case.rig.consumer(subscription, 2, 0);
    case.publish_dead("a");
    case.settle_down();
    case.consume_in(subscription, 2, 1, Some(reject()));
    case.rig.apply(&Record::SubscriptionDelete { subscription });
    case.settle_down();
    assert_eq!(case.backlog_and_dead().1, 1);
}

#[test]
fn a_limit_and_a_ttl_remove_unclaimed_messages() {
    let mut case = with_backlog("aaa");
    case.watch_from_latest();
    case.limit(2, OnLimit::Drop);
    case.settle_down();
    let patch = TopicPatch { ttl_ms: Some(Some(1_000)), ..TopicPatch::default() };
    let update = Record::TopicUpdate { topic: case.topic, patch };
    case.rig.wait(2_000);
    assert_eq!(case.rig.queue.impact(&update, case.rig.now).dropped, 2);
    case.rig.apply(&update);
    case.settle_down();
    assert_eq!(case.topic_ledger(), "3 = 0 unfinished + 2 expired + 1 dropped");
    assert_eq!(case.rig.queue.first_kept(case.topic), Offset(3));
}

#[test]
fn an_upgrade_counts_the_backlog_and_the_unseen_dead_letters_as_unhandled() {
    let mut case = Case::with(Level::Accounting, SubscriptionRules::new());
    let dead = case.dead_topic();
    subscribe(&mut case.rig, dead, "pager", only_key("b"));
    case.retain(case.topic);
    case.publish_dead("a");
    case.publish("aaa");
    case.consume(1, None);
    case.settle_down();
    case.rig.apply(&Record::Level(Level::NEWEST.number()));
    assert_eq!(case.topic_ledger(), "2 = 2 unfinished");
    assert_eq!(case.redrive(RedriveTarget::Subscription).done, 1);
}

#[test]
fn a_limit_counts_the_age_of_a_redriven_message_from_its_return() {
    // With a lease before it, the redriven message is above the ack floor.
    for leases in [0, 1] {
        let left = |later: &str| {
            let mut case = Case::with(Level::NEWEST, SubscriptionRules::new());
            case.publish(&"a".repeat(leases as usize));
            case.rig.grant(1, leases);
            case.rig.run();
            case.publish_dead("a");
            case.publish("aa");
            case.redrive(RedriveTarget::Subscription);
            case.limit(3, OnLimit::Drop);
            case.publish(later);
            case.settle_down();
            Vec::from_iter(case.consume(3, None).into_iter().map(|at| at - leases))
        };

        assert_eq!(left("aa"), [0, 3, 4]);
        assert_eq!(left("aaa"), [3, 4, 5]);
    }
}

#[test]
fn a_message_evicts_nothing_until_the_filter_has_passed_it() {
    let mut case = Case::with(Level::NEWEST, only_key("a"));
    case.limit(3, OnLimit::Drop);
    case.publish("aaa");
    case.set_rules(SubscriptionRules::new().priorities(true));
    case.publish("bba");
    case.rig.run();
    case.settle_down();
    assert_eq!(case.backlog_and_dead().0, 3);
}

#[test]
fn an_eviction_that_is_no_longer_needed_takes_nothing() {
    let mut case = Case::with(Level::NEWEST, SubscriptionRules::new());
    case.publish("aaa");
    case.limit(1, OnLimit::Drop);
    let proposals = case.rig.dispatch();
    case.limit(9, OnLimit::Drop);
    proposals.iter().for_each(|it| case.rig.enact(it, &mut Vec::new()));
    case.rig.grant(1, 9);
    assert_eq!(case.rig.offsets(), [0, 1, 2]);
}

#[test]
fn a_seek_for_unclaimed_messages_replays_none_that_the_topic_does_not_retain() {
    let mut case = with_backlog("b");
    case.resubscribe(only_key("a"));
    case.publish("aa");
    case.consume(2, None);
    case.settle_down();
    case.seek(0);
    assert_eq!(case.backlog_and_dead(), (1, 0));
}

#[test]
fn handled_messages_do_not_count_again_when_the_last_subscription_goes() {
    let mut case = Case::new();
    case.limit(2, OnLimit::Drop);
    for outcome in [Some(nack()), None, None] {
        case.publish("a");
        case.consume(1, outcome);
    }
    case.unsubscribe();
    case.settle_down();
    case.resubscribe(SubscriptionRules::new());
    assert_eq!((case.consume(1, None), case.backlog_and_dead()), (vec![0], (0, 0)));
}

#[test]
fn a_longer_ttl_of_its_own_keeps_an_unclaimed_message() {
    let mut case = with_backlog("");
    case.update_topic(case.topic, |patch| patch.ttl_ms = Some(Some(1_000)));
    case.send(Message { ttl_ms: 9_000, ..Message::new("x") });
    case.rig.run_for(2_000);
    case.watch_from_latest();
    assert_eq!(case.unclaimed(), 1);
    case.rig.run_for(9_000);
    assert_eq!(case.topic_ledger(), "1 = 0 unfinished + 1 expired");
}

#[test]
fn a_seek_gets_the_redriven_message_that_a_deleted_subscription_has_left() {
    let mut case = Case::new();
    case.publish_dead("a");
    case.redrive(RedriveTarget::Subscription);
    let successor = case.rig.sub(case.topic, "successor");
    case.unsubscribe();
    case.sub = successor;
    case.seek(0);
    assert_eq!((case.backlog_and_dead().0, case.unclaimed()), (1, 0));
}

#[test]
fn a_message_that_was_gone_for_a_subscription_is_open_to_it_only_while_it_is_unclaimed() {
    let backlogs = [false, true].map(|is_claimed| {
        let mut case = Case::new();
        case.publish("a");
        case.consume(1, Some(nack()));
        case.publish_dead("b");
        let late = case.rig.sub(case.topic, "late");
        case.redrive(RedriveTarget::Subscription);
        case.unsubscribe();
        if is_claimed {
            case.sub = case.rig.sub(case.topic, "successor");
            assert_eq!(case.backlog_and_dead().0, 2);
        }
        case.sub = late;
        case.seek(0);
        (case.backlog_and_dead().0, case.unclaimed())
    });
    assert_eq!(backlogs, [(2, 0), (1, 0)]);
}

#[test]
fn unclaimed_messages_do_not_block_a_redrive() {
    let mut case = with_backlog("bb");
    case.resubscribe(only_key("a"));
    case.limit(2, OnLimit::RefusePublish);
    case.publish_dead("a");
    assert_eq!(case.redrive(RedriveTarget::Subscription).done, 1);
}

#[test]
fn a_new_subscription_gets_no_finished_message_that_only_a_waiting_one_keeps_stored() {
    let mut case = Case::with(Level::NEWEST, SubscriptionRules::new());
    for outcome in [Some(nack()), None, Some(reject())] {
        case.publish("a");
        case.consume(1, outcome);
    }
    case.publish("a");
    case.rig.edit(&Collection::Subscription(case.sub), Change::Cancel, &[3]);
    case.sub = case.rig.sub(case.topic, "renamed");
    case.seek(0);
    assert_eq!(case.backlog_and_dead().0, 1);
}

#[test]
fn a_trimmed_dead_letter_has_not_entered_a_subscription_that_came_after_it() {
    let mut case = Case::new();
    case.publish("a");
    case.rig.grant(1, 1);
    let delivery = case.rig.run()[0].delivery;
    case.publish_dead("b");
    let late = case.rig.sub(case.topic, "late");
    case.rig.consumer(late, 2, 0);
    case.rig.ack(case.sub, 1, 0, delivery);
    case.consume_in(late, 2, 1, None);
    case.rig.wait(60_000);
    case.publish("c");
    case.consume_in(late, 2, 1, None);
    let queue = &case.rig.queue;
    assert_eq!(queue.topics[&case.topic].first, 2);
    let (_, entered) = queue.entered_by(case.topic, Offset(1)).unwrap();
    assert_eq!(Vec::from_iter(entered), ["s"]);
}

#[test]
fn a_trimmed_dead_copy_has_not_entered_a_subscription_that_it_was_not_meant_for() {
    let mut case = Case::new();
    case.publish_dead("a");
    case.redrive(RedriveTarget::Subscription);
    let other = case.rig.sub(case.topic, "other");
    case.rig.consumer(other, 2, 0);
    case.unsubscribe();
    case.resubscribe(SubscriptionRules::new());
    assert_eq!(case.consume(1, Some(reject())), [1]);
    for _ in 0..2 {
        case.publish("b");
        case.consume(1, None);
        case.consume_in(other, 2, 1, None);
    }
    let queue = &case.rig.queue;
    assert_eq!(queue.topics[&case.topic].first, 4);
    let (_, entered) = queue.entered_by(case.topic, Offset(1)).unwrap();
    assert_eq!(Vec::from_iter(entered), ["s"]);
}

#[test]
fn an_unclaimed_message_needs_room_to_run_again_where_the_limit_leaves_it_out() {
    use millpond_protocol::call::EditResult::{Changed, NoRoom};

    use crate::{Change, Collection};

    let mut case = Case::new();
    case.unsubscribe();
    case.publish("bb");
    case.sub = subscribe(&mut case.rig, case.topic, "only-a", only_key("a"));
    case.settle_down();
    case.limit(1, OnLimit::RefusePublish);
    let messages = Collection::Subscription(case.sub);
    let results = case.rig.edit(&messages, Change::RunAgain, &[0, 1]);
    assert_eq!(results, [Changed, NoRoom]);
}
