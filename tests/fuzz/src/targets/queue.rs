//! Fuzzes the state machine with arbitrary records in any order. It must not panic, its invariants must hold, and a
//! snapshot must restore the same state.

use crate::Input;
use bytes::BytesMut;
use millpond_protocol::hot::{ConsumerCredit, Credit};
use millpond_protocol::{
    Epoch, LogIndex, Message, ProducerKey, Sequence, SessionId, SubscriptionConfig, SubscriptionId,
    Timestamp, TopicConfig, TopicId,
};
use millpond_queue::{
    LeaseKind, Options, Proposal, PublishRecord, Queue, Record, RecordId, StartPosition, Taker,
};

/// The most rounds of proposals in one step, which keeps an endless loop from hanging the fuzzer.
const ROUNDS_MAX: usize = 64;

pub fn check(input: &[u8]) {
    let mut world = World::new();
    let mut input = Input(input);
    while !input.is_empty() {
        world.step(&mut input);
    }
    world.queue.check_invariants();
    world.restored_is_the_same();
}

struct World {
    queue: Queue,
    now: Timestamp,
    index: u64,
    sequence: u64,
}

impl World {
    /// Creates a topic, a subscription, a producer and a session, so that small IDs in the input refer to something.
    fn new() -> World {
        let mut world = World {
            queue: Queue::new(Options::default()),
            now: Timestamp(1_000_000_000),
            index: 0,
            sequence: 0,
        };
        world.apply(&Record::Start { recovery_epoch: 1 });
        world.apply(&Record::Level(millpond_queue::Level::NEWEST.number()));
        world.apply(&Record::TopicCreate { name: "t", config: TopicConfig::default() });
        world.apply(&Record::SubscriptionCreate {
            topic: TopicId(1),
            name: "s",
            config: SubscriptionConfig::default(),
            start: StartPosition::Earliest,
        });
        world.apply(&Record::OpenProducer {
            topic: TopicId(1),
            producer_id: Some("p"),
            resume: None,
        });
        world.apply(&Record::SessionOpen {
            subscription: world.queue.subscription_id(TopicId(1), "s").expect("constructed above"),
            session: SessionId(1),
            token: 9,
            consumer_name: "c",
        });
        world
    }

    fn apply(&mut self, record: &Record<'_>) {
        self.now = self.now.next();
        self.index += 1;
        let place = RecordId { index: LogIndex(self.index), record: 0 };
        self.queue.apply(place, self.now, record, &mut Vec::new());
    }

    fn step(&mut self, input: &mut Input<'_>) {
        match input.u8() {
            0 => self.now = self.now.plus_ms(input.u32().into()),
            1 => self.dispatch(),
            2 => self.publish(input),
            3 => {
                let id = SessionId(input.u8().into());
                let credit = Credit { max_messages: input.u8().into(), max_bytes: u64::MAX };
                let begun = input.u8().into();
                self.queue.credit(id, ConsumerCredit { credit, begun }, self.now);
            }
            4 => {
                let id = SessionId(input.u8().into());
                self.queue.attach(id, input.u8().into(), self.now);
            }
            5 => self.queue.detach(SessionId(input.u8().into()), self.now),
            u8::MAX => self.take(input),
            kind => {
                // Bytes 0 to 5 select steps above, so record kinds are shifted up by 6.
                let body = input.length_prefixed();
                if let Ok(record) = Record::decode(kind - 6, body) {
                    self.apply(&record);
                }
            }
        }
    }

    fn publish(&mut self, input: &mut Input<'_>) {
        let mut messages = BytesMut::new();
        let count = u32::from(input.u8() % 16) + 1;
        let previous = self.sequence;
        for _ in 0..count {
            self.sequence += 1;
            let mut message = Message::new("m");
            message.delay_ms = u64::from(input.u8()) * 100;
            message.ttl_ms = u64::from(input.u8()) * 1_000;
            message.encode(Sequence(self.sequence), &mut messages);
        }
        let publish = PublishRecord {
            topic: TopicId(1),
            producer: ProducerKey(1),
            epoch: Epoch(1),
            previous: Sequence(previous),
            count,
            messages: &messages,
        };
        // A log of version 0.1.0 can hold a publish that admission refuses today.
        let record = match self.queue.check_publish(&publish) {
            Ok(()) => self.queue.admit(publish),
            Err(_) => Record::legacy_publish(publish),
        };
        self.apply(&record);
    }

    fn take(&mut self, input: &mut Input<'_>) {
        let subscription = SubscriptionId(input.u8().into());
        let taker = Taker {
            id: self.index,
            count: input.u8().into(),
            bytes: u64::MAX,
            kind: [LeaseKind::Native, LeaseKind::Visibility][usize::from(input.u8() % 2)],
            lease_ms: u64::from(input.u8()) * 100,
            until: self.now.plus_ms(input.u8().into()),
        };
        // A refused take changes nothing.
        let _ = self.queue.add_taker(subscription, taker, self.now);
    }

    fn dispatch(&mut self) {
        for _ in 0..ROUNDS_MAX {
            let mut proposals = Vec::new();
            self.queue.dispatch(self.now, 1_000, &mut proposals);
            if proposals.is_empty() {
                return;
            }
            for proposal in proposals {
                if let Proposal::Lease { record, .. }
                | Proposal::Take { record, .. }
                | Proposal::Log(record) = &proposal
                {
                    self.apply(record);
                }
            }
        }
    }

    fn restored_is_the_same(&mut self) {
        let chunks = self.queue.snapshot().dirty;
        let restored = Queue::restore(Options::default(), chunks.into_iter());
        let restored = restored.expect("it was just written");
        assert_eq!(restored.chunks(), self.queue.chunks());
    }
}
