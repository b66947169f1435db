//! Cancelling a running message, and running a finished one again.

use millpond_protocol::call::EditResult::{
    Changed, Dead, Finished, Leased, NoRoom, NotFound, NotRetained, Unfinished,
};
use millpond_protocol::call::{Edit, EditAction};
use millpond_protocol::control::{DeadReason, LostReason, MessageState};
use millpond_protocol::rules::SubscriptionRules;

use super::*;
use crate::limits::CANCELLED_LEASES_MAX;
use crate::{Change, Collection, LeaseKind, Settlement as Action};

const HOUR_MS: u64 = 3_600_000;

pub(super) fn retained() -> TopicConfig {
    TopicConfig { retention_ms: HOUR_MS, ..TopicConfig::default() }
}

/// Returns topic `t` with `count` messages, all of which session 1 of subscription `s` holds.
fn all_leased(config: TopicConfig, count: u64) -> (Rig, TopicId, SubscriptionId, Collection) {
    let mut rig = Rig::new();
    let topic = rig.topic_with("t", config);
    let sub = rig.sub(topic, "s");
    rig.publish(topic, count);
    rig.consumer(sub, 1, 100);
    assert_eq!(rig.offsets(), Vec::from_iter(0..count));
    (rig, topic, sub, Collection::Subscription(sub))
}

#[test]
fn a_cancelled_running_message_loses_its_lease_and_its_ack_is_refused() {
    let (mut rig, _, sub, messages) = all_leased(TopicConfig::default(), 3);
    rig.take_effects();
    assert_eq!(rig.edit(&messages, Change::Cancel, &[1]), [Leased]);
    assert_eq!(rig.edit(&messages, Change::CancelRunning, &[1]), [Changed]);
    let lost = Effect::LeasesLost {
        session: SessionId(1),
        leases: vec![lease(1, 1)],
        reason: LostReason::Purged,
    };
    assert_eq!(rig.take_effects(), [lost]);
    assert_eq!(rig.edit(&messages, Change::CancelRunning, &[1]), [Finished]);
    assert_eq!(rig.ack(sub, 1, 0, 1), settled(1));
    rig.restart_from_snapshot();
    assert_eq!(rig.ack(sub, 1, 1, 1), late(MessageState::Gone));
    assert_eq!(rig.ack(sub, 1, 0, 1), settled(1));
    let ledger = rig.queue.ledger(sub).unwrap();
    assert_eq!((ledger.acked, ledger.cancelled, ledger.unfinished), (1, 1, 1));
}

#[test]
fn a_long_timed_lease_can_be_ended() {
    let longer = [
        (LeaseKind::Native, Action::Extend { lease_ms: None }),
        (LeaseKind::Visibility, Action::Hide { ms: 1_000 }),
    ];
    for (kind, extension) in longer {
        let mut rig = Rig::new();
        let topic = rig.topic("t");
        let sub = rig.sub(topic, "s");
        rig.publish(topic, 1);
        let taken = rig.take_leases(sub, kind, 12 * HOUR_MS)[0];
        let messages = Collection::Subscription(sub);
        assert_eq!(rig.edit(&messages, Change::CancelRunning, &[0]), [Changed]);
        let refusal = rig.act(sub, taken, extension).unwrap_err();
        assert_eq!(refusal.0, ErrorCode::LeaseLost);
        rig.wait(13 * HOUR_MS);
        assert!(rig.take(sub, kind, 1_000).is_empty());
    }
}

#[test]
fn only_the_latest_cancelled_leases_are_remembered() {
    let count = CANCELLED_LEASES_MAX + 1;
    let (mut rig, _, sub, messages) = all_leased(TopicConfig::default(), count);
    rig.edit(&messages, Change::CancelRunning, &Vec::from_iter(0..count));
    assert_eq!(rig.ack(sub, 1, 0, 1), settled(1));
    assert_eq!(rig.ack(sub, 1, 1, 1), late(MessageState::Gone));
}

#[test]
fn a_cancelled_probe_leaves_the_breaker_open_and_is_followed_by_another() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    let rules = SubscriptionRules::new().breaker_after(2);
    assert_eq!(rig.set_rules(sub, rules.breaker_probe_ms(1_000)), Applied::Done);
    rig.publish(topic, 2);
    rig.consumer(sub, 1, 100);
    for got in rig.run() {
        rig.nack(sub, 1, got.offset, got.delivery);
    }
    rig.publish(topic, 2);
    let probes = rig.run_for(1_500);
    assert_eq!(probes.len(), 1);
    let probe = probes[0].1.offset;
    rig.edit(&Collection::Subscription(sub), Change::CancelRunning, &[probe]);
    assert_eq!(rig.queue.breaker_status(sub).unwrap().state, "open");
    let probes = rig.run_for(1_500);
    assert!(probes.len() == 1 && probes[0].1.offset != probe);
}

#[test]
fn a_message_runs_again_in_one_subscription_under_a_new_lease() {
    let (mut rig, topic, sub, messages) = all_leased(retained(), 4);
    let other = rig.sub(topic, "other");
    rig.acks(sub, 1, &[(0, 1, 1), (3, 1, 1)]);
    rig.settle(sub, 1, 2, 1, reject());
    let results = rig.edit(&messages, Change::RunAgain, &[0, 1, 2, 3, 4]);
    assert_eq!(results, [Changed, Unfinished, Dead, Changed, NotFound]);
    let again = rig.run();
    let again = Vec::from_iter(again.iter().map(|got| (got.offset, got.delivery)));
    assert_eq!(again, [(0, 2), (3, 2)]);
    // A repeat of the first ack must not finish the second run.
    assert_eq!(rig.ack(sub, 1, 0, 1), late(MessageState::Leased));
    assert_eq!(rig.acks(sub, 1, &[(0, 2, 1), (3, 2, 1)]), settled(2));
    let ledger = rig.queue.ledger(sub).unwrap();
    assert_eq!((ledger.entered, ledger.acked), (6, 4));
    assert_eq!(rig.queue.ledger(other).unwrap().entered, 4);
}

#[test]
fn a_message_that_runs_again_outlasts_its_retention() {
    let (mut rig, topic, sub, messages) = all_leased(retained(), 2);
    rig.acks(sub, 1, &[(0, 1, 2)]);
    rig.end(1);
    assert_eq!(rig.edit(&messages, Change::RunAgain, &[0]), [Changed]);
    rig.run_for(2 * HOUR_MS);
    assert_eq!(rig.queue.first_kept(topic), Offset(2));
    assert_eq!(rig.edit(&messages, Change::RunAgain, &[1]), [NotRetained]);
    assert!(rig.queue.is_live(topic, Offset(0)));
    rig.consumer(sub, 2, 10);
    assert_eq!(rig.offsets(), [0]);
    rig.ack(sub, 2, 0, 2);
    assert!(rig.queue.is_live(topic, Offset(0)), "for its history");
    rig.run_for(2 * HOUR_MS);
    assert!(!rig.queue.is_live(topic, Offset(0)));
}

#[test]
fn the_ttl_of_a_message_that_runs_again_starts_anew() {
    let config = TopicConfig { ttl_ms: Some(10_000), ..retained() };
    let (mut rig, _, sub, messages) = all_leased(config, 1);
    rig.ack(sub, 1, 0, 1);
    rig.end(1);
    rig.run_for(60_000);
    assert_eq!(rig.edit(&messages, Change::RunAgain, &[0]), [Changed]);
    rig.run_for(9_000);
    assert_eq!(rig.view(sub).ready, 1);
    rig.run_for(2_000);
    assert_eq!(rig.dead_letters("t", "s")[0].1.reason, DeadReason::Expired);
}

#[test]
fn messages_run_again_only_while_the_topic_has_room() {
    let (mut rig, topic, sub, messages) = all_leased(retained(), 4);
    rig.acks(sub, 1, &[(1, 1, 3)]);
    let patch =
        millpond_protocol::policy::TopicPatch { max_messages: Some(Some(3)), ..Default::default() };
    rig.apply(&Record::TopicUpdate { topic, patch });
    let results = rig.edit(&messages, Change::RunAgain, &[1, 2, 3]);
    assert_eq!(results, [Changed, Changed, NoRoom]);
}

#[test]
fn a_unique_key_is_claimed_again_by_a_second_run_and_freed_by_a_cancel() {
    let mut rig = Rig::new();
    let topic = rig.topic_with("t", retained());
    let sub = rig.sub(topic, "s");
    let messages = Collection::Subscription(sub);
    let end_after_publish = |rig: &mut Rig| {
        rig.append_keyed(topic, &[Message::new("x").with_unique_key("job")]);
        rig.queue.topic_view(topic).unwrap().next.0
    };
    assert_eq!(end_after_publish(&mut rig), 1);
    rig.consumer(sub, 1, 10);
    rig.run();
    rig.ack(sub, 1, 0, 1);
    rig.edit(&messages, Change::RunAgain, &[0]);
    assert_eq!(rig.offsets(), [0]);
    assert_eq!(end_after_publish(&mut rig), 1);
    rig.edit(&messages, Change::CancelRunning, &[0]);
    assert_eq!(end_after_publish(&mut rig), 2);
}

#[test]
fn both_edits_need_a_subscription() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let messages = Collection::Subscription(rig.sub(topic, "s"));
    let resolves = |collection: &Collection, edit: &Edit| {
        let change = rig.queue.resolve_change(collection, edit, "", rig.now);
        change.is_ok()
    };
    for edit in [Edit::cancel_running(), EditAction::RunAgain.into()] {
        assert!(resolves(&messages, &edit));
        assert!(!resolves(&Collection::Delayed(topic), &edit));
    }
    let mut run_now = Edit::from(EditAction::RunNow);
    run_now.running = true;
    assert!(!resolves(&messages, &run_now));
}
