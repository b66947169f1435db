//! The property that a full topic drains although its jobs publish with their acks (I27).
//!
//! The workers settle a refusal as those of every release do: they release the job if the error is temporary, and
//! otherwise fail the attempt. The topics form a ring, or a line whose last topic gets no outputs of its own.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};
use millpond_protocol::control::LeaseName;
use millpond_protocol::policy::{Backoff, Jitter};
use millpond_protocol::{
    ErrorClass, LogIndex, Message, Sequence, SubscriptionConfig, SubscriptionId, Timestamp,
    TopicConfig, TopicId,
};
use millpond_queue::{
    Applied, LeaseKind, Level, Proposal, PublishRecord, PublishingAck, Queue, Record, RecordId,
    Settlement, StartPosition, Taker,
};
use proptest::prelude::*;

/// A job of this generation publishes nothing.
const LAST_GENERATION: u32 = 2;
/// The workers of a ring need a round for each of its topics to learn that they wait for each other.
const IDLE_ROUNDS_MAX: u32 = 3;

#[derive(Copy, Clone, Debug)]
struct Shape {
    topics: usize,
    is_ring: bool,
    subscriptions: usize,
    limit: u32,
    is_limit_in_bytes: bool,
    outputs: u32,
    /// The number of jobs that a worker takes, and whose acks share a commit group.
    concurrency: u32,
}

fn shape() -> impl Strategy<Value = Shape> {
    let topics = (1..=3_usize, any::<bool>(), 1..=2_usize);
    let sizes = (3..=6_u32, any::<bool>(), 1..=3_u32, 1..=8_u32);
    (topics, sizes).prop_map(|((topics, is_ring, subscriptions), sizes)| Shape {
        topics,
        is_ring,
        subscriptions,
        limit: sizes.0,
        is_limit_in_bytes: sizes.1,
        outputs: sizes.2,
        concurrency: sizes.3,
    })
}

fn messages(count: u32) -> Bytes {
    let mut bytes = BytesMut::new();
    for sequence in 1..=count {
        Message::new("job").encode(Sequence(sequence.into()), &mut bytes);
    }
    bytes.freeze()
}

struct World {
    shape: Shape,
    queue: Queue,
    now: Timestamp,
    topics: Vec<TopicId>,
    /// Each subscription with the index of its topic.
    subs: Vec<(SubscriptionId, usize)>,
    /// The generation of each job that an ack has published.
    generations: BTreeMap<(TopicId, u64), u32>,
    failed_attempts: u32,
}

impl World {
    /// Creates the topics and fills each to its limit.
    fn new(shape: Shape) -> Self {
        let mut world = Self {
            shape,
            queue: Queue::default(),
            now: Timestamp(0),
            topics: Vec::new(),
            subs: Vec::new(),
            generations: BTreeMap::new(),
            failed_attempts: 0,
        };
        world.apply(&Record::Level(Level::NEWEST.number()));
        let backlog = messages(shape.limit);
        for (index, name) in ["a", "b", "c"].into_iter().enumerate().take(shape.topics) {
            let config = TopicConfig {
                max_messages: (!shape.is_limit_in_bytes).then_some(shape.limit.into()),
                max_bytes: shape.is_limit_in_bytes.then_some(backlog.len() as u64),
                ..TopicConfig::default()
            };
            let Applied::TopicCreated(topic) = world.apply(&Record::TopicCreate { name, config })
            else {
                panic!("the topic is created");
            };
            world.topics.push(topic);
            for name in ["first", "second"].into_iter().take(shape.subscriptions) {
                let id = world.subscribe(topic, name);
                world.subs.push((id, index));
            }
            let publish = PublishRecord::without_producer(topic, shape.limit, &backlog);
            let record = world.queue.admit_append(publish).unwrap();
            world.apply(&record);
        }
        world
    }

    fn subscribe(&mut self, topic: TopicId, name: &str) -> SubscriptionId {
        let config = SubscriptionConfig {
            backoff: Backoff::Fixed { wait_ms: 0 },
            jitter: Jitter::None,
            max_attempts: 2,
            max_deliveries: 1_000_000,
            ..SubscriptionConfig::default()
        };
        match self.apply(&Record::SubscriptionCreate {
            topic,
            name,
            config,
            start: StartPosition::Earliest,
        }) {
            Applied::SubscriptionCreated(id) => id,
            other => panic!("{other:?}"),
        }
    }

    fn apply(&mut self, record: &Record<'_>) -> Applied {
        self.now = self.now.next();
        let place = RecordId { index: LogIndex(self.now.0), record: 0 };
        self.queue.apply(place, self.now, record, &mut Vec::new())
    }

    fn backlog(&self, id: SubscriptionId) -> u64 {
        self.queue.subscription_view(id, self.now).unwrap().backlog
    }

    /// Runs the workers until every job is finished.
    fn drain(&mut self) {
        let mut idle_rounds = 0;
        while self.subs.iter().any(|(id, _)| self.backlog(*id) > 0) {
            let ended: usize = (0..self.subs.len()).map(|nth| self.work(nth)).sum();
            idle_rounds = if ended == 0 { idle_rounds + 1 } else { 0 };
            assert!(
                idle_rounds <= IDLE_ROUNDS_MAX,
                "I27: the jobs run again and again, and none is finished or charged"
            );
        }
    }

    fn take(&mut self, id: SubscriptionId) -> Vec<LeaseName> {
        let taker = Taker {
            id: 1,
            count: self.shape.concurrency,
            bytes: u64::MAX,
            kind: LeaseKind::Native,
            lease_ms: 60_000,
            until: self.now,
        };
        self.queue.add_taker(id, taker, self.now).unwrap();
        let mut leases = Vec::new();
        let mut proposals = Vec::new();
        while self.queue.dispatch(self.now, 1_000, &mut proposals) || !proposals.is_empty() {
            for proposal in std::mem::take(&mut proposals) {
                if let Proposal::Log(record) | Proposal::Take { record, .. } = proposal
                    && let Applied::Taken(taken) = self.apply(&record)
                {
                    leases.extend(taken.iter().map(|message| message.lease));
                }
            }
        }
        leases
    }

    /// Runs some jobs of a subscription, and returns how many were finished or charged an attempt.
    fn work(&mut self, nth: usize) -> usize {
        let (subscription, index) = self.subs[nth];
        let shape = self.shape;
        let source = self.topics[index];
        let target = self.topics[(index + 1) % shape.topics];
        let is_sink = !shape.is_ring && index + 1 == shape.topics;
        let outputs = messages(shape.outputs);
        let mut admitted = Vec::new();
        let mut settlements = Vec::new();
        let mut finishing = BTreeSet::new();
        for lease in self.take(subscription) {
            let generation = self.generations.get(&(source, lease.offset.0));
            let generation = generation.copied().unwrap_or(0);
            if is_sink || generation == LAST_GENERATION {
                settlements.push((lease, Settlement::Ack));
                continue;
            }
            let ack = PublishingAck { subscription, holder: LeaseKind::Native.holder(), lease };
            let topics = [(target, shape.outputs)];
            match self.queue.admit_ack_and_publish(ack, &topics, &outputs, &finishing, self.now) {
                Ok(record) => {
                    finishing.insert((subscription, lease.offset));
                    admitted.push((record, generation + 1));
                }
                Err(error) => settlements.push((lease, after_refusal(error.code.class()))),
            }
        }
        for (record, generation) in &admitted {
            let first = self.queue.topic_view(target).unwrap().next.0;
            self.apply(record);
            let offsets = first..first + u64::from(shape.outputs);
            self.generations.extend(offsets.map(|offset| ((target, offset), *generation)));
            let bound = shape.limit * if shape.is_ring { 2 } else { 1 };
            let held = self.queue.topic_usage(target).messages;
            assert!(held <= bound.into(), "I27: the topic holds {held} messages");
        }
        let count =
            |is_it: fn(&Settlement) -> bool| settlements.iter().filter(|(_, it)| is_it(it)).count();
        self.failed_attempts += count(|it| matches!(it, Settlement::Nack { .. })) as u32;
        let ended = admitted.len() + count(|it| !matches!(it, Settlement::Release { .. }));
        let record = self.queue.settle_taken_record(subscription, settlements);
        self.apply(&record);
        ended
    }
}

fn after_refusal(class: ErrorClass) -> Settlement {
    match class {
        ErrorClass::Backpressure => Settlement::Release { delay_ms: None },
        ErrorClass::RequestFatal => Settlement::Nack {
            delay_ms: None,
            code: 1,
            reason: "cannot publish with the ack".into(),
        },
        other => panic!("{other:?}"),
    }
}

proptest! {
    #![proptest_config(crate::config())]

    #[test]
    fn full_topics_drain_although_their_jobs_publish(shape in shape()) {
        let mut world = World::new(shape);
        world.drain();
        world.queue.check_invariants();
        // Only jobs that multiply in a ring can reach the bound for good.
        let multiplies = shape.outputs > 1 || shape.subscriptions > 1;
        prop_assert!(world.failed_attempts == 0 || (shape.is_ring && multiplies));
    }
}
