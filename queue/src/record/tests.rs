//! Golden bytes of records, and the decoding of invalid input.

use super::*;
use millpond_protocol::Timestamp;
use millpond_protocol::control::{LeaseName, Outcome};
use millpond_protocol::limits::SETTLE_OFFSETS_MAX;
use proptest::prelude::*;

fn bytes_of(record: &Record<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    record.encode(&mut out);
    out
}

fn settle() -> Record<'static> {
    Record::Settle {
        subscription: SubscriptionId(3),
        session: SessionId(5),
        acks: vec![AckRun { offset: Offset(7), delivery: Delivery(1), run: 4 }],
        items: vec![SettleEntry {
            lease: LeaseName { offset: Offset(11), delivery: Delivery(2) },
            outcome: Outcome::Nack { delay_ms: None, code: 9, reason: "no".into() },
            begun_at: Some(Timestamp(5)),
            history: vec![HistoryItem {
                at: Timestamp(4),
                duration_ms: 3,
                consumer: "c".into(),
                outcome: FailureKind::Nack,
                code: 8,
            }],
        }],
    }
}

#[test]
fn the_bytes_of_a_publish_are_fixed_for_ever() {
    let record = Record::Publish {
        topic: TopicId(1),
        producer: ProducerKey(2),
        epoch: Epoch(3),
        previous: Sequence(4),
        count: 5,
        messages: b"xy",
    };
    let mut golden = vec![1, 0, 0, 0, 3, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0];
    golden.extend([4, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0, b'x', b'y']);
    assert_eq!(bytes_of(&record), golden);
    assert_eq!(record.kind(), 22);
    let admitted = Record::Admitted(record.as_publish().unwrap());
    assert_eq!(Record::decode(22, &golden), Ok(record));
    assert_eq!((admitted.kind(), bytes_of(&admitted)), (23, golden.to_vec()));
    assert_eq!(Record::decode(23, &golden), Ok(admitted));
}

#[test]
fn the_bytes_of_a_token_with_limits_are_fixed_for_ever() {
    let mut limits = TokenLimits::default();
    let unlimited = Record::add_token("n", [7; 32], limits.clone());
    assert_eq!(unlimited.kind(), 50);
    limits.allow = vec!["read:*".parse().unwrap()];
    limits.expires_at = Some(Timestamp(8));
    limits.publish_rate_per_s = Some(9);
    let record = Record::add_token("n", [7; 32], limits);
    let fields = b"\x03\x01\x09\x01\x07\x06read:*\x02\x03\x01\x01\x08\x03\x03\x01\x01\x09";
    let mut golden = [&[1, b'n'][..], &[7; 32], &[22], fields].concat();
    assert_eq!((record.kind(), bytes_of(&record)), (52, golden.clone()));
    assert_eq!(Record::decode(52, &golden), Ok(record));
    // A limit that this version does not know must not be ignored.
    let last_tag = golden.len() - 5;
    golden[last_tag] = 99;
    assert_eq!(Record::decode(52, &golden), Err(RecordError::Kind(52)));
}

#[test]
fn the_bytes_of_a_settlement_are_fixed_for_ever() {
    let mut golden = vec![3, 0, 0, 0, 1, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0];
    golden.extend([7, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 4, 0, 0, 0]);
    golden.extend([1, 11, 2, 0, 0, 9, 2, b'n', b'o', 1, 5, 1, 4, 3, 1, b'c', 0, 8]);
    assert_eq!(bytes_of(&settle()), golden);
    assert_eq!(Record::decode(33, &golden), Ok(settle()));
}

#[test]
fn the_bytes_of_a_lease_and_a_commit_are_fixed_for_ever() {
    let lease = Record::Lease {
        subscription: SubscriptionId(3),
        session: SessionId(5),
        ranges: vec![LeaseRange { offset: Offset(7), count: 8, delivery: Delivery(9) }],
    };
    let mut golden = vec![3, 0, 0, 0, 1, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0];
    golden.extend([7, 0, 0, 0, 0, 0, 0, 0, 8, 0, 0, 0, 9, 0, 0, 0]);
    assert_eq!(bytes_of(&lease), golden);
    assert_eq!(Record::decode(32, &golden), Ok(lease));
    let commit =
        Record::Commit { subscription: SubscriptionId(3), session: SessionId(5), next: Offset(6) };
    let golden = [3, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0, 6, 0, 0, 0, 0, 0, 0, 0];
    assert_eq!(bytes_of(&commit), golden);
    assert_eq!(Record::decode(34, &golden), Ok(commit));
}

#[test]
fn the_bytes_of_cold_records_are_fixed_for_ever() {
    let create = Record::TopicCreate { name: "a", config: TopicConfig::default() };
    assert_eq!(bytes_of(&create), [1, b'a', 0, 0, 0, 0, 0]);
    let mark = Record::Hint(RecoveryHint {
        next_topic: 2,
        next_subscription: 3,
        next_producer: 4,
        topics: vec![TopicHint {
            topic: TopicId(1),
            name: "a",
            first: Offset(5),
            next: Offset(300),
            bytes: 6,
        }],
        producers: vec![ProducerHint {
            producer: ProducerKey(7),
            topic: TopicId(1),
            name: Some("b"),
            epoch: Epoch(8),
            last: Sequence(9),
        }],
    });
    let mut golden = vec![2, 3, 4, 1, 1, 1, b'a', 5, 0xac, 2, 6];
    golden.extend([1, 7, 1, 1, 1, b'b', 8, 9]);
    assert_eq!(bytes_of(&mark), golden);
    let skip = Record::Skip { from: LogIndex(1), to: LogIndex(2), messages_max: 3 };
    assert_eq!(bytes_of(&skip), [1, 2, 3]);
    let expire = Record::Expire(Expired::TopicTtl { topic: TopicId(1), below: Offset(300) });
    assert_eq!(bytes_of(&expire), [3, 1, 0xac, 2]);
    let recall = Record::Expire(Expired::Recalled {
        subscription: SubscriptionId(1),
        session: SessionId(2),
        ranges: vec![LeaseRange { offset: Offset(3), count: 4, delivery: Delivery(5) }],
    });
    assert_eq!(bytes_of(&recall), [6, 1, 2, 1, 3, 4, 5]);
    let idle =
        Expired::Subscription { subscription: SubscriptionId(2), after_ms: 3, in_steps: true };
    assert_eq!(bytes_of(&Record::Expire(idle)), [7, 2, 3, 1]);
    let end = Record::SessionEnd {
        session: SessionId(1),
        clean: false,
        begun: vec![OffsetRun { offset: Offset(2), count: 1 }],
        story: Some(FailureHistory::default()),
    };
    assert_eq!(bytes_of(&end), [1, 0, 1, 2, 1, 1, 0, 0]);
    for record in [create, mark, skip, expire, recall, end] {
        let bytes = bytes_of(&record);
        assert_eq!(Record::decode(record.kind(), &bytes), Ok(record));
    }
    assert_eq!(Record::decode(71, &[2]), Ok(Record::Level(2)));
    assert_eq!(Record::decode(73, &[2]), Ok(Record::Level(2)));
    assert_eq!(Record::Level(2).kind(), 73);
    assert_eq!(Record::decode(95, &[]), Ok(Record::Restored));
    let setting = DeclaredSetting {
        stated: Some("a".to_owned()),
        expected: "b".to_owned(),
        owners: vec!["c".to_owned()],
        since: millpond_protocol::Timestamp(9),
    };
    let declared = Record::Declared(Box::new(DeclaredRecord {
        object: DeclaredObject::Subscription(SubscriptionId(2)),
        declared: Declared { fingerprints: vec![7], settings: [("s".to_owned(), setting)].into() },
    }));
    let bytes = b"\x01\x02\x01\x07\x01\x01s\x01\x01a\x01b\x01\x01c\x09";
    assert_eq!(Record::decode(91, bytes), Ok(declared));
    let operator = Record::Operator { name: "ops" };
    assert_eq!(Record::decode(54, b"\x03ops"), Ok(operator));
}

#[test]
fn the_bytes_of_a_sort_are_fixed_for_ever() {
    let key = KeyHash(6);
    let priority = 7;
    let lane = LaneId { key, priority };
    let matches = true;
    let tested = Verdict::Tested { count: 9, matches: 300 };
    let verdicts = [Verdict::Unreadable { matches }, Verdict::Read { lane, matches }, tested];
    let messages = (3..).map(Offset).zip(verdicts);
    let record = Record::Lanes(Box::new(LaneRecord::Sort {
        subscription: SubscriptionId(1),
        generation: Timestamp(2),
        messages: Vec::from_iter(
            messages.map(|(offset, verdict)| SortedMessage { offset, verdict }),
        ),
    }));
    let golden = [0, 1, 2, 3, 3, 0, 1, 4, 1, 6, 7, 1, 5, 2, 9, 0xac, 2];
    assert_eq!(bytes_of(&record), golden);
    assert_eq!(Record::decode(81, &golden), Ok(record));
}

#[test]
fn the_bytes_of_the_records_of_tasks_are_fixed_for_ever() {
    let rate = TaskRate { per_day: 5, burst: Some(6) };
    let policy = TaskPolicy {
        max_attempts: Some(2),
        backoff_ms: Some((3, 4)),
        breaker_codes: vec![69],
        rate,
        max_in_flight: 7,
    };
    let mut tasks = TaskNames::default();
    for name in [Some("a"), None, Some("a")] {
        tasks.push(name);
    }
    let lease = LeaseName { offset: Offset(2), delivery: Delivery(3) };
    let state =
        TaskChange::State { default_attempts: Some(9), policies: vec![("a".to_owned(), policy)] };
    let control = TaskChange::Control {
        task: "a".to_owned(),
        resets: true,
        paused: Some(false),
        limits: TaskLimits { rate: Some(rate), max_in_flight: None },
    };
    let sort = TaskChange::Sort { generation: Timestamp(2), messages: Vec::new(), tasks };
    let from = Offset(2);
    let offsets = vec![Offset(3)];
    let tasks = TaskNames::default();
    let set_aside = TaskChange::SetAside { offsets: offsets.clone() };
    let leases = vec![(lease, "b".to_owned())];
    let rules = StoredRules(millpond_protocol::rules::TaskRules::new().outage_max_ms(5));
    let state_rules = TaskChange::StateRules {
        default_attempts: Some(9),
        policies: vec![("a".to_owned(), rules.clone())],
    };
    let control_rules = TaskChange::ControlRules {
        task: "a".to_owned(),
        resets: true,
        paused: None,
        overrides: rules,
    };
    let index = TaskChange::Index(IndexedJobs {
        topic: TopicId(2),
        from: Offset(3),
        end: Offset(6),
        labels: vec![(Offset(4), 5)],
    });
    let golden: [(_, &[u8]); 10] = [
        (index, &[1, 10, 2, 3, 6, 1, 4, 5]),
        (state_rules, &[1, 7, 1, 9, 1, 1, b'a', 6, 1, 8, 3, 1, 1, 5]),
        (control_rules, &[1, 8, 1, b'a', 1, 0, 6, 1, 8, 3, 1, 1, 5]),
        (state, &[1, 0, 1, 9, 1, 1, b'a', 1, 2, 1, 3, 4, 1, 69, 5, 1, 6, 7]),
        (TaskChange::Withdraw, &[1, 1]),
        (control, &[1, 2, 1, b'a', 1, 1, 0, 1, 5, 1, 6, 0]),
        (sort, &[1, 3, 2, 0, 1, 1, b'a', 3, 1, 0, 0, 1, 0]),
        (TaskChange::SortDead { from, offsets, tasks }, &[1, 4, 2, 1, 3, 0, 0]),
        (set_aside, &[1, 5, 1, 3]),
        (TaskChange::Unrunnable { leases }, &[1, 6, 1, 2, 3, 1, b'b']),
    ];
    for (change, bytes) in golden {
        let subscription = SubscriptionId(1);
        let record = Record::Tasks(Box::new(TaskRecord { subscription, change }));
        assert_eq!(bytes_of(&record), bytes);
        assert_eq!(Record::decode(82, bytes), Ok(record));
    }
}

#[test]
fn an_unknown_kind_is_reported_with_its_number() {
    assert_eq!(Record::decode(200, &[]), Err(RecordError::Kind(200)));
}

#[test]
fn a_settlement_or_lease_with_too_many_offsets_is_malformed() {
    let settle = |run| Record::Settle {
        subscription: SubscriptionId(3),
        session: SessionId(5),
        acks: vec![AckRun { offset: Offset(0), delivery: Delivery(1), run }],
        items: Vec::new(),
    };
    let max = settle(SETTLE_OFFSETS_MAX as u32);
    assert_eq!(Record::decode(33, &bytes_of(&max)), Ok(max));
    let more = bytes_of(&settle(SETTLE_OFFSETS_MAX as u32 + 1));
    let error = RecordError::Layout { kind: 33 };
    assert_eq!(Record::decode(33, &more), Err(error));
    let lease = Record::Lease {
        subscription: SubscriptionId(3),
        session: SessionId(5),
        ranges: vec![LeaseRange {
            offset: Offset(0),
            count: SETTLE_OFFSETS_MAX as u32 + 1,
            delivery: Delivery(1),
        }],
    };
    let error = RecordError::Layout { kind: 32 };
    assert_eq!(Record::decode(32, &bytes_of(&lease)), Err(error));
}

#[test]
fn trailing_bytes_are_an_error() {
    let mut bytes = bytes_of(&Record::TopicPurge { topic: TopicId(1) });
    bytes.push(0);
    let error = RecordError::Layout { kind: kind::TopicPurge };
    assert_eq!(Record::decode(kind::TopicPurge, &bytes), Err(error));
}

proptest! {
    #[test]
    fn hostile_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        // Random bytes rarely fit a layout, so every kind gets them, and their first byte alone too.
        for bytes in [&bytes[..], &bytes[..bytes.len().min(1)]] {
            for stored in 0..=u8::MAX {
                // A level is read from its earlier kind too, and written only as the later one.
                let written = if stored == kind::Level { kind::RuleLevel } else { stored };
                if let Ok(record) = Record::decode(stored, bytes) {
                    prop_assert_eq!(record.kind(), written);
                }
            }
        }
    }
}

#[test]
fn the_bytes_of_timed_and_sqs_queue_records_never_change() {
    let subscription = SubscriptionId(3);
    let lease = LeaseName { offset: Offset(7), delivery: Delivery(2) };
    let ranges = vec![LeaseRange { offset: Offset(7), count: 4, delivery: Delivery(2) }];
    let kind = LeaseKind::Visibility;
    let lease_ms = 100;
    let leases = TakeRecord { subscription, kind, lease_ms, ranges };
    let take = Record::Take(leases.clone());
    let items = vec![TakenSettlement {
        lease,
        settlement: LoggedSettlement::Hide { ms: 9 },
        taken_at: Some(Timestamp(5)),
        history: Vec::new(),
    }];
    let settle = Record::SettleTaken(SettleTakenRecord { subscription, items });
    let failed = Vec::new();
    let released = vec![lease];
    let timed_out = Record::TimedOut(TimedOutRecord { subscription, failed, released });
    let change = QueueChange {
        labels: vec![("k".into(), Some("v".into()))],
        max_age_ms: Some(8),
        dead_letter: Some(Some(DeadLetterLink { topic: "d".into(), max_deliveries: 5 })),
        is_setting: true,
    };
    let sqs_queue = |record| Record::SqsQueue(Box::new(record));
    let fair = SqsQueueRecord::ShareFairly { subscription, change: QueueChange::default() };
    let named = Record::Named(Box::new(NamedRecord { consumer: "w".into(), record: take.clone() }));
    let rewind = Record::SubscriptionRewind {
        subscription,
        to: StartPosition::At(Offset(7)),
        keep: Keep::DueFrom(Timestamp(9)),
    };
    let identity = Identity(5);
    let store = Identity(6);
    let golden: [(Record<'_>, u8, &[u8]); 13] = [
        (rewind, 16, &[3, 2, 7, 1, 9]),
        (Record::Identity(IdentityRecord { identity, store }), 96, &[5, 6]),
        (Record::IdentifiedHint(RecoveryHint::default(), identity), 97, &[0, 0, 0, 0, 0, 5]),
        (Record::ForgetFinished { topic: TopicId(3), keep: 9 }, 47, &[3, 9]),
        (
            Record::EraseFinished { subscription, offsets: vec![Offset(7)], before: Timestamp(9) },
            48,
            &[3, 1, 7, 9],
        ),
        (Record::WorkerTake(leases), 28, &[3, 1, 100, 1, 7, 4, 2]),
        (sqs_queue(fair), 72, &[7, 3, 0, 0, 0, 0]),
        (named, 29, &[1, b'w', 36, 3, 1, 100, 1, 7, 4, 2]),
        (take, 36, &[3, 1, 100, 1, 7, 4, 2]),
        (settle, 37, &[3, 1, 7, 2, 6, 9, 1, 5, 0]),
        (timed_out, 38, &[3, 0, 1, 7, 2]),
        (
            sqs_queue(SqsQueueRecord::Update { subscription, change }),
            72,
            &[1, 3, 1, 1, b'k', 1, 1, b'v', 1, 8, 1, 1, 1, b'd', 5, 1],
        ),
        (sqs_queue(SqsQueueRecord::CancelMove { subscription, task: 6 }), 72, &[5, 3, 6]),
    ];
    for (record, kind, bytes) in golden {
        assert_eq!((record.kind(), &bytes_of(&record)[..]), (kind, bytes));
        assert_eq!(Record::decode(kind, bytes), Ok(record));
    }
    let append = Record::Append(PublishRecord::without_producer(TopicId(1), 5, b"xy"));
    assert_eq!(Record::decode(24, &bytes_of(&append)), Ok(append));
}
