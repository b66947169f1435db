//! Checks that the real binary's resident anonymous memory stays within the configured budget under any client
//! behaviour, and that it uses few file descriptors.
//!
//! The broker runs in its own process, so the measurement is the one that an operator would see. The raw clients share
//! one UDP socket, so the test needs few descriptors itself, whatever `ulimit -n` allows.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use millpond_client::{Client, Message, Producer, StartAt, SubscriptionConfig, TopicConfig};
use millpond_protocol::ALPN;
use millpond_protocol::control::{
    ConsumerOpened, CreateSubscription, Hello, OpenConsumer, Welcome,
};
use millpond_protocol::frame::{self, Frame, FrameType};
use millpond_protocol::hot::{ConsumerCredit, Credit};
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{Connection, Endpoint, RecvStream, SendStream, TransportConfig, VarInt};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::common::{Broker, port, wait};
use crate::http;

const LOAD: Duration = Duration::from_secs(3);

/// The broker and clients of one scenario, kept alive until it ends.
struct Load {
    broker: Broker,
    client: Client,
    peers: Endpoint,
    idle: Vec<RawConnection>,
    producers: Vec<tokio::task::JoinHandle<()>>,
    non_acking_consumers: Vec<millpond_client::Subscription>,
    published: Arc<AtomicU64>,
    sampler: Sampler,
}

impl Load {
    async fn on(budget: u64) -> Self {
        let broker = Broker::with(&format!("[memory]\nbudget_bytes = {budget}\n"));
        let client = connect(&broker).await;
        client.create_topic("orders", TopicConfig::default()).await.unwrap();
        let sampler = Sampler::start(broker.pid());
        let peers = peers(&broker);
        Self {
            broker,
            client,
            peers,
            idle: Vec::new(),
            producers: Vec::new(),
            non_acking_consumers: Vec::new(),
            published: Arc::default(),
            sampler,
        }
    }

    /// Starts one producer for each message size. They publish without pause.
    async fn producers(&mut self, sizes: &[usize]) {
        for &size in sizes {
            let client = connect(&self.broker).await;
            let producer = client.producer("orders").open().await.unwrap();
            let published = Arc::clone(&self.published);
            self.producers.push(tokio::spawn(publish(producer, size, published)));
        }
    }

    /// Starts consumers that prefetch as much as possible and never acknowledge.
    async fn non_acking_consumers(&mut self, count: usize) {
        for n in 0..count {
            let consumer = self
                .client
                .subscribe("orders", format!("hoarder-{n}"))
                .prefetch(1_000_000)
                .prefetch_bytes(256 << 20)
                .create(SubscriptionConfig::default(), StartAt::Earliest);
            self.non_acking_consumers.push(consumer.open().await.unwrap());
        }
    }

    /// Starts consumers that grant unlimited credit and never read.
    async fn non_reading_consumers(&mut self, count: usize) {
        for n in 0..count {
            let raw = self.raw().await;
            let mut stream = RawStream::open(&raw.connection).await;
            let open = OpenConsumer {
                topic: "orders".to_owned(),
                subscription: format!("deaf-{n}"),
                create: Some(CreateSubscription {
                    config: SubscriptionConfig::default(),
                    start: StartAt::Earliest,
                }),
                resume: None,
                consumer_name: "non-reading".to_owned(),
            };
            stream.write(FrameType::OpenConsumer, &open).await;
            let _: ConsumerOpened = stream.read().await;
            let credit = ConsumerCredit {
                credit: Credit { max_messages: 1 << 30, max_bytes: 1 << 40 },
                begun: 0,
            };
            stream.send.write_all(&credit.encode()).await.unwrap();
            self.idle.push(RawConnection { _streams: vec![stream], ..raw });
        }
    }

    async fn idle(&mut self, count: usize) {
        for _ in 0..count {
            let raw = self.raw().await;
            self.idle.push(raw);
        }
    }

    async fn raw(&self) -> RawConnection {
        let at = self.broker.listen.parse().unwrap();
        let connection = self.peers.connect(at, "localhost").unwrap().await.unwrap();
        let mut control = RawStream::open(&connection).await;
        let hello =
            Hello { version_min: 2, version_max: 2, token: None, client_name: "raw".to_owned() };
        control.write(FrameType::Hello, &hello).await;
        let _: Welcome = control.read().await;
        RawConnection { connection, _streams: Vec::new(), _control: control }
    }

    async fn run(self, what: &str, budget: u64) {
        tokio::time::sleep(LOAD).await;
        let descriptors = descriptors(self.broker.pid());
        let published = self.published.load(Ordering::Relaxed);
        let alive = tokio::time::timeout(Duration::from_secs(10), self.client.ping()).await;
        for task in &self.producers {
            task.abort();
        }
        let peak = self.sampler.stop();
        report(&format!(
            "durability: rss_anon_peak_mib_{what}_of_{} {:.1}",
            budget >> 20,
            peak as f64 / f64::from(1 << 20)
        ));
        report(&format!("{what}: {descriptors} descriptors, {} MiB published", published >> 20));
        alive.expect("the broker responds").unwrap();
        let topic = self.client.topic("orders").await.unwrap();
        let is_loaded = self.producers.is_empty() || topic.next.0 > 0;
        assert!(is_loaded, "{what}: nothing was published");
        assert!(peak <= budget, "{what}: {peak} bytes at a budget of {budget}");
        assert!(descriptors <= DESCRIPTORS_MAX, "{descriptors} descriptors");
    }
}

async fn connect(broker: &Broker) -> Client {
    let url = format!("millpond://{}", broker.listen);
    Client::builder().ca_file(broker.data.join("tls").join("ca.pem")).connect(&url).await.unwrap()
}

async fn publish(mut producer: Producer, size: usize, published: Arc<AtomicU64>) {
    let payload = Bytes::from(vec![7; size]);
    loop {
        // Backpressure errors are expected here.
        match producer.enqueue(Message::new(payload.clone())).await {
            Ok(_) => {
                published.fetch_add(size as u64, Ordering::Relaxed);
            }
            Err(_) => tokio::task::yield_now().await,
        }
    }
}

fn peers(broker: &Broker) -> Endpoint {
    let mut roots = rustls::RootCertStore::empty();
    let ca = CertificateDer::from_pem_file(broker.data.join("tls").join("ca.pem")).unwrap();
    roots.add(ca).unwrap();
    let provider = Arc::new(millpond_net::crypto::ring_provider());
    let mut tls = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    tls.alpn_protocols = vec![ALPN.to_vec()];
    let mut config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
    let mut transport = TransportConfig::default();
    transport
        .stream_receive_window(VarInt::from_u32(4 << 20))
        .keep_alive_interval(Some(Duration::from_secs(2)));
    config.transport_config(Arc::new(transport));
    let mut endpoint = Endpoint::client((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    endpoint.set_default_client_config(config);
    endpoint
}

/// A raw QUIC connection that has completed the handshake.
struct RawConnection {
    connection: Connection,
    _streams: Vec<RawStream>,
    _control: RawStream,
}

/// One stream.
struct RawStream {
    send: SendStream,
    recv: RecvStream,
    buffer: BytesMut,
}

impl RawStream {
    async fn open(connection: &Connection) -> Self {
        let (send, recv) = connection.open_bi().await.unwrap();
        Self { send, recv, buffer: BytesMut::new() }
    }

    async fn write<T: Serialize>(&mut self, kind: FrameType, value: &T) {
        let frame = frame::encode(kind, value).unwrap();
        self.send.write_all(&frame).await.unwrap();
    }

    async fn read<T: DeserializeOwned>(&mut self) -> T {
        let frame: Frame = loop {
            if let Some(frame) = frame::decode(&mut self.buffer).unwrap() {
                break frame;
            }
            let chunk = self.recv.read_chunk(usize::MAX, true).await.unwrap().unwrap();
            self.buffer.extend_from_slice(&chunk.bytes);
        };
        frame.decode().unwrap()
    }
}

/// Samples a process's memory continuously, on its own thread.
struct Sampler {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<u64>,
}

impl Sampler {
    fn start(pid: u32) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            let mut peak = 0;
            while !stopped.load(Ordering::Relaxed) {
                peak = peak.max(rss_anon(pid));
                std::thread::sleep(SAMPLE_EVERY);
            }
            peak
        });
        Self { stop, thread }
    }

    /// Stops sampling and returns the peak.
    fn stop(self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap()
    }
}

#[expect(clippy::print_stdout, reason = "measurements belong in the test log")]
fn report(what: &str) {
    println!("{what}");
}

/// Returns the process's resident anonymous memory in bytes, which excludes the page cache.
fn rss_anon(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find(|line| line.starts_with("RssAnon:"));
    let kib = line.and_then(|line| line.split_whitespace().nth(1));
    kib.unwrap().parse::<u64>().unwrap() << 10
}

fn descriptors(pid: u32) -> usize {
    std::fs::read_dir(format!("/proc/{pid}/fd")).unwrap().count()
}

const SAMPLE_EVERY: Duration = Duration::from_millis(10);
/// The total number of connection attempts.
const FLOOD: usize = 2_000;
const DESCRIPTORS_MAX: usize = 128;
const BUDGETS: [u64; 2] = [192 << 20, 512 << 20];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "measures an optimized binary; .ci/run runs it"]
async fn abandoned_handshakes_stay_within_the_budget() {
    for budget in BUDGETS {
        let load = Load::on(budget).await;
        let at = load.broker.listen.parse().unwrap();
        let mut pending = std::collections::VecDeque::new();
        // Each connection is dropped during or just after its handshake, without sending anything.
        for _ in 0..FLOOD {
            pending.push_back(load.peers.connect(at, "localhost").unwrap());
            if pending.len() > 200 {
                pending.pop_front();
            }
            tokio::time::sleep(Duration::from_micros(500)).await;
        }
        load.run("handshakes", budget).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "measures an optimized binary; .ci/run runs it"]
async fn an_idle_broker_stays_within_the_budget() {
    for budget in BUDGETS {
        let load = Load::on(budget).await;
        load.run("idle", budget).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "measures an optimized binary; .ci/run runs it"]
async fn idle_connections_stay_within_the_budget() {
    for budget in BUDGETS {
        let mut load = Load::on(budget).await;
        load.idle(1_000).await;
        load.run("connections_1000", budget).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "measures an optimized binary; .ci/run runs it"]
async fn small_messages_stay_within_the_budget() {
    for budget in BUDGETS {
        let mut load = Load::on(budget).await;
        load.producers(&[128, 128, 1 << 10, 1 << 10]).await;
        load.run("small", budget).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "measures an optimized binary; .ci/run runs it"]
async fn large_messages_stay_within_the_budget() {
    for budget in BUDGETS {
        let mut load = Load::on(budget).await;
        load.producers(&[64 << 10, 1 << 20, 3 << 20, 15 << 20]).await;
        load.run("large", budget).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "measures an optimized binary; .ci/run runs it"]
async fn consumers_that_never_ack_stay_within_the_budget() {
    for budget in BUDGETS {
        let mut load = Load::on(budget).await;
        load.non_acking_consumers(2).await;
        load.producers(&[128, 64 << 10]).await;
        load.run("never_ack", budget).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "measures an optimized binary; .ci/run runs it"]
async fn consumers_that_never_read_stay_within_the_budget() {
    for budget in BUDGETS {
        let mut load = Load::on(budget).await;
        load.non_reading_consumers(8).await;
        load.producers(&[64 << 10, 3 << 20]).await;
        load.run("never_read", budget).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "measures an optimized binary; .ci/run runs it"]
async fn all_loads_together_stay_within_the_budget() {
    for budget in BUDGETS {
        let mut load = Load::on(budget).await;
        load.idle(1_000).await;
        load.non_acking_consumers(2).await;
        load.non_reading_consumers(4).await;
        load.producers(&[128, 64 << 10, 3 << 20, 15 << 20]).await;
        load.run("all", budget).await;
    }
}

/// Returns a broker with the minimum budget and the subscription `t/s`, and the address of its HTTP API.
fn with_api() -> (Broker, SocketAddr) {
    let api = port::stable_address();
    let [budget, _] = BUDGETS;
    let broker = Broker::with(&format!("api.listen = '{api}'\nmemory.budget_bytes = {budget}"));
    broker.good("topic create t");
    broker.good("subscription create t s");
    (broker, api)
}

/// Posts to a path below the topic `t`, and returns the response unless the request is refused.
fn post(api: SocketAddr, path: &str, body: &[u8]) -> Option<Value> {
    let request = http::request("POST", api, &format!("/v1/topics/t/{path}"));
    let response = http::send_blocking(request.body(body.to_vec()));
    let response = response.inspect_err(|error| assert!(!error.is_connect(), "{error:?}")).ok()?;
    response.status.is_success().then(|| response.json())
}

#[test]
#[cfg(all(target_os = "linux", target_env = "gnu"))]
fn the_memory_of_large_bodies_returns_to_the_system() {
    let (broker, api) = with_api();
    let idle = rss_anon(broker.pid());
    // Once the larger blocks are freed, glibc would by default keep the smaller ones in its heaps.
    for mib in [15, 9, 9] {
        post(api, "messages", &vec![b'x'; mib << 20]).unwrap();
    }
    wait::until(Duration::from_secs(10), || {
        let kept_mib = rss_anon(broker.pid()).saturating_sub(idle) >> 20;
        (kept_mib < 14).then_some(()).ok_or(format!("{kept_mib} MiB are kept"))
    });
}

#[test]
#[ignore = "measures an optimized binary; .ci/run runs it"]
fn large_json_bodies_stay_within_the_budget() {
    let (broker, api) = with_api();
    let sampler = Sampler::start(broker.pid());
    let client = |first: usize| {
        let mut acked = 0;
        for nth in (first..32).step_by(4) {
            let text = "x".repeat((8 << 20) + nth * 7 % 28 * (256 << 10));
            let batch = format!(r#"[{{"payload":{{"text":"{text}"}}}}]"#);
            post(api, "messages/batch", batch.as_bytes());
            let taken = post(api, "subscriptions/s/take", b"").unwrap_or_default();
            for message in taken["messages"].as_array().into_iter().flatten() {
                let ack = json!([{"receipt": message["receipt"], "outcome": "ack"}]).to_string();
                acked += usize::from(post(api, "subscriptions/s/settle", ack.as_bytes()).is_some());
            }
        }
        acked
    };
    let acked: usize = std::thread::scope(|scope| {
        let clients = [0, 1, 2, 3].map(|first| scope.spawn(move || client(first)));
        clients.map(|client| client.join().unwrap()).iter().sum()
    });
    let peak = sampler.stop();
    report(&format!("large JSON bodies: {} MiB, {acked} acked", peak >> 20));
    assert!(acked >= 8, "only {acked} messages passed");
    assert!(peak <= BUDGETS[0], "{peak} bytes");
}
