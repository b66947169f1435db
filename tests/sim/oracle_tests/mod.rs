//! Tests of the oracle itself. A valid history passes, and each way of corrupting it is reported as a violation of the
//! right invariant.

mod census;
mod cluster;
mod edited;
mod lanes;
mod throttled;
mod timed;

use millpond_protocol::control::DeadReason;
use millpond_protocol::policy::OnLimit;

use crate::history::*;
use crate::oracle::{Invariant, check_history};

const SECOND: u64 = 1_000_000;

fn sent(n: u64) -> Sent {
    Sent { sequence: n, digest: 1_000 + n, delay_ms: 0, ttl_ms: 0 }
}

fn producer() -> ProducerIdentity {
    ProducerIdentity { key: 1, epoch: 1 }
}

fn send(messages: &[u64]) -> Event {
    Event::Send {
        producer: producer(),
        topic: 0,
        messages: messages.iter().map(|n| sent(*n)).collect(),
    }
}

fn taken(messages: &[u64], at: u64) -> Event {
    let messages = messages.iter().map(|n| sent(*n)).collect();
    Event::SendTaken { messages, at }
}

/// Acknowledges sequence number `n` at offset `n - 1`.
fn accepted(messages: &[u64]) -> Event {
    let placed = |n: &u64| PublishAck {
        sequence: *n,
        digest: sent(*n).digest,
        offset: Some(n - 1),
        is_duplicate: false,
    };
    Event::Accepted {
        producer: producer(),
        topic: 0,
        messages: messages.iter().map(placed).collect(),
    }
}

fn seen(messages: &[u64]) -> Vec<TopicSeen> {
    let one = |n: &u64| Seen { offset: n - 1, sequence: *n, digest: sent(*n).digest };
    vec![TopicSeen {
        topic: 0,
        from: 0,
        first_kept: 0,
        next: messages.len() as u64,
        messages: messages.iter().map(one).collect(),
    }]
}

fn started(messages: &[u64]) -> Event {
    Event::Started { at: 0, topics: seen(messages) }
}

fn delivered(n: u64, delivery: u32, attempt: u32, at: u64) -> Event {
    Event::Delivered(Delivery {
        sub: 0,
        session: 5,
        offset: n - 1,
        delivery,
        attempt,
        digest: Some(sent(n).digest),
        at,
    })
}

fn settle(id: u64, n: u64, delivery: u32, how: SettleKind, at: u64) -> [Event; 2] {
    let item = Settlement { offset: n - 1, delivery, how };
    let taken = Event::SettleTaken { id, sub: 0, session: 5, items: vec![item], at };
    let refused = Vec::new();
    [taken, Event::Settled { id, refused }]
}

fn handler_started(n: u64, delivery: u32) -> Event {
    Event::HandlerStarted { sub: 0, offset: n - 1, delivery }
}

/// Returns a valid history of three messages. The first is acked, the second is acked after one failure, and the third
/// is dead-lettered after two.
fn valid_history() -> History {
    let nack = SettleKind::Nack { delay_ms: None };
    let mut events = vec![
        started(&[]),
        Event::Floor { sub: 0, floor: 0 },
        send(&[1, 2, 3]),
        taken(&[1, 2, 3], 0),
        accepted(&[1, 2, 3]),
        delivered(1, 1, 1, SECOND),
        delivered(2, 1, 1, SECOND),
        delivered(3, 1, 1, SECOND),
        handler_started(1, 1),
        handler_started(2, 1),
    ];
    events.extend(settle(1, 1, 1, SettleKind::Ack, SECOND));
    events.extend(settle(2, 2, 1, nack, 2 * SECOND));
    events.extend(settle(3, 3, 1, nack, 2 * SECOND));
    events.push(Event::Floor { sub: 0, floor: 1 });
    events.push(Event::Stopped);
    events.push(started(&[1, 2, 3]));
    events.push(delivered(2, 2, 2, 3 * SECOND));
    events.push(delivered(3, 2, 2, 3 * SECOND));
    events.extend(settle(4, 2, 2, SettleKind::Ack, 3 * SECOND));
    events.extend(settle(5, 3, 2, nack, 3 * SECOND));
    events.push(Event::End(End {
        topics: seen(&[1, 2, 3]),
        subs: vec![SubEnd { sub: 0, floor: 3, backlog: 0, letters: vec![letter(3)] }],
        stuck: Vec::new(),
    }));
    History {
        topics: vec![TopicRules { keeps_all: true, ..TopicRules::default() }],
        subs: vec![SubRules {
            topic: 0,
            is_stream: false,
            max_attempts: 2,
            max_deliveries: 100,
            least_waits_ms: vec![1_000],
        }],
        events,
    }
}

fn letter(n: u64) -> DeadLetterSeen {
    DeadLetterSeen {
        offset: n - 1,
        reason: DeadReason::MaxAttempts,
        failures: 2,
        deliveries: 2,
        redrives: 0,
        dead_at: 3 * SECOND,
    }
}

/// Returns the invariants that the valid history violates after `mutate` has changed it.
fn violated_after(mutate: impl FnOnce(&mut Vec<Event>)) -> Vec<Invariant> {
    let mut history = valid_history();
    mutate(&mut history.events);
    check_history(&history).into_iter().map(|violation| violation.invariant).collect()
}

fn position(events: &[Event], is_it: impl Fn(&Event) -> bool) -> usize {
    events.iter().position(is_it).expect("the valid history has such an event")
}

fn end(events: &mut [Event]) -> &mut End {
    match events.last_mut() {
        Some(Event::End(end)) => end,
        other => panic!("the last event must be End, not {other:?}"),
    }
}

fn last_start(events: &mut [Event]) -> &mut Vec<TopicSeen> {
    let starts = events.iter_mut().filter_map(|event| match event {
        Event::Started { topics, .. } => Some(topics),
        _ => None,
    });
    starts.last().expect("the valid history has a Started event")
}

#[test]
fn a_valid_history_breaks_nothing() {
    assert_eq!(check_history(&valid_history()), []);
}

#[test]
fn losing_an_acknowledged_message_breaks_i1() {
    let found = violated_after(|events| {
        let topic = &mut last_start(events)[0];
        topic.messages.pop();
        topic.next = 2;
    });
    assert_eq!(found, [Invariant::I1]);
}

#[test]
fn changed_bytes_at_an_acknowledged_offset_break_i1() {
    let found = violated_after(|events| {
        let at = position(events, |event| matches!(event, Event::Delivered(_)));
        events.insert(at, send(&[9]));
        last_start(events)[0].messages[0].digest = sent(9).digest;
    });
    assert!(found.contains(&Invariant::I1), "{found:?}");
}

#[test]
fn an_unreadable_message_in_the_middle_breaks_i1() {
    let found = violated_after(|events| {
        end(events).topics[0].messages.remove(1);
    });
    assert_eq!(found, [Invariant::I1]);
}

#[test]
fn a_duplicate_ack_for_an_unstored_message_breaks_i3_and_i1() {
    let found = violated_after(|events| {
        let stop = position(events, |event| *event == Event::Stopped);
        let placed =
            PublishAck { sequence: 4, digest: sent(4).digest, offset: None, is_duplicate: true };
        let accepted = Event::Accepted { producer: producer(), topic: 0, messages: vec![placed] };
        events.splice(stop..stop, [send(&[4]), accepted]);
    });
    assert_eq!(found, [Invariant::I3, Invariant::I1]);
}

#[test]
fn a_delivery_with_an_unreadable_body_breaks_i1() {
    let found = violated_after(|events| {
        let at = position(events, |event| matches!(event, Event::Delivered(_)));
        if let Event::Delivered(delivery) = &mut events[at] {
            delivery.digest = None;
        }
    });
    assert_eq!(found, [Invariant::I1]);
}

#[test]
fn a_store_that_does_not_open_breaks_i1() {
    let found = violated_after(|events| {
        let stop = position(events, |event| *event == Event::Stopped);
        let why = "damage".to_owned();
        events.insert(stop + 1, Event::Unavailable { why });
    });
    assert_eq!(found, [Invariant::I1]);
}

#[test]
fn a_pause_that_a_restart_forgets_breaks_i1() {
    let before_the_stop = |more: &[Event]| {
        violated_after(|events| {
            let stop = position(events, |event| *event == Event::Stopped);
            events.splice(stop..stop, more.iter().cloned());
        })
    };
    let pause = Event::Paused { sub: 0 };
    let resume = Event::Resuming { sub: 0 };
    let forgotten = before_the_stop(std::slice::from_ref(&pause));
    assert_eq!(forgotten, [Invariant::I1; 2]);
    assert_eq!(before_the_stop(&[pause, resume]), []);
}

#[test]
fn delivering_bytes_that_were_never_sent_breaks_i8() {
    let found = violated_after(|events| {
        let at = position(events, |event| matches!(event, Event::Delivered(_)));
        if let Event::Delivered(delivery) = &mut events[at] {
            delivery.digest = Some(77);
        }
    });
    assert_eq!(found, [Invariant::I8]);
}

#[test]
fn a_lost_message_that_reappears_breaks_i2() {
    let found = violated_after(|events| {
        let stop = position(events, |event| *event == Event::Stopped);
        events.insert(stop, send(&[4]));
        let end = end(events);
        end.topics = seen(&[1, 2, 3, 4]);
        end.subs[0].letters.push(letter(4));
    });
    assert!(found.contains(&Invariant::I2), "{found:?}");
}

#[test]
fn a_lost_message_that_is_resent_does_not_break_i2() {
    let found = violated_after(|events| {
        let stop = position(events, |event| *event == Event::Stopped);
        events.insert(stop, send(&[4]));
        events.insert(stop + 3, send(&[4]));
        let end = end(events);
        end.topics = seen(&[1, 2, 3, 4]);
        end.subs[0].letters.push(letter(4));
    });
    // I2 holds. The I6 violation comes from the made-up dead letter, which has failures but no deliveries.
    assert_eq!(found, [Invariant::I6]);
}

#[test]
fn a_message_that_first_reaches_the_restarted_broker_does_not_break_i2() {
    let found = violated_after(|events| {
        let stop = position(events, |event| *event == Event::Stopped);
        events.insert(stop + 1, send(&[4]));
        events.insert(stop + 3, taken(&[4], 0));
        let end = end(events);
        end.topics = seen(&[1, 2, 3, 4]);
        end.subs[0].letters.push(letter(4));
    });
    // The I6 violation comes from the made-up dead letter.
    assert_eq!(found, [Invariant::I6]);
}

#[test]
fn one_message_at_two_offsets_breaks_i3() {
    let found = violated_after(|events| {
        let topic = &mut end(events).topics[0];
        topic.next = 4;
        topic.messages.push(Seen { offset: 3, sequence: 1, digest: sent(1).digest });
    });
    assert!(found.contains(&Invariant::I3), "{found:?}");
}

#[test]
fn a_retry_with_another_offset_breaks_i3() {
    let found = violated_after(|events| {
        let placed =
            PublishAck { sequence: 1, digest: sent(1).digest, offset: Some(7), is_duplicate: true };
        let at = position(events, |event| *event == Event::Stopped);
        events
            .insert(at, Event::Accepted { producer: producer(), topic: 0, messages: vec![placed] });
    });
    assert!(found.contains(&Invariant::I3), "{found:?}");
}

#[test]
fn a_batch_with_a_hole_breaks_i4() {
    let found = violated_after(|events| {
        let at = position(events, |event| matches!(event, Event::Accepted { .. }));
        if let Event::Accepted { messages, .. } = &mut events[at] {
            messages[2].offset = Some(3);
        }
    });
    assert!(found.contains(&Invariant::I4), "{found:?}");
}

#[test]
fn a_repeated_offset_breaks_i4() {
    let found = violated_after(|events| {
        let topic = &mut end(events).topics[0];
        let again = topic.messages[1];
        topic.messages.insert(2, again);
    });
    assert_eq!(found, [Invariant::I4]);
}

#[test]
fn a_message_reclaimed_before_the_disk_is_read_does_not_count_as_lost() {
    let look = |from| {
        let mut topics = seen(&[]);
        (topics[0].from, topics[0].first_kept, topics[0].next) = (from, from, from);
        Event::Started { at: 0, topics }
    };
    let broken = |from| {
        let mut history = valid_history();
        history.topics[0].keeps_all = false;
        let events = [send(&[1]), taken(&[1], 0), Event::Stopped, look(from)];
        history.events = vec![started(&[])];
        history.events.extend(events);
        history.events.push(delivered(1, 1, 1, SECOND));
        violated_by(&history)
    };
    assert_eq!(broken(0), [Invariant::I2]);
    assert_eq!(broken(1), []);
}

#[test]
fn a_message_reclaimed_while_the_disk_is_read_does_not_count_as_lost() {
    // The second message is missing after recovery, but is later delivered at offset 1.
    let broken = |first_kept, next| {
        let mut topics = seen(&[1]);
        (topics[0].first_kept, topics[0].next) = (first_kept, next);
        let mut history = valid_history();
        history.topics[0].keeps_all = false;
        history.events = vec![
            started(&[]),
            send(&[1, 2]),
            taken(&[1, 2], 0),
            Event::Stopped,
            Event::Started { at: 0, topics },
            delivered(2, 1, 1, SECOND),
        ];
        violated_by(&history)
    };
    assert_eq!(broken(2, 2), []);
    assert_eq!(broken(1, 2), [Invariant::I2], "every reclaimed offset had been seen");
    assert_eq!(broken(2, 1), [Invariant::I2], "offset 1 was appended after the read");
}

/// Returns a history in which three messages are published, and a stream reads `offsets` and commits offset 2.
fn stream(offsets: &[u64]) -> History {
    let mut events = vec![
        started(&[]),
        send(&[1, 2, 3]),
        taken(&[1, 2, 3], 0),
        accepted(&[1, 2, 3]),
        Event::Floor { sub: 0, floor: 0 },
        Event::Active { sub: 0, session: 5, from: 0 },
    ];
    events.extend(offsets.iter().map(|at| delivered(at + 1, 0, 1, SECOND)));
    let id = 1;
    let sub = 0;
    let next = 2;
    events.push(Event::CommitTaken { id, sub, next });
    events.push(Event::Committed { id, refused: false });
    let mut history = valid_history();
    history.subs[0].is_stream = true;
    history.events = events;
    history
}

fn violated_by(history: &History) -> Vec<Invariant> {
    let violations = check_history(history).into_iter();
    violations.map(|violation| violation.invariant).collect()
}

#[test]
fn a_stream_with_a_hole_or_out_of_order_breaks_i4() {
    assert_eq!(violated_by(&stream(&[0, 1, 2])), []);
    assert_eq!(violated_by(&stream(&[0, 2])), [Invariant::I4]);
    let found = violated_by(&stream(&[1, 0, 2]));
    assert!(found.iter().all(|found| *found == Invariant::I4) && !found.is_empty());
}

#[test]
fn a_stream_that_skips_a_message_breaks_i4() {
    let ended = |offsets: &[u64]| {
        let mut history = stream(offsets);
        let sub = SubEnd { floor: 2, ..SubEnd::default() };
        history.events.push(Event::End(End { subs: vec![sub], ..End::default() }));
        violated_by(&history)
    };
    assert_eq!(ended(&[0, 1]), []);
    assert_eq!(ended(&[0]), [Invariant::I4]);
}

#[test]
fn a_committed_offset_that_is_lost_breaks_i7() {
    let mut history = stream(&[0, 1, 2]);
    history.events.push(Event::Stopped);
    history.events.push(Event::Floor { sub: 0, floor: 1 });
    assert_eq!(violated_by(&history), [Invariant::I7]);
}

#[test]
fn a_release_that_comes_back_before_its_delay_breaks_i5() {
    let delay_ms = Some(1_500);
    let found = violated_after(|events| {
        let stop = position(events, |event| *event == Event::Stopped);
        let mut more = vec![send(&[4]), taken(&[4], SECOND), accepted(&[4])];
        more.push(delivered(4, 1, 1, SECOND));
        more.extend(settle(9, 4, 1, SettleKind::Release { delay_ms }, SECOND));
        more.push(delivered(4, 2, 1, 2 * SECOND));
        more.extend(settle(10, 4, 2, SettleKind::Ack, 2 * SECOND));
        events.splice(stop..stop, more);
        *last_start(events) = seen(&[1, 2, 3, 4]);
        end(events).topics = seen(&[1, 2, 3, 4]);
        end(events).subs[0].floor = 4;
    });
    assert_eq!(found, [Invariant::I5]);
}

#[test]
fn an_early_redelivery_breaks_i5() {
    let found = violated_after(|events| {
        let at = position(
            events,
            |event| matches!(event, Event::Delivered(delivery) if delivery.attempt == 2),
        );
        if let Event::Delivered(delivery) = &mut events[at] {
            delivery.at = 3 * SECOND - 1;
        }
    });
    assert_eq!(found, [Invariant::I5]);
}

#[test]
fn early_delivery_of_a_delayed_message_breaks_i5() {
    let found = violated_after(|events| {
        for event in events {
            if let Event::Send { messages, .. } = event {
                messages[0].delay_ms = 2_000;
            }
        }
    });
    assert_eq!(found, [Invariant::I5]);
}

#[test]
fn a_failure_counted_twice_breaks_i6() {
    let found = violated_after(|events| {
        let at = position(
            events,
            |event| matches!(event, Event::Delivered(delivery) if delivery.attempt == 2),
        );
        if let Event::Delivered(delivery) = &mut events[at] {
            delivery.attempt = 3;
        }
    });
    assert!(found.iter().all(|found| *found == Invariant::I6) && !found.is_empty());
}

#[test]
fn accepting_a_stale_nack_or_release_breaks_i6() {
    let stale = |nack: SettleKind| {
        violated_after(|events| {
            let stop = position(events, |event| *event == Event::Stopped);
            let [mut taken, settled] = settle(9, 2, 7, nack, 2 * SECOND);
            if let Event::SettleTaken { session, .. } = &mut taken {
                *session = 4;
            }
            events.splice(stop + 3..stop + 3, [taken, settled]);
        })
    };
    assert_eq!(stale(SettleKind::Nack { delay_ms: None }), [Invariant::I6]);
    assert_eq!(stale(SettleKind::Release { delay_ms: None }), [Invariant::I6]);
}

#[test]
fn a_refused_settlement_does_not_undo_another_for_the_same_lease() {
    let found = violated_after(|events| {
        for event in events {
            match event {
                Event::SettleTaken { id: 2, items, .. } => items
                    .push(Settlement { how: SettleKind::Release { delay_ms: None }, ..items[0] }),
                Event::Settled { id: 2, refused } => refused.push(1),
                _ => {}
            }
        }
    });
    assert_eq!(found, []);
}

#[test]
fn refusing_the_lease_holders_settlement_breaks_i6() {
    let refused = |before: &[Event]| {
        violated_after(|events| {
            let at = position(events, |event| matches!(event, Event::Settled { id: 1, .. }));
            let refused = vec![0];
            events[at] = Event::Settled { id: 1, refused };
            events.splice(at..at, before.iter().cloned());
        })
    };
    let lost = Event::LeasesLost { sub: 0, session: 5, leases: vec![(0, 1)] };
    assert_eq!(refused(&[]), [Invariant::I6]);
    assert_eq!(refused(&[lost]), []);
}

#[test]
fn a_message_that_two_consumers_hold_breaks_i6() {
    let again = |before: &[Event]| {
        violated_after(|events| {
            let at = position(events, |event| matches!(event, Event::HandlerStarted { .. }));
            let more = [before, &[delivered(1, 2, 1, SECOND)]].concat();
            events.splice(at..at, more);
        })
    };
    assert_eq!(again(&[]), [Invariant::I6]);
    assert_eq!(again(&[Event::SessionLeft { session: 5 }]), []);
}

#[test]
fn repeating_a_session_or_its_epoch_after_a_restart_breaks_i6() {
    let found = |session| {
        violated_after(|events| {
            events.insert(0, Event::SessionOpened { session: 5 });
            let stop = position(events, |event| *event == Event::Stopped);
            events.insert(stop + 1, Event::SessionOpened { session });
        })
    };
    assert_eq!(found(5), [Invariant::I6]);
    assert_eq!(found(6), [Invariant::I6]);
    assert_eq!(found(1 << 32 | 5), []);
}

#[test]
fn redelivering_a_rejected_message_breaks_i6() {
    let found = violated_after(|events| {
        for event in events {
            if let Event::SettleTaken { id: 2, items, .. } = event {
                items[0].how = SettleKind::Reject;
            }
        }
    });
    assert_eq!(found, [Invariant::I6]);
}

#[test]
fn exceeding_max_deliveries_breaks_i6() {
    let mut history = valid_history();
    history.subs[0].max_deliveries = 1;
    // Two of the messages are delivered twice.
    assert_eq!(violated_by(&history), [Invariant::I6; 2]);
}

#[test]
fn dead_after_too_few_attempts_breaks_i6() {
    let found = violated_after(|events| end(events).subs[0].letters[0].failures = 1);
    assert!(found.iter().all(|found| *found == Invariant::I6) && !found.is_empty());
}

#[test]
fn expiry_before_the_ttl_breaks_i6() {
    let lives = |ttl_ms| {
        violated_after(|events| {
            for event in events.iter_mut() {
                if let Event::Send { messages, .. } = event {
                    messages[2].ttl_ms = ttl_ms;
                }
            }
            end(events).subs[0].letters[0].reason = DeadReason::Expired;
        })
    };
    assert_eq!(lives(3_000), []);
    assert_eq!(lives(3_001), [Invariant::I6]);
}

#[test]
fn a_full_topic_may_evict_messages_only_as_its_policy_allows() {
    let all = [OnLimit::RefusePublish, OnLimit::DeadLetter, OnLimit::Drop];
    let broken = |mut history: History| {
        all.map(|on_limit| {
            history.topics[0].on_limit = on_limit;
            violated_by(&history)
        })
    };
    let mut expired = valid_history();
    let mut dropped = valid_history();
    end(&mut expired.events).subs[0].letters[0].reason = DeadReason::Expired;
    end(&mut dropped.events).subs[0].letters.clear();
    let i4 = vec![Invariant::I4];
    let i6 = vec![Invariant::I6];
    assert_eq!(broken(expired), [i6.clone(), vec![], i6.clone()]);
    assert_eq!(broken(dropped), [i6.clone(), i6, vec![]]);
    assert_eq!(broken(stream(&[0, 2])), [i4, vec![], vec![]]);
}

#[test]
fn dead_and_acknowledged_breaks_i6() {
    let found = violated_after(|events| end(events).subs[0].letters.push(letter(1)));
    assert!(found.iter().all(|found| *found == Invariant::I6) && !found.is_empty());
}

#[test]
fn neither_dead_nor_acknowledged_breaks_i6() {
    let found = violated_after(|events| end(events).subs[0].letters.clear());
    assert_eq!(found, [Invariant::I6]);
}

#[test]
fn dead_twice_breaks_i6() {
    let found = violated_after(|events| end(events).subs[0].letters.push(letter(3)));
    assert_eq!(found, [Invariant::I6]);
}

#[test]
fn a_floor_that_moves_back_without_a_seek_breaks_i7() {
    let back = |events: &mut Vec<Event>, more: &[Event]| {
        let at = position(events, |event| *event == Event::Stopped);
        events.splice(at..at, more.iter().cloned());
    };
    let zero = Event::Floor { sub: 0, floor: 0 };
    let seek = Event::Admin(Admin::Seek { sub: 0 });
    let one = std::slice::from_ref(&zero);
    assert_eq!(violated_after(|events| back(events, one)), [Invariant::I7]);
    let at_once = [seek.clone(), zero.clone()];
    assert_eq!(violated_after(|events| back(events, &at_once)), []);
    // A floor is observed after the seek is received and before it is applied.
    let later = [seek.clone(), Event::Floor { sub: 0, floor: 1 }, seek, zero];
    assert_eq!(violated_after(|events| back(events, &later)), []);
}

#[test]
fn a_floor_seen_during_a_seek_may_move_back_if_a_crash_interrupts_the_seek() {
    let seek = Event::Admin(Admin::Seek { sub: 0 });
    let floor = |floor| Event::Floor { sub: 0, floor };
    let around_the_stop = |before: &[Event]| {
        violated_after(|events| {
            let at = position(events, |event| *event == Event::Stopped);
            let more = [before, &[Event::Stopped, floor(0)]].concat();
            events.splice(at..at, more);
        })
    };
    assert_eq!(around_the_stop(&[seek.clone(), floor(1)]), []);
    let applied = [seek.clone(), seek, floor(1)];
    assert_eq!(around_the_stop(&applied), [Invariant::I7]);
}

#[test]
fn a_delivery_after_its_acknowledgement_breaks_i7() {
    let found = violated_after(|events| {
        let at = position(events, |event| *event == Event::Stopped);
        events.insert(at, delivered(1, 2, 1, 2 * SECOND));
    });
    assert_eq!(found, [Invariant::I7]);
}

#[test]
fn only_an_ordered_subscription_may_replay_a_message_that_is_acknowledged_after_a_seek() {
    let mut history = valid_history();
    let events = &mut history.events;
    let at = position(events, |event| *event == Event::Stopped);
    events.truncate(at);
    events.push(delivered(1, 2, 1, 2 * SECOND));
    let at = position(events, |event| *event == handler_started(1, 1));
    events.splice(at..at, vec![Event::Admin(Admin::Seek { sub: 0 }); 2]);
    let breaks_i7 = |history: &History, serial: &[SubNo]| {
        let found = millpond_drill::oracle::check_history_with(history, serial);
        found.iter().any(|it| it.invariant == Invariant::I7)
    };
    assert!(breaks_i7(&history, &[]));
    assert!(!breaks_i7(&history, &[0]));
    for (is_ordered, key_leases_max, is_broken) in
        [(true, None, false), (false, Some(1), false), (false, Some(2), true)]
    {
        let rules = LaneRules { is_ordered, key_leases_max, ..LaneRules::default() };
        let mut history = history.clone();
        history.events.insert(0, Event::Lanes(LaneEvent::Rules(rules)));
        assert_eq!(breaks_i7(&history, &[]), is_broken, "{rules:?}");
    }
}

#[test]
fn an_ack_without_a_response_breaks_nothing() {
    let found = violated_after(|events| {
        let at = position(events, |event| matches!(event, Event::Settled { id: 4, .. }));
        events.remove(at);
    });
    assert_eq!(found, []);
}

#[test]
fn a_response_after_a_failed_sync_breaks_i9() {
    let found = violated_after(|events| {
        let at = position(events, |event| *event == Event::Stopped);
        events.insert(at, Event::ResponseAfterFailedSync);
    });
    assert_eq!(found, [Invariant::I9]);
}

#[test]
fn a_backlog_that_does_not_drain_breaks_i11() {
    let found = violated_after(|events| end(events).stuck.push("subscription 0".to_owned()));
    assert!(found.contains(&Invariant::I11), "{found:?}");
}
