//! The health, readiness and metrics endpoints, requested over plain HTTP.

use std::net::SocketAddr;
use std::time::Duration;

use millpond_broker::EmbeddedBroker;
use millpond_client::{Client, Message, Nack, StartAt};
use millpond_protocol::frame::FrameType;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::common::{TIMEOUT, broker_with, next, producer, publish, quick_retries, subscribe};
use crate::http;
use crate::raw::{self, Peer};

/// The broker's limit on concurrent HTTP connections.
const HTTP_CONNECTIONS_MAX: usize = 64;

/// Starts a broker with HTTP enabled, and also returns its HTTP address.
pub async fn broker() -> (EmbeddedBroker, Client, SocketAddr) {
    let (broker, client) =
        broker_with(|config| config.http = Some(([127, 0, 0, 1], 0).into())).await;
    let http = broker.broker().http_addr().unwrap();
    (broker, client, http)
}

/// Sends a GET request and returns the status and the body.
pub async fn get(at: SocketAddr, path: &str) -> (u16, String) {
    let response = http::send(http::get(at, path).timeout(TIMEOUT)).await.unwrap();
    (response.status.as_u16(), response.body)
}

#[tokio::test]
async fn a_running_broker_is_healthy_and_ready() {
    let (broker, _client, http) = broker().await;
    assert_eq!(get(http, "/healthz").await, (200, "ok\n".to_owned()));
    assert_eq!(get(http, "/ready").await, (200, "ready\n".to_owned()));
    assert_eq!(get(http, "/nothing").await.0, 404);
    broker.shutdown().await.unwrap();
    assert!(TcpStream::connect(http).await.is_err(), "the HTTP port is still open");
}

/// Returns the bytes reserved from one part of the memory budget.
pub async fn reserved_bytes(http: SocketAddr, part: &str) -> f64 {
    let (_, text) = get(http, "/metrics").await;
    let name = format!("millpond_memory_bytes{{budget=\"{part}\"}} ");
    let value = text.lines().find_map(|line| line.strip_prefix(&name));
    value.unwrap().parse().unwrap()
}

#[tokio::test]
async fn every_metric_family_is_present_and_counts() {
    let (broker, client, http) = broker().await;
    let mut consumer = subscribe(&client, "billing", quick_retries(5, 2)).await;
    publish(&client, &["acked", "dead"]).await;
    next(&mut consumer).await.ack().await.unwrap();
    for _ in 0..2 {
        let failed = Nack::new("no").code(7);
        next(&mut consumer).await.nack(failed).await.unwrap();
    }
    publish(&client, &["taken away"]).await;
    let taken = next(&mut consumer).await;
    client.seek("orders", "billing", StartAt::Latest).await.unwrap();
    let named = client.producer("orders").id("p");
    let old = named.open().await.unwrap();
    old.send(Message::new("waits")).await.unwrap();
    let new = client.producer("orders").id("p").first_sequence(1);
    let new = new.open().await.unwrap();
    new.send(Message::new("waits")).await.unwrap();
    let later = Message { delay_ms: 60_000, ..Message::new("later") };
    producer(&client).await.send(later).await.unwrap();
    assert!(old.send(Message::new("fenced")).await.is_err());

    // Without `Accept`, which a client library always sends, the format is the one that old scripts expect.
    let mut stream = TcpStream::connect(http).await.unwrap();
    let mut text = String::new();
    let request = b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n";
    stream.write_all(request).await.unwrap();
    let read = timeout(TIMEOUT, stream.read_to_string(&mut text));
    read.await.unwrap().unwrap();
    assert!(text.starts_with("HTTP/1.1 200 "), "{text}");
    for family in [
        "messages",
        "oldest_ready_age_seconds",
        "next_due_timestamp_seconds",
        "attempts",
        "dead",
        "dead_letters",
        "dead_letters_oldest_age_seconds",
        "redelivery_late_seconds",
        "leases_lost",
        "dedup_hits",
        "producers_fenced",
        "sync_seconds",
        "commit_group_records",
        "commit_group_bytes",
        "log_bytes",
        "log_segments",
        "pinned_bytes",
        "disk_reserve_bytes",
        "recovery_seconds",
        "connections",
        "streams",
        "memory_bytes",
        "memory_used_bytes",
        "clock_behind_seconds",
    ] {
        let described = format!("# TYPE millpond_{family} ");
        assert!(text.contains(&described), "{family} is missing from\n{text}");
    }
    for (name, labels, at_least) in [
        ("dead_total", &["reason=\"max_attempts\""][..], 1.0),
        ("dead_letters", &["orders.billing.dead"], 1.0),
        ("dead_letters_oldest_age_seconds", &["orders.billing.dead"], 0.001),
        ("dedup_hits_total", &[], 1.0),
        ("producers_fenced_total", &[], 1.0),
        ("connections", &[], 1.0),
        ("topics", &[], 2.0),
        ("topic_published_total", &["topic=\"orders\""], 5.0),
        ("sync_seconds_count", &[], 5.0),
        ("attempts_total", &["outcome=\"nack\"", "code=\"7\""], 2.0),
        ("leases_lost_total", &["reason=\"seek\""], 1.0),
    ] {
        let found = value(&text, name, labels);
        assert!(found >= Some(at_least), "{name} {labels:?}: {found:?} in\n{text}");
    }
    assert!(text.ends_with("# EOF\n"));
    drop(taken);
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_publish_that_ends_its_producer_is_counted_as_refused() {
    let (broker, _client, http) = broker().await;
    let peer = Peer::new(&broker).connect(&broker).await;
    let (mut wire, _) = peer.producer().await;
    // Sequence 0 is invalid.
    wire.bytes(&raw::publish(0, 0, &[Message::new("m")])).await;
    wire.next_of(FrameType::ProducerEnded).await;
    let (_, text) = get(http, "/metrics").await;
    let refused = value(&text, "refused_total", &["reason=\"malformed\""]);
    assert_eq!(refused, Some(1.0), "{text}");
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_handshake_that_fails_is_counted() {
    let (broker, _client, http) = broker().await;
    let dialled = Peer::with_alpn(&broker, b"h3").dial(&broker).await;
    assert!(dialled.is_err(), "{dialled:?}");
    let counted = async {
        loop {
            let (_, text) = get(http, "/metrics").await;
            if value(&text, "handshakes_failed_total", &[]) >= Some(1.0) {
                break;
            }
        }
    };
    timeout(TIMEOUT, counted).await.expect("the failed handshake is counted");
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn slow_http_clients_do_not_block_others() {
    let (broker, _client, http) = broker().await;
    let mut slow = Vec::new();
    for _ in 0..HTTP_CONNECTIONS_MAX {
        let mut stream = TcpStream::connect(http).await.unwrap();
        stream.write_all(b"GET /metrics HTT").await.unwrap();
        slow.push(stream);
    }
    let asked = timeout(Duration::from_secs(5), get(http, "/healthz")).await;
    assert_eq!(asked.expect("a response arrives in time").0, 200);
    broker.shutdown().await.unwrap();
}

/// Returns the value of the first sample with this name and all these labels.
fn value(text: &str, name: &str, labels: &[&str]) -> Option<f64> {
    let name = format!("millpond_{name}");
    let line = text.lines().find(|line| {
        line.strip_prefix(&name).is_some_and(|rest| rest.starts_with(['{', ' ']))
            && labels.iter().all(|label| line.contains(label))
    })?;
    line.rsplit(' ').next()?.parse().ok()
}
