//! QUIC windows follow need: idle connections hold no memory that a busy one lacks.
//!
//! The broker has its smallest budget, so each window pool has 12 MiB and a few dozen connections can fill it.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use millpond_broker::EmbeddedBroker;
use millpond_client::{Client, Message};
use millpond_protocol::control::GoAway;
use millpond_protocol::frame::FrameType;
use millpond_protocol::hot::{ConsumerCredit, Credit};
use millpond_protocol::padding::{REQUEST_BYTES, decode_request};
use tokio::time::{Instant, sleep, timeout};

use crate::common::{TIMEOUT, broker_with, connect, producer};
use crate::health::{get, reserved_bytes};
use crate::raw::{self, Peer, RawConnection, RawStream};

const BUDGET_BYTES: u64 = 192 << 20;
const POOL_BYTES: f64 = (BUDGET_BYTES / 16) as f64;

#[tokio::test]
async fn consumers_that_once_got_a_message_hold_no_window() {
    let (broker, client, http) = small_broker().await;
    producer(&client).await.send(message(64 << 10)).await.unwrap();
    let peer = Peer::new(&broker);
    let mut idle = Vec::new();
    for nth in 0..30 {
        let raw = peer.connect(&broker).await;
        let (mut wire, _) = raw.consumer(&format!("idle-{nth}")).await;
        let credit = Credit { max_messages: 1, max_bytes: 1 << 20 };
        wire.bytes(&ConsumerCredit { credit, begun: 0 }.encode()).await;
        wire.next_of(FrameType::Deliver).await;
        idle.push((raw, wire));
    }
    until_reserved_at_most(http, "quic_send", 0.0).await;
    assert!(reserved_bytes(http, "quic_receive").await < 256_000.0);
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn producers_that_once_sent_a_message_leave_most_of_the_pool_free() {
    let (broker, _client, http) = small_broker().await;
    let peer = Peer::new(&broker);
    let mut idle = Vec::new();
    for _ in 0..60 {
        let raw = peer.connect(&broker).await;
        let (mut wire, _) = raw.producer().await;
        wire.bytes(&raw::publish(0, 1, &[message(200_000)])).await;
        wire.next_of(FrameType::PublishAck).await;
        idle.push((raw, wire));
    }
    let reserved = reserved_bytes(http, "quic_receive").await;
    assert!(reserved < POOL_BYTES / 3.0, "{reserved}");
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn the_client_returns_unused_credit_without_reconnecting() {
    let (broker, _client, http) = small_broker().await;
    let client = connect(&broker).await;
    let mut once_busy = producer(&client).await;
    let mut receipts = Vec::new();
    for _ in 0..200 {
        receipts.push(once_busy.enqueue(message(16 << 10)).await.unwrap());
    }
    assert!(join_all(receipts).await.iter().all(Result::is_ok));
    let own = reserved_bytes(http, "quic_receive").await;
    assert!(own > 0.0, "its window has grown");

    // These keep the pool crowded, and know exactly how much of it they hold.
    let holders = hold_credit(&broker, &Peer::new(&broker), 12).await;
    let mut held = 0;
    let mut requests = Vec::new();
    for (raw, _) in &holders {
        let (send, bytes) = padding_request(raw).await;
        held += bytes;
        requests.push(send);
    }
    until_reserved_at_most(http, "quic_receive", held as f64).await;
    once_busy.send(message(1 << 20)).await.unwrap();
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn an_exhausted_pool_is_reported_and_only_padding_that_arrives_frees_it() {
    let (broker, client, http) = small_broker().await;
    let exhausted =
        |value| format!("millpond_window_pool_exhausted{{pool=\"quic_receive\"}} {value}");
    assert!(get(http, "/metrics").await.1.contains(&exhausted(0)));
    assert!(!warns(&client).await);

    let holders = hold_credit(&broker, &Peer::new(&broker), 30).await;
    for (raw, _) in &holders {
        // Ends the stream without sending anything.
        drop(padding_request(raw).await);
    }
    assert!(reserved_bytes(http, "quic_receive").await > POOL_BYTES * 0.9);
    let metrics = get(http, "/metrics").await.1;
    assert!(metrics.contains(&exhausted(1)), "{metrics}");
    assert!(!metrics.contains("window_pool_shortages_total{pool=\"quic_receive\"} 0"));
    assert!(warns(&client).await);

    let padding = join_all(holders.iter().map(async |(raw, _)| {
        while let Ok((mut send, mut request)) = raw.connection.accept_bi().await {
            let mut bytes = [0; REQUEST_BYTES];
            request.read_exact(&mut bytes).await.unwrap();
            let zeros = vec![0; decode_request(bytes)];
            send.write_all(&zeros).await.unwrap();
        }
    }));
    tokio::select! {
        _ = padding => panic!("the connections were closed"),
        () = until_reserved_at_most(http, "quic_receive", POOL_BYTES / 2.0) => {}
    }
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn idle_clients_that_cannot_pad_are_asked_to_reconnect() {
    let (broker, _client, http) = small_broker().await;
    let peer = Peer::new(&broker).without_padding();
    let mut holders = hold_credit(&broker, &peer, 12).await;
    let leaving = join_all(holders.iter_mut().map(async |(raw, _)| {
        let away: GoAway = raw.control.expect(FrameType::GoAway).await;
        assert!(away.reason.contains("reconnect"), "{away:?}");
        raw.connection.close(0u32.into(), b"");
    }));
    tokio::select! {
        _ = leaving => {}
        () = until_reserved_at_most(http, "quic_receive", POOL_BYTES / 2.0) => {}
    }
    until_reserved_at_most(http, "quic_receive", POOL_BYTES / 2.0).await;
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_publish_stream_that_waits_for_memory_does_not_block_requests() {
    let (broker, _client, http) = small_broker().await;
    let peer = Peer::new(&broker);
    let frame = raw::publish(0, 1, &[message(15 << 20)]);
    let first = peer.connect(&broker).await;
    let (mut holds_memory, _) = first.producer().await;
    holds_memory.bytes(&frame[..1_000]).await;
    while reserved_bytes(http, "inbound").await == 0.0 {}

    let mut second = peer.connect(&broker).await;
    let (mut waits, _) = second.producer().await;
    // The first frame keeps its memory as long as it keeps arriving.
    let arriving = async {
        for part in frame[1_000..frame.len() - 1].chunks(64 << 10) {
            holds_memory.bytes(part).await;
            sleep(Duration::from_millis(40)).await;
        }
    };
    let asking = async {
        waits.bytes(&frame[..512 << 10]).await;
        second.ping().await;
    };
    tokio::select! {
        () = arriving => panic!("the request was blocked"),
        () = asking => {}
    }
    broker.shutdown().await.unwrap();
}

async fn small_broker() -> (EmbeddedBroker, Client, SocketAddr) {
    let (broker, client) = broker_with(|config| {
        config.http = Some(([127, 0, 0, 1], 0).into());
        config.memory.budget_bytes = BUDGET_BYTES;
    })
    .await;
    let http = broker.broker().http_addr().unwrap();
    (broker, client, http)
}

/// Opens connections that each get as much credit as the pool allows and do not use it, at any machine speed: they
/// announce a frame of 900 kB and send only its beginning.
async fn hold_credit(
    broker: &EmbeddedBroker,
    peer: &Peer,
    count: usize,
) -> Vec<(RawConnection, RawStream)> {
    let frame = raw::publish(0, 1, &[message(900_000)]);
    let http = broker.broker().http_addr().unwrap();
    let mut holders = Vec::new();
    for _ in 0..count {
        let raw = peer.connect(broker).await;
        let (wire, _) = raw.producer().await;
        holders.push((raw, wire));
    }
    for (_, wire) in &mut holders {
        wire.bytes(&frame[..100]).await;
    }
    let deadline = Instant::now() + TIMEOUT;
    while reserved_bytes(http, "quic_receive").await <= POOL_BYTES / 2.0 {
        assert!(Instant::now() < deadline, "they got no credit");
    }
    holders
}

/// Waits for the broker to ask for padding. Returns the stream for it and the number of bytes.
async fn padding_request(raw: &RawConnection) -> (quinn::SendStream, usize) {
    let accepted = timeout(TIMEOUT, raw.connection.accept_bi()).await;
    let (send, mut request) = accepted.expect("the broker asks for padding").unwrap();
    let mut bytes = [0; REQUEST_BYTES];
    request.read_exact(&mut bytes).await.unwrap();
    (send, decode_request(bytes))
}

async fn until_reserved_at_most(http: SocketAddr, pool: &str, bytes: f64) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let reserved = reserved_bytes(http, pool).await;
        if reserved <= bytes {
            return;
        }
        assert!(Instant::now() < deadline, "{pool}: {reserved} > {bytes}");
        sleep(Duration::from_millis(20)).await;
    }
}

async fn warns(client: &Client) -> bool {
    let warnings = client.status().await.unwrap().remarks;
    warnings.iter().any(|text| text.contains("receive windows"))
}

fn message(bytes: usize) -> Message {
    Message::new(vec![7; bytes])
}
