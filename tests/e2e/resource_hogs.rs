//! Peers that hog time, streams, connections or memory. Other clients must still be served.

use std::time::{Duration, Instant};

use millpond_client::{Client, ErrorCode, Message, Offset, Request, Subscription};
use millpond_protocol::control::{RequestFrame, ResponseFrame};
use millpond_protocol::frame::{FrameType, HEADER_BYTES, encode};
use millpond_protocol::hot::{ConsumerCredit, Credit};
use millpond_protocol::limits::{CONTROL_BYTES_MAX, PAYLOAD_BYTES_MAX, PUBLISH_BYTES_MAX};
use tokio::time::{sleep, timeout};

use crate::common::{
    TIMEOUT, broker, broker_with, many_topics, next, producer, quick_retries, subscribe, text,
};
use crate::health::{self, reserved_bytes};
use crate::protocol_violations::assert_still_serves;
use crate::raw::{Peer, RawStream, frame_header, publish as publish_frame, whole_frame};

/// Limit on one publish plus its delivery while others misbehave. It allows for a busy machine.
const LATENCY_MAX: Duration = Duration::from_secs(3);

#[tokio::test]
async fn a_consumer_that_never_reads_does_not_slow_others() {
    let (broker, client) = broker().await;
    let mut good = subscribe(&client, "good", quick_retries(1, 3)).await;
    let mut raw = Peer::new(&broker).window(4_096).connect(&broker).await;
    let mut unread = Vec::new();
    for name in ["deaf", "deaf too", "deaf", "deaf too"] {
        let (mut wire, _) = raw.consumer(&name.replace(' ', "-")).await;
        let credit = Credit { max_messages: u64::MAX, max_bytes: u64::MAX };
        wire.bytes(&ConsumerCredit { credit, begun: 0 }.encode()).await;
        unread.push(wire);
    }
    let slowest = publish_and_consume(&client, &mut good, 300, 32 << 10).await;
    assert!(slowest < LATENCY_MAX, "a message took {slowest:?}");
    raw.ping().await;
    assert_still_serves(&client).await;
    drop(unread);
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn many_consumers_that_never_read_do_not_starve_others_of_memory() {
    let (broker, client) = broker_with(|config| config.memory.budget_bytes = 192 << 20).await;
    let mut good = subscribe(&client, "good", quick_retries(1, 3)).await;
    publish_and_consume(&client, &mut good, 20, 32 << 10).await;
    let peer = Peer::new(&broker).window(4_096);
    let mut raws = Vec::new();
    let mut unread = Vec::new();
    // 300 frames of 256 KiB exceed the budget.
    for n in 0..5 {
        let raw = peer.connect(&broker).await;
        for m in 0..60 {
            let (mut wire, _) = raw.consumer(&format!("deaf-{n}-{m}")).await;
            let credit = Credit { max_messages: u64::MAX, max_bytes: u64::MAX };
            wire.bytes(&ConsumerCredit { credit, begun: 0 }.encode()).await;
            unread.push(wire);
        }
        raws.push(raw);
    }
    let slowest = publish_and_consume(&client, &mut good, 20, 1_000).await;
    assert!(slowest < 2 * LATENCY_MAX, "a message took {slowest:?}");
    assert_still_serves(&client).await;
    drop(unread);
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_stalled_frame_loses_its_memory_when_others_are_waiting() {
    let (broker, client) = broker_with(|config| config.memory.budget_bytes = 192 << 20).await;
    let mut good = subscribe(&client, "good", quick_retries(1, 3)).await;
    let peer = Peer::new(&broker);
    let mut raws = Vec::new();
    let mut wires = Vec::new();
    // The first frame takes the topic's whole share of memory, and the others queue for it.
    for _ in 0..2 {
        let mut raw = peer.connect(&broker).await;
        let (mut wire, _) = raw.producer().await;
        let frame_header = frame_header(FrameType::Publish as u8, PUBLISH_BYTES_MAX as u32, 0);
        // Send enough of the body for the broker to identify the producer.
        let fixed = &publish_frame(0, 1, &[])[HEADER_BYTES..];
        wire.bytes(&[&frame_header, fixed].concat()).await;
        raw.ping().await;
        wires.push(wire);
        raws.push(raw);
    }
    let slowest = publish_and_consume(&client, &mut good, 20, 1_000).await;
    assert!(slowest < 2 * LATENCY_MAX, "a message took {slowest:?}");
    assert_eq!(wires[0].refusal().await.code, ErrorCode::Memory);
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_large_frame_that_comes_slowly_may_keep_its_memory_while_others_wait() {
    let (broker, client) = broker_with(|config| config.memory.budget_bytes = 192 << 20).await;
    let peer = Peer::new(&broker);
    let slow = peer.connect(&broker).await;
    let other = peer.connect(&broker).await;
    let (mut slow_wire, _) = slow.producer().await;
    let (mut waits, _) = other.producer().await;
    let frame = publish_frame(0, 1, &[Message::new(vec![7; PAYLOAD_BYTES_MAX])]);
    // Send at 5 MiB/s.
    for (nth, part) in frame.chunks(512 << 10).enumerate() {
        slow_wire.bytes(part).await;
        if nth == 1 {
            waits.bytes(&frame[..HEADER_BYTES + 100]).await;
        }
        sleep(Duration::from_millis(100)).await;
    }
    slow_wire.next_of(FrameType::PublishAck).await;
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_request_does_not_wait_for_the_memory_that_it_holds() {
    let (broker, _client) = broker().await;
    let mut raw = Peer::new(&broker).connect(&broker).await;
    let request = Request::Peek { topic: "orders".to_owned(), from: Offset(0), limit: 1 };
    let request = encode(FrameType::Request, &RequestFrame { id: 1, request }).unwrap();
    let mut padded = request[HEADER_BYTES..].to_vec();
    padded.resize(CONTROL_BYTES_MAX, 0);
    raw.control.bytes(&whole_frame(FrameType::Request, &padded)).await;
    let response: ResponseFrame = raw.control.expect(FrameType::Response).await;
    assert!(response.result.is_ok(), "{response:?}");
    broker.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_hundred_idle_connections_do_not_slow_others() {
    let (broker, client) = broker().await;
    let mut good = subscribe(&client, "good", quick_retries(1, 3)).await;
    let peer = Peer::new(&broker);
    let mut idle = Vec::new();
    for _ in 0..500 {
        idle.push(peer.connect(&broker).await);
    }
    let slowest = publish_and_consume(&client, &mut good, 100, 1_000).await;
    assert!(slowest < LATENCY_MAX, "a message took {slowest:?}");
    assert_eq!(client.status().await.unwrap().connections, 501);
    // The idle connections are all still open.
    for raw in idle.iter_mut().step_by(50) {
        raw.ping().await;
    }
    for raw in &idle {
        assert!(raw.connection.close_reason().is_none());
        raw.connection.close(0u32.into(), b"");
    }
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn only_connections_beyond_the_limit_are_refused() {
    let (broker, client) = broker_with(|config| config.quic.max_connections = 4).await;
    let peer = Peer::new(&broker);
    let mut raws = Vec::new();
    for _ in 0..3 {
        raws.push(peer.connect(&broker).await);
    }
    for _ in 0..3 {
        assert!(peer.dial(&broker).await.is_err(), "a fifth connection must be refused");
    }
    assert_still_serves(&client).await;
    let leaves = raws.pop().unwrap().connection;
    leaves.close(0u32.into(), b"");
    let deadline = Instant::now() + TIMEOUT;
    while peer.dial(&broker).await.is_err() {
        assert!(Instant::now() < deadline, "the freed slot was not reused");
    }
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn streams_beyond_the_limit_wait_and_silent_ones_are_ended() {
    let (broker, client) = broker_with(|config| {
        config.quic.streams_max = 8;
        config.quic.handshake_deadline_ms = 500;
    })
    .await;
    let mut raw = Peer::new(&broker).connect(&broker).await;
    let mut flood = Vec::new();
    // The control stream is one of the eight. The broker sees a stream only once data is sent on it.
    for _ in 0..7 {
        let mut wire = raw.stream().await;
        wire.bytes(&[1]).await;
        flood.push(wire);
    }
    let ninth = timeout(Duration::from_millis(100), raw.connection.open_bi()).await;
    assert!(ninth.is_err(), "a ninth stream was opened");
    raw.ping().await;
    for wire in &mut flood {
        assert_eq!(wire.refusal().await.code, ErrorCode::Malformed);
        let _ = wire.send.reset(0u32.into());
    }
    let mut wire: RawStream = raw.stream().await;
    wire.bytes(&frame_header(FrameType::Hello as u8, 0, 0)).await;
    assert_eq!(wire.refusal().await.code, ErrorCode::Malformed);
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_client_that_reads_no_responses_does_not_block_others() {
    let (broker, client) = broker().await;
    many_topics(&client).await;
    let mut raw = Peer::new(&broker).window(1_024).connect(&broker).await;
    let list = millpond_protocol::control::RequestFrame {
        id: 1,
        request: millpond_client::Request::TopicList { after: None, limit: 1_000 },
    };
    let list = millpond_protocol::frame::encode(FrameType::Request, &list).unwrap();
    let asking = async {
        for _ in 0..2_000 {
            raw.control.bytes(&list).await;
        }
    };
    // The broker stops reading requests that it cannot respond to, so the writes eventually block.
    let _ = timeout(Duration::from_millis(500), asking).await;
    let mut good = subscribe(&client, "good", quick_retries(1, 3)).await;
    let slowest = publish_and_consume(&client, &mut good, 50, 1_000).await;
    assert!(slowest < LATENCY_MAX, "a message took {slowest:?}");
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_response_holds_its_memory_until_it_is_read() {
    let (broker, client, http) = health::broker().await;
    many_topics(&client).await;
    let mut raw = Peer::new(&broker).window(1_024).connect(&broker).await;
    let request = Request::Status;
    let status = RequestFrame { id: 1, request };
    raw.control.control(FrameType::Request, &status).await;
    let deadline = Instant::now() + TIMEOUT;
    while reserved_bytes(http, "outbound").await == 0.0 {
        assert!(Instant::now() < deadline, "the unread response holds no memory");
    }
    raw.control.next_of(FrameType::Response).await;
    while reserved_bytes(http, "outbound").await > 0.0 {
        assert!(Instant::now() < deadline, "the memory was not released");
    }
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

/// Publishes and consumes messages one at a time, and returns the longest time that one took.
async fn publish_and_consume(
    client: &Client,
    consumer: &mut Subscription,
    count: usize,
    bytes: usize,
) -> Duration {
    let producer = producer(client).await;
    let mut slowest = Duration::ZERO;
    for n in 0..count {
        let start = Instant::now();
        let payload = format!("{n:0>bytes$}");
        producer.send(Message::new(payload.clone())).await.unwrap();
        let delivery = next(consumer).await;
        slowest = slowest.max(start.elapsed());
        assert_eq!(text(&delivery), payload);
        delivery.ack().await.unwrap();
    }
    slowest
}
