//! Samples of protocol version 1. Neighbouring fields have different values, so that swapping two changes the bytes.

use bytes::{Bytes, BytesMut};

use super::{Listing, every};
use crate::basics::ids::*;
use crate::wire::control::*;
use crate::wire::frame::{FrameType, empty};
use crate::wire::hot::{self, AckKind, AckRow, AckRun, Behind, Credit, DeliverHead, DeliverMeta};
use crate::wire::policy::*;
use crate::{ErrorCode, Message, WireError};

#[test]
fn protocol_1_has_these_bytes() {
    let mut listing = Listing::default();
    for &kind in FrameType::ALL {
        frames(kind, &mut listing);
    }
    nested_enums(&mut listing);
    listing.assert_matches(include_str!("v1.txt"));
}

#[rustfmt::skip]
fn frames(kind: FrameType, listing: &mut Listing) {
    use FrameType as F;
    let name = &format!("{kind:?}");
    let handle = ProducerHandle(9);
    let session = SessionId(1 << 32 | 7);
    let credit = Credit { max_messages: 300, max_bytes: 70_000 };
    let lease = LeaseName { offset: Offset(500), delivery: Delivery(2) };
    let mut hot_frame = BytesMut::new();
    match kind {
        F::Hello => listing.frame(name, kind, &Hello {
            version_min: 1, version_max: 2, token: Some("tok".into()), client_name: "cli".into(),
        }),
        F::Welcome => listing.frame(name, kind, &Welcome {
            version: 1, store_id: [7; 16], recovery_epoch: 3, broker_version: "0.1.0".into(),
        }),
        F::Request => {
            for (name, request) in requests() {
                listing.frame(name, kind, &RequestFrame { id: 300, request });
            }
        }
        F::Response => {
            for (name, response) in responses() {
                listing.frame(name, kind, &ResponseFrame { id: 300, result: Ok(response) });
            }
            listing.frame("Response(Err)", kind, &ResponseFrame { id: 300, result: Err(error()) });
        }
        F::GoAway => listing.frame(name, kind, &GoAway { deadline_ms: 900, reason: "bye".into() }),
        F::Error => listing.frame(name, kind, &error()),
        F::OpenProducer => listing.frame(name, kind, &OpenProducer {
            handle, topic: "t".into(), producer_id: Some("p".into()),
            resume: Some(ProducerResume { producer: ProducerKey(2), epoch: Epoch(3), last_known: Sequence(4) }),
        }),
        F::ProducerOpened => listing.frame(name, kind, &ProducerOpened {
            handle, topic: TopicId(1), producer: ProducerKey(2), epoch: Epoch(3), last_sequence: Sequence(4), credit,
        }),
        F::Publish => {
            let message = encoded_message();
            let prefix = hot::Publish::prefix(handle, Sequence(4), 1, Behind::Much, message.len());
            listing.bytes(name, &[&prefix[..], &message].concat());
        }
        F::PublishAck => {
            let kinds = [AckKind::Appended, AckKind::Duplicate, AckKind::DuplicateUnknown];
            let rows = kinds.map(|kind| AckRow { last_sequence: Sequence(5), offset: Offset(6), count: 7, kind });
            let pressure = Some(ErrorCode::DiskLow);
            hot::PublishAck { handle, credit, pressure, retry_after_ms: 4, rows: rows.into() }.encode(&mut hot_frame);
            listing.bytes(name, &hot_frame);
        }
        F::PublishRefused => listing.frame(name, kind, &PublishRefused {
            handle, previous: Sequence(1), count: 2, last_accepted: Sequence(3), error: error(),
        }),
        F::CloseProducer => listing.frame(name, kind, &CloseProducer { handle, leaving: Leaving::ForNow }),
        F::ProducerEnded => listing.frame(name, kind, &ProducerEnded { handle, error: Some(error()) }),
        F::OpenConsumer => listing.frame(name, kind, &OpenConsumer {
            topic: "t".into(), subscription: "s".into(),
            create: Some(CreateSubscription { config: subscription_config(), start: StartAt::Latest }),
            resume: Some(SessionResume { session, token: 8 }), consumer_name: "c".into(),
        }),
        F::ConsumerOpened => listing.frame(name, kind, &ConsumerOpened {
            session, token: 8, topic: TopicId(2), subscription: SubscriptionId(3), mode: SubscriptionMode::Queue,
            lease_ms: 4, leases: vec![lease], resumed: true, position: Offset(5), processing_timeout_ms: 6,
        }),
        F::ConsumerCredit => listing.bytes(name, &hot::ConsumerCredit { credit, begun: 5 }.encode()),
        F::Deliver => {
            let meta = DeliverMeta { offset: Offset(7), published_at: Timestamp(9), delivery: Delivery(2), attempt: 3 };
            let mut head = DeliverHead::default();
            let message = encoded_message();
            head.push(meta, b"abc", [message.len()]);
            listing.bytes(name, &[head.encode(), message].concat());
        }
        F::ConsumerNotice => {
            let notices = every!(ConsumerNotice:
                LeasesLost { leases: vec![lease], reason: LostReason::Seek },
                Active { from: Offset(5) },
                Standby,
                Paused { reason: "why".into() },
                Corrupt { first: Offset(5), next: Offset(6) },
            );
            for (name, notice) in notices {
                listing.frame(name, kind, &notice);
            }
        }
        F::OpenSettlements => listing.frame(name, kind, &OpenSettlements { session, token: 8 }),
        F::Acks => {
            hot::encode_acks(&[AckRun { offset: Offset(5), delivery: Delivery(2), run: 3 }], false, &mut hot_frame);
            listing.bytes(name, &hot_frame);
        }
        F::Settle => {
            let outcomes = every!(Outcome:
                Nack { delay_ms: Some(4), code: 5, reason: "no".into() },
                Reject { kind: RejectKind::Undecodable, code: 5, reason: "no".into() },
                Release { delay_ms: Some(4) },
                Extend,
            );
            for (name, outcome) in outcomes {
                listing.frame(name, kind, &Settle { items: vec![SettleItem { lease, outcome }] });
            }
        }
        F::Commit => listing.bytes(name, &hot::encode_commit(Offset(500))),
        F::Settled => listing.frame(name, kind, &Settled {
            upto: 9,
            refused: vec![SettleRefused { ordinal: 8, code: ErrorCode::LeaseLost, state: MessageState::Dead }],
        }),
        F::SettlementsOpened | F::Renew | F::CloseSession | F::SessionClosed => listing.bytes(name, &empty(kind)),
        // Version 2.
        F::Call | F::Reply | F::Members | F::AckAndPublish | F::Outputs | F::StepResult => {}
    }
}

#[rustfmt::skip]
fn requests() -> [(&'static str, Request); 25] {
    let t = || "t".to_owned();
    let s = || "s".to_owned();
    let filter = || DeadFilter { offsets: vec![Offset(5)], reason: Some(DeadReason::MaxAge), limit: Some(6) };
    let topic_patch = TopicPatch {
        retention_ms: Some(3), max_bytes: Some(Some(4)), max_messages: Some(None), on_limit: Some(OnLimit::Drop),
        ttl_ms: Some(Some(5)),
    };
    let subscription_patch = SubscriptionPatch {
        lease_ms: Some(3), processing_timeout_ms: Some(4), hold_max_ms: Some(5),
        backoff: Some(Backoff::Fixed { wait_ms: 6 }), jitter: Some(Jitter::None), max_attempts: Some(7),
        max_deliveries: Some(8), max_age_ms: Some(Some(9)), max_in_flight: Some(10), dead_letter: Some("d".into()),
    };
    every!(Request:
        Ping,
        TopicCreate { name: t(), config: topic_config() },
        TopicList { after: Some(t()), limit: 5 },
        TopicShow { name: t() },
        TopicUpdate { name: t(), patch: topic_patch },
        TopicPurge { name: t() },
        TopicDelete { name: t(), force: true },
        SubscriptionCreate { topic: t(), name: s(), config: subscription_config(), start: StartAt::Offset(Offset(5)) },
        SubscriptionList { topic: t() },
        SubscriptionShow { topic: t(), name: s() },
        SubscriptionUpdate { topic: t(), name: s(), patch: subscription_patch },
        SubscriptionPause { topic: t(), name: s() },
        SubscriptionResume { topic: t(), name: s() },
        SubscriptionSeek { topic: t(), name: s(), to: StartAt::Time(Timestamp(500)) },
        SubscriptionDelete { topic: t(), name: s() },
        DeadList { topic: t(), subscription: s(), from: Offset(5), limit: 6 },
        DeadRedrive {
            topic: t(), subscription: s(), filter: filter(), rate_per_s: Some(7), target: RedriveTarget::Topic,
        },
        DeadPurge { topic: t(), subscription: s(), filter: filter() },
        Peek { topic: t(), from: Offset(5), limit: 6 },
        TokenNew { name: "n".into() },
        TokenList,
        TokenRevoke { name: "n".into() },
        Status,
        RedriveShow { job: 5 },
        RedriveCancel { job: 5 },
    )
}

#[rustfmt::skip]
fn responses() -> [(&'static str, Response); 12] {
    let topic = || TopicView {
        name: "t".into(), id: TopicId(2), config: topic_config(), first: Offset(3), next: Offset(4), bytes: 5,
        delayed: 6, subscriptions: 7, created_at: Timestamp(8), dead_letters: Some(9), oldest_dead_at: Some(Timestamp(10)),
    };
    let subscription = || SubscriptionView {
        topic: "t".into(), name: "s".into(), id: SubscriptionId(2), config: subscription_config(),
        dead_letter: "d".into(), paused: true, floor: Offset(3), backlog: 4, ready: 5, in_flight: 6, scheduled: 7,
        dead: 8, consumers: 9, oldest_ready_ms: Some(10), next_due: Some(Timestamp(11)), pinned_bytes: 12,
        stalled: Some("why".into()),
    };
    let failure = HistoryView { at: Timestamp(13), duration_ms: 14, consumer: "c".into(), outcome: "nack".into(), code: 15 };
    let letter = DeadLetterView {
        offset: Offset(2), source_topic: "t".into(), source_offset: Offset(3), subscription: "s".into(),
        reason: DeadReason::Rejected, error_code: 4, error: "e".into(), failures: 5, deliveries: 6, releases: 7,
        redrives: 8, published_at: Timestamp(9), first_attempt_at: Some(Timestamp(10)), dead_at: Timestamp(11),
        consumer: "c".into(), history: vec![failure], message: "m".into(),
    };
    let peeked = PeekedMessage { offset: Offset(2), published_at: Timestamp(3), extra: "x".into(), message: "m".into() };
    let status = StatusView {
        broker_version: "0.1.0".into(), store_id: [7; 16], recovery_epoch: 2, ready: true, remarks: vec!["r".into()],
        now: Timestamp(3), uptime_ms: 4, topics: vec![topic()], subscriptions: vec![subscription()], connections: 5,
        log_bytes: 6, segments: 7, appended: 8, durable: 9, memory_used: 10, memory_budget: 11, disk_free: 12,
        disk_total: 13,
    };
    every!(Response:
        Done,
        Topic(topic()),
        Topics { topics: vec![topic()], more: true },
        Subscription(subscription()),
        Subscriptions(vec![subscription()]),
        DeadLetters { letters: vec![letter], next: Offset(16), more: true },
        Redrive(RedriveView { job: 2, total: 3, done: 4, finished: true, cancelled: false }),
        Purged { count: 5 },
        Messages { messages: vec![peeked], next: Offset(4), more: true },
        Token { name: "n".into(), token: "tok".into() },
        Tokens(vec![TokenView { name: "n".into(), created_at: Timestamp(5) }]),
        Status(Box::new(status)),
    )
}

#[rustfmt::skip]
fn nested_enums(listing: &mut Listing) {
    listing.values(&every!(Backoff:
        Exponential { initial_ms: 3, multiplier_milli: 4, max_ms: 5 },
        Fixed { wait_ms: 3 },
        List { waits_ms: vec![3, 4] },
    ));
    listing.values(&every!(DeadReason: MaxAttempts, Rejected, MaxDeliveries, MaxAge, Expired, Undecodable, Damaged));
    listing.values(&every!(Jitter: Equal, Full, None));
    listing.values(&every!(Leaving: ForGood, ForNow));
    listing.values(&every!(LostReason:
        LeaseExpired, ProcessingTimeout, HoldMax, Seek, Purged, Deleted, Expired, Draining,
    ));
    listing.values(&every!(MessageState: Ready, Leased, Scheduled, Acked, Dead, Gone));
    listing.values(&every!(OnLimit: RefusePublish, DeadLetter, Drop));
    listing.values(&every!(RedriveTarget: Subscription, Topic));
    listing.values(&every!(RejectKind: Rejected, Undecodable));
    listing.values(&every!(StartAt: Earliest, Latest, Offset(Offset(5)), Time(Timestamp(5))));
    listing.values(&every!(SubscriptionMode: Queue, Stream));
    let codes = (0..=u16::MAX).map(ErrorCode::from);
    for code in codes.filter(|code| !matches!(code, ErrorCode::Unknown(_))) {
        listing.values(&[(&format!("ErrorCode::{code:?}"), code)]);
    }
}

fn error() -> WireError {
    WireError::new(ErrorCode::BacklogLimit, "full").retry_after(100)
}

fn topic_config() -> TopicConfig {
    TopicConfig {
        retention_ms: 20,
        max_bytes: Some(21),
        max_messages: Some(22),
        on_limit: OnLimit::Drop,
        ttl_ms: Some(23),
    }
}

fn subscription_config() -> SubscriptionConfig {
    SubscriptionConfig {
        mode: SubscriptionMode::Stream,
        lease_ms: 30,
        processing_timeout_ms: 31,
        hold_max_ms: 32,
        backoff: Backoff::Fixed { wait_ms: 33 },
        jitter: Jitter::None,
        max_attempts: 34,
        max_deliveries: 35,
        max_age_ms: Some(36),
        max_in_flight: 37,
        dead_letter: Some("d".into()),
    }
}

fn encoded_message() -> Bytes {
    let message = Message {
        key: "k".into(),
        headers: vec![("h".into(), "v".into())],
        delay_ms: 2,
        ttl_ms: 3,
        max_attempts: 4,
        backoff_initial_ms: 6,
        ..Message::new("payload")
    };
    let mut bytes = BytesMut::new();
    message.encode(Sequence(5), &mut bytes);
    bytes.freeze()
}
