//! Tests of the rules for filters, order by key, fair sharing and priorities.

use super::delivered;
use crate::history::{Admin, Event, LaneEvent, LaneLabel, LaneMessage, LaneRules, LaneState, Take};
use crate::oracle::Invariant::{self, I21, I22, I23, I24};
use crate::oracle::check_lanes;

fn ordered() -> LaneRules {
    LaneRules { is_ordered: true, blocks_on_dead: true, ..LaneRules::default() }
}

fn violated(rules: LaneRules, events: &[Event]) -> Vec<Invariant> {
    let found = check_lanes([&Event::Lanes(LaneEvent::Rules(rules))].into_iter().chain(events));
    let mut invariants: Vec<_> = found.iter().map(|violation| violation.invariant).collect();
    invariants.dedup();
    invariants
}

/// Parses one word per offset: the key, and then `*` for leased, `+` for dead, `r` for redriven, `t` for tried, `x` for
/// excluded, or a priority.
fn messages(text: &str) -> Vec<LaneMessage> {
    let message = |(offset, word): (u64, &str)| LaneMessage {
        offset,
        label: LaneLabel {
            key: word.bytes().next(),
            priority: word.bytes().find(u8::is_ascii_digit).unwrap_or(b'4') - b'0',
            is_excluded: word.contains('x'),
        },
        state: match (word.contains('*'), word.contains('+')) {
            (true, _) => LaneState::Leased,
            (_, true) => LaneState::Dead,
            _ => LaneState::Waiting,
        },
        has_due_time: word.contains(['r', 't']),
        redrives: word.contains('r').into(),
        ..LaneMessage::default()
    };
    (0..).zip(text.split(' ')).map(message).collect()
}

/// Returns the events of a commit that leases this offset and changes nothing else.
fn lease(before: &str, offset: u64) -> [Event; 3] {
    let mut after = messages(before);
    after[offset as usize].state = LaneState::Leased;
    let applied = |messages| Event::Lanes(LaneEvent::Applied(messages));
    [applied(messages(before)), applied(after), delivered(offset + 1, 1, 1, 0)]
}

#[test]
fn an_excluded_message_is_neither_delivered_nor_dead() {
    let rules = LaneRules::default();
    assert_eq!(violated(rules, &lease("ax a", 0)), [I21]);
    assert_eq!(violated(rules, &lease("ax+ a", 1)), [I21]);
}

#[test]
fn a_key_delivers_its_lowest_offset_unless_it_is_leased_or_blocked() {
    assert_eq!(violated(ordered(), &lease("a* b a b", 1)), []);
    for before in ["a a", "at a", "a* a", "a+ a"] {
        assert_eq!(violated(ordered(), &lease(before, 1)), [I22], "{before}");
    }
}

#[test]
fn only_the_first_message_of_a_visibility_take_may_return_while_its_key_has_a_lease() {
    let batches = LaneRules { has_batches: true, ..ordered() };
    assert_eq!(violated(batches, &lease("at a*", 0)), []);
    assert_eq!(violated(batches, &lease("a* at", 1)), [I22]);
    assert_eq!(violated(ordered(), &lease("at a*", 0)), [I22]);
}

#[test]
fn a_key_may_go_on_in_the_commit_that_finishes_its_holder() {
    for (offset, expected) in [(1, &[][..]), (2, &[I22])] {
        let mut events = lease("a* a a", offset);
        if let Event::Lanes(LaneEvent::Applied(after)) = &mut events[1] {
            after.remove(0);
        }
        assert_eq!(violated(ordered(), &events), expected);
    }
}

#[test]
fn a_key_may_go_on_in_the_commit_that_evicts_its_holder_unless_dead_letters_block_it() {
    let mut events = lease("a* a", 1);
    events[1] = Event::Lanes(LaneEvent::Applied(messages("a+ a*")));
    let unblocked = LaneRules { blocks_on_dead: false, ..ordered() };
    assert_eq!(violated(unblocked, &events), []);
    assert_eq!(violated(ordered(), &events), [I22]);
}

#[test]
fn a_take_of_a_message_that_its_commit_publishes_keeps_to_order_and_priority() {
    let take = |rules, published| {
        let [_, after, Event::Delivered(delivery)] = lease(published, 1) else {
            unreachable!("the last event is the delivery");
        };
        let take =
            Event::Taken(Take { is_visibility: false, deadline: 0, messages: vec![(delivery, 1)] });
        violated(rules, &[after, take])
    };
    assert_eq!(take(ordered(), "a b"), []);
    assert_eq!(take(ordered(), "a a"), [I22]);
    assert_eq!(take(LaneRules::default(), "a9 b"), [I24]);
    assert_eq!(take(LaneRules::default(), "a bx"), [I21]);
}

#[test]
fn a_redriven_message_waits_for_the_holder_unless_a_seek_frees_it() {
    let held = lease("ar at", 1);
    assert_eq!(violated(ordered(), &held), []);
    let next = lease("ar at", 0);
    assert_eq!(violated(ordered(), &[&held[..], &next].concat()), [I22]);
    let seek = [Event::Admin(Admin::Seek { sub: 0 })];
    assert_eq!(violated(ordered(), &[&held[..], &seek, &next].concat()), []);
}

#[test]
fn a_consumer_idles_only_if_no_key_is_free() {
    let idle = |text| violated(ordered(), &[Event::Lanes(LaneEvent::Idle(messages(text)))]);
    assert_eq!(idle("a* a b+ b"), []);
    assert_eq!(idle("a* a b"), [I23]);
}

#[test]
fn priority_comes_before_the_fewest_leases_and_after_the_limit() {
    let rules = LaneRules { key_leases_max: Some(2), ..LaneRules::default() };
    for (before, expected) in [
        ("a b9", &[I24][..]),
        ("a b9 b* b*", &[]),
        ("a a* b", &[I24]),
        ("a9 a* b", &[]),
        ("a a* a*", &[I24]),
    ] {
        assert_eq!(violated(rules, &lease(before, 0)), expected, "{before}");
    }
}
