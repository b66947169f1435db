//! Checks what producers and consumers observed against the final contents of the topic.
//!
//! The rules apply to the history as a whole, so the order in which different tasks recorded events does not matter:
//! - I1, I3, I4: an acknowledged message is stored once, at the acknowledged offset, in its producer's order. A refused
//!   message is not stored.
//! - A message is never delivered again after a confirmed ack. An ack that the network has delayed beyond its lease may
//!   follow a later delivery: it still succeeds once the message is finished.
//! - I5: a nacked message is not redelivered before its backoff has passed.
//! - I7: a stream never skips an offset.
//! - I11: at the end, every message has been delivered and finished.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Identifies a message by its producer and sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Id {
    pub producer: u32,
    pub sequence: u64,
}

#[derive(Clone, Debug)]
pub enum Event {
    /// A publish completed. `offset` is `None` if it is unknown whether the message was appended.
    Published {
        id: Id,
        offset: Option<u64>,
    },
    /// The client reported that the message was not appended.
    Refused {
        id: Id,
    },
    Delivered {
        id: Id,
        offset: u64,
        delivery: u32,
        at: Instant,
    },
    /// The broker confirmed an ack. `at` is the time of the confirmation.
    Acked {
        offset: u64,
        delivery: u32,
        at: Instant,
    },
    /// The broker confirmed a nack. `at` is the time of the call.
    Nacked {
        offset: u64,
        delivery: u32,
        at: Instant,
    },
    /// The stream reader received a message.
    Read {
        id: Id,
        offset: u64,
    },
}

/// The broker's state at the end of a run.
#[derive(Clone, Debug, Default)]
pub struct FinalState {
    /// The messages in the topic, by offset from 0.
    pub topic: Vec<Id>,
    pub backlog: u64,
    pub dead: u64,
}

/// Returns a description of each violation.
pub fn check_history(events: &[Event], final_state: &FinalState, backoff: Duration) -> Vec<String> {
    let mut violations = Vec::new();
    check_publishes(events, final_state, &mut violations);
    check_deliveries(events, final_state, &mut violations);
    check_backoff(events, backoff, &mut violations);
    check_stream(events, final_state, &mut violations);
    if final_state.backlog > 0 || final_state.dead > 0 {
        let backlog = final_state.backlog;
        let dead = final_state.dead;
        violations.push(format!("{backlog} are not finished, {dead} are dead"));
    }
    violations
}

fn check_publishes(events: &[Event], final_state: &FinalState, violations: &mut Vec<String>) {
    let mut stored = BTreeMap::new();
    let mut last: BTreeMap<u32, u64> = BTreeMap::new();
    for (offset, &id) in (0u64..).zip(&final_state.topic) {
        if let Some(first) = stored.insert(id, offset) {
            violations.push(format!("{id:?} is stored twice, at {first} and {offset}"));
        }
        let before = last.insert(id.producer, id.sequence).unwrap_or(0);
        if before >= id.sequence {
            violations.push(format!("{id:?} is stored after sequence {before}"));
        }
    }
    for event in events {
        match *event {
            Event::Published { id, offset } => match (stored.get(&id), offset) {
                (None, Some(acked_at)) => {
                    violations.push(format!("{id:?} was acknowledged at {acked_at} and is lost"))
                }
                (Some(&at), Some(acked_at)) if at != acked_at => {
                    violations.push(format!(
                        "{id:?} was acknowledged at {acked_at} but is stored at {at}"
                    ));
                }
                _ => {}
            },
            Event::Refused { id } if stored.contains_key(&id) => {
                violations.push(format!("{id:?} was refused but is stored"));
            }
            _ => {}
        }
    }
}

fn check_deliveries(events: &[Event], final_state: &FinalState, violations: &mut Vec<String>) {
    let mut highest: BTreeMap<u64, (u32, Instant)> = BTreeMap::new();
    for event in events {
        if let Event::Delivered { id, offset, delivery, at } = *event {
            let top = highest.entry(offset).or_insert((delivery, at));
            *top = (delivery, at).max(*top);
            if final_state.topic.get(offset as usize) != Some(&id) {
                violations.push(format!(
                    "{id:?} was delivered as offset {offset}, which holds another message"
                ));
            }
        }
    }
    for offset in 0..final_state.topic.len() as u64 {
        if !highest.contains_key(&offset) {
            violations.push(format!("offset {offset} was never delivered"));
        }
    }
    for event in events {
        if let Event::Acked { offset, delivery, at } = *event
            && let Some(&(top, delivered_at)) = highest.get(&offset)
            && top > delivery
            && delivered_at >= at
        {
            violations.push(format!(
                "offset {offset} was acked in delivery {delivery} but redelivered up to {top}"
            ));
        }
    }
}

fn check_backoff(events: &[Event], backoff: Duration, violations: &mut Vec<String>) {
    let mut nacked = BTreeMap::new();
    for event in events {
        if let Event::Nacked { offset, delivery, at } = *event {
            nacked.insert((offset, delivery), at);
        }
    }
    for event in events {
        let Event::Delivered { offset, delivery, at, .. } = *event else {
            continue;
        };
        let Some(&before) = nacked.get(&(offset, delivery.wrapping_sub(1))) else {
            continue;
        };
        // Allow 2 ms, because the broker's clock is rounded and slightly slewed.
        if at + Duration::from_millis(2) < before + backoff {
            let early = before + backoff - at;
            violations.push(format!("offset {offset} came {early:?} before it was due"));
        }
    }
}

fn check_stream(events: &[Event], final_state: &FinalState, violations: &mut Vec<String>) {
    let mut next = 0;
    let mut observed = BTreeSet::new();
    for event in events {
        let Event::Read { id, offset } = *event else {
            continue;
        };
        if offset > next {
            violations.push(format!("the stream continued at {offset} instead of {next}"));
        }
        next = next.max(offset + 1);
        observed.insert(offset);
        if final_state.topic.get(offset as usize) != Some(&id) {
            violations
                .push(format!("{id:?} was read as offset {offset}, which holds another message"));
        }
    }
    if observed.len() != final_state.topic.len() {
        let observed = observed.len();
        let all = final_state.topic.len();
        violations.push(format!("the stream read {observed} of {all}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Duration = Duration::from_millis(100);

    fn id(sequence: u64) -> Id {
        Id { producer: 1, sequence }
    }

    fn delivered(sequence: u64, offset: u64, delivery: u32, at: Instant) -> Event {
        Event::Delivered { id: id(sequence), offset, delivery, at }
    }

    /// Returns a valid history: two messages, the first of which is nacked once, and a third that is refused.
    fn valid_history() -> (Vec<Event>, FinalState) {
        let start = Instant::now();
        let published =
            |sequence, offset| Event::Published { id: id(sequence), offset: Some(offset) };
        let events = vec![
            published(1, 0),
            published(2, 1),
            Event::Refused { id: id(3) },
            delivered(1, 0, 1, start),
            Event::Nacked { offset: 0, delivery: 1, at: start },
            delivered(1, 0, 2, start + BACKOFF),
            Event::Acked { offset: 0, delivery: 2, at: start + 2 * BACKOFF },
            delivered(2, 1, 1, start),
            Event::Acked { offset: 1, delivery: 1, at: start + BACKOFF },
            Event::Read { id: id(1), offset: 0 },
            Event::Read { id: id(2), offset: 1 },
        ];
        let topic = vec![id(1), id(2)];
        (events, FinalState { topic, ..FinalState::default() })
    }

    /// Asserts that applying `change` to the valid history produces a violation containing `words`.
    fn assert_detected(words: &str, change: impl FnOnce(&mut Vec<Event>, &mut FinalState)) {
        let (mut events, mut final_state) = valid_history();
        change(&mut events, &mut final_state);
        let violations = check_history(&events, &final_state, BACKOFF);
        assert!(violations.iter().any(|text| text.contains(words)), "{words}: {violations:?}");
    }

    #[test]
    fn a_valid_history_has_no_violations() {
        let (events, final_state) = valid_history();
        assert_eq!(check_history(&events, &final_state, BACKOFF), Vec::<String>::new());
    }

    #[test]
    fn an_ack_may_be_confirmed_after_a_later_delivery() {
        let (mut events, final_state) = valid_history();
        let Event::Delivered { at, .. } = events[7] else {
            panic!("{:?}", events[7]);
        };
        events.push(delivered(2, 1, 2, at + BACKOFF / 2));
        assert_eq!(check_history(&events, &final_state, BACKOFF), Vec::<String>::new());
    }

    #[test]
    fn every_kind_of_violation_is_detected() {
        assert_detected("is lost", |_, final_state| {
            final_state.topic.pop();
        });
        assert_detected("is stored twice", |_, final_state| final_state.topic.push(id(2)));
        assert_detected("is stored after", |_, final_state| final_state.topic.reverse());
        assert_detected("but is stored at", |events, _| {
            events[0] = Event::Published { id: id(1), offset: Some(1) };
        });
        assert_detected("was refused but is stored", |_, final_state| {
            final_state.topic.push(id(3))
        });
        assert_detected("was never delivered", |events, _| {
            events.remove(7);
        });
        assert_detected("holds another message", |events, _| {
            events[7] = delivered(1, 1, 1, Instant::now());
        });
        assert_detected("redelivered up to 3", |events, _| {
            let late = Instant::now() + 9 * BACKOFF;
            events.push(delivered(1, 0, 3, late));
        });
        assert_detected("before it was due", |events, _| {
            events[5] = delivered(1, 0, 2, Instant::now());
        });
        assert_detected("continued at 1", |events, _| events.swap(9, 10));
        assert_detected("the stream read 1 of 2", |events, _| {
            events.pop();
        });
        assert_detected("4 are not finished", |_, final_state| final_state.backlog = 4);
    }
}
