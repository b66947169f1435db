//! Floods the test's own broker with packets, handshakes, streams and frames, while measuring the publish latency of a
//! well-behaved client.

use std::net::{Ipv4Addr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use millpond_broker::EmbeddedBroker;
use millpond_client::{Client, Message};
use millpond_protocol::frame::{FrameType, body_bytes_max};
use millpond_protocol::hot::{ConsumerCredit, Credit};
use tokio::sync::{Mutex, MutexGuard};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::common::{TIMEOUT, broker, broker_with, many_topics, producer};
use crate::protocol_violations::assert_still_serves;
use crate::raw::{Peer, RawStream, frame_header, publish as publish_frame, whole_frame};

/// Limit on the well-behaved client's p99 publish latency during an attack. It allows for a debug build that shares two
/// cores with the attackers.
const P99_MAX: Duration = Duration::from_millis(250);
/// This multiple of the baseline p99 is added to the limit, to allow for other load on the machine.
const BASELINE_FACTOR: u32 = 5;
/// Duration of the baseline measurement, and of each measurement under attack.
const BASELINE_DURATION: Duration = Duration::from_secs(1);
const ATTACK_DURATION: Duration = Duration::from_secs(2);
/// Maximum number of repeated measurements. With so few samples the p99 is nearly the maximum, so one stall of the
/// machine can spoil it. A real slowdown shows every time.
const REMEASURE_MAX: u32 = 2;
/// Pause between an attacker's actions, so that the test loads the broker without saturating the machine.
const PAUSE: Duration = Duration::from_millis(1);

/// Runs one attack at a time. Under nextest, where each test has its own process, `.config/nextest.toml` does that.
static ONE_AT_A_TIME: Mutex<()> = Mutex::const_new(());

/// A well-behaved client, and its p99 publish latency without an attack.
struct Bystander<'a> {
    client: &'a Client,
    baseline: Duration,
    _guard: MutexGuard<'static, ()>,
}

impl<'a> Bystander<'a> {
    async fn new(client: &'a Client) -> Self {
        let guard = ONE_AT_A_TIME.lock().await;
        Self { client, baseline: p99_of_publishes(client, BASELINE_DURATION).await, _guard: guard }
    }

    /// Publishes during the attack and asserts that the p99 latency stays within the limit.
    async fn assert_unaffected(self, name: &str, mut attackers: JoinSet<()>) {
        let max = P99_MAX + BASELINE_FACTOR * self.baseline;
        let mut p99 = p99_of_publishes(self.client, ATTACK_DURATION).await;
        for _ in 0..REMEASURE_MAX {
            if p99 < max {
                break;
            }
            p99 = p99_of_publishes(self.client, ATTACK_DURATION).await;
        }
        let stopped = attackers.try_join_next();
        assert!(stopped.is_none(), "an attacker has stopped: {stopped:?}");
        attackers.shutdown().await;
        println!("durability: hostile_{name}_publish_p99_us {}", p99.as_micros());
        let baseline = self.baseline;
        assert!(p99 < max, "{name}: p99 is {p99:?}, baseline {baseline:?}");
    }
}

/// Publishes one message at a time for `time`, and returns the p99 latency.
async fn p99_of_publishes(client: &Client, time: Duration) -> Duration {
    let producer = producer(client).await;
    let mut took = Vec::new();
    let start = Instant::now();
    while start.elapsed() < time {
        let sent = Instant::now();
        producer.send(Message::new("x")).await.unwrap();
        took.push(sent.elapsed());
        sleep(PAUSE).await;
    }
    took.sort();
    took[took.len() * 99 / 100]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flood_of_invalid_packets_does_not_slow_other_clients() {
    let (broker, client) = broker().await;
    let at = broker.broker().listen_addr();
    let bystander = Bystander::new(&client).await;
    let mut attackers = JoinSet::new();
    for _ in 0..2 {
        attackers.spawn(async move {
            let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
            for n in 0..u32::MAX {
                // Mix long headers with valid and invalid versions, short headers, and many sizes.
                let mut packet = vec![n as u8; 1 + (n as usize * 97) % 1_400];
                packet[0] = [0xc3, 0x40, 0xff, 0x00][n as usize % 4];
                if let Some(version) = packet.get_mut(1..5) {
                    version.copy_from_slice(&(n % 3).to_be_bytes());
                }
                let _ = socket.send_to(&packet, at);
                if n % 16 == 0 {
                    sleep(PAUSE).await;
                }
            }
        });
    }
    bystander.assert_unaffected("packets", attackers).await;
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flood_of_handshakes_does_not_slow_other_clients() {
    let (broker, client) = broker_with(|config| {
        config.quic.handshake_deadline_ms = 500;
    })
    .await;
    let broker = Arc::new(broker);
    let bystander = Bystander::new(&client).await;
    let mut attackers = JoinSet::new();
    for _ in 0..2 {
        let broker = Arc::clone(&broker);
        attackers.spawn(async move {
            let peer = Peer::new(&broker);
            let mut open = std::collections::VecDeque::new();
            loop {
                // These connections never send a hello, so the broker must close them.
                if let Ok(connection) = peer.dial(&broker).await {
                    open.push_back(connection);
                }
                if open.len() > 200 {
                    open.pop_front();
                }
                sleep(5 * PAUSE).await;
            }
        });
    }
    bystander.assert_unaffected("handshakes", attackers).await;
    assert_still_serves(&client).await;
    shut_down(broker).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flood_of_streams_does_not_slow_other_clients() {
    let (broker, client) = broker().await;
    let broker = Arc::new(broker);
    let bystander = Bystander::new(&client).await;
    let mut attackers = JoinSet::new();
    for n in 0..2usize {
        let broker = Arc::clone(&broker);
        attackers.spawn(async move {
            let raw = Peer::new(&broker).connect(&broker).await;
            let mut open = Vec::new();
            for (m, &kind) in FrameType::ALL.iter().cycle().enumerate() {
                // Send garbage, send one byte and go silent, or reset the stream.
                let mut wire = raw.stream().await;
                match (n + m) % 3 {
                    0 => wire.bytes(&whole_frame(kind, &[0xff; 30])).await,
                    1 => wire.bytes(&[0]).await,
                    _ => {
                        let _ = wire.send.reset(0u32.into());
                    }
                }
                open.push(wire);
                if open.len() > 300 {
                    open.clear();
                }
                sleep(PAUSE).await;
            }
        });
    }
    bystander.assert_unaffected("streams", attackers).await;
    assert_still_serves(&client).await;
    shut_down(broker).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_frames_do_not_slow_other_clients() {
    let (broker, client) = broker().await;
    let broker = Arc::new(broker);
    let bystander = Bystander::new(&client).await;
    let mut attackers = JoinSet::new();
    for n in 0..2usize {
        let broker = Arc::clone(&broker);
        attackers.spawn(async move {
            let peer = Peer::new(&broker);
            let mut raw = peer.connect(&broker).await;
            for (m, &kind) in FrameType::ALL.iter().cycle().enumerate() {
                let frame = match (n + m) % 4 {
                    0 => frame_header(kind as u8, u32::MAX, 0).to_vec(),
                    1 => frame_header(kind as u8, 4, 0x80).to_vec(),
                    2 => whole_frame(kind, &[0xff; 40]),
                    _ => whole_frame(kind, &[])[..5].to_vec(),
                };
                let mut wire = raw.producer().await.0;
                wire.bytes(&frame).await;
                wire.finish();
                let (mut deliveries, opened) = raw.consumer("c").await;
                let mut settlements = raw.settlements(&opened).await;
                deliveries.bytes(&frame).await;
                deliveries.finish();
                settlements.bytes(&frame).await;
                settlements.finish();
                if m % 8 == 0 {
                    // An error on the control stream closes the whole connection, so reconnect.
                    raw.control.bytes(&frame).await;
                    raw = peer.connect(&broker).await;
                }
                sleep(5 * PAUSE).await;
            }
        });
    }
    bystander.assert_unaffected("malformed", attackers).await;
    assert_still_serves(&client).await;
    shut_down(broker).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_writers_and_readers_do_not_slow_other_clients() {
    let (broker, client) = broker_with(|config| config.memory.budget_bytes = 192 << 20).await;
    let broker = Arc::new(broker);
    let bystander = Bystander::new(&client).await;
    let mut attackers = JoinSet::new();
    for n in 0..4u64 {
        let broker = Arc::clone(&broker);
        attackers.spawn(async move {
            let raw = Peer::new(&broker).window(2_048).connect(&broker).await;
            // Send one frame a byte at a time, on both the publish and the settlement stream.
            let (mut writer, _) = raw.producer().await;
            let (mut reader, opened) = raw.consumer(&format!("slow-{n}")).await;
            let mut settlements = raw.settlements(&opened).await;
            let credit = match n {
                // This consumer never grants any credit.
                0 => Credit::default(),
                _ => Credit { max_messages: u64::MAX, max_bytes: u64::MAX },
            };
            let begun = u64::MAX;
            reader.bytes(&ConsumerCredit { credit, begun }.encode()).await;
            let frame = publish_frame(0, 1, &vec![Message::new(vec![7; 1_000]); 1_000]);
            let settle = whole_frame(FrameType::Settle, &vec![0xff; 1 << 20]);
            for at in 0..frame.len() {
                writer.bytes(&frame[at..=at]).await;
                settlements.bytes(&settle[at..=at]).await;
                sleep(5 * PAUSE).await;
            }
        });
    }
    bystander.assert_unaffected("slow", attackers).await;
    assert_still_serves(&client).await;
    shut_down(broker).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn credit_overruns_do_not_slow_other_clients() {
    let (broker, client) = broker().await;
    let broker = Arc::new(broker);
    let bystander = Bystander::new(&client).await;
    let mut attackers = JoinSet::new();
    let broker_too = Arc::clone(&broker);
    attackers.spawn(async move {
        let raw = Peer::new(&broker_too).connect(&broker_too).await;
        const BATCH: u64 = 4_096;
        let messages = vec![Message::new(""); BATCH as usize];
        loop {
            let (mut wire, _) = raw.producer().await;
            for n in 0..40 {
                wire.bytes(&publish_frame(n * BATCH, n * BATCH + 1, &messages)).await;
                sleep(PAUSE).await;
            }
            let _ = wire.send.reset(0u32.into());
        }
    });
    bystander.assert_unaffected("overrun", attackers).await;
    // Much of the flood may still be waiting to be appended, so only ping.
    timeout(TIMEOUT, client.ping()).await.unwrap().unwrap();
    shut_down(broker).await;
}

/// A maximum-size frame of an unexpected type is refused on its header alone, so the broker buffers none of its body,
/// however slowly it arrives.
#[tokio::test]
async fn a_large_unexpected_frame_is_refused_before_its_body_arrives() {
    let (broker, client) = broker().await;
    let peer = Peer::new(&broker);
    let raw = peer.connect(&broker).await;
    let large = |kind: &&FrameType| body_bytes_max(**kind) > 64 << 10;
    for &kind in FrameType::ALL.iter().filter(large) {
        let frame_header = frame_header(kind as u8, body_bytes_max(kind) as u32, 0);
        let stranger = peer.dial(&broker).await.unwrap();
        let mut wires = vec![RawStream::open(&stranger).await];
        if kind != FrameType::Call {
            wires.push(raw.stream().await);
        }
        let (deliveries, opened) = raw.consumer("c").await;
        if ![FrameType::Acks, FrameType::Settle].contains(&kind) {
            wires.push(raw.settlements(&opened).await);
        }
        wires.push(deliveries);
        if kind != FrameType::Publish {
            wires.push(raw.producer().await.0);
        }
        if ![FrameType::Request, FrameType::Call].contains(&kind) {
            wires.push(peer.connect(&broker).await.control);
        }
        for (nth, mut wire) in wires.into_iter().enumerate() {
            wire.bytes(&frame_header).await;
            let refused = timeout(Duration::from_secs(2), wire.refusal()).await;
            let refused =
                refused.unwrap_or_else(|_| panic!("stream {nth} waited for a {kind:?} body"));
            assert!(refused.message.contains("not expected"), "{refused}");
        }
    }
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

/// The broker buffers unread responses for only a few requests and then stops reading, even if the client reads a
/// response now and then.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_broker_stops_reading_requests_while_responses_are_unread() {
    let (broker, client) = broker_with(|config| config.quic.stream_window_bytes = 64 << 10).await;
    many_topics(&client).await;
    let peer = Peer::new(&broker).windows(1_024, 64 << 10);
    let mut raw = peer.connect(&broker).await;
    let request = millpond_protocol::control::RequestFrame {
        id: 7,
        request: millpond_client::Request::TopicList {
            after: Some("a".repeat(100 << 10)),
            limit: 1_000,
        },
    };
    let request = millpond_protocol::frame::encode(FrameType::Request, &request).unwrap();
    let mut taken = 0;
    let mut at = 0;
    for _ in 0..3 {
        let mut write = async |at: usize| {
            let writing = raw.control.send.write(&request[at..]);
            timeout(Duration::from_secs(1), writing).await
        };
        while let Ok(written) = write(at).await {
            at += written.unwrap();
            if at == request.len() {
                taken += 1;
                at = 0;
                assert!(taken < 40, "the broker read {taken} requests");
            }
        }
        raw.control.next_of(FrameType::Response).await;
    }
    assert!(taken >= 3, "only {taken}");
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

/// A client may reuse a request ID. Every request still gets its own response.
#[tokio::test]
async fn requests_with_the_same_id_each_get_a_response() {
    let (broker, client) = broker().await;
    let mut raw = Peer::new(&broker).connect(&broker).await;
    let request = |request| millpond_protocol::control::RequestFrame { id: 7, request };
    let names = ["a", "b", "c"];
    for name in names {
        let name = name.to_owned();
        let new = request(millpond_client::Request::TokenNew { name });
        raw.control.control(FrameType::Request, &new).await;
    }
    for name in names {
        let response: millpond_protocol::control::ResponseFrame =
            raw.control.expect(FrameType::Response).await;
        match response.result.unwrap() {
            millpond_client::Response::Token { name: returned, .. } => assert_eq!(returned, name),
            other => panic!("{other:?}"),
        }
    }
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

/// Simulates a spoofed source address: the broker receives a client's first packet and nothing more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unvalidated_address_gets_at_most_three_times_the_bytes_it_sent() {
    let (broker, client) = broker().await;
    let at = broker.broker().listen_addr();
    let front = tokio::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await;
    let front = front.unwrap();
    let dialled = front.local_addr().unwrap();
    let peer = Peer::new(&broker);
    let dialling = tokio::spawn(async move {
        // The dial never succeeds, because nothing is forwarded back.
        let _ = peer.dial_at(dialled).await;
    });
    // The datagram size used before the path is validated.
    const DATAGRAM: usize = 1_200;
    let mut packet = [0; 2_048];
    let (sent, _) = timeout(TIMEOUT, front.recv_from(&mut packet)).await.unwrap().unwrap();
    let victim = tokio::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await;
    let victim = victim.unwrap();
    victim.send_to(&packet[..sent], at).await.unwrap();
    let mut got = 0;
    let listening = async {
        let mut buffer = [0; 2_048];
        loop {
            got += victim.recv_from(&mut buffer).await.unwrap().0;
        }
    };
    // Wait long enough for all retransmissions.
    let _: Result<(), _> = timeout(Duration::from_secs(3), listening).await;
    assert!(got > 0, "the broker must respond");
    // The transport sends a whole datagram if any part of it is within the limit.
    assert!(got < 3 * sent + DATAGRAM, "{got} bytes for {sent}");
    dialling.abort();
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn the_broker_does_not_accept_early_data() {
    let (broker, client) = broker().await;
    let peer = Peer::new(&broker).with_early_data();
    for _ in 0..2 {
        let connection = peer.dial(&broker).await.unwrap();
        // Leave time for a session ticket to arrive, if the broker sends one.
        sleep(Duration::from_millis(50)).await;
        connection.close(0u32.into(), b"");
        assert!(!peer.has_0rtt_ticket(&broker), "the broker accepts early data");
    }
    assert_still_serves(&client).await;
    broker.shutdown().await.unwrap();
}

/// Shuts the broker down once the aborted attacker tasks have dropped their references to it.
async fn shut_down(broker: Arc<EmbeddedBroker>) {
    let deadline = Instant::now() + TIMEOUT;
    let mut broker = broker;
    loop {
        match Arc::try_unwrap(broker) {
            Ok(owned) => return owned.shutdown().await.unwrap(),
            Err(shared) => broker = shared,
        }
        assert!(Instant::now() < deadline, "an attacker still holds the broker");
        sleep(PAUSE).await;
    }
}
