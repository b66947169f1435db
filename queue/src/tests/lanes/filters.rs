//! Filters without lanes, and the sorting of many subscriptions at once.

use super::*;

const ROUTES: u64 = 100;

/// Returns messages whose header `r` names one route after another.
fn routed(count: u64) -> Vec<Message> {
    let message = |nth: u64| Message {
        headers: vec![("r".into(), (nth % ROUTES).to_string().into())],
        ..Message::new("x".repeat(100))
    };
    (0..count).map(message).collect()
}

/// Creates the subscription of a route, with `rules` besides its filter.
fn route(rig: &mut Rig, topic: TopicId, nth: u64, rules: SubscriptionRules) -> SubscriptionId {
    let record = Record::SubscriptionCreate {
        topic,
        name: &format!("s{nth}"),
        config: plain(),
        start: StartPosition::Earliest,
    };
    let rules = rules.filter(Filter::new([format!("r={nth}")]).unwrap());
    match rig.apply(&record.with_rules(Rules::Subscription(rules)).unwrap()) {
        Applied::SubscriptionCreated(id) => id,
        other => panic!("{other:?}"),
    }
}

/// Runs up to `steps` steps of the sorter, and returns the number of bodies that it has read.
fn sort_steps(rig: &mut Rig, messages: &[Message], steps: usize) -> usize {
    let encode = |message| batch(std::slice::from_ref(message), 1..);
    let bodies = Vec::from_iter(messages.iter().map(encode));
    let mut reads = 0;
    for _ in 0..steps {
        let Some(mut step) = rig.queue.sort_step() else {
            break;
        };
        while let Some((_, offset)) = step.next_body() {
            let (view, _) = MessageView::split(&bodies[offset.0 as usize]).unwrap();
            step.push(Some(&view));
            reads += 1;
        }
        for record in step.finish() {
            rig.apply(&record);
        }
    }
    reads
}

fn assert_routed(rig: &mut Rig, subs: &[SubscriptionId], count: u64) {
    assert!(!rig.queue.has_unsorted());
    for (nth, sub) in (0..).zip(subs) {
        rig.consumer(*sub, nth + 1, count);
        let expected = (nth..count).step_by(ROUTES as usize);
        assert_eq!(rig.offsets(), Vec::from_iter(expected));
    }
}

#[test]
fn a_publish_is_sorted_for_a_hundred_filters_at_once_and_makes_no_rows() {
    let mut rig = Rig::large();
    let topic = rig.topic("t");
    let create = |nth| route(&mut rig, topic, nth, SubscriptionRules::new());
    let subs = Vec::from_iter((0..ROUTES).map(create));
    rig.publish_messages(topic, &routed(4_096));
    assert_eq!(rig.queue.table_usage().memory_bytes, 0);
    assert!(!rig.queue.delivers_after_commit(subs[0]));
    assert_routed(&mut rig, &subs, 4_096);
}

#[test]
fn a_backlog_is_read_once_for_a_hundred_filters_and_logs_a_fraction_of_its_size() {
    for rules in [SubscriptionRules::new(), ordered()] {
        let mut rig = Rig::large();
        let messages = routed(3_000);
        let topic = rig.topic("t");
        rig.publish_messages(topic, &messages);
        let create = |nth| route(&mut rig, topic, nth, rules.clone());
        let subs = Vec::from_iter((0..ROUTES).map(create));
        assert_eq!(sort_steps(&mut rig, &messages, usize::MAX), messages.len());
        let sorts = rig.log.iter().filter(|it| it.kind == crate::kind::Lanes);
        let logged: usize = sorts.map(|logged| logged.bytes.len()).sum();
        assert!(logged < 30 * messages.len(), "{logged}");
        assert_routed(&mut rig, &subs, 3_000);
    }
}

#[test]
fn a_subscription_that_starts_sorting_later_catches_up_and_then_shares_the_reads() {
    let mut rig = Rig::large();
    let messages = routed(40_000);
    let topic = rig.topic("t");
    rig.publish_messages(topic, &messages);
    let first = route(&mut rig, topic, 0, SubscriptionRules::new());
    let head_start = sort_steps(&mut rig, &messages, 3);
    let second = route(&mut rig, topic, 1, SubscriptionRules::new());
    let reads = sort_steps(&mut rig, &messages, usize::MAX);
    assert!(reads <= messages.len() + head_start, "{reads}");
    assert_routed(&mut rig, &[first, second], 40_000);
}

#[test]
fn what_one_publish_cannot_afford_is_left_to_the_sorter() {
    // Every second message matches, so each subscription costs 2,048.
    let messages = Vec::from_iter((0..4_096).map(|nth| message(["a", "b"][nth % 2])));
    let mut rig = Rig::new();
    rig.is_large = true;
    let topic = rig.topic("t");
    let subs = Vec::from_iter((0..10).map(|nth| rig.sub(topic, &format!("s{nth}"))));
    for sub in &subs {
        rig.set_rules(*sub, only("@key=a"));
    }
    rig.publish_messages(topic, &messages);
    let is_sorted = |sub: &&_| rig.queue.lane_status(**sub).unwrap().unsorted == 0;
    assert_eq!(subs.iter().filter(is_sorted).count(), 8);
    sort_steps(&mut rig, &messages, usize::MAX);
    assert!(subs.iter().all(|sub| rig.view(*sub).backlog == 2_048));
}

#[test]
fn the_few_messages_that_match_are_divided_evenly_among_the_consumers() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = route(&mut rig, topic, 0, SubscriptionRules::new());
    rig.publish_messages(topic, &routed(2 * ROUTES));
    for session in [1, 2] {
        rig.consumer(sub, session, 100);
    }
    let sessions = rig.run().into_iter().map(|got| got.session);
    assert_eq!(Vec::from_iter(sessions), [1, 2]);
}

#[test]
fn a_first_filter_does_not_stop_the_delivery_of_the_backlog() {
    let mut lanes = Lanes::new(SubscriptionRules::new().description("plain"));
    lanes.publish(&["b", "b"]);
    lanes.rig.set_rules(lanes.sub, only("@key=a"));
    lanes.publish(&["b", "a"]);
    assert!(!lanes.rig.queue.has_unsorted());
    assert_eq!(lanes.get(100), [0, 1, 3]);
}

#[test]
fn no_unsorted_message_is_delivered_even_if_it_is_due_or_a_record_asks_for_it() {
    let mut lanes = Lanes::with(TopicConfig::default(), &["b", "a", "b"], only("@key=a"));
    for key in ["b", "a"] {
        lanes.send(message(key).delay(std::time::Duration::from_millis(5)));
    }
    let soon = Change::Reschedule(lanes.rig.now.plus_ms(5));
    let collection = Collection::Subscription(lanes.sub);
    assert_eq!(lanes.rig.edit(&collection, soon, &[0, 1]), [EditResult::Changed; 2]);
    lanes.rig.wait(10);
    assert_eq!(lanes.get(100), NONE);
    lanes.rig.lease(lanes.sub, 1, 2, 1);
    assert_eq!((lanes.rig.queue.leases_held(), lanes.get(0)), (0, vec![]));
    lanes.sort();
    assert_eq!(lanes.get(0), [1, 4]);
}

#[test]
fn retries_that_a_sweep_has_found_unsorted_are_delivered_once_they_are_sorted() {
    let mut lanes = Lanes::with(TopicConfig::default(), &["a"; 600], only("@key=a"));
    lanes.rig.is_large = true;
    let all = Vec::from_iter(0..600);
    let soon = lanes.rig.now.plus_ms(5);
    let collection = Collection::Subscription(lanes.sub);
    lanes.rig.edit(&collection, Change::Reschedule(soon), &all);
    lanes.rig.wait(10);
    assert_eq!(lanes.get(1_000), NONE);
    let retries = &lanes.rig.queue.subscriptions[&lanes.sub].retries;
    assert!(retries.sweep.until > soon, "a sweep has begun");
    lanes.sort();
    assert_eq!(lanes.get(0), all);
}

#[test]
fn a_filter_leaves_its_lane_when_the_level_is_raised() {
    let mut lanes = Lanes::at(Level::First, TopicConfig::default(), &[], only("@key=a"));
    lanes.publish(&["a", "a", "a", "b", "a", "a"]);
    assert_eq!(lanes.get(3), [0, 1, 2]);
    lanes.reject(0);
    lanes.nack(1);
    lanes.rig.grant(1, 1);
    let pending = lanes.rig.dispatch();
    assert!(lanes.rig.queue.delivers_after_commit(lanes.sub));

    lanes.rig.apply(&Record::Level(Level::NEWEST.number()));
    assert!(lanes.rig.queue.subscriptions[&lanes.sub].lanes.is_none());
    lanes.rig.grant(1, 100);
    assert!(lanes.rig.dispatch().is_empty(), "4 is not proposed twice");
    lanes.rig.enact(&pending[0], &mut Vec::new());
    lanes.publish(&["b", "a"]);
    assert_eq!(lanes.get(0), [5, 7]);
    lanes.redrive();
    assert_eq!(lanes.get(0), [0]);
    lanes.rig.wait(1_001);
    assert_eq!(lanes.get(0), [1]);
}
