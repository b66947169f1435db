//! Microbenchmarks of the hot path: encoding and decoding, building a log entry, and the queue's state machine. They
//! use no disk or network; the `load` bench covers those.
//!
//! Criterion compares runs by benchmark name, so renaming one loses its history.

use std::convert::Infallible;
use std::hint::black_box;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use millpond_protocol::control::{LeaseName, Outcome as Settlement};
use millpond_protocol::frame::HEADER_BYTES;
use millpond_protocol::hot::{
    AckRun, Behind, ConsumerCredit, Credit, DeliverHead, DeliverMeta, Publish, decode_acks,
    decode_deliver, encode_acks,
};
use millpond_protocol::{
    Delivery, Epoch, LogIndex, Message, MessageView, Offset, ProducerHandle, ProducerKey, Sequence,
    SessionId, SubscriptionConfig, SubscriptionId, Timestamp, TopicConfig, TopicId,
};
use millpond_queue::{
    Applied, Effect, Proposal, PublishRecord, Queue, Record, RecordId, SettleEntry, StartPosition,
};
use millpond_wal::sim::SimStorage;
use millpond_wal::{Log, Options};

/// Messages per publish, dispatch or settlement.
const BATCH: u64 = 64;
const SIZES: [usize; 2] = [128, 1_024];
/// Messages that fail together in the retry benchmarks.
const STORM: u64 = 1_024 * BATCH;
const SESSION: SessionId = SessionId(1 << 32 | 1);

criterion_group!(all, codec, entry, queue, retries);
criterion_main!(all);

fn batch(first: u64, payload: usize) -> Bytes {
    let mut out = BytesMut::new();
    for sequence in first..first + BATCH {
        Message::new(vec![0x5a; payload]).encode(Sequence(sequence), &mut out);
    }
    out.freeze()
}

fn verify(mut rest: &[u8]) -> u64 {
    let mut last = 0;
    while !rest.is_empty() {
        let (view, tail) = MessageView::split(rest).expect("it was just encoded");
        view.verify().expect("it was just encoded");
        last = view.sequence().0;
        rest = tail;
    }
    last
}

fn codec(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("codec");
    group.throughput(Throughput::Elements(BATCH));
    for size in SIZES {
        group.bench_function(format!("encode messages, {size} B"), |bench| {
            bench.iter(|| batch(black_box(1), size));
        });
        let messages = batch(1, size);
        group.bench_function(format!("verify messages, {size} B"), |bench| {
            bench.iter(|| verify(black_box(&messages)));
        });
        let prefix = Publish::prefix(
            ProducerHandle(1),
            Sequence(0),
            BATCH as u32,
            Behind::Little,
            messages.len(),
        );
        let publish = Bytes::from([&prefix[HEADER_BYTES..], &messages].concat());
        group.bench_function(format!("decode a publish, {size} B"), |bench| {
            bench.iter(|| Publish::decode(black_box(&publish)));
        });
        let deliver = deliver(&messages);
        group.bench_function(format!("take a delivery apart, {size} B"), |bench| {
            bench.iter(|| decode_deliver(black_box(deliver.clone())));
        });
    }
    let runs: Vec<_> = (0..BATCH).map(|nth| ack_run(nth * 2, 1, 1)).collect();
    let mut acks = BytesMut::new();
    encode_acks(&runs, true, &mut acks);
    group.bench_function("encode acknowledgements", |bench| {
        bench.iter(|| {
            let mut out = BytesMut::new();
            encode_acks(black_box(&runs), true, &mut out);
            out
        });
    });
    group.bench_function("decode acknowledgements", |bench| {
        bench.iter(|| decode_acks(black_box(&acks[HEADER_BYTES..])));
    });
    group.finish();
}

/// Builds the body of a deliver frame that contains `messages`.
fn deliver(messages: &[u8]) -> Bytes {
    let first = DeliverMeta { delivery: Delivery(1), attempt: 1, ..DeliverMeta::default() };
    let lengths = (0..BATCH).map(|_| messages.len() / BATCH as usize);
    let mut head = DeliverHead::default();
    head.push(first, &[], lengths);
    let body = Bytes::from([&head.encode()[HEADER_BYTES..], messages].concat());
    let decoded = decode_deliver(&body[..]).expect("it was just encoded");
    assert_eq!(decoded.len() as u64, BATCH);
    body
}

fn ack_run(offset: u64, delivery: u32, run: u32) -> AckRun {
    AckRun { offset: Offset(offset), delivery: Delivery(delivery), run }
}

/// Measures adding records to a log entry, without the checksum or the write.
fn entry(criterion: &mut Criterion) {
    let mut log = Log::open(SimStorage::new(1), Options::default()).expect("an empty disk").log;
    log.replay(|_, _| Ok::<_, Infallible>(())).expect("nothing to replay");
    let mut group = criterion.benchmark_group("entry");
    group.throughput(Throughput::Elements(BATCH));
    for size in SIZES {
        let body = vec![0x5a; size];
        group.bench_function(format!("put records in, {size} B"), |bench| {
            bench.iter(|| {
                let mut group = log.new_group();
                for timestamp in 1..=BATCH {
                    group.push(timestamp, 22, &[black_box(&body)]);
                }
                group
            });
        });
    }
    group.finish();
}

/// A queue with one topic, subscription and producer, and a consumer with unlimited credit.
struct Fixture {
    queue: Queue,
    topic: TopicId,
    subscription: SubscriptionId,
    producer: ProducerKey,
    index: u64,
    now: Timestamp,
    last: u64,
    effects: Vec<Effect>,
}

impl Fixture {
    fn new() -> Self {
        let mut fixture = Self {
            queue: Queue::new(millpond_queue::Options::default()),
            topic: TopicId::default(),
            subscription: SubscriptionId::default(),
            producer: ProducerKey::default(),
            index: 0,
            now: Timestamp(1_000_000_000_000),
            last: 0,
            effects: Vec::new(),
        };
        fixture.apply(&Record::Level(millpond_queue::Level::NEWEST.number()));
        let config = TopicConfig::default();
        let created = fixture.apply(&Record::TopicCreate { name: "t", config });
        let Applied::TopicCreated(topic) = created else { panic!("{created:?}") };
        let created = fixture.apply(&Record::SubscriptionCreate {
            topic,
            name: "s",
            config: SubscriptionConfig::default(),
            start: StartPosition::Earliest,
        });
        let Applied::SubscriptionCreated(subscription) = created else { panic!("{created:?}") };
        let opened =
            fixture.apply(&Record::OpenProducer { topic, producer_id: Some("p"), resume: None });
        let Applied::ProducerOpened { producer, .. } = opened else { panic!("{opened:?}") };
        fixture.apply(&Record::SessionOpen {
            subscription,
            session: SESSION,
            token: 1,
            consumer_name: "c",
        });
        fixture.topic = topic;
        fixture.subscription = subscription;
        fixture.producer = producer;
        fixture.report_started(0);
        fixture
    }

    fn apply(&mut self, record: &Record<'_>) -> Applied {
        self.index += 1;
        self.now = self.now.next();
        self.effects.clear();
        let id = RecordId { index: LogIndex(self.index), record: 0 };
        self.queue.apply(id, self.now, record, &mut self.effects)
    }

    fn publish(&mut self, payload: usize) -> Duration {
        let messages = batch(self.last + 1, payload);
        let publish = PublishRecord {
            topic: self.topic,
            producer: self.producer,
            epoch: Epoch(1),
            previous: Sequence(self.last),
            count: BATCH as u32,
            messages: &messages,
        };
        let began = Instant::now();
        assert_eq!(self.queue.check_publish(&publish), Ok(()));
        let record = self.queue.admit(publish);
        let outcome = self.apply(&record);
        let took = began.elapsed();
        assert!(matches!(outcome, Applied::Published { .. }), "{outcome:?}");
        self.last += BATCH;
        took
    }

    fn report_started(&mut self, started: u64) {
        let credit = Credit { max_messages: u64::MAX, max_bytes: u64::MAX };
        let credit = ConsumerCredit { credit, begun: started };
        self.queue.credit(SESSION, credit, self.now);
    }

    /// Leases the last published batch, and returns the time taken to propose the leases.
    fn dispatch(&mut self) -> Duration {
        let mut proposals = Vec::new();
        let began = Instant::now();
        while self.queue.dispatch(self.now, 8_192, &mut proposals) {}
        let took = began.elapsed();
        assert_eq!(self.lease(proposals), BATCH);
        took
    }

    /// Applies lease proposals, and returns the number of messages leased.
    fn lease(&mut self, proposals: Vec<Proposal>) -> u64 {
        let mut leased = 0;
        for proposal in proposals {
            if let Proposal::Lease { record, ranges, .. } = proposal {
                let counts = ranges.iter().map(|range| u64::from(range.count));
                leased += counts.sum::<u64>();
                self.apply(&record);
            }
        }
        leased
    }

    /// Acks each message of the last published batch individually, and returns the time taken.
    fn ack_batch(&mut self) -> Duration {
        self.report_started(self.last);
        let first = self.last - BATCH;
        let acks = (first..self.last).map(|offset| ack_run(offset, 1, 1));
        self.apply_settle(acks.collect(), Vec::new())
    }

    /// Applies a settle record, asserts that nothing is refused, and returns the time taken.
    fn apply_settle(&mut self, acks: Vec<AckRun>, items: Vec<SettleEntry>) -> Duration {
        let record =
            Record::Settle { subscription: self.subscription, session: SESSION, acks, items };
        let began = Instant::now();
        let outcome = self.apply(&record);
        let took = began.elapsed();
        match outcome {
            Applied::Settled { refused, .. } => assert!(refused.is_empty(), "{refused:?}"),
            other => panic!("{other:?}"),
        }
        took
    }
}

/// The time spent in each phase when [`STORM`] messages each fail once and then succeed.
#[derive(Default)]
struct Storm {
    nacks: Duration,
    dispatches: Duration,
    acks: Duration,
}

impl Storm {
    fn run() -> Self {
        let mut fixture = Fixture::new();
        let mut storm = Self::default();
        storm.fail(&mut fixture);
        fixture.now = fixture.now.plus_ms(120_000);
        fixture.queue.renew(SESSION, fixture.now);
        storm.dispatch(&mut fixture);
        for first in (0..STORM).step_by(BATCH as usize) {
            let acks = (first..first + BATCH).map(|offset| ack_run(offset, 2, 1));
            storm.acks += fixture.apply_settle(acks.collect(), Vec::new());
        }
        storm
    }

    /// Publishes, leases and nacks all messages, so that they wait for their second attempt.
    fn fail(&mut self, fixture: &mut Fixture) {
        while fixture.last < STORM {
            fixture.publish(128);
        }
        self.dispatch(fixture);
        self.dispatches = Duration::ZERO;
        for first in (0..STORM).step_by(BATCH as usize) {
            let nack = |offset| SettleEntry {
                lease: LeaseName { offset: Offset(offset), delivery: Delivery(1) },
                outcome: Settlement::Nack {
                    delay_ms: Some(60_000),
                    code: 7,
                    reason: String::new(),
                },
                begun_at: Some(fixture.now),
                history: Vec::new(),
            };
            let items = (first..first + BATCH).map(nack).collect();
            self.nacks += fixture.apply_settle(Vec::new(), items);
        }
    }

    fn dispatch(&mut self, fixture: &mut Fixture) {
        let mut left = STORM;
        while left > 0 {
            let mut proposals = Vec::new();
            let began = Instant::now();
            fixture.queue.dispatch(fixture.now, 8_192, &mut proposals);
            left -= fixture.lease(proposals);
            self.dispatches += began.elapsed();
        }
    }
}

type StormPhase = fn(&Storm) -> Duration;

fn retries(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("retries");
    group.throughput(Throughput::Elements(STORM)).sample_size(10);
    let steps: [(&str, StormPhase); 3] = [
        ("apply nacks", |storm| storm.nacks),
        ("hand out again", |storm| storm.dispatches),
        ("apply acknowledgements", |storm| storm.acks),
    ];
    for (name, step) in steps {
        group.bench_function(name, |bench| {
            bench.iter_custom(|rounds| (0..rounds).map(|_| step(&Storm::run())).sum());
        });
    }
    group.bench_function("read back", |bench| {
        let mut fixture = Fixture::new();
        Storm::default().fail(&mut fixture);
        let chunks = fixture.queue.snapshot().dirty;
        let read = || {
            let began = Instant::now();
            let read = Queue::restore(millpond_queue::Options::default(), chunks.iter().cloned());
            let took = began.elapsed();
            read.expect("it was just written");
            took
        };
        bench.iter_custom(|rounds| (0..rounds).map(|_| read()).sum());
    });
    group.finish();
}

type Step = fn(&mut Fixture) -> Duration;

fn queue(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("queue");
    group.throughput(Throughput::Elements(BATCH));
    // Each step needs the other two to keep the queue moving, but only one is timed.
    let steps: [(&str, Step); 3] = [
        ("apply a publish", |fixture| {
            let took = fixture.publish(128);
            fixture.dispatch();
            fixture.ack_batch();
            took
        }),
        ("dispatch", |fixture| {
            fixture.publish(128);
            let took = fixture.dispatch();
            fixture.ack_batch();
            took
        }),
        ("apply acknowledgements", |fixture| {
            fixture.publish(128);
            fixture.dispatch();
            fixture.ack_batch()
        }),
    ];
    for (name, step) in steps {
        group.bench_function(name, |bench| {
            bench.iter_custom(|rounds| {
                let mut fixture = Fixture::new();
                (0..rounds).map(|_| step(&mut fixture)).sum()
            });
        });
    }
    group.finish();
}
