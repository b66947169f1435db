//! A scripted broker: real QUIC on loopback, with every frame read and written by the test.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use millpond_client::internal::on_runtime;
use millpond_client::{Client, ClientBuilder, Message, SubscriptionMode};
use millpond_protocol::control::{
    CloseProducer, ConsumerOpened, GoAway, Hello, LeaseName, OpenConsumer, OpenProducer,
    ProducerEnded, ProducerOpened, Request, RequestFrame, Response, ResponseFrame, Settle, Settled,
    Welcome,
};
use millpond_protocol::frame::{self, Frame, FrameType};
use millpond_protocol::hot::{
    AckKind, AckRow, AckRun, ConsumerCredit, Credit, DeliverHead, DeliverMeta, Publish, PublishAck,
    decode_acks,
};
use millpond_protocol::{
    Delivery, Epoch, ErrorCode, Offset, ProducerHandle, ProducerKey, Sequence, SessionId,
    SubscriptionId, TopicId, WireError,
};
use quinn::crypto::rustls::QuicServerConfig;
use quinn::{Connection, Endpoint, RecvStream, SendStream};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls_pki_types::PrivatePkcs8KeyDer;
use serde::Serialize;

pub const WIDE: Credit = Credit { max_messages: 1 << 40, max_bytes: 1 << 40 };
/// The longest time that a test waits for an expected event.
const TIMEOUT: Duration = Duration::from_secs(10);

pub struct FakeBroker {
    endpoint: Endpoint,
    config: quinn::ServerConfig,
    pub ca_pem: String,
    pub address: SocketAddr,
}

impl FakeBroker {
    pub fn start() -> Self {
        Self::with_certificate(|_| {})
    }

    /// Starts a broker whose certificate is modified by `change`.
    pub fn with_certificate(change: impl FnOnce(&mut CertificateParams)) -> Self {
        let (config, ca_pem) = certified(change);
        let endpoint = Endpoint::server(config.clone(), "127.0.0.1:0".parse().unwrap()).unwrap();
        let address = endpoint.local_addr().unwrap();
        Self { endpoint, config, ca_pem, address }
    }

    pub fn url(&self) -> String {
        format!("millpond://{}", self.address)
    }

    /// Returns a builder whose client runs on the test's thread, so that a script knows which calls share a frame.
    pub fn client(&self) -> ClientBuilder {
        let builder = Client::builder().ca_pem(self.ca_pem.clone()).name("test");
        on_runtime(builder, tokio::runtime::Handle::current())
    }

    /// Returns a connected client and the broker's side of its connection.
    pub async fn connected(&self) -> (Client, FakeConnection) {
        self.connected_as(self.client()).await
    }

    pub async fn connected_as(&self, builder: ClientBuilder) -> (Client, FakeConnection) {
        let url = self.url();
        let (client, connection) = tokio::join!(builder.connect(&url), self.accept());
        (client.unwrap(), connection)
    }

    /// Accepts the next connection and sends `Welcome`.
    pub async fn accept(&self) -> FakeConnection {
        self.accept_in_epoch(1).await
    }

    /// Like `accept`, with this recovery epoch. A new epoch tells the client that the broker has restarted.
    pub async fn accept_in_epoch(&self, recovery_epoch: u32) -> FakeConnection {
        let (connection, _, mut control) = self.hello().await;
        let welcome = Welcome {
            version: 2,
            store_id: [7; 16],
            recovery_epoch,
            broker_version: "fake".to_owned(),
        };
        control.write(FrameType::Welcome, &welcome).await;
        FakeConnection { connection, control }
    }

    /// Accepts the next connection and reads its `Hello`. Skips connection attempts that the client has abandoned.
    pub async fn hello(&self) -> (Connection, Hello, Duplex) {
        with_timeout(async {
            loop {
                let incoming = self.endpoint.accept().await.unwrap();
                let Ok(connection) = incoming.await else {
                    continue;
                };
                if let Some((first, control)) = accept_stream(&connection).await {
                    let hello: Hello = first.expect(FrameType::Hello).unwrap().decode().unwrap();
                    return (connection, hello, control);
                }
            }
        })
        .await
    }

    /// Stops without sending `GoAway`. `start_again` reuses the port.
    pub async fn stop(self) -> Stopped {
        self.endpoint.close(0u32.into(), b"stopped");
        let stopped = Stopped { config: self.config, ca_pem: self.ca_pem, address: self.address };
        self.endpoint.wait_idle().await;
        stopped
    }
}

pub struct Stopped {
    config: quinn::ServerConfig,
    ca_pem: String,
    address: SocketAddr,
}

impl Stopped {
    /// Switches to a certificate from another CA.
    pub fn renewed(self) -> Self {
        let (config, ca_pem) = certified(|_| {});
        Self { config, ca_pem, ..self }
    }

    pub async fn start_again(self) -> FakeBroker {
        let endpoint = with_timeout(async {
            loop {
                // The old socket is closed by a task that may still run.
                match Endpoint::server(self.config.clone(), self.address) {
                    Ok(endpoint) => return endpoint,
                    Err(_) => tokio::task::yield_now().await,
                }
            }
        })
        .await;
        FakeBroker { endpoint, config: self.config, ca_pem: self.ca_pem, address: self.address }
    }
}

pub struct FakeConnection {
    pub connection: Connection,
    pub control: Duplex,
}

impl FakeConnection {
    /// Reads the next control request.
    pub async fn request(&mut self) -> (u64, Request) {
        let frame = self.control.read(FrameType::Request).await;
        let RequestFrame { id, request } = frame.decode().unwrap();
        (id, request)
    }

    pub async fn respond(&mut self, id: u64, result: Result<Response, WireError>) {
        let frame = ResponseFrame { id, result };
        self.control.write(FrameType::Response, &frame).await;
    }

    /// Accepts the next stream and reads its first frame.
    pub async fn stream(&self) -> (Frame, Duplex) {
        let accepted = accept_stream(&self.connection).await;
        accepted.expect("the client should still be connected")
    }

    /// Accepts a publish stream and opens its first producer.
    pub async fn producer(&self, last: u64, credit: Credit) -> (OpenProducer, Duplex) {
        let (open, mut stream) = self.producer_open_request().await;
        stream.opened(open.handle, last, credit).await;
        (open, stream)
    }

    pub async fn producer_open_request(&self) -> (OpenProducer, Duplex) {
        let (first, mut stream) = self.stream().await;
        let open = first.expect(FrameType::OpenProducer).unwrap();
        let open: OpenProducer = open.decode().unwrap();
        stream.handle = open.handle;
        (open, stream)
    }

    /// Accepts the two streams of a consumer.
    pub async fn consumer(&self, opened: &ConsumerOpened) -> (OpenConsumer, Duplex, Duplex) {
        let (first, mut deliveries) = self.stream().await;
        let open = first.expect(FrameType::OpenConsumer).unwrap();
        let open = open.decode().unwrap();
        deliveries.write(FrameType::ConsumerOpened, opened).await;
        let (first, mut settlements) = self.stream().await;
        first.expect(FrameType::OpenSettlements).unwrap();
        settlements.write_bytes(frame::empty(FrameType::SettlementsOpened)).await;
        (open, deliveries, settlements)
    }

    /// Announces a shutdown.
    pub async fn go_away(&mut self) {
        self.go_away_because("test").await;
    }

    pub async fn go_away_because(&mut self, reason: &str) {
        let away = GoAway { deadline_ms: 60_000, reason: reason.to_owned() };
        self.control.write(FrameType::GoAway, &away).await;
    }

    /// Breaks the connection.
    pub fn disconnect(self) {
        self.connection.close(0u32.into(), b"broken");
    }
}

/// A bidirectional stream.
pub struct Duplex {
    send: SendStream,
    recv: RecvStream,
    buffer: BytesMut,
    /// The producer that `ack` addresses.
    pub handle: ProducerHandle,
}

impl Duplex {
    /// Confirms that the producer with this handle is open.
    pub async fn opened(&mut self, handle: ProducerHandle, last: u64, credit: Credit) {
        self.opened_as(handle, Epoch(1), last, credit).await;
    }

    pub async fn opened_as(
        &mut self,
        handle: ProducerHandle,
        epoch: Epoch,
        last: u64,
        credit: Credit,
    ) {
        let opened = ProducerOpened {
            handle,
            topic: TopicId(1),
            producer: ProducerKey(5),
            epoch,
            last_sequence: Sequence(last),
            credit,
        };
        self.write(FrameType::ProducerOpened, &opened).await;
    }

    /// Opens the next producer on this stream.
    pub async fn next_producer(&mut self, last: u64, credit: Credit) -> OpenProducer {
        let open = self.read(FrameType::OpenProducer).await;
        let open: OpenProducer = open.decode().unwrap();
        self.opened(open.handle, last, credit).await;
        open
    }

    pub async fn producer_leaves(&mut self) -> CloseProducer {
        let close = self.read(FrameType::CloseProducer).await;
        close.decode().unwrap()
    }

    pub async fn end_producer(&mut self, handle: ProducerHandle, error: Option<WireError>) {
        let ended = ProducerEnded { handle, error };
        self.write(FrameType::ProducerEnded, &ended).await;
    }

    /// Reads the next frame. Returns `None` at the end of the stream.
    pub async fn next(&mut self) -> Option<Frame> {
        with_timeout(async {
            loop {
                if let Some(frame) = frame::decode(&mut self.buffer).unwrap() {
                    return Some(frame);
                }
                let chunk = self.recv.read_chunk(1 << 20, true).await.ok()??;
                self.buffer.extend_from_slice(&chunk.bytes);
            }
        })
        .await
    }

    /// Reads the next frame, which must be of this type.
    pub async fn read(&mut self, kind: FrameType) -> Frame {
        let frame = self.next().await.expect("the stream has a frame");
        frame.expect(kind).unwrap()
    }

    pub async fn publish(&mut self) -> Publish {
        Publish::decode(&self.read(FrameType::Publish).await.body).unwrap()
    }

    pub async fn write<T: Serialize>(&mut self, kind: FrameType, value: &T) {
        self.write_bytes(frame::encode(kind, value).unwrap()).await;
    }

    /// Writes a frame unless the client has already left.
    pub async fn offer<T: Serialize>(&mut self, kind: FrameType, value: &T) {
        let _ = self.send.write_chunk(frame::encode(kind, value).unwrap()).await;
    }

    pub async fn write_bytes(&mut self, bytes: Bytes) {
        self.send.write_chunk(bytes).await.unwrap();
    }

    /// Acknowledges `count` messages of the stream's producer that begin at `offset`.
    pub async fn ack(&mut self, last: u64, offset: u64, count: u32, kind: AckKind) {
        let ack = PublishAck {
            handle: self.handle,
            credit: WIDE,
            rows: vec![AckRow {
                last_sequence: Sequence(last),
                offset: Offset(offset),
                count,
                kind,
            }],
            ..PublishAck::default()
        };
        self.write_ack(&ack).await;
    }

    pub async fn write_ack(&mut self, ack: &PublishAck) {
        let mut out = BytesMut::new();
        ack.encode(&mut out);
        self.write_bytes(out.freeze()).await;
    }

    /// Delivers these offsets, each with its offset as payload.
    pub async fn deliver(&mut self, delivery: u32, offsets: impl IntoIterator<Item = u64>) {
        let mut head = DeliverHead::default();
        let mut messages = BytesMut::new();
        let mut offsets = offsets.into_iter().peekable();
        while let Some(first) = offsets.next() {
            let mut lengths = Vec::new();
            let mut next = Some(first);
            while let Some(offset) = next {
                let before = messages.len();
                Message::new(offset.to_string()).encode(Sequence(offset + 1), &mut messages);
                lengths.push(messages.len() - before);
                next = offsets.next_if_eq(&(offset + 1));
            }
            let meta = DeliverMeta {
                offset: Offset(first),
                delivery: Delivery(delivery),
                attempt: delivery.max(1),
                ..DeliverMeta::default()
            };
            head.push(meta, &[], lengths);
        }
        let mut out = BytesMut::from(&head.encode()[..]);
        out.put_slice(&messages);
        self.write_bytes(out.freeze()).await;
    }

    pub fn reset(&mut self, code: ErrorCode) {
        self.send.reset(u32::from(u16::from(code)).into()).unwrap();
    }
}

pub fn opened(session: u64, mode: SubscriptionMode) -> ConsumerOpened {
    ConsumerOpened {
        session: SessionId(session),
        token: 99,
        topic: TopicId(1),
        subscription: SubscriptionId(1),
        mode,
        lease_ms: 30_000,
        leases: vec![],
        resumed: false,
        position: Offset(0),
        processing_timeout_ms: 300_000,
    }
}

pub fn lease(offset: u64, delivery: u32) -> LeaseName {
    LeaseName { offset: Offset(offset), delivery: Delivery(delivery) }
}

/// Awaits an expected event, and fails the test after `TIMEOUT`.
pub async fn with_timeout<T>(what: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, what)
        .await
        .expect("the expected event should occur before the timeout")
}

/// Accepts the next stream and reads its first frame. Returns `None` if the client is gone.
pub async fn accept_stream(connection: &Connection) -> Option<(Frame, Duplex)> {
    let (send, recv) = with_timeout(connection.accept_bi()).await.ok()?;
    let mut stream =
        Duplex { send, recv, buffer: BytesMut::new(), handle: ProducerHandle::default() };
    let first = stream.next().await?;
    Some((first, stream))
}

fn certified(change: impl FnOnce(&mut CertificateParams)) -> (quinn::ServerConfig, String) {
    let ca_key = KeyPair::generate().unwrap();
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca_pem = ca.self_signed(&ca_key).unwrap().pem();
    let issuer = Issuer::new(ca, ca_key);
    let key = KeyPair::generate().unwrap();
    let names = vec!["localhost".to_owned()];
    let mut params = CertificateParams::new(names).unwrap();
    change(&mut params);
    let certificate = params.signed_by(&key, &issuer).unwrap();
    let provider = Arc::new(millpond_net::crypto::ring_provider());
    let mut tls = rustls::ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(
            vec![certificate.der().clone()],
            PrivatePkcs8KeyDer::from(key.serialize_der()).into(),
        )
        .unwrap();
    tls.alpn_protocols = vec![millpond_protocol::ALPN.to_vec()];
    let crypto = QuicServerConfig::try_from(tls).unwrap();
    (quinn::ServerConfig::with_crypto(Arc::new(crypto)), ca_pem)
}

/// Reads credit frames until one has these values.
pub async fn credit(deliveries: &mut Duplex, messages: u64, begun: u64) {
    loop {
        let frame = deliveries.read(FrameType::ConsumerCredit).await;
        let found = ConsumerCredit::decode(&frame.body).unwrap();
        assert!(found.credit.max_messages <= messages, "{found:?}");
        assert!(found.begun <= begun, "{found:?}");
        if found.credit.max_messages == messages && found.begun == begun {
            return;
        }
    }
}

pub async fn acks(settlements: &mut Duplex) -> Vec<AckRun> {
    decode_acks(&settlements.read(FrameType::Acks).await.body).unwrap().0
}

pub async fn settle(settlements: &mut Duplex) -> Settle {
    let frame = settlements.read(FrameType::Settle).await;
    frame.decode().unwrap()
}

pub async fn settled(settlements: &mut Duplex, upto: u64) {
    let settled = Settled { upto, refused: vec![] };
    settlements.write(FrameType::Settled, &settled).await;
}
