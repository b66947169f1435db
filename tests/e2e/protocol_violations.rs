//! Peers that violate the protocol. Each must get an error that says why, and other clients must be unaffected.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use millpond_client::{Client, Error, ErrorCode, Message, StartAt};
use millpond_protocol::WireError;
use millpond_protocol::control::{
    CloseProducer, ConsumerOpened, LeaseName, Leaving, OpenConsumer, OpenProducer, OpenSettlements,
    Outcome, ProducerEnded, ProducerOpened, ProducerResume, RejectKind, ResponseFrame,
    SessionResume, Settle, SettleItem, SettleRefused, Settled,
};
use millpond_protocol::frame::{FrameType, body_bytes_max};
use millpond_protocol::hot::{
    AckKind, AckRun, ConsumerCredit, Credit, PublishAck, decode_deliver, encode_acks,
};
use millpond_protocol::ids::{Delivery, Offset, ProducerHandle, Sequence, SessionId};
use millpond_protocol::limits::{
    PRODUCER_ID_BYTES_MAX, REASON_BYTES_MAX, SETTLE_OFFSETS_MAX, STREAM_PRODUCERS_MAX,
};
use quinn::ConnectionError;
use tokio::time::{sleep, timeout};

use crate::common::{TIMEOUT, broker, broker_with, builder, next, publish, quick_retries, text};
use crate::health::{self, get};
use crate::raw::{
    FIRST, Peer, RawConnection, RawStream, frame_header, hello, open_producer,
    publish as publish_frame, publish_of, whole_frame,
};

/// Asserts that a well-behaved client can still publish and consume.
pub async fn assert_still_serves(client: &Client) {
    let name = "witness";
    let witness = client.subscribe("orders", name);
    let witness = witness.create(quick_retries(1, 3), StartAt::Latest);
    let mut consumer = witness.open().await.unwrap();
    publish(client, &["still there"]).await;
    let delivery = next(&mut consumer).await;
    assert_eq!(text(&delivery), "still there");
    delivery.ack().await.unwrap();
    consumer.close().await;
    client.delete_subscription("orders", name).await.unwrap();
}

fn assert_error(error: &WireError, code: ErrorCode, what: FrameType) {
    assert_eq!(error.code, code, "{what:?}: {error}");
    assert!(error.message.len() > 10, "{what:?}: {error}");
}

#[tokio::test]
async fn a_stream_must_start_with_an_opening_frame() {
    let (broker, client) = broker().await;
    let mut raw = Peer::new(&broker).connect(&broker).await;
    for &kind in FrameType::ALL {
        let mut wire = raw.stream().await;
        wire.bytes(&whole_frame(kind, &[])).await;
        assert_error(&wire.refusal().await, ErrorCode::Malformed, kind);
    }
    raw.ping().await;
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_body_that_is_garbage_ends_its_stream_only() {
    let (broker, client) = broker().await;
    let mut raw = Peer::new(&broker).connect(&broker).await;
    for &kind in FrameType::ALL {
        let mut wire = raw.stream().await;
        wire.bytes(&whole_frame(kind, &[0xff; 40])).await;
        let code = match body_bytes_max(kind) {
            0 => ErrorCode::TooLarge,
            _ => ErrorCode::Malformed,
        };
        assert_error(&wire.refusal().await, code, kind);
    }
    raw.ping().await;
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_truncated_frame_is_refused_as_malformed() {
    let (broker, client) = broker().await;
    let mut raw = Peer::new(&broker).connect(&broker).await;
    for &kind in FrameType::ALL {
        for cut in [1, 7, 9] {
            if body_bytes_max(kind) == 0 && cut > 8 {
                continue;
            }
            let mut wire = raw.stream().await;
            let length = body_bytes_max(kind).min(16) as u32;
            let bytes = [&frame_header(kind as u8, length, 0)[..], &[1; 16]].concat();
            wire.bytes(&bytes[..cut]).await;
            wire.finish();
            assert_error(&wire.refusal().await, ErrorCode::Malformed, kind);
        }
    }
    raw.ping().await;
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_length_beyond_the_limit_is_refused_by_the_header_alone() {
    let (broker, client) = broker().await;
    let mut raw = Peer::new(&broker).connect(&broker).await;
    for &kind in FrameType::ALL {
        for length in [u32::MAX, body_bytes_max(kind) as u32 + 1] {
            let mut wire = raw.stream().await;
            wire.bytes(&frame_header(kind as u8, length, 0)).await;
            assert_error(&wire.refusal().await, ErrorCode::TooLarge, kind);
        }
    }
    raw.ping().await;
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn reserved_bits_and_unknown_types_are_refused() {
    let (broker, client) = broker().await;
    let mut raw = Peer::new(&broker).connect(&broker).await;
    for &kind in FrameType::ALL {
        let mut flagged = frame_header(kind as u8, 0, 0);
        for at in 5..8 {
            flagged[at] = 0x80;
            let mut wire = raw.stream().await;
            wire.bytes(&flagged).await;
            assert_error(&wire.refusal().await, ErrorCode::Malformed, kind);
            flagged[at] = 0;
        }
    }
    for code in (0..=u8::MAX).filter(|&code| FrameType::try_from(code).is_err()) {
        let mut wire = raw.stream().await;
        wire.bytes(&frame_header(code, 0, 0)).await;
        let error = wire.refusal().await;
        assert_eq!(error.code, ErrorCode::Malformed, "{code}: {error}");
    }
    raw.ping().await;
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn an_unexpected_frame_on_an_open_stream_ends_it() {
    use FrameType as F;
    let (broker, client) = broker().await;
    let peer = Peer::new(&broker);
    let mut raw = peer.connect(&broker).await;
    for &kind in F::ALL {
        let frame = whole_frame(kind, &[]);
        if kind != F::Publish {
            let (mut wire, _) = raw.producer().await;
            wire.bytes(&frame).await;
            assert_error(&wire.refusal().await, ErrorCode::Malformed, kind);
        }
        if kind != F::ConsumerCredit {
            let (mut wire, _) = raw.consumer("c").await;
            wire.bytes(&frame).await;
            assert_error(&wire.refusal().await, ErrorCode::Malformed, kind);
        }
        if ![F::Acks, F::Settle, F::Commit, F::Renew, F::CloseSession].contains(&kind) {
            let (_deliveries, opened) = raw.consumer("c").await;
            let mut wire = raw.settlements(&opened).await;
            wire.bytes(&frame).await;
            assert_error(&wire.refusal().await, ErrorCode::Malformed, kind);
        }
        if kind != F::Request {
            let mut other = peer.connect(&broker).await;
            other.control.bytes(&frame).await;
            assert_error(&other.control.refusal().await, ErrorCode::Malformed, kind);
            assert_closed(&other, ErrorCode::Malformed).await;
        }
    }
    raw.ping().await;
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn garbage_on_an_open_stream_ends_it() {
    use FrameType as F;
    let (broker, client) = broker().await;
    let peer = Peer::new(&broker);
    let mut raw = peer.connect(&broker).await;
    for body in [&[][..], &[0xff; 7], &[0xff; 60]] {
        let (mut wire, _) = raw.producer().await;
        wire.bytes(&whole_frame(F::Publish, body)).await;
        assert_error(&wire.refusal().await, ErrorCode::Malformed, F::Publish);
        for kind in [F::OpenProducer, F::CloseProducer] {
            let (mut wire, _) = raw.producer().await;
            wire.bytes(&whole_frame(kind, body)).await;
            assert_error(&wire.refusal().await, ErrorCode::Malformed, kind);
        }
        for kind in [F::Acks, F::Settle, F::Commit] {
            let (_deliveries, opened) = raw.consumer("c").await;
            let mut wire = raw.settlements(&opened).await;
            // A commit frame may have trailing fields, so only a short body is malformed.
            let body = if kind == F::Commit { &body[..body.len().min(7)] } else { body };
            wire.bytes(&whole_frame(kind, body)).await;
            assert_error(&wire.refusal().await, ErrorCode::Malformed, kind);
        }
        let mut other = peer.connect(&broker).await;
        other.control.bytes(&whole_frame(F::Request, body)).await;
        assert_error(&other.control.refusal().await, ErrorCode::Malformed, F::Request);
        assert_closed(&other, ErrorCode::Malformed).await;
    }
    let (mut wire, _) = raw.consumer("c").await;
    wire.bytes(&whole_frame(F::ConsumerCredit, &[0xff; 23])).await;
    assert_error(&wire.refusal().await, ErrorCode::Malformed, F::ConsumerCredit);
    raw.ping().await;
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn an_unknown_request_is_refused_without_closing_the_connection() {
    let (broker, client) = broker().await;
    let mut raw = Peer::new(&broker).connect(&broker).await;
    // Request ID 7, followed by a request kind that does not exist.
    let newer = whole_frame(FrameType::Request, &[7, 100, 1, 2]);
    raw.control.bytes(&newer).await;
    let response: ResponseFrame = raw.control.expect(FrameType::Response).await;
    assert_eq!(response.id, 7);
    let refusal = response.result.unwrap_err();
    assert_error(&refusal, ErrorCode::Malformed, FrameType::Request);
    raw.ping().await;
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn invalid_batches_are_refused_and_nothing_is_appended() {
    let (broker, client) = broker().await;
    let mut raw = Peer::new(&broker).connect(&broker).await;
    let good = || Message::new("m");
    let mut forged = good();
    forged.headers.push(("mp-dead-reason".into(), Bytes::new()));
    let mut flipped = publish_frame(0, 1, &[good()]).to_vec();
    *flipped.last_mut().unwrap() ^= 1;
    let mut left_over = publish_frame(0, 1, &[good(), good()]).to_vec();
    left_over[16] = 1;
    let mut missing = publish_frame(0, 1, &[good()]).to_vec();
    missing[16] = 2;
    for (what, frame, code) in [
        ("a reserved header", publish_frame(0, 1, &[forged]).to_vec(), ErrorCode::ReservedHeader),
        ("a flipped bit", flipped, ErrorCode::Malformed),
        ("one message too many", left_over, ErrorCode::Malformed),
        ("one message too few", missing, ErrorCode::Malformed),
        (
            "a sequence that does not increase",
            publish_frame(5, 5, &[good()]).to_vec(),
            ErrorCode::Malformed,
        ),
    ] {
        let (mut wire, _) = raw.producer().await;
        wire.bytes(&frame).await;
        let ended: ProducerEnded = wire.expect(FrameType::ProducerEnded).await;
        let error = ended.error.unwrap();
        assert_eq!((ended.handle, error.code), (FIRST, code), "{what}: {error}");
        // The stream still works for another producer.
        wire.open_producer(ProducerHandle(2)).await;
    }
    assert_eq!(client.topic("orders").await.unwrap().next, Offset(0));
    let (mut wire, _) = raw.producer().await;
    wire.bytes(&publish_frame(0, 1, &[])).await;
    assert_error(&wire.refusal().await, ErrorCode::Malformed, FrameType::Publish);
    raw.ping().await;
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn an_unsupported_version_is_refused_with_what_to_upgrade() {
    let (broker, client) = broker().await;
    let peer = Peer::new(&broker);
    for (min, max) in [(3, 9), (0, 0), (1, 1), (u16::MAX, u16::MAX), (1, 0)] {
        let connection = peer.dial(&broker).await.unwrap();
        let mut control = RawStream::open(&connection).await;
        control.control(FrameType::Hello, &hello(min, max)).await;
        let error = control.refusal().await;
        assert_eq!(error.code, ErrorCode::Version, "{min} to {max}: {error}");
        let advice = if max < 2 { "upgrade the client to 0.7.0" } else { "upgrade the broker" };
        assert!(error.message.contains(advice), "{error}");
        let raw = RawConnection { connection, control };
        assert_closed(&raw, ErrorCode::Version).await;
    }
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_connection_without_a_hello_is_closed() {
    let (broker, client) = broker_with(|config| config.quic.handshake_deadline_ms = 1_000).await;
    let peer = Peer::new(&broker);
    let silent = peer.dial(&broker).await.unwrap();
    let half = peer.dial(&broker).await.unwrap();
    let mut wire = RawStream::open(&half).await;
    wire.bytes(&frame_header(FrameType::Hello as u8, 100, 0)).await;
    for connection in [silent, half] {
        let closed = timeout(TIMEOUT, connection.closed()).await;
        let closed = closed.expect("the handshake deadline closes the connection");
        assert!(matches!(closed, ConnectionError::ApplicationClosed(_)), "{closed}");
    }
    for &kind in FrameType::ALL {
        let connection = peer.dial(&broker).await.unwrap();
        let mut control = RawStream::open(&connection).await;
        control.bytes(&whole_frame(kind, &[])).await;
        assert_error(&control.refusal().await, ErrorCode::Malformed, kind);
        let raw = RawConnection { connection, control };
        assert_closed(&raw, ErrorCode::Malformed).await;
    }
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_wrong_alpn_or_ca_fails_the_handshake() {
    let (broker, client) = broker().await;
    let web = Peer::with_alpn(&broker, b"h3").dial(&broker).await;
    const NO_APPLICATION_PROTOCOL: u64 = 0x100 + 120;
    match web {
        Err(ConnectionError::ConnectionClosed(close)) => {
            assert_eq!(u64::from(close.error_code), NO_APPLICATION_PROTOCOL);
        }
        other => panic!("{other:?}"),
    }
    let (stranger, _) = crate::common::broker().await;
    let error = builder(&stranger).connect(&broker.url()).await.err().unwrap();
    assert!(matches!(error, Error::Tls(_)), "{error:?}");
    assert!(error.to_string().contains("not signed by the CA"), "{error}");
    assert!(!error.is_retriable());
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
    stranger.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_credit_overrun_ends_only_that_producer() {
    let (broker, client) = broker().await;
    let mut raw = Peer::new(&broker).connect(&broker).await;
    let (mut wire, _) = raw.producer().await;
    let second = ProducerHandle(2);
    wire.open_producer(second).await;
    const BATCH: u64 = 4_096;
    let messages = vec![Message::new(""); BATCH as usize];
    // Send faster than the broker can commit.
    let batches = (0..).map(|n| publish_frame(n * BATCH, n * BATCH + 1, &messages));
    let ended = wire.flood(batches).await;
    assert_eq!(ended.handle, FIRST);
    let error = ended.error.unwrap();
    assert_error(&error, ErrorCode::CreditOverrun, FrameType::Publish);
    drop(wire);
    let (mut wire, _) = raw.producer().await;
    wire.open_producer(second).await;
    wire.bytes(&publish_of(second, 0, 1, &[Message::new("m")])).await;
    assert_eq!(acked(&mut wire).await, (second, 1));
    raw.ping().await;
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn an_error_in_one_producer_does_not_affect_others_on_its_stream() {
    let (broker, client) = broker().await;
    let mut raw = Peer::new(&broker).connect(&broker).await;
    let (mut wire, _) = raw.producer().await;
    let [second, third] = [2, 3].map(ProducerHandle);
    wire.open_producer(second).await;
    let good = || [Message::new("m")];
    let mut flipped = publish_frame(0, 1, &good()).to_vec();
    *flipped.last_mut().unwrap() ^= 1;
    wire.bytes(&flipped).await;
    // Frames that the ended producer sends before it learns of the error are skipped, whatever their size.
    let large = [Message::new(vec![7; 1 << 20])];
    wire.bytes(&publish_frame(0, 1, &large)).await;
    wire.bytes(&publish_of(second, 0, 1, &good())).await;
    let ended: ProducerEnded = wire.expect(FrameType::ProducerEnded).await;
    assert_eq!(ended.handle, FIRST);
    assert_eq!(acked(&mut wire).await, (second, 1));

    let unknown = OpenProducer { topic: "nowhere".to_owned(), ..open_producer(third) };
    wire.control(FrameType::OpenProducer, &unknown).await;
    ended_with(&mut wire, third, ErrorCode::UnknownTopic).await;
    for (handle, id) in [(4, String::new()), (5, "x".repeat(PRODUCER_ID_BYTES_MAX + 1))] {
        let handle = ProducerHandle(handle);
        let named = OpenProducer { producer_id: Some(id), ..open_producer(handle) };
        wire.control(FrameType::OpenProducer, &named).await;
        ended_with(&mut wire, handle, ErrorCode::InvalidName).await;
    }
    wire.bytes(&publish_of(second, 1, 2, &good())).await;
    assert_eq!(acked(&mut wire).await, (second, 1));
    assert_eq!(client.topic("orders").await.unwrap().next, Offset(2));
    raw.ping().await;
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn an_unknown_or_reused_producer_handle_ends_the_stream() {
    use FrameType as F;
    let (broker, client) = broker().await;
    let mut raw = Peer::new(&broker).connect(&broker).await;
    let good = [Message::new("m")];
    for handle in [0, 2, u32::MAX].map(ProducerHandle) {
        let (mut wire, _) = raw.producer().await;
        wire.bytes(&publish_of(handle, 0, 1, &good)).await;
        assert_error(&wire.refusal().await, ErrorCode::Malformed, F::Publish);
        let (mut wire, _) = raw.producer().await;
        let close = CloseProducer { handle, leaving: Leaving::ForGood };
        wire.control(F::CloseProducer, &close).await;
        assert_error(&wire.refusal().await, ErrorCode::Malformed, F::CloseProducer);
    }
    for handle in [0, 4, 5].map(ProducerHandle) {
        let (mut wire, _) = raw.producer().await;
        wire.open_producer(ProducerHandle(5)).await;
        wire.ask_for_producer(handle).await;
        assert_error(&wire.refusal().await, ErrorCode::Malformed, F::OpenProducer);
    }
    let mut wire = raw.stream().await;
    wire.ask_for_producer(ProducerHandle(0)).await;
    assert_error(&wire.refusal().await, ErrorCode::Malformed, F::OpenProducer);
    // A handle cannot be reused after its producer has ended either.
    let (mut wire, _) = raw.producer().await;
    close_producer(&mut wire, FIRST, Leaving::ForGood).await;
    wire.ask_for_producer(FIRST).await;
    assert_error(&wire.refusal().await, ErrorCode::Malformed, F::OpenProducer);
    assert_eq!(client.topic("orders").await.unwrap().next, Offset(0));
    raw.ping().await;
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_closed_producer_is_ignored_and_can_resume_unless_closed_for_good() {
    let (broker, client) = broker().await;
    let mut raw = Peer::new(&broker).connect(&broker).await;
    let (mut wire, mut opened) = raw.producer().await;
    let good = [Message::new("m")];
    wire.bytes(&publish_frame(0, 1, &good)).await;
    assert_eq!(acked(&mut wire).await, (FIRST, 1));
    close_producer(&mut wire, FIRST, Leaving::ForNow).await;
    wire.bytes(&publish_frame(1, 2, &good)).await;
    // A second close is ignored.
    let close = CloseProducer { handle: FIRST, leaving: Leaving::ForGood };
    wire.control(FrameType::CloseProducer, &close).await;
    for (handle, last) in [(2, 1), (3, 1)].map(|(n, last)| (ProducerHandle(n), Sequence(last))) {
        let resume =
            ProducerResume { producer: opened.producer, epoch: opened.epoch, last_known: last };
        let back = OpenProducer { resume: Some(resume), ..open_producer(handle) };
        wire.control(FrameType::OpenProducer, &back).await;
        if handle == ProducerHandle(3) {
            ended_with(&mut wire, handle, ErrorCode::ProducerStateExpired).await;
            continue;
        }
        opened = wire.expect(FrameType::ProducerOpened).await;
        assert_eq!((opened.handle, opened.last_sequence), (handle, last));
        close_producer(&mut wire, handle, Leaving::ForGood).await;
    }
    assert_eq!(client.topic("orders").await.unwrap().next, Offset(1));
    raw.ping().await;
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn only_the_producer_beyond_the_stream_limit_is_refused() {
    let (broker, client) = broker().await;
    let mut raw = Peer::new(&broker).connect(&broker).await;
    let mut wire = raw.stream().await;
    let max = STREAM_PRODUCERS_MAX as u32;
    for handle in 1..=max + 1 {
        wire.ask_for_producer(ProducerHandle(handle)).await;
    }
    ended_with(&mut wire, ProducerHandle(max + 1), ErrorCode::LimitReached).await;
    close_producer(&mut wire, FIRST, Leaving::ForGood).await;
    let last = ProducerHandle(max + 2);
    wire.ask_for_producer(last).await;
    loop {
        let opened: ProducerOpened = wire.expect(FrameType::ProducerOpened).await;
        if opened.handle == last {
            break;
        }
    }
    wire.bytes(&publish_of(last, 0, 1, &[Message::new("m")])).await;
    assert_eq!(acked(&mut wire).await, (last, 1));
    raw.ping().await;
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

/// Closes a producer and waits for the broker to confirm it.
async fn close_producer(wire: &mut RawStream, handle: ProducerHandle, leaving: Leaving) {
    let close = CloseProducer { handle, leaving };
    wire.control(FrameType::CloseProducer, &close).await;
    let ended: ProducerEnded = wire.expect(FrameType::ProducerEnded).await;
    assert_eq!((ended.handle, ended.error), (handle, None));
}

async fn ended_with(wire: &mut RawStream, handle: ProducerHandle, code: ErrorCode) {
    let ended: ProducerEnded = wire.expect(FrameType::ProducerEnded).await;
    let error = ended.error.expect("the broker gives a reason");
    assert_eq!((ended.handle, error.code), (handle, code), "{error}");
}

/// Returns the producer and the message count of the next non-empty ack.
async fn acked(wire: &mut RawStream) -> (ProducerHandle, u32) {
    loop {
        let frame = wire.next_of(FrameType::PublishAck).await;
        let ack = PublishAck::decode(&frame.body).unwrap();
        assert!(ack.rows.iter().all(|row| row.kind == AckKind::Appended));
        let count = ack.rows.iter().map(|row| row.count).sum();
        if count > 0 {
            return (ack.handle, count);
        }
    }
}

#[tokio::test]
async fn extreme_credit_values_are_harmless() {
    let (broker, client) = broker().await;
    let mut raw = Peer::new(&broker).connect(&broker).await;
    let (mut wire, opened) = raw.consumer("c").await;
    let mut settlements = raw.settlements(&opened).await;
    let max = Credit { max_messages: u64::MAX, max_bytes: u64::MAX };
    for (credit, begun) in [(max, u64::MAX), (Credit::default(), 0), (max, 3)] {
        wire.bytes(&ConsumerCredit { credit, begun }.encode()).await;
    }
    publish(&client, &["a", "b"]).await;
    let mut got = Vec::new();
    while got.len() < 2 {
        let frame = wire.next_of(FrameType::Deliver).await;
        got.extend(decode_deliver(frame.body).unwrap());
    }
    let runs: Vec<AckRun> =
        got.iter().map(|got| run(got.meta.offset.0, got.meta.delivery, 1)).collect();
    settlements.bytes(&acks(&runs)).await;
    let settled: Settled = settlements.expect(FrameType::Settled).await;
    assert_eq!(settled.refused, []);
    let view = client.subscription("orders", "c").await.unwrap();
    assert_eq!(view.backlog, 0);
    raw.ping().await;
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

/// The response to a resume lists every lease and can be large. The broker buffers only the latest one, however often
/// the session is resumed.
#[tokio::test]
async fn an_unread_resume_response_is_dropped_at_the_next_resume() {
    const MESSAGES: usize = 1_000;
    let (broker, client) = broker().await;
    let mut raw = Peer::new(&broker).window(1 << 10).connect(&broker).await;
    publish(&client, &["m"; MESSAGES]).await;
    let (mut wire, opened) = raw.consumer("c").await;
    let credit = Credit { max_messages: MESSAGES as u64, max_bytes: u64::MAX };
    wire.bytes(&ConsumerCredit { credit, begun: 0 }.encode()).await;
    let mut got = 0;
    while got < MESSAGES {
        let frame = wire.next_of(FrameType::Deliver).await;
        got += decode_deliver(frame.body).unwrap().len();
    }
    let again = OpenConsumer {
        topic: "orders".to_owned(),
        subscription: "c".to_owned(),
        create: None,
        resume: Some(SessionResume { session: opened.session, token: opened.token }),
        consumer_name: "raw".to_owned(),
    };
    let mut unread = raw.stream().await;
    unread.control(FrameType::OpenConsumer, &again).await;
    // This error shows that the session has moved to the new stream.
    assert_eq!(wire.refusal().await.code, ErrorCode::SessionEnded);
    let mut read = raw.stream().await;
    read.control(FrameType::OpenConsumer, &again).await;
    let opened: ConsumerOpened = read.expect(FrameType::ConsumerOpened).await;
    assert_eq!(opened.leases.len(), MESSAGES);
    assert!(unread.next().await.is_none(), "the unread response must be dropped");
    raw.ping().await;
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn acks_of_undelivered_messages_are_refused_individually() {
    let (broker, client) = broker().await;
    let mut raw = Peer::new(&broker).connect(&broker).await;
    let (_wire, opened) = raw.consumer("c").await;
    publish(&client, &["a"]).await;
    let mut settlements = raw.settlements(&opened).await;
    let one = Delivery(1);
    let mut answered = 0;
    for (offset, count) in [(0, 1), (1_000_000, 3), (u64::MAX - 70_000, 65_536)] {
        settlements.bytes(&acks(&[run(offset, one, count)])).await;
        let mut refused: Vec<SettleRefused> = Vec::new();
        answered += u64::from(count);
        loop {
            let settled: Settled = settlements.expect(FrameType::Settled).await;
            refused.extend(settled.refused);
            if settled.upto == answered {
                break;
            }
        }
        assert_eq!(refused.len(), count as usize, "{count} acks from offset {offset}");
        assert!(refused.iter().all(|one| one.code == ErrorCode::LeaseLost));
    }
    let view = client.subscription("orders", "c").await.unwrap();
    assert_eq!((view.backlog, view.floor), (1, Offset(0)), "nothing was acknowledged");
    for bad in [run(0, one, 65_537), run(0, one, 0), run(0, one, u32::MAX), run(u64::MAX, one, 2)] {
        let (_wire, opened) = raw.consumer("c").await;
        let mut settlements = raw.settlements(&opened).await;
        settlements.bytes(&acks(&[bad])).await;
        assert_error(&settlements.refusal().await, ErrorCode::Malformed, FrameType::Acks);
    }
    raw.ping().await;
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

/// One small frame can cause much work and a large response. The broker reads only a few of them from a client that
/// does not read the responses.
#[tokio::test]
async fn the_broker_stops_reading_acks_while_responses_are_unread() {
    let (broker, client, http) = health::broker().await;
    let peer = Peer::new(&broker).windows(64 << 10, 8 << 20);
    let raw = peer.connect(&broker).await;
    let (_wire, opened) = raw.consumer("c").await;
    let mut settlements = raw.settlements(&opened).await;
    const FRAMES: u64 = 8;
    for _ in 0..FRAMES {
        let never_delivered = run(1 << 40, Delivery(1), SETTLE_OFFSETS_MAX as u32);
        settlements.bytes(&acks(&[never_delivered])).await;
    }
    let taken_in = async { while late_settlements(http).await == 0 {} };
    timeout(TIMEOUT, taken_in).await.expect("the first frame is processed");
    sleep(Duration::from_secs(1)).await;
    let late = late_settlements(http).await;
    assert!(late <= 2 * SETTLE_OFFSETS_MAX, "{late}");
    let mut refused = 0;
    loop {
        let settled: Settled = settlements.expect(FrameType::Settled).await;
        refused += settled.refused.len() as u64;
        if settled.upto == FRAMES * SETTLE_OFFSETS_MAX {
            break;
        }
    }
    assert_eq!(refused, FRAMES * SETTLE_OFFSETS_MAX, "every ack is refused eventually");
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

async fn late_settlements(http: SocketAddr) -> u64 {
    let (_, text) = get(http, "/metrics").await;
    let name = "millpond_settlements_late_total ";
    let value = text.lines().find_map(|line| line.strip_prefix(name));
    value.unwrap().parse().unwrap()
}

/// Each producer stays within its credit, but together they exceed the stream's budget for unsent acks.
#[tokio::test]
async fn the_broker_stops_reading_publishes_while_acks_are_unread() {
    let (broker, client) = broker().await;
    let peer = Peer::new(&broker).windows(1_024, 64 << 10);
    let raw = peer.connect(&broker).await;
    let (mut wire, _) = raw.producer().await;
    let others: Vec<_> = (2..=8).map(ProducerHandle).collect();
    for &other in &others {
        wire.open_producer(other).await;
    }
    // The budget holds 30,000 responses, and the stream's buffers about 25,000 frames. On a busy machine, the few acks that
    // fit into the window cover several thousand more.
    const EACH: u64 = 12_000;
    let all = EACH * (1 + others.len() as u64);
    let mut frames = BytesMut::new();
    for n in 0..EACH {
        for &handle in [FIRST].iter().chain(&others) {
            frames.put_slice(&publish_of(handle, n, n + 1, &[Message::new("")]));
        }
    }
    let mut left = frames.freeze();
    while let Ok(written) = timeout(Duration::from_secs(2), wire.send.write(&left)).await {
        left.advance(written.unwrap());
        assert!(!left.is_empty(), "the broker read all {all} publishes");
    }
    let taken = client.topic("orders").await.unwrap().next;
    assert!(taken > Offset(16_384) && taken < Offset(all / 2), "{taken}");
    // Once the acks are read, the broker continues.
    let mut acked_total = 0;
    let mut writing = left;
    while acked_total < all {
        if writing.is_empty() {
            acked_total += u64::from(acked(&mut wire).await.1);
            continue;
        }
        tokio::select! {
            written = wire.send.write(&writing) => writing.advance(written.unwrap()),
            () = sleep(Duration::from_millis(1)) => {
                let acked = timeout(Duration::from_millis(100), acked(&mut wire)).await;
                acked_total += acked.map_or(0, |(_, count)| u64::from(count));
            }
        }
    }
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn settling_requires_the_session_token() {
    let (broker, client) = broker().await;
    let mut raw = Peer::new(&broker).connect(&broker).await;
    let (_wire, opened) = raw.consumer("c").await;
    for (session, token) in [
        (opened.session, opened.token ^ 1),
        (SessionId(opened.session.0 + 1), opened.token),
        (SessionId(u64::MAX), 0),
    ] {
        let mut wire = raw.stream().await;
        let open = OpenSettlements { session, token };
        wire.control(FrameType::OpenSettlements, &open).await;
        assert_error(&wire.refusal().await, ErrorCode::SessionEnded, FrameType::OpenSettlements);
    }
    raw.ping().await;
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

async fn assert_closed(raw: &RawConnection, code: ErrorCode) {
    let closed = timeout(Duration::from_secs(5), raw.connection.closed()).await;
    match closed.expect("the connection ends with its control stream") {
        ConnectionError::ApplicationClosed(close) => {
            assert_eq!(u64::from(close.error_code), u64::from(u16::from(code)));
            assert!(!close.reason.is_empty());
        }
        other => panic!("{other}"),
    }
}

fn run(offset: u64, delivery: Delivery, run: u32) -> AckRun {
    AckRun { offset: Offset(offset), delivery, run }
}

fn acks(runs: &[AckRun]) -> Bytes {
    let mut out = BytesMut::new();
    encode_acks(runs, true, &mut out);
    out.freeze()
}

/// A decoded settlement takes twenty times as much memory as its encoding.
#[tokio::test]
async fn settlements_are_counted_before_they_are_decoded() {
    let (broker, client) = broker().await;
    let raw = Peer::new(&broker).connect(&broker).await;
    let (_wire, opened) = raw.consumer("c").await;
    let mut settlements = raw.settlements(&opened).await;
    // A count above the limit, with no items after it.
    let items = [0x81, 0x10];
    settlements.bytes(&whole_frame(FrameType::Settle, &items)).await;
    assert_error(&settlements.refusal().await, ErrorCode::TooLarge, FrameType::Settle);
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

/// The reason is limited because every delivery of the dead letter includes it.
#[tokio::test]
async fn a_reason_beyond_its_limit_is_refused_and_settles_nothing() {
    let (broker, client) = broker().await;
    let raw = Peer::new(&broker).connect(&broker).await;
    let (mut wire, opened) = raw.consumer("c").await;
    let mut settlements = raw.settlements(&opened).await;
    let credit = Credit { max_messages: 1, max_bytes: 1_000 };
    wire.bytes(&ConsumerCredit { credit, begun: 1 }.encode()).await;
    publish(&client, &["a"]).await;
    let frame = wire.next_of(FrameType::Deliver).await;
    let meta = decode_deliver(frame.body).unwrap()[0].meta;
    let item = SettleItem {
        lease: LeaseName { offset: meta.offset, delivery: meta.delivery },
        outcome: Outcome::Reject {
            kind: RejectKind::Rejected,
            code: 0,
            reason: "x".repeat(REASON_BYTES_MAX + 1),
        },
    };
    let settle = Settle { items: vec![item] };
    settlements.control(FrameType::Settle, &settle).await;
    assert_error(&settlements.refusal().await, ErrorCode::TooLarge, FrameType::Settle);
    let view = client.subscription("orders", "c").await.unwrap();
    assert_eq!((view.backlog, view.dead), (1, 0));
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}
