//! Delays, TTLs, `max_age` and retention.

use millpond_protocol::control::DeadReason;
use millpond_protocol::policy::{SubscriptionPatch, TopicPatch};

use super::*;
use crate::Expired;
use crate::limits::{EXPIRE_MAX, EXPIRE_OVERRIDES_MAX};

fn delayed(ms: u64) -> Message {
    let mut message = Message::new("x");
    message.delay_ms = ms;
    message
}

fn with_ttl(ms: u64) -> Message {
    let mut message = Message::new("x");
    message.ttl_ms = ms;
    message
}

#[test]
fn a_delayed_message_is_never_early_and_blocks_no_other() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish_messages(topic, &[delayed(5_000), Message::new("y"), delayed(1_000)]);
    rig.consumer(sub, 1, 10);
    assert_eq!(rig.view(sub).scheduled, 2);
    let got = rig.run_for(6_000);
    let got: Vec<_> = got.iter().map(|(at, got)| (*at, got.offset, got.attempt)).collect();
    assert_eq!(got, [(0, 1, 1), (999, 2, 1), (4_999, 0, 1)]);
    rig.acks(sub, 1, &[(0, 1, 3)]);
    assert_eq!(rig.view(sub).backlog, 0);
}

#[test]
fn a_delayed_message_at_the_cursor_comes_when_it_is_due() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.consumer(sub, 1, 10);
    rig.publish_messages(topic, &[Message::new("x"), delayed(100)]);
    assert_eq!(rig.offsets(), [0]);
    rig.ack(sub, 1, 0, 1);
    assert_eq!(rig.offsets(), [] as [u64; 0]);
    rig.wait(100);
    assert_eq!(rig.offsets(), [1]);
}

#[test]
fn a_delayed_message_reaches_subscriptions_that_come_later() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let first = rig.sub(topic, "first");
    rig.publish_messages(topic, &[delayed(2_000), Message::new("y")]);
    rig.consumer(first, 1, 10);
    rig.run_for(1_000);
    let second = rig.sub(topic, "second");
    rig.consumer(second, 2, 10);
    let got = rig.run_for(3_000);
    let mut got: Vec<_> = got.iter().map(|(_, got)| (got.session, got.offset)).collect();
    got.sort_unstable();
    assert_eq!(got, [(1, 0), (2, 0), (2, 1)]);
}

#[test]
fn a_message_past_its_ttl_is_dead_lettered_as_expired() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish_messages(topic, &[with_ttl(1_000), with_ttl(3_000), Message::new("x")]);
    rig.run_for(1_100);
    assert_eq!(rig.dead_letters("t", "s").len(), 1);
    rig.consumer(sub, 1, 1);
    assert_eq!(rig.offsets(), [1]);
    rig.run_for(3_000);
    assert_eq!(rig.view(sub).in_flight, 1, "a leased message does not expire");
    rig.nack(sub, 1, 1, 1);
    let letters = rig.dead_letters("t", "s");
    assert_eq!(letters[1].1.reason, DeadReason::Expired);
    assert_eq!(letters[1].1.failures, 1);
    assert_eq!(rig.view(sub).backlog, 1);
}

#[test]
fn a_message_past_its_ttl_is_not_delivered() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish_messages(topic, &[with_ttl(1_000)]);
    rig.consumer(sub, 1, 10);
    rig.wait(5_000);
    assert_eq!(rig.offsets(), [] as [u64; 0]);
}

#[test]
fn the_topic_ttl_applies_to_messages_without_their_own() {
    let mut rig = Rig::new();
    let config = TopicConfig { ttl_ms: Some(10_000), ..Default::default() };
    let topic = rig.topic_with("t", config);
    let sub = rig.sub(topic, "s");
    rig.publish_messages(topic, &[Message::new("x"), with_ttl(60_000), Message::new("x")]);
    rig.run_for(9_900);
    assert_eq!(rig.view(sub).dead, 0, "never early");
    rig.run_for(1_200);
    assert_eq!(rig.view(sub).dead, 2);
    assert_eq!(rig.view(sub).backlog, 1);
    rig.publish(topic, 1);
    rig.run_for(11_200);
    assert_eq!(rig.view(sub).dead, 3);
}

/// Creates a topic with a TTL of 10 s.
fn short_lived(rig: &mut Rig) -> TopicId {
    let config = TopicConfig { ttl_ms: Some(10_000), ..Default::default() };
    rig.topic_with("t", config)
}

#[test]
fn without_subscriptions_a_longer_ttl_does_not_keep_later_messages() {
    let mut rig = Rig::new();
    let topic = short_lived(&mut rig);
    rig.publish_messages(topic, &[with_ttl(60_000)]);
    rig.wait(1_500);
    rig.publish_messages(topic, &[with_attempts(), with_attempts()]);
    rig.run_for(13_000);
    assert_eq!(rig.queue.first_kept(topic), Offset(0), "its own TTL has not passed");
    assert!(rig.queue.is_reclaimed(topic, Offset(1), Offset(3)));
    assert_eq!(rig.queue.topics[&topic].overrides.len(), 1);
    let sub = rig.sub(topic, "s");
    assert_eq!(rig.view(sub).backlog, 1);
    rig.apply(&Record::SubscriptionDelete { subscription: sub });
    rig.run_for(46_000);
    assert_eq!(rig.queue.first_kept(topic), Offset(3));
}

#[test]
fn without_subscriptions_messages_past_their_own_ttl_free_space() {
    let mut rig = Rig::new();
    let config = TopicConfig { ttl_ms: Some(10_000), max_messages: Some(2), ..Default::default() };
    let topic = rig.topic_with("t", config);
    rig.publish_messages(topic, &[with_ttl(5_000), with_ttl(15_000)]);
    let full = rig.try_publish(topic, &[Message::new("x")]);
    assert_eq!(code(&full), Some(ErrorCode::BacklogLimit));
    rig.run_for(13_000);
    assert_eq!(rig.publish(topic, 1), 2);
    rig.run_for(3_000);
    assert_eq!(rig.publish(topic, 1), 3);
}

#[test]
fn without_subscriptions_one_long_ttl_does_not_keep_a_topic_full() {
    let mut rig = Rig::new();
    let limits = [(Some(3), None), (None, Some(75))];
    for (name, (max_messages, max_bytes)) in ["count", "bytes"].into_iter().zip(limits) {
        let config =
            TopicConfig { ttl_ms: Some(10_000), max_messages, max_bytes, ..Default::default() };
        let topic = rig.topic_with(name, config);
        rig.publish_messages(topic, &[with_ttl(60_000)]);
        rig.wait(1_500);
        rig.publish(topic, 2);
        let full = rig.try_publish(topic, &[Message::new("x")]);
        assert_eq!(code(&full), Some(ErrorCode::BacklogLimit), "{name}");
        rig.run_for(13_000);
        assert_eq!(rig.publish(topic, 2), 3, "{name}");
        let full = rig.try_publish(topic, &[Message::new("x")]);
        assert_eq!(code(&full), Some(ErrorCode::BacklogLimit), "{name}");
    }
}

/// Gives the topic a TTL that all its messages have exceeded, and returns how many records it takes to remove them.
fn expire_all(rig: &mut Rig, topic: TopicId) -> usize {
    rig.wait(11_000);
    let patch = TopicPatch { ttl_ms: Some(Some(10_000)), ..TopicPatch::default() };
    rig.apply(&Record::TopicUpdate { topic, patch });
    let before = rig.log.len();
    rig.run();
    let next = rig.queue.topics[&topic].next;
    assert_eq!(rig.queue.first_kept(topic), Offset(next));
    rig.log.len() - before
}

fn with_attempts() -> Message {
    let mut message = Message::new("x");
    message.max_attempts = 3;
    message
}

/// Overrides are removed one by one between two commits, so each record must be bounded.
#[test]
fn without_subscriptions_messages_with_overrides_expire_in_batches() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let many = 2 * EXPIRE_OVERRIDES_MAX + 5;
    rig.publish_messages(topic, &vec![with_attempts(); many]);
    assert_eq!(expire_all(&mut rig, topic), 3, "records");
}

/// There is one expiry record per commit, so a busy topic would outgrow expiry in small batches.
#[test]
fn without_subscriptions_one_message_with_overrides_does_not_slow_expiry() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    rig.publish_messages(topic, &[with_attempts()]);
    rig.publish(topic, 10 * EXPIRE_MAX);
    assert_eq!(expire_all(&mut rig, topic), 1, "records");
}

/// An older version advanced `ttl_floor`, but reclaimed nothing if one of the messages had a longer TTL.
#[test]
fn startup_reclaims_expired_messages_that_an_older_version_kept() {
    let mut rig = Rig::new();
    let topic = short_lived(&mut rig);
    rig.publish(topic, 2);
    rig.wait(11_000);
    rig.queue.topics.get_mut(&topic).unwrap().ttl_floor = 2;
    rig.publish(topic, 2);
    rig.apply(&Record::Start { recovery_epoch: 2 });
    assert_eq!(rig.queue.first_kept(topic), Offset(2));
    rig.run_for(13_000);
    assert_eq!(rig.queue.first_kept(topic), Offset(4));
}

#[test]
fn retained_messages_survive_their_subscription_once_the_ttl_is_removed() {
    let mut rig = Rig::new();
    let config =
        TopicConfig { ttl_ms: Some(10_000), retention_ms: 3_600_000, ..Default::default() };
    let topic = rig.topic_with("t", config);
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 2);
    rig.consumer(sub, 1, 10);
    rig.run();
    rig.ack(sub, 1, 0, 2);
    rig.run_for(13_000);
    let patch = TopicPatch { ttl_ms: Some(None), ..TopicPatch::default() };
    rig.apply(&Record::TopicUpdate { topic, patch });
    rig.apply(&Record::SubscriptionDelete { subscription: sub });
    rig.run();
    assert_eq!(rig.queue.first_kept(topic), Offset(0));
    let again = rig.sub(topic, "s");
    assert_eq!(rig.view(again).backlog, 2);
}

/// Otherwise its segment would be deleted, and the dead letter would have no payload.
#[test]
fn a_dead_letter_keeps_its_body_past_the_topic_ttl() {
    let mut rig = Rig::new();
    let topic = short_lived(&mut rig);
    let sub = rig.sub(topic, "s");
    rig.publish_messages(topic, &[with_ttl(60_000), Message::new("x")]);
    rig.consumer(sub, 1, 10);
    rig.run();
    rig.settle(sub, 1, 1, 1, reject());
    rig.apply(&Record::SubscriptionDelete { subscription: sub });
    rig.run_for(13_000);
    assert!(rig.queue.live_between(topic, Offset(1), Offset(2)) > 0);
}

#[test]
fn deleting_the_last_subscription_reclaims_expired_messages() {
    let mut rig = Rig::new();
    let topic = short_lived(&mut rig);
    let sub = rig.sub(topic, "s");
    rig.publish_messages(topic, &[Message::new("x"), with_ttl(5_000), Message::new("x")]);
    rig.consumer(sub, 1, 1);
    rig.run_for(13_000);
    assert_eq!((rig.view(sub).in_flight, rig.view(sub).dead), (1, 2));
    rig.apply(&Record::SubscriptionDelete { subscription: sub });
    rig.run();
    assert_eq!(rig.queue.first_kept(topic), Offset(3));
}

#[test]
fn an_ack_beside_an_expiry_does_not_keep_the_next_message_alive() {
    let mut rig = Rig::new();
    let config = TopicConfig { ttl_ms: Some(10_000), retention_ms: 0, ..Default::default() };
    let topic = rig.topic_with("t", config);
    let sub = rig.sub(topic, "s");
    rig.consumer(sub, 1, 1);
    rig.publish(topic, 1);
    assert_eq!(rig.offsets(), [0]);
    rig.run_for(5_000);
    rig.publish(topic, 1);
    rig.run_for(4_900);
    // The expiry proposed now lands in the same commit group as the ack, after it.
    let proposals = loop {
        let proposals = rig.dispatch();
        if !proposals.is_empty() {
            break proposals;
        }
        rig.wait(100);
    };
    rig.ack(sub, 1, 0, 1);
    for proposal in proposals {
        rig.enact(&proposal, &mut Vec::new());
    }
    rig.run_for(10_000);
    assert_eq!((rig.view(sub).dead, rig.view(sub).backlog), (1, 0));
}

#[test]
fn a_max_age_record_is_clamped_to_the_end_of_the_topic() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 2);
    rig.apply(&Record::Expire(Expired::MaxAge { subscription: sub, below: Offset(5) }));
    assert_eq!(rig.view(sub).dead, 2);
    // Later messages are not affected.
    rig.publish(topic, 4);
    assert_eq!((rig.view(sub).dead, rig.view(sub).backlog), (2, 4));
}

#[test]
fn an_unfinished_message_dies_at_max_age() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let config = SubscriptionConfig { max_age_ms: Some(20_000), ..plain() };
    let sub = rig.sub_with(topic, "s", config);
    rig.publish(topic, 2);
    rig.consumer(sub, 1, 1);
    rig.run();
    rig.nack(sub, 1, 0, 1);
    rig.run_for(19_000);
    assert_eq!(rig.view(sub).dead, 0);
    rig.run_for(2_500);
    let letters = rig.dead_letters("t", "s");
    assert_eq!(letters.len(), 2);
    assert!(letters.iter().all(|(_, letter)| letter.reason == DeadReason::MaxAge));
    assert_eq!(letters[0].1.failures, 1);
}

#[test]
fn a_retry_scheduled_without_max_age_expires_when_it_is_set_again() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let max_age = |ms| Record::SubscriptionUpdate {
        subscription: SubscriptionId(1),
        patch: SubscriptionPatch { max_age_ms: Some(ms), ..Default::default() },
    };
    let sub = rig.sub(topic, "s");
    assert_eq!(sub, SubscriptionId(1));
    rig.apply(&max_age(Some(20_000)));
    rig.publish(topic, 1);
    rig.consumer(sub, 1, 10);
    assert_eq!(rig.offsets(), [0]);
    rig.wait(25_000);
    rig.run();
    assert_eq!(rig.view(sub).in_flight, 1, "it is being worked on");
    rig.apply(&max_age(None));
    rig.nack(sub, 1, 0, 1);
    assert_eq!(rig.view(sub).backlog, 1);
    rig.apply(&max_age(Some(20_000)));
    assert!(rig.run_for(5_000).is_empty());
    let letters = rig.dead_letters("t", "s");
    assert_eq!(letters.len(), 1, "an undeliverable message must be dead-lettered");
    assert_eq!(letters[0].1.reason, DeadReason::MaxAge);
}

// A message does not expire under the old limit if the new one allows it.
#[test]
fn a_leased_message_survives_if_its_ttl_or_max_age_is_raised() {
    let mut rig = Rig::new();
    let topic = short_lived(&mut rig);
    let config = SubscriptionConfig { max_age_ms: Some(10_000), ..plain() };
    let aged = rig.topic("aged");
    let subs = [rig.sub(topic, "s"), rig.sub_with(aged, "s", config)];
    for (session, (topic, sub)) in (1..).zip([topic, aged].into_iter().zip(subs)) {
        rig.publish(topic, 1);
        rig.consumer(sub, session, 1);
    }
    assert_eq!(rig.offsets(), [0, 0]);
    rig.wait(12_000);
    rig.run();
    rig.apply(&Record::TopicUpdate {
        topic,
        patch: TopicPatch { ttl_ms: Some(None), ..Default::default() },
    });
    rig.apply(&Record::SubscriptionUpdate {
        subscription: subs[1],
        patch: SubscriptionPatch { max_age_ms: Some(Some(60_000)), ..Default::default() },
    });
    for (session, sub) in (1..).zip(subs) {
        rig.settle(sub, session, 0, 1, release());
        let view = rig.view(sub);
        assert_eq!((view.backlog, view.dead), (1, 0), "{}", view.topic);
    }
    // It eventually exceeds the new limit too.
    rig.run_for(60_000);
    assert_eq!(rig.view(subs[1]).dead, 1);
}

#[test]
fn a_ttl_earlier_than_an_already_proposed_one_still_expires() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.publish_messages(topic, &[with_ttl(1_000)]);
    rig.wait(998);
    // A message published in the meantime has an earlier timestamp, and is applied before the proposal.
    let mut proposals = Vec::new();
    let later = rig.now.plus_ms(5);
    while rig.queue.dispatch(later, 100, &mut proposals) {}
    rig.publish_messages(topic, &[with_ttl(1)]);
    rig.wait(5);
    for proposal in proposals {
        rig.enact(&proposal, &mut Vec::new());
    }
    rig.run_for(1_000);
    assert_eq!((rig.view(sub).dead, rig.view(sub).backlog), (2, 0));
}

#[test]
fn finished_messages_are_kept_for_replay_as_long_as_configured() {
    let mut rig = Rig::new();
    let config = TopicConfig { retention_ms: 60_000, ..Default::default() };
    let topic = rig.topic_with("t", config);
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 2);
    rig.consumer(sub, 1, 1);
    rig.run();
    rig.ack(sub, 1, 0, 1);
    rig.run_for(59_000);
    assert_eq!(rig.queue.first_kept(topic), Offset(0));
    rig.run_for(2_500);
    assert_eq!(rig.queue.first_kept(topic), Offset(1), "unfinished messages are kept");
    rig.grant(1, 1);
    rig.run();
    rig.ack(sub, 1, 1, 1);
    rig.run_for(100);
    assert_eq!(rig.queue.first_kept(topic), Offset(2));
}

#[test]
fn without_subscriptions_nothing_is_finished() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    rig.publish(topic, 3);
    rig.run_for(100_000);
    assert_eq!(rig.queue.first_kept(topic), Offset(0));
    let sub = rig.sub(topic, "s");
    assert_eq!(rig.view(sub).backlog, 3);
}
