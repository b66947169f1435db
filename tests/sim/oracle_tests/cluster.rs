//! Tests of the oracle's checks for clusters.

use super::*;

fn leader_clock(at: u64, real_us: u64, is_inherited: bool) -> Event {
    Event::LeaderClock { at, real_us, is_inherited }
}

#[test]
fn a_failover_may_move_an_inherited_time_back_but_not_forward() {
    let second_leader = |at, is_inherited| {
        violated_after(|events| {
            events.insert(0, leader_clock(100 * SECOND, SECOND, false));
            events.insert(1, leader_clock(at, 3 * SECOND, is_inherited));
        })
    };
    assert_eq!(second_leader(101 * SECOND, true), []);
    assert_eq!(second_leader(102 * SECOND, true), []);
    assert_eq!(second_leader(103 * SECOND, true), [Invariant::I5]);
    assert_eq!(second_leader(103 * SECOND, false), []);
}

#[test]
fn a_second_holder_breaks_c3_unless_the_leader_epoch_has_ended() {
    let second_holder = |between: &[Event]| {
        violated_after(|events| {
            events.truncate(position(events, |event| matches!(event, Event::Delivered(_))) + 1);
            events.insert(0, Event::Founded);
            events.extend_from_slice(between);
            events.push(delivered(1, 2, 1, SECOND));
        })
    };
    assert_eq!(second_holder(&[]), [Invariant::C3]);
    assert_eq!(second_holder(&[Event::Stopped, started(&[1, 2, 3])]), []);
}

#[test]
fn a_member_that_lacks_an_acknowledged_message_breaks_i1() {
    let member_with = |messages: &[u64]| {
        let member = 2;
        let topics = seen(messages);
        violated_after(|events| {
            events.insert(events.len() - 1, Event::MemberRead { member, topics })
        })
    };
    assert_eq!(member_with(&[1, 2, 3]), []);
    assert_eq!(member_with(&[1, 2]), [Invariant::I1]);
}

/// A leader dispatches after a commit, before it reads that a connection has closed meanwhile.
#[test]
fn a_resumed_session_may_release_a_lease_whose_delivery_was_never_sent() {
    let release = SettleKind::Release { delay_ms: None };
    let released_after = |between: &[Event]| {
        violated_after(|events| {
            events.truncate(position(events, |event| matches!(event, Event::Delivered(_))) + 1);
            events.extend(settle(1, 1, 1, release, SECOND));
            events.extend_from_slice(between);
            events.extend(settle(2, 1, 2, release, SECOND));
        })
    };
    assert_eq!(released_after(&[Event::SessionLeft { session: 5 }]), []);
    assert_eq!(released_after(&[]), [Invariant::I6]);
}
