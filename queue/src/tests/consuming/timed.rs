//! Takes, timed leases and their settlements.

use millpond_protocol::control::{DeadReason, MessageState};

use super::*;
use crate::LeaseKind::{self, Native, Visibility};
use crate::{Settlement as Action, TIMED_LEASE_MS_MAX, TakenMessage, Taker};

impl Rig {
    pub(in crate::tests) fn append(
        &mut self,
        topic: TopicId,
        messages: &[Message],
    ) -> Result<u64, ErrorCode> {
        let bytes = batch(messages, 1..);
        let publish = PublishRecord::without_producer(topic, messages.len() as u32, &bytes);
        let record = self.queue.admit_append(publish).map_err(|error| error.code)?;
        match self.apply(&record) {
            Applied::Published { appended, .. } => Ok(appended.unwrap().base.0),
            other => panic!("{other:?}"),
        }
    }

    pub(in crate::tests) fn wait_for(
        &mut self,
        sub: SubscriptionId,
        id: u64,
        kind: LeaseKind,
        lease_ms: u64,
        wait_ms: u64,
    ) {
        let taker = Taker {
            id,
            count: 10,
            bytes: 1 << 20,
            kind,
            lease_ms,
            until: self.now.plus_ms(wait_ms),
        };
        self.queue.add_taker(sub, taker, self.now).unwrap();
    }

    /// Takes up to ten messages without waiting.
    pub(in crate::tests) fn take(
        &mut self,
        sub: SubscriptionId,
        kind: LeaseKind,
        lease_ms: u64,
    ) -> Vec<TakenMessage> {
        self.wait_for(sub, 0, kind, lease_ms, 0);
        self.run();
        let (_, taken) = self.taken.pop().expect("a take that does not wait has a result at once");
        taken
    }

    pub(in crate::tests) fn take_leases(
        &mut self,
        sub: SubscriptionId,
        kind: LeaseKind,
        lease_ms: u64,
    ) -> Vec<LeaseName> {
        let taken = self.take(sub, kind, lease_ms);
        taken.iter().map(|message| message.lease).collect()
    }

    pub(in crate::tests) fn act(
        &mut self,
        sub: SubscriptionId,
        lease: LeaseName,
        action: Action,
    ) -> Result<(), (ErrorCode, MessageState)> {
        let record = self.queue.settle_taken_record(sub, [(lease, action)]);
        let Applied::Settled { refused, .. } = self.apply(&record) else {
            panic!("the record was refused");
        };
        refused.first().map_or(Ok(()), |refusal| Err((refusal.code, refusal.state)))
    }

    /// Restores the state from a snapshot, as a restart does.
    pub(in crate::tests) fn restart_from_snapshot(&mut self) {
        self.queue = Queue::restore(Options::default(), self.queue.chunks().into_iter()).unwrap();
        let recovery_epoch = self.queue.recovery_epoch() + 1;
        self.apply(&Record::Start { recovery_epoch });
    }
}

/// Returns a subscription without jitter that has one message.
fn one_message(config: SubscriptionConfig) -> (Rig, TopicId, SubscriptionId) {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub_with(topic, "s", config);
    assert_eq!(rig.append(topic, &[Message::new("x")]), Ok(0));
    (rig, topic, sub)
}

fn lost(state: MessageState) -> Result<(), (ErrorCode, MessageState)> {
    Err((ErrorCode::LeaseLost, state))
}

#[test]
fn a_refused_append_does_not_affect_the_next() {
    let mut rig = Rig::new();
    let config = TopicConfig { max_messages: Some(2), ..TopicConfig::default() };
    let topic = rig.topic_with("t", config);
    let message = Message::new("x");
    assert_eq!(rig.append(topic, &vec![message.clone(); 3]), Err(ErrorCode::TooLarge));
    assert_eq!(rig.append(topic, std::slice::from_ref(&message)), Ok(0));
    assert_eq!(rig.append(topic, &[message]), Ok(1), "equal messages are not duplicates");
}

#[test]
fn a_visibility_timeout_survives_a_restart_and_ends_without_backoff() {
    let (mut rig, _, sub) = one_message(plain());
    let first = rig.take(sub, Visibility, 60_000)[0];
    rig.restart_from_snapshot();
    rig.wait(59_999);
    assert_eq!(rig.take(sub, Visibility, 1), []);
    rig.wait(1);
    let second = rig.take(sub, Visibility, 1)[0];
    assert_eq!((second.receives, second.attempt), (2, 1));
    assert_eq!(second.first_received_at, first.first_received_at);
}

#[test]
fn a_native_lease_that_runs_out_is_a_failure_with_a_backoff() {
    let (mut rig, _, sub) = one_message(SubscriptionConfig { max_attempts: 2, ..plain() });
    rig.take(sub, Native, 500);
    rig.run_for(1_400);
    assert_eq!(rig.take(sub, Native, 500), []);
    rig.wait(101);
    assert_eq!(rig.take(sub, Native, 500)[0].attempt, 2);
    rig.run_for(501);
    assert_eq!(rig.dead_letters("t", "s")[0].1.reason, DeadReason::MaxAttempts);
}

#[test]
fn a_native_lease_that_runs_out_during_a_restart_costs_no_attempt() {
    let (mut rig, _, sub) = one_message(plain());
    rig.take(sub, Native, 500);
    rig.wait(5_000);
    rig.restart_from_snapshot();
    rig.wait(crate::SESSION_GRACE_MS);
    let again = rig.take(sub, Native, 500)[0];
    assert_eq!((again.receives, again.attempt), (2, 1));
}

#[test]
fn an_extension_wins_over_a_timeout_that_was_proposed_before_it_was_applied() {
    let (mut rig, _, sub) = one_message(plain());
    let lease = rig.take_leases(sub, Native, 500)[0];
    rig.wait(500);
    let proposals = rig.dispatch();
    let extend = Action::Extend { lease_ms: Some(1_000) };
    assert_eq!(rig.act(sub, lease, extend), Ok(()));
    rig.enact(&proposals[0], &mut Vec::new());
    rig.run_for(990);
    assert_eq!(rig.view(sub).in_flight, 1);
    rig.run_for(20);
    assert_eq!(rig.view(sub).in_flight, 0);
}

#[test]
fn no_lease_lasts_beyond_twelve_hours_from_its_take() {
    let (mut rig, _, sub) = one_message(plain());
    let lease = rig.take_leases(sub, Visibility, 60_000)[0];
    rig.wait(1_000);
    let hide = |ms| Action::Hide { ms: TIMED_LEASE_MS_MAX - ms };
    assert_eq!(rig.act(sub, lease, hide(999)).unwrap_err().0, ErrorCode::InvalidPolicy);
    assert_eq!(rig.act(sub, lease, hide(1_001)), Ok(()));
}

#[test]
fn an_earlier_take_can_delete_or_lengthen_but_not_shorten_a_later_visibility_timeout() {
    let (mut rig, _, sub) = one_message(plain());
    let old = rig.take_leases(sub, Visibility, 0)[0];
    rig.take(sub, Visibility, 1_000);
    assert_eq!(rig.act(sub, old, Action::Hide { ms: 0 }), Ok(()));
    assert_eq!(rig.act(sub, old, Action::Hide { ms: 2_000 }), Ok(()));
    rig.run_for(1_900);
    assert_eq!(rig.view(sub).in_flight, 1);
    assert_eq!(rig.act(sub, old, Action::Delete), Ok(()));
    assert_eq!(rig.view(sub).backlog, 0);
    assert_eq!(rig.act(sub, old, Action::Delete), Ok(()));
    assert_eq!(rig.act(sub, old, Action::Hide { ms: 1 }), lost(MessageState::Acked));
}

#[test]
fn a_message_whose_timeout_has_ended_is_hidden_again_without_counting_a_receive() {
    let (mut rig, _, sub) = one_message(plain());
    let lease = rig.take_leases(sub, Visibility, 10)[0];
    rig.run_for(20);
    assert_eq!(rig.act(sub, lease, Action::Hide { ms: 1_000 }), Ok(()));
    assert_eq!(rig.take(sub, Visibility, 10), []);
    assert_eq!(rig.act(sub, lease, Action::Hide { ms: 0 }), Ok(()));
    assert_eq!(rig.take(sub, Visibility, 10)[0].receives, 2);
}

#[test]
fn a_late_settlement_never_touches_a_session_or_a_later_native_lease() {
    let (mut rig, _, sub) = one_message(plain());
    let hidden = rig.take_leases(sub, Visibility, 0)[0];
    let native = rig.take_leases(sub, Native, 1_000)[0];
    assert_eq!(rig.act(sub, hidden, Action::Delete), lost(MessageState::Leased));
    assert_eq!(rig.act(sub, native, Action::Release { delay_ms: None }), Ok(()));
    rig.consumer(sub, 1, 1);
    assert_eq!(rig.offsets(), [0]);
    assert_eq!(rig.act(sub, hidden, Action::Delete), lost(MessageState::Leased));
    assert_eq!(rig.act(sub, native, Action::Ack), lost(MessageState::Leased));
}

#[test]
fn a_seek_invalidates_only_the_takes_of_messages_that_it_replays() {
    let (mut rig, topic, subscription) = one_message(plain());
    rig.sub(topic, "keeps");
    let old = rig.take_leases(subscription, Visibility, 60_000)[0];
    let to = StartPosition::Earliest;
    rig.apply(&Record::SubscriptionSeek { subscription, to });
    assert_eq!(rig.act(subscription, old, Action::Delete), Ok(()));
    assert_eq!(rig.view(subscription).backlog, 0);
    rig.apply(&Record::SubscriptionSeek { subscription, to });
    assert_eq!(rig.take(subscription, Visibility, 60_000).len(), 1);
    assert_eq!(rig.act(subscription, old, Action::Delete), lost(MessageState::Leased));
}

#[test]
fn a_message_that_is_given_back_was_never_received() {
    let (mut rig, _, sub) = one_message(SubscriptionConfig { max_deliveries: 1, ..plain() });
    let lease = rig.take_leases(sub, Visibility, 60_000)[0];
    assert_eq!(rig.act(sub, lease, Action::GiveBack), Ok(()));
    rig.wait(5);
    let again = rig.take(sub, Visibility, 60_000)[0];
    assert_eq!((again.receives, again.first_received_at), (1, rig.now));
}

#[test]
fn a_message_that_is_set_aside_waits_and_uses_no_delivery() {
    for kind in [Native, Visibility] {
        let (mut rig, _, sub) = one_message(SubscriptionConfig { max_deliveries: 1, ..plain() });
        let set_aside = Action::SetAside { delay_ms: 5_000 };
        let lease = rig.take_leases(sub, kind, 60_000)[0];
        assert_eq!(rig.act(sub, lease, set_aside.clone()), Ok(()));
        rig.restart_from_snapshot();
        rig.wait(4_000);
        assert_eq!(rig.take(sub, kind, 60_000), []);
        rig.wait(1_000);
        let again = rig.take(sub, kind, 60_000)[0];
        assert_eq!((again.attempt, again.receives, again.first_received_at), (1, 1, rig.now));
        // The first lease has ended, so it cannot end the second.
        assert_eq!(rig.act(sub, lease, set_aside), Ok(()));
        assert_eq!(rig.queue.leases_held(), 1);
    }
}

#[test]
fn waiting_takes_are_served_in_order_by_a_publish_a_delay_and_a_timeout() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub_with(topic, "s", plain());
    for id in 1..=4 {
        rig.wait_for(sub, id, Visibility, if id == 1 { 3_000 } else { 60_000 }, 10_000);
    }
    let mut delayed = Message::new("later");
    delayed.delay_ms = 1_000;
    rig.append(topic, &[Message::new("now"), delayed]).unwrap();
    let mut results = Vec::new();
    for ms in [0, 1_001, 2_001, 6_900, 200] {
        rig.run_for(ms);
        let offsets = |(id, taken): (u64, Vec<TakenMessage>)| {
            (id, taken.first().map(|one| one.lease.offset.0))
        };
        results.push(rig.taken.drain(..).map(offsets).collect::<Vec<_>>());
    }
    let expected =
        [vec![(1, Some(0))], vec![(2, Some(1))], vec![(3, Some(0))], vec![], vec![(4, None)]];
    assert_eq!(results, expected);
}

#[test]
fn takes_and_sessions_take_turns() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.consumer(sub, 1, 100);
    (1..=3).for_each(|id| rig.wait_for(sub, id, Native, 60_000, 60_000));
    let mut delivered = 0;
    for _ in 0..6 {
        rig.publish(topic, 1);
        delivered += rig.run().len();
    }
    assert_eq!((delivered, rig.taken.len()), (3, 3));
}

#[test]
fn a_take_ends_on_time_while_paused_or_held_and_at_once_when_its_subscription_is_deleted() {
    let (mut rig, _, subscription) = one_message(plain());
    rig.queue.hold_leases(Some("held"));
    assert_eq!(rig.take(subscription, Native, 1), []);
    rig.queue.hold_leases(None);
    rig.apply(&Record::SubscriptionPause { subscription });
    assert_eq!(rig.take(subscription, Native, 1), []);
    rig.wait_for(subscription, 7, Native, 1, 60_000);
    rig.wait_for(subscription, 8, Native, 1, 60_000);
    assert!(rig.queue.cancel_taker(subscription, 8));
    rig.apply(&Record::SubscriptionDelete { subscription });
    assert!(rig.take_effects().contains(&Effect::TakerEnded { taker: 7 }));
    assert!(!rig.queue.cancel_taker(subscription, 7));
}
