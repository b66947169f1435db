//! SQS queues: labels, links to dead-letter queues, dropping expiry and move tasks.

use millpond_protocol::policy::Backoff;

use super::*;
use crate::LeaseKind::Visibility;
use crate::{
    DeadLetterLink, LABEL_BYTES_MAX, MoveState, QueueChange, Settlement as Action, SqsQueueRecord,
};

impl Rig {
    fn sqs_queue(&mut self, record: SqsQueueRecord) -> Result<Applied, ErrorCode> {
        match self.apply(&Record::SqsQueue(Box::new(record))) {
            Applied::Error(error) => Err(error.code),
            outcome => Ok(outcome),
        }
    }

    fn try_create(&mut self, name: &str, change: QueueChange) -> Result<Applied, ErrorCode> {
        self.sqs_queue(SqsQueueRecord::Create {
            topic: name.into(),
            subscription: "q".into(),
            change,
        })
    }

    fn create(&mut self, name: &str, change: QueueChange) -> (TopicId, SubscriptionId) {
        let Ok(Applied::SubscriptionCreated(sub)) = self.try_create(name, change) else {
            panic!("queue {name} was refused");
        };
        (self.queue.topic_id(name).unwrap(), sub)
    }

    fn create_ordered(&mut self, name: &str, change: QueueChange) -> (TopicId, SubscriptionId) {
        let mut rules = Box::<crate::QueueRules>::default();
        rules.subscription.order_by_key = Some(true);
        let created = self.sqs_queue(SqsQueueRecord::CreateWithRules {
            topic: name.into(),
            subscription: "q".into(),
            change,
            rules,
        });
        let Ok(Applied::SubscriptionCreated(sub)) = created else {
            panic!("{created:?}");
        };
        (self.queue.topic_id(name).unwrap(), sub)
    }

    fn update(
        &mut self,
        subscription: SubscriptionId,
        change: QueueChange,
    ) -> Result<Applied, ErrorCode> {
        self.sqs_queue(SqsQueueRecord::Update { subscription, change })
    }

    /// Receives every ready message once and lets its timeout end.
    fn fail_all(&mut self, sub: SubscriptionId) -> usize {
        let count = self.take(sub, Visibility, 10).len();
        self.run_for(20);
        count
    }

    fn start_move(
        &mut self,
        subscription: SubscriptionId,
        destination: Option<TopicId>,
        rate_per_s: Option<u32>,
    ) {
        let start = SqsQueueRecord::StartMove { subscription, destination, rate_per_s };
        self.sqs_queue(start).unwrap();
    }

    fn backlogs<const N: usize>(&self, subs: [SubscriptionId; N]) -> [u64; N] {
        subs.map(|sub| self.view(sub).backlog)
    }
}

fn link(topic: &str) -> QueueChange {
    let link = DeadLetterLink { topic: topic.into(), max_deliveries: 1 };
    QueueChange { dead_letter: Some(Some(link)), ..QueueChange::default() }
}

fn label(key: &str, value: Option<String>) -> QueueChange {
    QueueChange { labels: vec![(key.into(), value)], ..QueueChange::default() }
}

fn keyed(key: &'static str) -> Message {
    Message { key: key.into(), ..Message::new("x") }
}

fn messages(count: usize) -> Vec<Message> {
    vec![Message::new("x"); count]
}

#[test]
fn a_refused_creation_leaves_nothing_behind() {
    let mut rig = Rig::new();
    assert_eq!(rig.try_create("a", link("missing")), Err(ErrorCode::InvalidPolicy));
    let large = label("k", Some("v".repeat(LABEL_BYTES_MAX)));
    assert_eq!(rig.try_create("a", large), Err(ErrorCode::LimitReached));
    // The name of its default dead-letter topic is too long.
    assert_eq!(
        rig.try_create(&"a".repeat(200), QueueChange::default()),
        Err(ErrorCode::InvalidName)
    );
    assert_eq!(rig.queue.topic_count(), 0);
}

#[test]
fn a_queue_starts_after_the_messages_that_were_deleted_with_its_predecessor() {
    let mut rig = Rig::new();
    let topic = rig.topic_with("a", TopicConfig::default());
    rig.publish_messages(topic, &messages(2));
    let (_, subscription) = rig.create("a", QueueChange::default());
    assert_eq!(rig.backlogs([subscription]), [2]);
    let other = rig.sqs_queue(SqsQueueRecord::Create {
        topic: "a".into(),
        subscription: "lagging".into(),
        change: QueueChange::default(),
    });
    other.unwrap();
    rig.sqs_queue(SqsQueueRecord::Delete { subscription }).unwrap();
    rig.publish_messages(topic, &messages(1));
    rig.restart_from_snapshot();
    let (_, subscription) = rig.create("a", QueueChange::default());
    assert_eq!(rig.backlogs([subscription]), [1]);
}

#[test]
fn a_queue_has_the_default_backoff() {
    let mut rig = Rig::new();
    let (_, sub) = rig.create("a", QueueChange::default());
    assert_eq!(rig.queue.subscription_config(sub).unwrap().backoff, Backoff::default());
}

#[test]
fn labels_change_by_key_survive_a_restart_and_are_limited_in_total() {
    let mut rig = Rig::new();
    let large = || label("large", Some("v".repeat(60_000)));
    let (_, sub) = rig.create("a", large());
    rig.update(sub, label("small", Some("1".into()))).unwrap();
    assert_eq!(rig.try_create("a", QueueChange::default()), Err(ErrorCode::AlreadyExists));
    assert_eq!(rig.try_create("b", large()), Err(ErrorCode::LimitReached));
    rig.update(sub, label("large", None)).unwrap();
    rig.create("b", large());
    rig.restart_from_snapshot();
    assert_eq!(*rig.queue.labels(sub).unwrap(), [("small".into(), "1".into())].into());
}

#[test]
fn an_expired_message_is_dropped_whether_it_waits_or_is_leased() {
    let mut rig = Rig::new();
    let change = QueueChange { max_age_ms: Some(60_000), ..QueueChange::default() };
    let (topic, sub) = rig.create("a", change);
    rig.append(topic, &messages(11)).unwrap();
    rig.take(sub, Visibility, 100_000);
    rig.run_for(62_000);
    assert_eq!(rig.backlogs([sub]), [10]);
    rig.run_for(40_000);
    assert_eq!((rig.view(sub).backlog, rig.view(sub).dead), (0, 0));
}

#[test]
fn dead_letters_pass_down_a_chain_and_keep_their_body() {
    let mut rig = Rig::new();
    let (last_topic, last) = rig.create("last", QueueChange::default());
    let (_, middle) = rig.create("middle", link("last"));
    let (topic, first) = rig.create("first", link("middle"));
    assert_eq!(rig.update(last, link("first")), Err(ErrorCode::DeadLetterCycle));
    assert_eq!(rig.update(last, link("last")), Err(ErrorCode::DeadLetterCycle));
    rig.append(topic, &messages(1)).unwrap();
    rig.fail_all(first);
    assert_eq!(rig.take(middle, Visibility, 10)[0].receives, 2);
    rig.run_for(20);
    assert_eq!(rig.backlogs([first, middle, last]), [0, 0, 1]);
    assert_eq!(rig.queue.body_of(last_topic, Offset(0)), (topic, Offset(0)));

    rig.start_move(last, None, None);
    rig.run();
    assert_eq!(rig.backlogs([first, middle, last]), [0, 1, 0]);
    assert!(rig.queue.is_live(topic, Offset(0)));
    let lease = rig.take_leases(middle, Visibility, 10)[0];
    rig.act(middle, lease, Action::Delete).unwrap();
    assert!(!rig.queue.is_live(topic, Offset(0)), "no pin is left");
}

#[test]
fn a_deleted_target_is_replaced_by_the_default_until_it_is_created_again() {
    let mut rig = Rig::new();
    let (_, subscription) = rig.create("dlq", QueueChange::default());
    let (topic, source) = rig.create("a", link("dlq"));
    rig.sqs_queue(SqsQueueRecord::Delete { subscription }).unwrap();
    assert_eq!(rig.queue.topic_id("dlq"), None);
    rig.append(topic, &messages(1)).unwrap();
    rig.fail_all(source);
    assert_eq!((rig.view(source).dead_letter.as_str(), rig.view(source).dead), ("a.q.dead", 1));
    let (_, dlq) = rig.create("dlq", QueueChange::default());
    rig.append(topic, &messages(1)).unwrap();
    rig.fail_all(source);
    assert_eq!(rig.backlogs([source, dlq]), [0, 1]);
    assert_eq!(rig.queue.queue_info(dlq, rig.now).unwrap().sources, ["a"]);
}

#[test]
fn deleting_a_queue_keeps_a_topic_that_another_subscription_uses() {
    let mut rig = Rig::new();
    let (topic, subscription) = rig.create("a", QueueChange::default());
    let native = rig.sub(topic, "native");
    rig.append(topic, &messages(1)).unwrap();
    rig.sqs_queue(SqsQueueRecord::Delete { subscription }).unwrap();
    assert_eq!(rig.backlogs([native]), [1]);
    assert_eq!(rig.queue.topics_with("q", "", None).count(), 0);
}

#[test]
fn a_move_returns_each_dead_letter_only_to_the_subscription_in_which_it_failed() {
    let mut rig = Rig::new();
    let (_, dlq) = rig.create("dlq", QueueChange::default());
    let [(topic_a, a), (topic_b, b)] = ["a", "b"].map(|name| rig.create(name, link("dlq")));
    let native = rig.sub(topic_a, "native");
    rig.append(topic_a, &messages(2)).unwrap();
    rig.append(topic_b, &messages(3)).unwrap();
    assert_eq!((rig.fail_all(a), rig.fail_all(b)), (2, 3));
    rig.start_move(dlq, None, None);
    rig.run();
    assert_eq!(rig.backlogs([dlq, a, b, native]), [0, 2, 3, 2]);
    let task = &rig.queue.moves(dlq)[0];
    assert_eq!((task.total, task.moved, &task.state), (5, 5, &MoveState::Completed));
}

#[test]
fn a_move_keeps_its_rate_across_a_restart_and_stops_when_cancelled() {
    let mut rig = Rig::new();
    let (topic, subscription) = rig.create("a", QueueChange::default());
    let (other_topic, other) = rig.create("b", QueueChange::default());
    rig.append(topic, &messages(100)).unwrap();
    rig.start_move(subscription, Some(other_topic), Some(10));
    rig.run_for(950);
    assert_eq!(rig.backlogs([subscription, other]), [90, 10]);
    rig.restart_from_snapshot();
    rig.run_for(950);
    let task = rig.queue.moves(subscription)[0].id;
    rig.sqs_queue(SqsQueueRecord::CancelMove { subscription, task }).unwrap();
    rig.run_for(60_000);
    assert_eq!(rig.backlogs([subscription, other]), [80, 20]);
    assert_eq!(rig.queue.moves(subscription)[0].state, MoveState::Cancelled);
}

#[test]
fn a_move_leaves_an_ordered_key_whose_first_message_is_in_flight() {
    let mut rig = Rig::new();
    let (topic, from) = rig.create_ordered("from", QueueChange::default());
    let (destination, to) = rig.create_ordered("to", QueueChange::default());
    rig.publish_messages(topic, &[keyed("a")]);
    assert_eq!(rig.take(from, Visibility, 60_000).len(), 1);
    rig.publish_messages(topic, &[keyed("a"), keyed("b")]);
    rig.start_move(from, Some(destination), None);
    rig.run();
    assert_eq!(rig.backlogs([from, to]), [2, 1]);
}

#[test]
fn a_move_that_names_the_ordered_source_returns_a_dead_letter_to_its_place() {
    let mut rig = Rig::new();
    let (_, dlq) = rig.create("dlq", QueueChange::default());
    let (topic, sub) = rig.create_ordered("a", link("dlq"));
    rig.publish_messages(topic, &[keyed("a")]);
    assert_eq!(rig.fail_all(sub), 1);
    rig.publish_messages(topic, &[keyed("a")]);
    rig.start_move(dlq, Some(topic), None);
    rig.run();
    let unfinished = &rig.queue.subscriptions[&sub];
    let first = unfinished.next_unfinished(0);
    assert_eq!([first, unfinished.next_unfinished(first + 1)], [0, 1]);
    assert_eq!(rig.backlogs([dlq, sub]), [0, 2]);
}

#[test]
fn a_move_without_a_destination_fails_at_a_message_that_has_no_source() {
    let mut rig = Rig::new();
    let (topic, sub) = rig.create("a", QueueChange::default());
    rig.append(topic, &messages(1)).unwrap();
    rig.start_move(sub, None, None);
    rig.run();
    assert!(matches!(rig.queue.moves(sub)[0].state, MoveState::Failed(_)));
    assert_eq!(rig.backlogs([sub]), [1]);
}

#[test]
fn the_switch_to_fair_sharing_leaves_an_ordered_queue_as_it_is() {
    let mut rig = Rig::new();
    let (_, ordered) = rig.create_ordered("ordered", QueueChange::default());
    let (_, standard) = rig.create("standard", QueueChange::default());
    for (subscription, expected) in [(ordered, (true, false)), (standard, (false, true))] {
        let change = QueueChange::default();
        rig.sqs_queue(SqsQueueRecord::ShareFairly { subscription, change }).unwrap();
        let rules = rig.queue.subscription_rules(subscription).unwrap();
        assert_eq!((rules.is_ordered(), rules.is_fair()), expected);
    }
}
