//! Redrives and dead letters under limits and expiry.

use millpond_protocol::control::DeadReason;

use super::*;

const TARGETS: [RedriveTarget; 2] = [RedriveTarget::Subscription, RedriveTarget::Topic];

fn blocking() -> Case {
    let rules = SubscriptionRules::new().order_by_key(true);
    Case::with(Level::NEWEST, rules.block_key_on_dead(true))
}

#[test]
fn a_dead_letter_without_room_stays_dead() {
    for on_limit in [OnLimit::RefusePublish, OnLimit::Drop, OnLimit::DeadLetter] {
        for target in TARGETS {
            let mut case = Case::new();
            case.publish_dead("aaaaaaaa");
            case.publish("b");
            case.limit(4, on_limit);
            let offsets: Vec<_> = (0..8).map(Offset).collect();
            for sample in [&offsets[..], &offsets[..2]] {
                let room = case.rig.queue.redrive_room(case.dead_topic(), sample, target);
                assert_eq!(room, Some(3));
            }
            let redrive = case.redrive(target);
            assert_eq!((redrive.done, redrive.total, redrive.finished), (3, 8, true));
            assert_eq!(case.backlog_and_dead(), (4, 5), "{on_limit:?} {target:?}");
            case.consume(4, None);
            assert_eq!(case.redrive(target).done, 4);
        }
    }
}

#[test]
fn an_upgrade_evicts_nothing_that_the_first_level_has_redriven_beyond_the_limit() {
    // Eight dead letters were redriven into a topic whose limit drops all but four messages.
    let name = "ledger::redrives::at_the_first_level_a_redrive_ignores_the_limit_and_an_upgrade_evicts_none_of_it";
    let rig = Rig::before_raise(Level::First, name);
    let topic = rig.queue.topic_id("t").unwrap();
    let sub = rig.queue.subscription_id(topic, "s").unwrap();
    let mut case = Case { rig, topic, sub, published: Vec::new() };
    case.rig.apply(&Record::Level(Level::NEWEST.number()));
    case.rig.publish(topic, 1);
    case.settle_down();
    assert_eq!(case.backlog_and_dead(), (9, 0));
}

#[test]
fn a_message_that_another_subscription_still_needs_takes_no_more_room() {
    let mut case = Case::new();
    case.rig.sub(case.topic, "slow");
    case.publish_dead("aaaa");
    case.limit(4, OnLimit::RefusePublish);
    assert_eq!(case.redrive(RedriveTarget::Topic).done, 0);
    assert_eq!(case.redrive(RedriveTarget::Subscription).done, 4);
    assert_eq!(case.rig.queue.topic_usage(case.topic).messages, 4);
}

#[test]
fn a_message_that_is_redriven_below_the_ack_floor_counts_towards_the_limit() {
    let expected = [
        (OnLimit::Drop, "7 = 3 unfinished + 3 dead_lettered + 1 dropped"),
        (OnLimit::DeadLetter, "7 = 3 unfinished + 4 dead_lettered"),
        (OnLimit::RefusePublish, "6 = 3 unfinished + 3 dead_lettered"),
    ];
    for (on_limit, ledger) in expected {
        for is_retained in [false, true] {
            let mut case = Case::new();
            if is_retained {
                case.retain(case.topic);
            }
            case.publish("aaa");
            let usage = case.rig.queue.topic_usage(case.topic);
            case.consume(3, Some(reject()));
            case.limit(3, on_limit);
            case.redrive(RedriveTarget::Subscription);
            assert_eq!(case.rig.queue.topic_usage(case.topic), usage);
            let outcome = case.rig.try_publish(case.topic, &[Message::new("x")]);
            assert_eq!(code(&outcome).is_some(), on_limit == OnLimit::RefusePublish);
            case.settle_down();
            assert_eq!(case.ledger(), ledger);
        }
    }
}

#[test]
fn a_redriven_message_expires_by_the_time_since_its_redrive() {
    let mut case = Case::with(Level::NEWEST, SubscriptionRules::new());
    case.publish_dead("aa");
    case.update_topic(case.topic, |patch| patch.ttl_ms = Some(Some(5_000)));
    case.rig.run_for(6_000);
    case.redrive(RedriveTarget::Subscription);
    case.rig.queue.renew(SessionId(1), case.rig.now);
    case.rig.grant(1, 1);
    let (_, leased) = case.rig.run_for(4_900)[0];
    assert_eq!(case.backlog_and_dead(), (2, 0));
    case.rig.run_for(200);
    assert_eq!(case.backlog_and_dead(), (1, 1), "the leased one is left");
    case.rig.nack(case.sub, 1, leased.offset, leased.delivery);
    let letters = case.rig.dead_letters("t", "s");
    assert_eq!(letters.len(), 2);
    assert!(letters.iter().all(|at| at.1.reason == DeadReason::Expired));
}

#[test]
fn an_oversized_dead_letter_evicts_nothing() {
    let mut case = Case::new();
    case.publish_dead("aaaaa");
    let topic = case.dead_topic();
    let bytes = case.rig.queue.topic_usage(topic).bytes;
    case.update_topic(topic, |patch| {
        patch.max_bytes = Some(Some(bytes));
        patch.on_limit = Some(OnLimit::Drop);
    });
    case.send(Message::new(vec![0; 1_000]));
    case.consume(1, Some(reject()));
    case.settle_down();
    assert_eq!(case.backlog_and_dead(), (0, 6));
    // The others still have their limit.
    case.publish_dead("a");
    case.settle_down();
    let letters = case.rig.dead_letters("t", "s");
    let offsets = Vec::from_iter(letters.iter().map(|letter| letter.0));
    assert_eq!(offsets, [1, 2, 3, 4, 5, 6]);
}

#[test]
fn a_dead_letter_that_still_blocks_its_key_is_redriven_after_a_reader_has_had_it() {
    let mut case = blocking();
    let topic = case.dead_topic();
    case.retain(topic);
    let alert = case.rig.sub(topic, "alert");
    case.rig.consumer(alert, 2, 0);
    case.publish_dead("a");
    case.publish("a");
    case.consume_in(alert, 2, 1, None);
    assert_eq!(case.redrive(RedriveTarget::Subscription).done, 1);
    assert_eq!(case.consume(1, None), [0]);
}

#[test]
fn a_topic_that_is_full_behind_a_blocking_dead_letter_can_be_drained() {
    for on_limit in [OnLimit::RefusePublish, OnLimit::Drop] {
        let mut case = blocking();
        case.publish_dead("a");
        case.publish("aa");
        case.limit(2, on_limit);
        if on_limit == OnLimit::Drop {
            assert_eq!(case.redrive(RedriveTarget::Subscription).done, 0);
            let explanation = case.rig.queue.explain(case.sub, Offset(1), case.rig.now);
            let command = explanation.unwrap().reasons.remove(0).command;
            assert_eq!(command.unwrap(), "millpond topic update t --max-messages N");
            case.limit(3, on_limit);
        }
        assert_eq!(case.redrive(RedriveTarget::Subscription).done, 1);
        for offset in 0..3 {
            assert_eq!(case.consume(1, None), [offset]);
        }
    }
}

#[test]
fn the_preview_of_a_topic_update_counts_redriven_messages() {
    let limit = TopicPatch {
        max_messages: Some(Some(1)),
        on_limit: Some(OnLimit::Drop),
        ..Default::default()
    };
    let ttl = TopicPatch { ttl_ms: Some(Some(1_000)), ..Default::default() };
    for (patch, dropped, dead) in [(limit, 2, 0), (ttl, 0, 3)] {
        let mut case = Case::new();
        case.publish_dead("aaa");
        case.redrive(RedriveTarget::Subscription);
        case.rig.wait(2_000);
        let topic = case.topic;
        let update = Record::TopicUpdate { topic, patch };
        let impact = case.rig.queue.impact(&update, case.rig.now);
        assert_eq!((impact.dropped, impact.dead_lettered), (dropped, dead));
        case.rig.apply(&update);
        case.settle_down();
        assert_eq!(case.backlog_and_dead(), (3 - dropped - dead, dead));
    }
}

#[test]
fn an_edited_copy_that_would_evict_a_message_is_refused() {
    let mut case = Case::new();
    case.publish_dead("a");
    case.publish("b");
    let copy = batch(&[Message::new("x")], 1..);
    for (limit, refusal) in [(1, Some(ErrorCode::BacklogLimit)), (2, None)] {
        case.limit(limit, OnLimit::Drop);
        let letter = (case.dead_topic(), Offset(0));
        let checked = case.rig.queue.check_resend(letter, TARGETS[0], &copy);
        assert_eq!(checked.err().map(|error| error.code), refusal);
    }
}

#[test]
fn a_deleted_subscription_leaves_no_copy_that_would_evict_a_message_of_another() {
    let mut case = Case::with(Level::NEWEST, SubscriptionRules::new());
    let other = subscribe(&mut case.rig, case.topic, "other", SubscriptionRules::new());
    case.rig.consumer(other, 2, 0);
    case.limit(2, OnLimit::Drop);
    case.publish_dead("a");
    case.consume_in(other, 2, 1, Some(reject()));
    case.settle_down();
    case.redrive(RedriveTarget::Subscription);
    case.rig.apply(&Record::Redrive {
        topic: case.rig.queue.dead_topic("t", "other").unwrap(),
        source_topic: "t",
        subscription: "other",
        filter: DeadFilter::default(),
        rate_per_s: None,
        target: RedriveTarget::Subscription,
    });
    case.settle_down();
    case.publish("b");
    let subscription = case.sub;
    case.rig.apply(&Record::SubscriptionDelete { subscription });
    case.settle_down();
    assert_eq!(case.rig.view(other).backlog, 2);
}
