//! Listings and edits report the present state of a message, whichever way it got there.

use millpond_protocol::call::{EditResult, PendingState, Selection};

use super::*;
use crate::{Change, Collection};

/// Returns a topic with two delayed messages, of which a consumer holds the second.
fn with_one_run_early() -> (Rig, TopicId, SubscriptionId) {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish_delayed(topic, 2);
    rig.edit(&Collection::Subscription(sub), Change::RunNow, &[1]);
    rig.consumer(sub, 1, 10);
    assert_eq!(rig.run().len(), 1);
    (rig, topic, sub)
}

#[test]
fn a_delayed_message_that_has_run_is_not_listed_counted_or_cancelled() {
    let (mut rig, topic, sub) = with_one_run_early();
    let delayed = Collection::Delayed(topic);
    let both = [(0, PendingState::Delayed), (1, PendingState::Leased)];
    assert_eq!(rig.listed(&delayed, Selection::all()), both);
    rig.ack(sub, 1, 1, 1);
    assert_eq!(rig.listed(&delayed, Selection::all()), both[..1]);
    assert_eq!(rig.queue.delayed_count(topic, rig.now), 1);
    assert_eq!(rig.edit(&delayed, Change::Cancel, &[1]), [EditResult::Finished]);
}

#[test]
fn a_delay_that_is_over_is_not_counted_although_no_record_has_ended_it() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    rig.publish_delayed(topic, 2);
    rig.edit(&Collection::Delayed(topic), Change::RunNow, &[1]);
    assert_eq!(rig.queue.topics[&topic].delays.len(), 2);
    assert_eq!(rig.queue.delayed_count(topic, rig.now), 1);
    let next_year = rig.now.plus_ms(365 * 86_400_000);
    let listed = rig.queue.topics_at(next_year, None, 1, |_| true);
    assert_eq!(listed[0].delayed, 0);
}

#[test]
fn a_delayed_message_can_be_cancelled_while_another_subscription_waits_for_it() {
    let (mut rig, topic, sub) = with_one_run_early();
    rig.sub(topic, "other");
    rig.ack(sub, 1, 1, 1);
    assert_eq!(rig.queue.delayed_count(topic, rig.now), 2);
    let results = rig.edit(&Collection::Delayed(topic), Change::Cancel, &[1]);
    assert_eq!(results, [EditResult::Changed]);
}

#[test]
fn dead_letters_that_are_handled_out_of_order_leave_the_list_at_once() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    let reader = rig.sub(rig.queue.topic_id("t.s.dead").unwrap(), "reader");
    rig.publish(topic, 4);
    let kill = Change::DeadLetter { operator: "ann".into() };
    rig.edit(&Collection::Subscription(sub), kill, &[0, 1, 2, 3]);
    rig.consumer(reader, 1, 10);
    rig.run();
    for (acked, left) in [(3, 3), (1, 2), (2, 1)] {
        rig.ack(reader, 1, acked, 1);
        rig.run();
        assert_eq!(rig.view(sub).dead, left);
    }
}

#[test]
fn a_topic_takes_dead_letters_although_its_reader_was_created_first() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let failed = rig.topic("failed");
    let reader = rig.sub(failed, "alert");
    let outcome = rig.apply(&Record::SubscriptionCreate {
        topic,
        name: "s",
        config: SubscriptionConfig { dead_letter: Some("failed".into()), ..plain() },
        start: StartPosition::Earliest,
    });
    assert_eq!(code(&outcome), None);
    // A dead letter that fails in the reader must stay where its source can redrive it.
    assert!(rig.view(reader).dead_letter.is_empty());
}

#[test]
fn a_delayed_message_that_has_run_stays_finished_without_its_subscription() {
    let (mut rig, topic, subscription) = with_one_run_early();
    rig.ack(subscription, 1, 1, 1);
    rig.apply(&Record::SubscriptionDelete { subscription });
    assert_eq!(rig.queue.delayed_count(topic, rig.now), 1);
    let results = rig.edit(&Collection::Delayed(topic), Change::Cancel, &[0, 1]);
    assert_eq!(results, [EditResult::Changed, EditResult::Finished]);
}
