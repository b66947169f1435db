//! Writes the seed corpora: real encodings of everything that the targets read.
//!
//! Run `cargo run --example seeds` in `tests/fuzz/` whenever a format or a target's input layout changes.
#![allow(clippy::print_stdout, reason = "a tool")]

use std::path::Path;

use bytes::{Bytes, BytesMut};
use millpond_fuzz::put_length_prefixed;
use millpond_fuzz::store::files;
use millpond_protocol::control::{
    CloseProducer, CreateSubscription, DeadFilter, GoAway, Hello, LeaseName, Leaving, OpenConsumer,
    OpenProducer, OpenSettlements, Outcome, ProducerEnded, RedriveTarget, RejectKind, Request,
    RequestFrame, Response, ResponseFrame, Settle, SettleItem, Settled,
};
use millpond_protocol::frame::{FrameType, empty, encode};
use millpond_protocol::hot::{
    AckKind, AckRow, AckRun, Behind, ConsumerCredit, Credit, DeliverHead, DeliverMeta, Publish,
    PublishAck, encode_acks, encode_commit,
};
use millpond_protocol::{
    Delivery, Epoch, ErrorCode, LogIndex, Message, Offset, ProducerHandle, ProducerKey, Sequence,
    SessionId, StartAt, SubscriptionConfig, SubscriptionId, Timestamp, TopicConfig, TopicId,
    WireError,
};
use millpond_queue::{
    DeadLetterLink, Expired, LeaseKind, LeaseRange, LoggedSettlement, OffsetRun, Options,
    ProducerHint, PublishRecord, Queue, QueueChange, Record, RecordId, RecoveryHint, SettleEntry,
    SettleTakenRecord, SqsQueueRecord, StartPosition, TakeRecord, TakenSettlement, TimedOutRecord,
    TopicHint,
};

fn main() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus");
    let all = [
        ("frame", frames()),
        ("message", messages()),
        ("record", records()),
        ("queue", queues()),
        ("state", states()),
        ("snapshot", edits_of_snapshots()),
        ("store", edits_of_stores()),
        ("manifest", manifests()),
        ("sqs_query", sqs_queries()),
        ("sqs_signature", sqs_signatures()),
    ];
    for (target, seeds) in all {
        let dir = root.join(target);
        std::fs::create_dir_all(&dir).expect("the corpus directory is writable");
        for (nth, seed) in seeds.iter().enumerate() {
            std::fs::write(dir.join(format!("seed-{nth:02}")), seed)
                .expect("the seed file is writable");
        }
        println!("{target}: {} seeds", seeds.len());
    }
}

const HANDLE: ProducerHandle = ProducerHandle(1);

fn message() -> Message {
    let mut message = Message::new("payload");
    message.key = Bytes::from_static(b"key");
    message.headers = vec![("name".to_owned(), Bytes::from_static(b"value"))];
    message.delay_ms = 5;
    message.ttl_ms = 6;
    message
}

fn encoded(message: &Message, sequence: u64) -> BytesMut {
    let mut out = BytesMut::new();
    message.encode(Sequence(sequence), &mut out);
    out
}

fn messages() -> Vec<Vec<u8>> {
    let mut many = encoded(&Message::new("a"), 1);
    many.extend_from_slice(&encoded(&message(), 2));
    // A plain message in the layout of older versions.
    let summed = [&3u64.to_le_bytes()[..], &[0; 24], b"a"].concat();
    let old = [&41u32.to_le_bytes()[..], &crc32fast::hash(&summed).to_le_bytes(), &summed];
    vec![encoded(&message(), 9).to_vec(), many.to_vec(), old.concat()]
}

fn publish() -> Bytes {
    let mut bodies = encoded(&Message::new("a"), 4);
    bodies.extend_from_slice(&encoded(&message(), 5));
    let prefix = Publish::prefix(HANDLE, Sequence(3), 2, Behind::Much, bodies.len());
    let mut out = BytesMut::from(&prefix[..]);
    out.extend_from_slice(&bodies);
    out.freeze()
}

fn deliver() -> Bytes {
    let body = encoded(&message(), 5);
    let mut extra = Vec::new();
    millpond_protocol::message::put_header(&mut extra, "mp-dead-reason", b"rejected");
    let first = DeliverMeta {
        offset: Offset(7),
        delivery: Delivery(2),
        attempt: 2,
        ..DeliverMeta::default()
    };
    let mut head = DeliverHead::default();
    head.push(first, &extra, [body.len()]);
    let mut out = BytesMut::from(&head.encode()[..]);
    out.extend_from_slice(&body);
    out.freeze()
}

fn hot_frames() -> Vec<Bytes> {
    let credit = Credit { max_messages: 100, max_bytes: 1 << 20 };
    let mut ack = BytesMut::new();
    PublishAck {
        handle: HANDLE,
        credit,
        pressure: Some(ErrorCode::DiskLow),
        retry_after_ms: 50,
        rows: vec![AckRow {
            last_sequence: Sequence(5),
            offset: Offset(4),
            count: 2,
            kind: AckKind::Duplicate,
        }],
    }
    .encode(&mut ack);
    let mut acks = BytesMut::new();
    encode_acks(&[run()], true, &mut acks);
    let begun = 3;
    vec![
        publish(),
        deliver(),
        ack.freeze(),
        acks.freeze(),
        encode_commit(Offset(9)),
        ConsumerCredit { credit, begun }.encode(),
        empty(FrameType::Renew),
        empty(FrameType::CloseSession),
    ]
}

fn run() -> AckRun {
    AckRun { offset: Offset(0), delivery: Delivery(1), run: 3 }
}

fn lease(offset: u64) -> LeaseName {
    LeaseName { offset: Offset(offset), delivery: Delivery(1) }
}

fn outcomes() -> Vec<Outcome> {
    vec![
        Outcome::Nack { delay_ms: Some(7), code: 3, reason: "no".to_owned() },
        Outcome::Reject { kind: RejectKind::Rejected, code: 4, reason: "never".to_owned() },
        Outcome::Release { delay_ms: None },
        Outcome::Extend,
    ]
}

fn requests() -> Vec<Request> {
    let topic = "t".to_owned();
    let name = "s".to_owned();
    vec![
        Request::Ping,
        Request::TopicCreate { name: topic.clone(), config: TopicConfig::default() },
        Request::SubscriptionCreate {
            topic: topic.clone(),
            name: name.clone(),
            config: SubscriptionConfig::default(),
            start: StartAt::Time(Timestamp(5)),
        },
        Request::DeadRedrive {
            topic: topic.clone(),
            subscription: name,
            filter: DeadFilter::default(),
            rate_per_s: Some(10),
            target: RedriveTarget::Topic,
        },
        Request::Peek { topic, from: Offset(3), limit: 10 },
        Request::Status,
    ]
}

fn control_frames() -> Vec<Bytes> {
    let frame = |kind, bytes: Result<Bytes, _>| -> Bytes {
        let _: FrameType = kind;
        bytes.expect("seeds are small")
    };
    macro_rules! frames {
        ($($kind:ident: $value:expr,)*) => {
            vec![$(frame(FrameType::$kind, encode(FrameType::$kind, &$value)),)*]
        };
    }
    let items =
        (0..).zip(outcomes()).map(|(offset, outcome)| SettleItem { lease: lease(offset), outcome });
    let mut out = frames! {
        Hello: Hello {
            version_min: 1,
            version_max: 1,
            token: Some("secret".to_owned()),
            client_name: "c".to_owned(),
        },
        GoAway: GoAway { deadline_ms: 5, reason: "stops".to_owned() },
        Error: WireError::new(ErrorCode::Memory, "no room"),
        OpenProducer: OpenProducer {
            handle: HANDLE,
            topic: "t".to_owned(),
            producer_id: Some("p".to_owned()),
            resume: None,
        },
        CloseProducer: CloseProducer { handle: HANDLE, leaving: Leaving::ForGood },
        ProducerEnded: ProducerEnded {
            handle: HANDLE,
            error: Some(WireError::new(ErrorCode::Memory, "no room")),
        },
        OpenConsumer: OpenConsumer {
            topic: "t".to_owned(),
            subscription: "s".to_owned(),
            create: Some(CreateSubscription::default()),
            resume: None,
            consumer_name: "c".to_owned(),
        },
        OpenSettlements: OpenSettlements { session: SessionId(1), token: 9 },
        Settle: Settle { items: items.collect() },
        Settled: Settled { upto: 4, refused: vec![] },
        Response: ResponseFrame { id: 1, result: Ok(Response::Done) },
        Response: ResponseFrame { id: 1, result: Err(WireError::new(ErrorCode::Memory, "no")) },
    };
    out.extend(requests().into_iter().map(|request| {
        let frame = RequestFrame { id: 1, request };
        encode(FrameType::Request, &frame).expect("seeds are small")
    }));
    out
}

/// Returns seeds for the `frame` target. The first byte of each says where to split the stream.
fn frames() -> Vec<Vec<u8>> {
    let all: Vec<Bytes> = hot_frames().into_iter().chain(control_frames()).collect();
    let mut seeds: Vec<Vec<u8>> = all.iter().map(|frame| [&[9], &frame[..]].concat()).collect();
    seeds.push([&[200], &all.concat()[..]].concat());
    seeds
}

fn record_values(messages: &[u8]) -> Vec<Record<'_>> {
    let topic = TopicId(1);
    let subscription = SubscriptionId(1);
    let session = SessionId(1);
    let items = (0..).zip(outcomes()).map(|(offset, outcome)| SettleEntry {
        lease: lease(offset),
        outcome,
        begun_at: Some(Timestamp(5)),
        history: Vec::new(),
    });
    vec![
        Record::Start { recovery_epoch: 2 },
        Record::TopicCreate { name: "u", config: TopicConfig::default() },
        Record::TopicUpdate { topic, patch: Default::default() },
        Record::SubscriptionCreate {
            topic,
            name: "v",
            config: SubscriptionConfig::default(),
            start: StartPosition::At(Offset(2)),
        },
        Record::SubscriptionUpdate { subscription, patch: Default::default() },
        Record::SubscriptionPause { subscription },
        Record::SubscriptionResume { subscription },
        Record::SubscriptionSeek { subscription, to: StartPosition::At(Offset(1)) },
        Record::OpenProducer { topic, producer_id: Some("q"), resume: None },
        Record::Publish {
            topic,
            producer: ProducerKey(1),
            epoch: Epoch(1),
            previous: Sequence(0),
            count: 2,
            messages,
        },
        Record::SessionOpen { subscription, session: SessionId(2), token: 3, consumer_name: "d" },
        Record::Lease {
            subscription,
            session,
            ranges: vec![LeaseRange { offset: Offset(0), count: 2, delivery: Delivery(1) }],
        },
        Record::Settle { subscription, session, acks: vec![run()], items: items.collect() },
        Record::Commit { subscription, session, next: Offset(1) },
        Record::Expire(Expired::MaxAge { subscription, below: Offset(1) }),
        Record::SessionEnd {
            session,
            clean: false,
            begun: vec![OffsetRun { offset: Offset(0), count: 1 }],
            story: Some(Default::default()),
        },
        Record::Trim { topic, first: Offset(1) },
        Record::Redrive {
            topic: TopicId(2),
            source_topic: "t",
            subscription: "s",
            filter: DeadFilter::default(),
            rate_per_s: None,
            target: RedriveTarget::Subscription,
        },
        Record::RedriveStep { bulk_action: 1, letters: vec![Offset(0)], next: Offset(1) },
        Record::RedriveCancel { bulk_action: 1 },
        Record::DeadPurge {
            topic: TopicId(2),
            source_topic: "t",
            subscription: "s",
            filter: DeadFilter::default(),
        },
        Record::TokenAdd { name: "a", hash: [1; 32] },
        Record::add_token("b", [2; 32], {
            let mut limits = millpond_protocol::call::TokenLimits::default();
            limits.allow = vec!["read:t*".parse().expect("a valid scope")];
            limits
        }),
        Record::TokenRevoke { name: "a" },
        Record::Hint(RecoveryHint {
            next_topic: 2,
            next_subscription: 2,
            next_producer: 2,
            topics: vec![TopicHint {
                topic,
                name: "t",
                first: Offset(0),
                next: Offset(2),
                bytes: 90,
            }],
            producers: vec![ProducerHint {
                producer: ProducerKey(1),
                topic,
                name: Some("p"),
                epoch: Epoch(1),
                last: Sequence(2),
            }],
        }),
        Record::Skip { from: LogIndex(1), to: LogIndex(2), messages_max: 3 },
        Record::Damaged { topic, ranges: vec![OffsetRun { offset: Offset(0), count: 1 }] },
        Record::SubscriptionDelete { subscription },
        Record::TopicPurge { topic },
        Record::CloseProducer { producer: ProducerKey(1), epoch: Epoch(1) },
        Record::TopicDelete { topic },
    ]
}

/// Returns the records of clients without a session, in an order in which each has an effect.
fn sessionless_records(messages: &[u8]) -> Vec<Record<'_>> {
    let subscription = SubscriptionId(1);
    let delivery = Delivery(1);
    let lease = |offset| LeaseName { offset: Offset(offset), delivery };
    let sqs_queue = |record| Record::SqsQueue(Box::new(record));
    let link = DeadLetterLink { topic: "failed".to_owned(), max_deliveries: 1 };
    let hide = TakenSettlement {
        lease: lease(0),
        settlement: LoggedSettlement::Hide { ms: 0 },
        taken_at: None,
        history: Vec::new(),
    };
    vec![
        sqs_queue(SqsQueueRecord::Create {
            topic: link.topic.clone(),
            subscription: "s".to_owned(),
            change: QueueChange::default(),
        }),
        sqs_queue(SqsQueueRecord::Update {
            subscription,
            change: QueueChange {
                labels: vec![("key".to_owned(), Some("value".to_owned()))],
                max_age_ms: Some(60_000),
                dead_letter: Some(Some(link)),
                is_setting: true,
            },
        }),
        Record::Append(PublishRecord::without_producer(TopicId(1), 2, messages)),
        Record::Take(TakeRecord {
            subscription,
            kind: LeaseKind::Visibility,
            lease_ms: 1_000,
            ranges: vec![LeaseRange { offset: Offset(0), count: 1, delivery }],
        }),
        Record::SettleTaken(SettleTakenRecord { subscription, items: vec![hide] }),
        Record::TimedOut(TimedOutRecord {
            subscription,
            failed: Vec::new(),
            released: vec![lease(1)],
        }),
        sqs_queue(SqsQueueRecord::StartMove {
            subscription: SubscriptionId(2),
            destination: None,
            rate_per_s: Some(10),
        }),
        sqs_queue(SqsQueueRecord::Delete { subscription: SubscriptionId(2) }),
    ]
}

fn batch() -> Vec<u8> {
    [&encoded(&Message::new("a"), 1)[..], &encoded(&message(), 2)].concat()
}

fn body(record: &Record<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    record.encode(&mut out);
    out
}

fn records() -> Vec<Vec<u8>> {
    let batch = batch();
    let records = [record_values(&batch), sessionless_records(&batch)].concat();
    let seed = |record: &Record<'_>| [&[record.kind()], &body(record)[..]].concat();
    records.iter().map(seed).collect()
}

/// Returns seeds for the `queue` target: one with the records of sessions, a short scenario with a retry and a dead
/// letter, and one with takes.
fn queues() -> Vec<Vec<u8>> {
    let batch = batch();
    let mut every = Vec::new();
    for record in record_values(&batch) {
        every.push(record.kind() + 6);
        put_length_prefixed(&mut every, &body(&record));
        every.push(1);
    }
    let scenario = [2, 3, 0, 0, 0, 0, 0, 0, 0, 0, 3, 1, 10, 0, 4, 1, 9, 1];
    let mut scenario = scenario.to_vec();
    for record in record_values(&batch) {
        if matches!(record, Record::Settle { .. } | Record::SessionEnd { .. }) {
            scenario.push(record.kind() + 6);
            put_length_prefixed(&mut scenario, &body(&record));
            scenario.extend([0, 0xff, 0xff, 0, 0, 1]);
        }
    }
    let mut taking = Vec::new();
    for record in sessionless_records(&batch) {
        taking.push(record.kind() + 6);
        put_length_prefixed(&mut taking, &body(&record));
        if !matches!(record, Record::Append(_)) {
            taking.extend([1, u8::MAX, 2, 1, 1, 0, 0]);
        }
    }
    vec![every, scenario, taking]
}

/// Returns seeds for the `state` target: one without retries, and one with retries in each of their two encodings.
fn states() -> Vec<Vec<u8>> {
    let mut queue = Queue::new(Options::default());
    let batch = batch();
    for (nth, record) in (1..).zip(record_values(&batch)) {
        if matches!(record, Record::SubscriptionDelete { .. }) {
            break;
        }
        let place = RecordId { index: LogIndex(nth), record: 0 };
        queue.apply(place, Timestamp(1_000 + nth), &record, &mut Vec::new());
    }
    let mut without = Vec::new();
    let mut retries = RETRIES_CLASS;
    for (id, chunk) in queue.snapshot().dirty {
        put_chunk(&mut without, id, &chunk);
        if id >> 60 == SUBSCRIPTION_CLASS {
            retries |= id & 0x0fff_ffff << 32;
        }
    }
    let with = |hex: &str| {
        let mut state = without.clone();
        put_chunk(&mut state, retries, &of_hex(hex.trim_end()));
        state
    };
    let both = [RETRIES, RETRIES_FORMAT_1].map(with);
    [vec![without], both.to_vec()].concat()
}

const RETRIES: &str = include_str!("../../../queue/src/tests/snapshot/retries.txt");
const RETRIES_FORMAT_1: &str =
    include_str!("../../../queue/src/tests/snapshot/retries_format_1.txt");
const RETRIES_CLASS: u64 = 8 << 60;
const SUBSCRIPTION_CLASS: u64 = 5;

fn put_chunk(out: &mut Vec<u8>, id: u64, chunk: &[u8]) {
    out.extend_from_slice(&id.to_le_bytes());
    put_length_prefixed(out, chunk);
}

fn of_hex(hex: &str) -> Vec<u8> {
    let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).expect("hexadecimal digits");
    (0..hex.len()).step_by(2).map(byte).collect()
}

fn edits_of_snapshots() -> Vec<Vec<u8>> {
    // Edit the table offset, edit a chunk, and truncate the file.
    vec![vec![1, 48, 0, 2, 0, 0x20], vec![0, 0, 16, 3, 1, 2, 3], vec![1, 0, 32, 0]]
}

fn edits_of_stores() -> Vec<Vec<u8>> {
    let mut seeds = vec![vec![0], vec![1, 1, 2, 0, 16, 2, 1]];
    // Edit one byte near the start of each block of each file, with and without repaired checksums.
    for (nth, file) in (0u8..).zip(files()) {
        let mut edits = Vec::new();
        for block in 0..(file.bytes.len() / 4_096).min(4) as u16 {
            let at = (block * 4_096 + 24).to_le_bytes();
            edits.extend([7, nth, at[0], at[1], 1, 9]);
        }
        for checksums in [0, 1] {
            seeds.push([&[checksums], &edits[..]].concat());
        }
    }
    seeds
}

/// Returns seeds that keep the first N manifest records and supply the real payloads of the rest, for every N.
fn manifests() -> Vec<Vec<u8>> {
    let manifest = files().iter().find(|file| file.name == "manifest");
    let manifest = manifest.expect("the store has this file");
    let payloads: Vec<&[u8]> = manifest
        .bytes
        .chunks(4_096)
        .map(|block| {
            let length = u32::from_le_bytes([block[8], block[9], block[10], block[11]]);
            &block[40..40 + length as usize]
        })
        .collect();
    let kept = 0..payloads.len();
    let seed = |kept: usize| {
        let mut seed = vec![kept as u8];
        for payload in &payloads[kept..] {
            seed.push(2);
            put_length_prefixed(&mut seed, payload);
        }
        seed
    };
    kept.map(seed).collect()
}

fn sqs_queries() -> Vec<Vec<u8>> {
    let entry = "SendMessageBatchRequestEntry.1";
    let seeds = [
        "Action=ReceiveMessage&AttributeName.1=All&MessageAttributeNames.member.2=a.*\nQueueUrl=%2Fq".to_owned(),
        "Action=CreateQueue&Attribute.1.Name=DelaySeconds&Attribute.1.Value=1&Tag.Key=a&Tag.Value=b+%C3%A9".to_owned(),
        format!(
            "{entry}.Id=a&{entry}.MessageAttribute.1.Name=n&{entry}.MessageAttribute.1.Value.DataType=String&Entries="
        ),
    ];
    seeds.map(String::into_bytes).into()
}

fn sqs_signatures() -> Vec<Vec<u8>> {
    let credential = "KEY/20260131/eu/sqs/aws4_request";
    let time = "20260131T093000Z";
    let tag = "ab".repeat(32);
    let seeds = [
        format!(
            "/\nhost:a\nx-amz-date:{time}\nx-amz-target:AmazonSQS.ListQueues\nauthorization:AWS4-HMAC-SHA256 \
             Credential={credential}, SignedHeaders=host;x-amz-date;x-amz-target, Signature={tag}"
        ),
        format!(
            "/1/../q?Action=A+b&X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential={credential}&X-Amz-Date={time}\
             &X-Amz-Expires=60&X-Amz-SignedHeaders=host%3Bb&X-Amz-Signature={tag}\nhost:a\nb: c  d\nb:e"
        ),
    ];
    seeds.map(String::into_bytes).into()
}
