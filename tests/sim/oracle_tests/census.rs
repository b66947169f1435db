//! Tests of the counts that `millpond chaos` prints.

use millpond_drill::census::Census;

use crate::history::*;

/// The topics, each with the subscription of the same number.
const KEPT: usize = 0;
const WORK: usize = 1;

fn accepted(topic: TopicNo, digest: u64, offset: u64) -> Event {
    Event::Accepted {
        producer: ProducerIdentity::default(),
        topic,
        messages: vec![PublishAck {
            sequence: digest,
            digest,
            offset: Some(offset),
            is_duplicate: false,
        }],
    }
}

fn delivered(sub: SubNo, digest: u64, offset: u64) -> Event {
    Event::Delivered(Delivery {
        sub,
        session: 1,
        offset,
        delivery: 1,
        attempt: 1,
        digest: Some(digest),
        at: 0,
    })
}

fn settled(how: SettleKind) -> Event {
    Event::SettleTaken {
        id: 1,
        sub: WORK,
        session: 1,
        items: vec![Settlement { offset: 0, delivery: 1, how }],
        at: 0,
    }
}

/// Returns the lost, duplicated and redelivered counts, if these digests are stored at the end, from offset 0 on.
fn count(events: &[Event], stored: &[u64]) -> [u64; 3] {
    let seen = |(offset, &digest)| Seen { offset, sequence: digest, digest };
    let end = Event::End(End {
        topics: vec![TopicSeen {
            messages: (0..).zip(stored).map(seen).collect(),
            ..TopicSeen::default()
        }],
        ..End::default()
    });
    let topic = |keeps_all| TopicRules { keeps_all, ..TopicRules::default() };
    let sub = |is_stream| SubRules { is_stream, ..SubRules::default() };
    let census = Census::of(&History {
        topics: vec![topic(true), topic(false)],
        subs: vec![sub(true), sub(false)],
        events: [events, &[end]].concat(),
    });
    let census = census.expect("the history has an end");
    [census.lost, census.duplicated, census.redelivered]
}

#[test]
fn a_missing_message_is_lost_unless_a_work_queue_delivered_it() {
    let events = |topic| [accepted(topic, 7, 0), delivered(topic, 7, 0)];
    assert_eq!(count(&events(KEPT), &[7]), [0, 0, 0]);
    assert_eq!(count(&events(KEPT), &[]), [1, 0, 0]);
    assert_eq!(count(&events(WORK), &[]), [0, 0, 0]);
    assert_eq!(count(&[accepted(WORK, 7, 0)], &[]), [1, 0, 0]);
}

#[test]
fn a_message_at_two_offsets_is_duplicated() {
    assert_eq!(count(&[accepted(KEPT, 7, 0)], &[7, 7]), [0, 1, 0]);
    let twice = [accepted(WORK, 7, 0), delivered(WORK, 7, 1)];
    assert_eq!(count(&twice, &[]), [0, 1, 0]);
}

#[test]
fn a_delivery_after_an_ack_is_a_redelivery_but_a_retry_is_not() {
    let around = |how| [delivered(WORK, 7, 0), settled(how), delivered(WORK, 7, 0)];
    let nack = SettleKind::Nack { delay_ms: None };
    assert_eq!(count(&around(SettleKind::Ack), &[]), [0, 0, 1]);
    assert_eq!(count(&around(nack), &[]), [0, 0, 0]);
}
