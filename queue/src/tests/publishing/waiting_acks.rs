//! An ack-and-publish that waits for a full topic costs its message nothing.

use super::*;
use crate::{LeaseKind, PublishingAck, Settlement as Action};

const NATIVE: SessionId = LeaseKind::Native.holder();

/// Returns a subscription with one message, which dies if a delivery is counted or lasts for 5 s.
fn strict(rig: &mut Rig) -> SubscriptionId {
    let topic = rig.topic("t");
    let config = SubscriptionConfig {
        processing_timeout_ms: 5_000,
        max_attempts: 1,
        max_deliveries: 1,
        ..plain()
    };
    let sub = rig.sub_with(topic, "s", config);
    rig.publish(topic, 1);
    sub
}

/// Gives the message to a session or, for `NATIVE`, to a take of 5 s.
fn start(rig: &mut Rig, sub: SubscriptionId, holder: SessionId) {
    if holder == NATIVE {
        assert_eq!(rig.take(sub, LeaseKind::Native, 5_000).len(), 1);
    } else {
        rig.consumer(sub, holder.0, 1);
        assert_eq!(rig.offsets(), [0]);
        rig.report_started(holder.0, 1);
    }
}

fn refuse(rig: &mut Rig, subscription: SubscriptionId, holder: SessionId) {
    let ack = PublishingAck { subscription, holder, lease: lease(0, 1) };
    rig.queue.note_waiting_ack(ack, rig.now);
}

fn release_for_a_second(rig: &mut Rig, sub: SubscriptionId, holder: SessionId, delivery: u32) {
    let delay_ms = Some(1_000);
    if holder == NATIVE {
        let released = rig.act(sub, lease(0, delivery), Action::Release { delay_ms });
        released.unwrap();
    } else {
        let released = rig.settle(sub, holder.0, 0, delivery, Settlement::Release { delay_ms });
        assert_eq!(released, settled(1));
    }
}

#[test]
fn a_lease_lasts_for_as_long_as_its_ack_is_refused() {
    for holder in [SessionId(1), NATIVE] {
        let mut rig = Rig::new();
        let sub = strict(&mut rig);
        start(&mut rig, sub, holder);
        for _ in 0..20 {
            rig.run_for(4_000);
            refuse(&mut rig, sub, holder);
        }
        assert_eq!((rig.view(sub).in_flight, rig.view(sub).dead), (1, 0));
        rig.run_for(10_100);
        assert_eq!(rig.view(sub).dead, 1, "a silent consumer still times out");
    }
}

#[test]
fn the_release_after_a_refused_ack_is_not_counted_and_keeps_its_delay() {
    for holder in [SessionId(1), NATIVE] {
        let mut rig = Rig::new();
        let sub = strict(&mut rig);
        start(&mut rig, sub, holder);
        refuse(&mut rig, sub, holder);
        release_for_a_second(&mut rig, sub, holder, 1);
        let view = rig.view(sub);
        assert_eq!((view.scheduled, view.dead), (1, 0));
    }
}

#[test]
fn a_refused_ack_excuses_no_later_delivery() {
    let mut rig = Rig::new();
    let sub = strict(&mut rig);
    start(&mut rig, sub, NATIVE);
    refuse(&mut rig, sub, NATIVE);
    release_for_a_second(&mut rig, sub, NATIVE, 1);
    rig.run_for(1_100);
    start(&mut rig, sub, NATIVE);
    release_for_a_second(&mut rig, sub, NATIVE, 2);
    assert_eq!(rig.view(sub).dead, 1);
}
