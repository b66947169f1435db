//! A real queue with one subscription, whose records are applied as soon as they are proposed.

use bytes::BytesMut;
use millpond_protocol::control::LeaseName;
use millpond_protocol::rules::SubscriptionRules;
use millpond_protocol::{
    LogIndex, Message, MessageView, Sequence, SubscriptionConfig, SubscriptionId, Timestamp,
    TopicConfig, TopicId,
};
use millpond_queue::{
    Applied, LeaseKind, Level, Options, PUSH_CONSUMER, Proposal, PublishRecord, Queue, Record,
    RecordId, Requester, Rules, Settlement, StartPosition, TakenMessage, Taker, TaskChange,
    TaskPolicy, TaskRecord,
};

use super::receiver::{Keys, Receiver};

const START: Timestamp = Timestamp(1_767_225_600_000_000);
const HOUR_MS: u64 = 3_600_000;
const TASK: &str = "call";

pub struct World {
    queue: Queue,
    topic: TopicId,
    sub: SubscriptionId,
    keys: Keys,
    now: Timestamp,
    records: u64,
    takes: u64,
    pub published: u64,
}

impl World {
    pub fn new(receiver: &Receiver, rules: SubscriptionRules) -> Self {
        let mut world = Self {
            queue: Queue::new(Options::default()),
            topic: TopicId(0),
            sub: SubscriptionId(0),
            keys: receiver.keys,
            now: START,
            records: 0,
            takes: 0,
            published: 0,
        };
        world.apply(&Record::Level(Level::NEWEST.number()));
        let name = "t";
        let config = TopicConfig::default();
        let Applied::TopicCreated(topic) = world.apply(&Record::TopicCreate { name, config })
        else {
            panic!("the topic was refused");
        };
        let create = Record::SubscriptionCreate {
            topic,
            name: "s",
            config: SubscriptionConfig {
                max_attempts: receiver.max_attempts,
                ..SubscriptionConfig::default()
            },
            start: StartPosition::Earliest,
        };
        let rules = match receiver.keys {
            Keys::None => rules,
            Keys::Ordered | Keys::FewOrdered(_) => rules.order_by_key(true),
            Keys::Fair(_) => rules.fair(true),
        };
        let create = create.with_rules(Rules::Subscription(rules));
        let Applied::SubscriptionCreated(sub) = world.apply(&create.expect("it takes rules"))
        else {
            panic!("the subscription was refused");
        };
        world.topic = topic;
        world.sub = sub;
        world
    }

    /// Makes the subscription a queue of tasks, in which every message has this policy.
    pub fn state_task(&mut self, policy: TaskPolicy) {
        let change =
            TaskChange::State { default_attempts: None, policies: vec![(TASK.to_owned(), policy)] };
        let subscription = self.sub;
        let record = TaskRecord { subscription, change };
        assert_eq!(self.apply(&Record::Tasks(record.into())), Applied::Done);
    }

    /// Moves the clock to at least this many seconds after the start.
    pub fn advance_to(&mut self, at: f64) {
        let at = Timestamp(START.0 + (at * 1e6).ceil() as u64);
        self.now = self.now.next().max(at);
    }

    pub fn publish_until(&mut self, end: u64) {
        let mut bytes = BytesMut::new();
        for (sequence, offset) in (1..).zip(self.published..end) {
            self.message(offset).encode(Sequence(sequence), &mut bytes);
        }
        let count = (end - std::mem::replace(&mut self.published, end)) as u32;
        let publish = PublishRecord::without_producer(self.topic, count, &bytes);
        let record = self.queue.admit_append(publish).expect("there is no limit");
        let outcome = self.apply(&record);
        assert!(matches!(outcome, Applied::Published { .. }), "{outcome:?}");
        while let Some(mut step) = self.queue.sort_step() {
            while let Some((_, offset)) = step.next_body() {
                let mut bytes = BytesMut::new();
                self.message(offset.0).encode(Sequence(1), &mut bytes);
                step.push(Some(&MessageView::split(&bytes).expect("it is valid").0));
            }
            self.apply(&step.finish_first());
        }
    }

    /// Takes up to `count` messages. If there are none, the take waits until the next one begins.
    pub fn take(&mut self, count: usize) -> Vec<TakenMessage> {
        self.queue.cancel_taker(self.sub, self.takes);
        self.takes += 1;
        let taker = Taker {
            id: self.takes,
            count: count as u32,
            bytes: 1 << 20,
            kind: LeaseKind::Native,
            lease_ms: HOUR_MS,
            until: self.now.plus_ms(HOUR_MS),
        };
        let added = self.queue.add_taker(self.sub, taker, self.now);
        added.expect("the take is valid");
        let mut taken = Vec::new();
        let mut proposals = Vec::new();
        while self.queue.dispatch(self.now, 1_000, &mut proposals) || !proposals.is_empty() {
            for proposal in proposals.drain(..) {
                if let Proposal::Take { record, .. } | Proposal::Log(record) = proposal
                    && let Applied::Taken(messages) = self.apply(&record)
                {
                    assert!(!messages.is_empty(), "{record:?} was refused");
                    taken.extend(messages);
                }
            }
        }
        taken
    }

    pub fn settle(&mut self, lease: LeaseName, settlement: Settlement) {
        // Only a push subscription gives this name a meaning.
        let by = Requester { consumer: Some(PUSH_CONSUMER.to_owned()), token: None };
        let items = vec![(lease, settlement)];
        let record = self.queue.named_settlements(self.sub, by, items, self.now);
        self.apply(&record);
    }

    /// Returns the seconds since the start.
    pub fn now_s(&self) -> f64 {
        seconds(self.now)
    }

    pub fn next_wakeup_s(&self) -> Option<f64> {
        self.queue.next_wakeup(self.now).map(seconds)
    }

    pub fn key_of(&self, offset: u64) -> Option<u64> {
        match self.keys {
            Keys::None => None,
            Keys::Ordered => Some(offset),
            Keys::FewOrdered(count) | Keys::Fair(count) => Some(offset % count),
        }
    }

    pub fn is_breaker_open(&self) -> bool {
        self.queue.is_breaker_open(self.sub)
    }

    /// Returns the offsets of the messages that have died.
    pub fn dead(&self) -> Vec<u64> {
        let Some(topic) = self.queue.topic_id("t.s.dead") else {
            return Vec::new();
        };
        let letter = |at| self.queue.dead_letter_at(topic, millpond_protocol::Offset(at));
        let letters = (0..).map_while(letter);
        letters.map(|letter| letter.source_offset.0).collect()
    }

    fn message(&self, offset: u64) -> Message {
        let key = self.key_of(offset).map(|key| key.to_string());
        Message {
            key: key.unwrap_or_default().into(),
            headers: [("millpond-task".into(), TASK.into())].into_iter().collect(),
            ..Message::new("x")
        }
    }

    fn apply(&mut self, record: &Record<'_>) -> Applied {
        self.now = self.now.next();
        self.records += 1;
        let id = RecordId { index: LogIndex(self.records), record: 0 };
        self.queue.apply(id, self.now, record, &mut Vec::new())
    }
}

fn seconds(at: Timestamp) -> f64 {
    at.0.saturating_sub(START.0) as f64 / 1e6
}
