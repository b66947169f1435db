//! Tests of the oracle's checks for timed leases.

use super::*;

/// Takes the first message for one second, as the given delivery and attempt.
fn take(is_visibility: bool, number: u32, attempt: u32, at: u64) -> Vec<Event> {
    let Event::Delivered(delivery) = delivered(1, number, attempt, at) else {
        unreachable!("`delivered` returns a delivery");
    };
    let take = Take { is_visibility, deadline: at + SECOND, messages: vec![(delivery, number)] };
    vec![Event::TakeAsked { sub: 0 }, Event::Taken(take)]
}

/// Settles the first take at half of its lease. Without `refused`, no response follows.
fn receipt(how: ReceiptUse, refused: Option<&[usize]>) -> Vec<Event> {
    let id = 9;
    let at = SECOND / 2;
    let items = vec![Receipt { offset: 0, delivery: 1, how }];
    let sent = Event::ReceiptsSent { id, sub: 0, items, at };
    let response =
        refused.map(|refused| Event::ReceiptsSettled { id, refused: refused.to_vec(), at });
    [sent].into_iter().chain(response).collect()
}

pub fn restart() -> Vec<Event> {
    vec![Event::Stopped, started(&[1, 2, 3])]
}

/// Returns the invariants that these events violate, after three messages have been published.
pub fn violated_by(steps: &[Vec<Event>]) -> Vec<Invariant> {
    violated_after(|events| {
        events.truncate(position(events, |event| matches!(event, Event::Delivered(_))));
        events.extend(steps.concat());
    })
}

#[test]
fn a_delivery_before_the_deadline_breaks_i12_even_after_a_restart() {
    let after = |next| violated_by(&[take(true, 1, 1, 0), restart(), next]);
    assert_eq!(after(take(true, 2, 1, SECOND)), []);
    assert_eq!(after(take(true, 2, 1, SECOND - 1)), [Invariant::I12]);
    assert_eq!(after(vec![delivered(1, 2, 1, SECOND - 1)]), [Invariant::I12]);
}

#[test]
fn only_an_acknowledged_extension_must_hold() {
    let after = |refused| {
        let hide = receipt(ReceiptUse::Hide { ms: 5_000 }, refused);
        violated_by(&[take(true, 1, 1, 0), hide, take(true, 2, 1, 2 * SECOND)])
    };
    assert_eq!(after(None), []);
    assert_eq!(after(Some(&[])), [Invariant::I12]);
}

#[test]
fn refusing_a_receipt_before_its_deadline_breaks_i12() {
    let ack = receipt(ReceiptUse::Ack, Some(&[0]));
    assert_eq!(violated_by(&[take(false, 1, 1, 0), ack]), [Invariant::I12]);
}

#[test]
fn an_ack_may_be_refused_if_a_later_request_has_ended_its_lease() {
    let after = |how| {
        let mut ack = receipt(ReceiptUse::Ack, Some(&[0]));
        let mut later = receipt(how, Some(&[]));
        for event in &mut later {
            if let Event::ReceiptsSent { id, .. } | Event::ReceiptsSettled { id, .. } = event {
                *id += 1;
            }
        }
        let refusal = ack.split_off(1);
        violated_by(&[take(false, 1, 1, 0), ack, later, refusal])
    };
    assert_eq!(after(ReceiptUse::Nack { delay_ms: None }), []);
    assert_eq!(after(ReceiptUse::Extend { ms: 5_000 }), [Invariant::I12]);
}

#[test]
fn a_release_counts_as_a_delivery_unless_backpressure_has_refused_the_ack() {
    let uncounted_after = |response: Vec<Event>, later: Vec<Event>| {
        let items = vec![Receipt { offset: 0, delivery: 1, how: ReceiptUse::Ack }];
        let ack = vec![Event::ReceiptsSent { id: 8, sub: 0, items, at: 0 }];
        let release = receipt(ReceiptUse::Release { delay_ms: None }, Some(&[]));
        let mut again = take(false, 2, 1, SECOND);
        if let Some(Event::Taken(take)) = again.last_mut() {
            let (_, receives) = &mut take.messages[0];
            *receives = 1;
        }
        violated_by(&[take(false, 1, 1, 0), ack, response, release, later, again])
    };
    assert_eq!(uncounted_after(vec![], vec![]), [Invariant::I6]);
    assert_eq!(uncounted_after(vec![Event::AckBlocked { id: 8 }], vec![]), []);
    assert_eq!(uncounted_after(vec![], restart()), []);
}

#[test]
fn taking_a_deleted_message_breaks_i7() {
    let after = |refused| {
        let delete = receipt(ReceiptUse::Delete, refused);
        violated_by(&[take(true, 1, 1, 0), delete, restart(), take(true, 2, 1, SECOND)])
    };
    assert_eq!(after(None), []);
    assert_eq!(after(Some(&[])), [Invariant::I7]);
}

#[test]
fn only_a_native_timeout_is_a_failure_and_a_restart_may_excuse_it() {
    let second = |is_visibility, between, attempt| {
        let first = take(is_visibility, 1, 1, 0);
        violated_by(&[first, between, take(is_visibility, 2, attempt, 3 * SECOND)])
    };
    assert_eq!(second(false, Vec::new(), 2), []);
    assert_eq!(second(false, Vec::new(), 1), [Invariant::I6]);
    assert_eq!(second(false, restart(), 1), []);
    assert_eq!(second(true, Vec::new(), 2), [Invariant::I6]);
}

#[test]
fn a_take_that_ends_early_breaks_i12_unless_it_was_cancelled() {
    let ended = |until| violated_by(&[vec![Event::TookNothing { until, at: SECOND }]]);
    assert_eq!(ended(Some(SECOND)), []);
    assert_eq!(ended(Some(SECOND + 1)), [Invariant::I12]);
    assert_eq!(ended(None), []);
}
