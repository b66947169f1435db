//! Acknowledging and publishing in one step. The model has the properties; these are the cases that it does not reach.

use millpond_protocol::ack_and_publish::{AckAndPublishResult, OutputRun};
use millpond_protocol::control::MessageState;
use millpond_protocol::rules::SubscriptionRules;

use super::claims::keyed;
use super::*;
use crate::limits::ACK_RESULTS_KEPT_MAX;
use crate::{AckAndPublishRecord, AckOutput, KeyCheck, PublishingAck};

impl Rig {
    /// Runs a request of session 1 for the first delivery of `offset`, with two messages for each of `topics`.
    fn ack_and_publish(
        &mut self,
        subscription: SubscriptionId,
        offset: u64,
        topics: &[TopicId],
    ) -> Result<AckAndPublishResult, ErrorCode> {
        let ack = PublishingAck { subscription, holder: SessionId(1), lease: lease(offset, 1) };
        if let Some(result) = self.queue.known_ack_result(ack, 2 * topics.len() as u32, self.now) {
            return Ok(result);
        }
        let bytes = batch(&keyed(&"..".repeat(topics.len())), 1..);
        let topics = Vec::from_iter(topics.iter().map(|topic| (*topic, 2)));
        let record =
            self.queue.admit_ack_and_publish(ack, &topics, &bytes, &Default::default(), self.now);
        match self.apply(&record.map_err(|error| error.code)?) {
            Applied::AckAndPublish { result, .. } => Ok(result),
            other => panic!("{other:?}"),
        }
    }
}

/// Returns a subscription whose `count` messages are leased to session 1, and another topic.
fn leased(rig: &mut Rig, count: u32) -> (SubscriptionId, TopicId) {
    let topic = rig.topic("in");
    let output = rig.topic("out");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, count.into());
    rig.open(sub, 1);
    rig.lease(sub, 1, 0, count);
    (sub, output)
}

fn done(offset: u64, is_resent: bool) -> Result<AckAndPublishResult, ErrorCode> {
    let runs = vec![OutputRun { offset: Offset(offset), count: 2, is_repeat: false }];
    Ok(AckAndPublishResult::Done { runs, is_resent })
}

fn acked(may_be_forgotten: bool) -> Result<AckAndPublishResult, ErrorCode> {
    Ok(AckAndPublishResult::LeaseLost { state: MessageState::Acked, may_be_forgotten })
}

#[test]
fn one_full_topic_refuses_the_whole_request_and_reserves_nothing() {
    let mut rig = Rig::new();
    let (sub, _) = leased(&mut rig, 1);
    let limit = |max| TopicConfig { max_messages: Some(max), ..TopicConfig::default() };
    let roomy = rig.topic_with("roomy", limit(2));
    let full = rig.topic_with("full", limit(2));
    rig.publish(full, 1);
    let tiny = rig.topic_with("tiny", limit(1));
    assert_eq!(rig.ack_and_publish(sub, 0, &[roomy, tiny]), Err(ErrorCode::TooLarge));
    assert_eq!(rig.ack_and_publish(sub, 0, &[roomy, full]), Err(ErrorCode::BacklogLimit));
    assert_eq!(rig.ack_and_publish(sub, 0, &[roomy, TopicId(99)]), Err(ErrorCode::UnknownTopic));
    assert_eq!(rig.view(sub).in_flight, 1);
    assert_eq!(rig.ack_and_publish(sub, 0, &[roomy]), done(0, false));
    assert_eq!((rig.view(sub).in_flight, rig.view(sub).backlog), (0, 0));
}

#[test]
fn a_resend_gets_its_first_result_until_that_is_forgotten() {
    let mut rig = Rig::new();
    let (sub, output) = leased(&mut rig, 20);
    rig.ack(sub, 1, 19, 1);
    assert_eq!(rig.ack_and_publish(sub, 19, &[output]), acked(false));
    // The oldest result is forgotten, not that of the lowest offset.
    for offset in (0..=ACK_RESULTS_KEPT_MAX).rev() {
        rig.ack_and_publish(sub, offset, &[output]).unwrap();
    }
    rig.end(1);
    assert_eq!(rig.ack_and_publish(sub, 0, &[output]), done(2 * ACK_RESULTS_KEPT_MAX, true));
    assert_eq!(rig.ack_and_publish(sub, 0, &[]), acked(false));
    assert_eq!(rig.ack_and_publish(sub, ACK_RESULTS_KEPT_MAX, &[output]), acked(true));
    assert_eq!(rig.queue.topic_view(output).unwrap().next.0, 2 * ACK_RESULTS_KEPT_MAX + 2);
}

#[test]
fn a_request_counts_although_its_lease_was_lost_in_a_crash() {
    let mut rig = Rig::new();
    let topic = rig.topic("in");
    let output = rig.topic("out");
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 2);
    rig.open(sub, 1);
    rig.apply(&Record::Start { recovery_epoch: 1 });
    assert_eq!(rig.ack_and_publish(sub, 0, &[output]), done(0, false));
    rig.consumer(sub, 1 << 32, 10);
    assert_eq!(rig.offsets(), [1]);
}

#[test]
fn a_request_frees_an_ordered_key_and_its_outputs_follow() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let create = Record::SubscriptionCreate {
        topic,
        name: "s",
        config: plain(),
        start: StartPosition::Earliest,
    };
    let rules = crate::Rules::Subscription(SubscriptionRules::new().order_by_key(true));
    let Applied::SubscriptionCreated(sub) = rig.apply(&create.with_rules(rules).unwrap()) else {
        panic!("the subscription is created");
    };
    rig.publish_messages(topic, &[Message::new("1").key("k"), Message::new("2").key("k")]);
    rig.consumer(sub, 1, 10);
    assert_eq!(rig.offsets(), [0]);
    assert_eq!(rig.ack_and_publish(sub, 0, &[topic]), done(2, false));
    let mut offsets = rig.offsets();
    offsets.sort_unstable();
    assert_eq!(offsets, [1, 2, 3]);
}

#[test]
fn a_replay_after_the_loss_of_the_lease_still_applies_the_request() {
    let mut rig = Rig::new();
    let (sub, output) = leased(&mut rig, 1);
    let result = rig.ack_and_publish(sub, 0, &[output]).unwrap();
    let (queue, outcome) = rig.replay_without(rig.log.len() - 2);
    assert!(
        matches!(outcome, Applied::AckAndPublish { result: replayed, .. } if replayed == result)
    );
    assert_eq!(queue.subscription_view(sub, rig.now).unwrap().backlog, 0);
}

#[test]
fn the_bytes_of_a_request_are_fixed_for_ever() {
    let ack =
        PublishingAck { subscription: SubscriptionId(3), holder: SessionId(4), lease: lease(5, 6) };
    let check = KeyCheck { next: Offset(8), repeats: Vec::new() };
    let outputs = vec![AckOutput { topic: TopicId(7), count: 1, bytes: 2, check }];
    let record =
        Record::AckAndPublish(Box::new(AckAndPublishRecord { ack, outputs, messages: b"xy" }));
    let mut golden =
        [&[0; 24][..], &[1, 0, 0, 0, 10, 0, 0, 0], b"xy", &[3, 4, 5, 6, 1, 7, 1, 2, 8, 0]].concat();
    let mut bytes = Vec::new();
    record.encode(&mut bytes);
    assert_eq!((record.kind(), &bytes), (87, &golden));
    assert_eq!(Record::decode(87, &golden), Ok(record));
    golden.remove(32);
    assert!(Record::decode(87, &golden).is_err());
}

#[test]
fn the_second_of_two_requests_in_one_group_stores_the_successor_of_a_unique_job() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let subs = [rig.sub(topic, "a"), rig.sub(topic, "b")];
    let job = batch(&[Message::new("x").with_unique_key("k")], 1..);
    let mut requests = Vec::new();
    let mut finishing = std::collections::BTreeSet::new();
    rig.append_keyed(topic, &[Message::new("x").with_unique_key("k")]);
    for (session, subscription) in (1..).zip(subs) {
        rig.open(subscription, session);
        rig.lease(subscription, session, 0, 1);
        let holder = SessionId(session);
        let lease = lease(0, 1);
        let ack = PublishingAck { subscription, holder, lease };
        requests.push(
            rig.queue.admit_ack_and_publish(ack, &[(topic, 1)], &job, &finishing, rig.now).unwrap(),
        );
        finishing.insert((subscription, Offset(0)));
    }
    for request in &requests {
        rig.apply(request);
    }
    assert_eq!(rig.queue.topics[&topic].next, 2);
}

/// A subscription and the number of its consumer's session.
#[derive(Copy, Clone)]
struct Worker {
    subscription: SubscriptionId,
    session: u64,
}

impl Rig {
    /// Delivers the next message to `worker`, which acknowledges it and publishes `successor` to `topic`. Returns whether
    /// that was stored.
    fn run_job(
        &mut self,
        worker: Worker,
        topic: TopicId,
        successor: &Message,
    ) -> Result<bool, ErrorCode> {
        let Worker { subscription, session } = worker;
        self.grant(session, 1);
        self.run();
        let run = self.queue.subscriptions[&subscription].leases.of(SessionId(session))[0];
        let ack = PublishingAck {
            subscription,
            holder: SessionId(session),
            lease: lease(run.first, run.delivery),
        };
        let bytes = batch(std::slice::from_ref(successor), 1..);
        let next = self.queue.topics[&topic].next;
        let record = self.queue.admit_ack_and_publish(
            ack,
            &[(topic, 1)],
            &bytes,
            &Default::default(),
            self.now,
        );
        self.apply(&record.map_err(|error| error.code)?);
        Ok(self.queue.topics[&topic].next > next)
    }
}

#[test]
fn a_unique_job_hands_its_key_to_one_successor_although_another_subscription_lags() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let worker = Worker { subscription: rig.sub(topic, "a"), session: 1 };
    let lagging = Worker { subscription: rig.sub(topic, "b"), session: 2 };
    let job = Message::new("x").with_unique_key("k");
    rig.append_keyed(topic, std::slice::from_ref(&job));
    rig.consumer(worker.subscription, 1, 0);
    rig.consumer(lagging.subscription, 2, 0);
    for _ in 0..3 {
        assert_eq!(rig.run_job(worker, topic, &job), Ok(true));
    }
    assert_eq!(rig.run_job(lagging, topic, &job), Ok(false));
    rig.append_keyed(topic, std::slice::from_ref(&job));
    assert_eq!(rig.queue.topics[&topic].next, 4);
}

#[test]
fn a_chain_of_unique_jobs_may_alternate_its_keys_although_another_subscription_lags() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let worker = Worker { subscription: rig.sub(topic, "a"), session: 1 };
    let lagging = Worker { subscription: rig.sub(topic, "b"), session: 2 };
    let job = |key| Message::new("x").with_unique_key(key);
    rig.append_keyed(topic, &[job("a")]);
    rig.consumer(worker.subscription, 1, 0);
    rig.consumer(lagging.subscription, 2, 0);
    let chain = ["b", "c", "a", "b", "a"];
    for key in chain {
        assert_eq!(rig.run_job(worker, topic, &job(key)), Ok(true), "{key}");
    }
    // Neither a plain publish nor the same chain in the other subscription starts a second one.
    rig.append_keyed(topic, &[job("c")]);
    for key in chain {
        assert_eq!(rig.run_job(lagging, topic, &job(key)), Ok(false), "{key}");
    }
    assert_eq!(rig.queue.topics[&topic].next, 6);
}

#[test]
fn a_chain_of_unique_jobs_may_pass_through_another_topic() {
    let mut rig = Rig::new();
    let here = rig.topic("here");
    let there = rig.topic("there");
    let first = Worker { subscription: rig.sub(here, "s"), session: 1 };
    let second = Worker { subscription: rig.sub(there, "s"), session: 2 };
    rig.sub(here, "lagging");
    let job = Message::new("x").with_unique_key("k");
    rig.append_keyed(here, std::slice::from_ref(&job));
    rig.publish(there, 1);
    rig.consumer(first.subscription, 1, 0);
    rig.consumer(second.subscription, 2, 0);
    assert_eq!(rig.run_job(second, here, &job), Ok(false), "it has not run");
    for _ in 0..2 {
        assert_eq!(rig.run_job(first, there, &job), Ok(true));
        assert_eq!(rig.run_job(second, here, &job), Ok(true));
    }
}

/// Creates a unique job that one subscription has rejected, and that another has not begun.
fn with_a_dead_unique_job() -> (Rig, TopicId, SubscriptionId, Message) {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "s");
    rig.sub(topic, "lagging");
    let job = Message::new("x").with_unique_key("k");
    rig.append_keyed(topic, std::slice::from_ref(&job));
    rig.consumer(sub, 1, 1);
    rig.run();
    rig.settle(sub, 1, 0, 1, reject());
    (rig, topic, sub, job)
}

#[test]
fn the_resent_copy_of_a_unique_job_hands_its_key_on_too() {
    let (mut rig, topic, sub, job) = with_a_dead_unique_job();
    rig.publish(topic, 1);
    let resent = crate::EditRecord::Resent {
        topic,
        letter: (rig.queue.dead_topic("t", "s").unwrap(), Offset(0)),
        target: millpond_protocol::control::RedriveTarget::Subscription,
    };
    assert_eq!(rig.apply(&resent.into()), Applied::Resent(Offset(1)));
    assert_eq!(rig.run_job(Worker { subscription: sub, session: 1 }, topic, &job), Ok(true));
}

#[test]
fn a_chain_through_two_topics_goes_on_from_a_resent_copy_or_a_dead_letter() {
    for is_resent in [true, false] {
        let (mut rig, topic, sub, job) = with_a_dead_unique_job();
        let dead = rig.queue.dead_topic("t", "s").unwrap();
        let other = rig.topic("u");
        let second = rig.sub(other, "s");
        rig.consumer(second, 2, 0);
        let first = if is_resent {
            rig.publish(topic, 1);
            let letter = (dead, Offset(0));
            let target = Default::default();
            rig.apply(&crate::EditRecord::Resent { topic, letter, target }.into());
            Worker { subscription: sub, session: 1 }
        } else {
            let handler = rig.sub(dead, "handler");
            rig.consumer(handler, 3, 0);
            Worker { subscription: handler, session: 3 }
        };
        assert_eq!(rig.run_job(first, other, &job), Ok(true));
        assert_eq!(rig.run_job(Worker { subscription: second, session: 2 }, topic, &job), Ok(true));
    }
}

#[test]
fn a_unique_job_that_was_redriven_to_its_topic_hands_its_key_on_too() {
    let (mut rig, topic, sub, job) = with_a_dead_unique_job();
    rig.apply(&Record::Redrive {
        topic: rig.queue.dead_topic("t", "s").unwrap(),
        source_topic: "t",
        subscription: "s",
        filter: Default::default(),
        rate_per_s: None,
        target: millpond_protocol::control::RedriveTarget::Topic,
    });
    rig.run();
    assert_eq!(rig.run_job(Worker { subscription: sub, session: 1 }, topic, &job), Ok(true));
}

#[test]
fn a_chain_waits_at_the_bound_for_a_subscription_that_lags() {
    let mut rig = Rig::new();
    let config = TopicConfig { max_messages: Some(1), ..TopicConfig::default() };
    let topic = rig.topic_with("t", config);
    let sub = rig.sub(topic, "a");
    let other = rig.sub(topic, "b");
    rig.publish(topic, 1);
    rig.consumer(sub, 1, 0);
    rig.consumer(other, 2, 2);
    let job = Message::new("x");
    assert_eq!(rig.run_job(Worker { subscription: sub, session: 1 }, topic, &job), Ok(true));
    assert_eq!(
        rig.run_job(Worker { subscription: sub, session: 1 }, topic, &job),
        Err(ErrorCode::BacklogLimit)
    );
    rig.acks(other, 2, &[(0, 1, 2)]);
    assert_eq!(rig.run_job(Worker { subscription: sub, session: 1 }, topic, &job), Ok(true));
    assert_eq!(rig.queue.topic_usage(topic).messages, 1);
}

#[test]
fn only_acks_take_their_topic_to_twice_its_limit() {
    let mut rig = Rig::new();
    let config = TopicConfig { max_messages: Some(4), ..TopicConfig::default() };
    let topic = rig.topic_with("t", config);
    let sub = rig.sub(topic, "s");
    rig.publish(topic, 4);
    rig.consumer(sub, 1, 100);
    for offset in 0..4 {
        rig.run();
        let result = rig.ack_and_publish(sub, offset, &[topic]);
        assert_eq!(result, done(4 + 2 * offset, false));
    }
    rig.run();
    let refused = rig.ack_and_publish(sub, 4, &[topic]);
    assert_eq!(refused, Err(ErrorCode::LimitReached));
    rig.ack(sub, 1, 5, 1);
    let plain = rig.try_publish(topic, &[Message::new("x")]);
    assert_eq!(code(&plain), Some(ErrorCode::BacklogLimit));
    assert_eq!(rig.ack_and_publish(sub, 4, &[topic]), done(12, false));
}
