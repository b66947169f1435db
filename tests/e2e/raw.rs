//! A QUIC peer that writes frames by hand, so that tests can send what the real client never would.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use millpond_broker::EmbeddedBroker;
use millpond_protocol::control::{
    ConsumerOpened, CreateSubscription, Hello, OpenConsumer, OpenProducer, OpenSettlements,
    ProducerEnded, ProducerOpened, Request, RequestFrame, Response, ResponseFrame, Welcome,
};
use millpond_protocol::frame::{self, Frame, FrameType, HEADER_BYTES};
use millpond_protocol::hot::{Behind, Publish};
use millpond_protocol::{ALPN, Message, ProducerHandle, Sequence, StartAt, WireError};
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{Connection, ConnectionError, Endpoint, RecvStream, SendStream, VarInt};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::Serialize;
use tokio::time::timeout;

use crate::common::{TIMEOUT, quick_retries};

/// The handle of the first producer on a stream.
pub const FIRST: ProducerHandle = ProducerHandle(1);

/// A raw QUIC endpoint. All its connections share one socket.
pub struct Peer {
    endpoint: Endpoint,
    tls: rustls::ClientConfig,
    config: quinn::ClientConfig,
}

impl Peer {
    pub fn new(broker: &EmbeddedBroker) -> Self {
        Self::with_alpn(broker, ALPN)
    }

    /// Creates a peer that offers the given ALPN protocol.
    pub fn with_alpn(broker: &EmbeddedBroker, alpn: &[u8]) -> Self {
        let mut roots = rustls::RootCertStore::empty();
        let ca = broker.ca_pem().unwrap();
        roots.add(CertificateDer::from_pem_slice(&ca).unwrap()).unwrap();
        let provider = Arc::new(millpond_net::crypto::ring_provider());
        let mut tls = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        tls.alpn_protocols = vec![alpn.to_vec()];
        let endpoint = Endpoint::client((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        Self::with(endpoint, tls)
    }

    fn with(endpoint: Endpoint, tls: rustls::ClientConfig) -> Self {
        let quic = QuicClientConfig::try_from(tls.clone()).unwrap();
        Self { endpoint, tls, config: quinn::ClientConfig::new(Arc::new(quic)) }
    }

    /// Sets the receive window per stream, which limits how much unread data the peer accepts.
    pub fn window(self, bytes: u32) -> Self {
        self.windows(bytes, 8 << 20)
    }

    /// Sets the receive window per stream and the send window.
    pub fn windows(mut self, received: u32, sent: u64) -> Self {
        let mut transport = quinn::TransportConfig::default();
        transport.stream_receive_window(VarInt::from_u32(received));
        transport.send_window(sent);
        transport.keep_alive_interval(Some(Duration::from_secs(1)));
        self.config.transport_config(Arc::new(transport));
        self
    }

    /// Allows the broker no stream for padding requests, like the first release of the client.
    pub fn without_padding(mut self) -> Self {
        let mut transport = quinn::TransportConfig::default();
        transport.max_concurrent_bidi_streams(VarInt::from_u32(0));
        self.config.transport_config(Arc::new(transport));
        self
    }

    /// Enables 0-RTT early data.
    pub fn with_early_data(self) -> Self {
        let Self { endpoint, tls, .. } = self;
        let mut tls = tls;
        tls.enable_early_data = true;
        Self::with(endpoint, tls)
    }

    /// Returns whether an earlier connection to the broker left a ticket that allows 0-RTT.
    pub fn has_0rtt_ticket(&self, broker: &EmbeddedBroker) -> bool {
        let at = broker.broker().listen_addr();
        let connecting = self.endpoint.connect_with(self.config.clone(), at, "localhost");
        connecting.unwrap().into_0rtt().is_ok()
    }

    pub async fn dial(&self, broker: &EmbeddedBroker) -> Result<Connection, ConnectionError> {
        self.dial_at(broker.broker().listen_addr()).await
    }

    pub async fn dial_at(&self, at: SocketAddr) -> Result<Connection, ConnectionError> {
        let connecting = self.endpoint.connect_with(self.config.clone(), at, "localhost");
        timeout(TIMEOUT, connecting.unwrap()).await.unwrap()
    }

    /// Connects and completes the hello exchange.
    pub async fn connect(&self, broker: &EmbeddedBroker) -> RawConnection {
        let connection = self.dial(broker).await.unwrap();
        let mut control = RawStream::open(&connection).await;
        control.control(FrameType::Hello, &hello(2, 2)).await;
        let welcome: Welcome = control.expect(FrameType::Welcome).await;
        assert_eq!(welcome.version, 2);
        RawConnection { connection, control }
    }
}

pub fn hello(version_min: u16, version_max: u16) -> Hello {
    Hello { version_min, version_max, token: None, client_name: "raw".to_owned() }
}

/// A connection that has completed the hello exchange.
pub struct RawConnection {
    pub connection: Connection,
    pub control: RawStream,
}

impl RawConnection {
    pub async fn stream(&self) -> RawStream {
        RawStream::open(&self.connection).await
    }

    /// Opens a publish stream with one producer for `orders`.
    pub async fn producer(&self) -> (RawStream, ProducerOpened) {
        let mut wire = self.stream().await;
        let opened = wire.open_producer(FIRST).await;
        (wire, opened)
    }

    /// Opens a delivery stream for a subscription of `orders`, creating the subscription if needed.
    pub async fn consumer(&self, subscription: &str) -> (RawStream, ConsumerOpened) {
        let mut wire = self.stream().await;
        let open = OpenConsumer {
            topic: "orders".to_owned(),
            subscription: subscription.to_owned(),
            create: Some(CreateSubscription {
                config: quick_retries(1, 3),
                start: StartAt::Earliest,
            }),
            resume: None,
            consumer_name: "raw".to_owned(),
        };
        wire.control(FrameType::OpenConsumer, &open).await;
        let opened = wire.expect(FrameType::ConsumerOpened).await;
        (wire, opened)
    }

    pub async fn settlements(&self, opened: &ConsumerOpened) -> RawStream {
        let mut wire = self.stream().await;
        let open = OpenSettlements { session: opened.session, token: opened.token };
        wire.control(FrameType::OpenSettlements, &open).await;
        wire.next_of(FrameType::SettlementsOpened).await;
        wire
    }

    /// Asserts that the connection still serves requests.
    pub async fn ping(&mut self) {
        let ping = RequestFrame { id: 1, request: Request::Ping };
        self.control.control(FrameType::Request, &ping).await;
        let response: ResponseFrame = self.control.expect(FrameType::Response).await;
        assert_eq!(response.result, Ok(Response::Done));
    }
}

/// One QUIC stream, written as raw bytes and read as frames.
pub struct RawStream {
    pub send: SendStream,
    recv: RecvStream,
    buffer: BytesMut,
}

impl RawStream {
    pub async fn open(connection: &Connection) -> Self {
        let opened = timeout(TIMEOUT, connection.open_bi()).await;
        let (send, recv) = opened.expect("the broker allows another stream").unwrap();
        Self { send, recv, buffer: BytesMut::new() }
    }

    /// Writes arbitrary bytes. Ignores errors, because the broker may already have closed the stream.
    pub async fn bytes(&mut self, bytes: &[u8]) {
        let _ = self.send.write_all(bytes).await;
    }

    pub async fn control<T: Serialize>(&mut self, kind: FrameType, value: &T) {
        let frame = frame::encode(kind, value).unwrap();
        self.bytes(&frame).await;
    }

    pub async fn ask_for_producer(&mut self, handle: ProducerHandle) {
        self.control(FrameType::OpenProducer, &open_producer(handle)).await;
    }

    pub async fn open_producer(&mut self, handle: ProducerHandle) -> ProducerOpened {
        self.ask_for_producer(handle).await;
        let opened: ProducerOpened = self.expect(FrameType::ProducerOpened).await;
        assert_eq!(opened.handle, handle);
        opened
    }

    pub fn finish(&mut self) {
        let _ = self.send.finish();
    }

    /// Returns the next frame, or `None` at the end of the stream.
    pub async fn next(&mut self) -> Option<Frame> {
        let reading = read(&mut self.recv, &mut self.buffer);
        let frame = timeout(TIMEOUT, reading).await;
        frame.expect("the broker sends a frame in time")
    }

    /// Writes frames without waiting for acks, until the broker ends the producer.
    pub async fn flood(&mut self, frames: impl Iterator<Item = Bytes>) -> ProducerEnded {
        let flooding = async {
            for frame in frames {
                if self.send.write_all(&frame).await.is_err() {
                    break;
                }
            }
            std::future::pending().await
        };
        let refused = async {
            loop {
                let frame = read(&mut self.recv, &mut self.buffer).await;
                let frame = frame.expect("the broker says why the producer ends");
                assert_ne!(frame.kind, FrameType::Error, "the stream must stay open");
                if frame.kind == FrameType::ProducerEnded {
                    return frame.decode().unwrap();
                }
            }
        };
        let ended = timeout(TIMEOUT, async {
            tokio::select! {
                refused = refused => refused,
                never = flooding => never,
            }
        });
        ended.await.expect("the broker ends the producer in time")
    }

    /// Returns the next frame of this type, skipping any others. Panics on an error frame.
    pub async fn next_of(&mut self, kind: FrameType) -> Frame {
        loop {
            let frame = self.next().await;
            let frame = frame.unwrap_or_else(|| panic!("the stream ended before a {kind:?}"));
            if frame.kind == kind {
                return frame;
            }
            assert_ne!(frame.kind, FrameType::Error, "{:?}", frame.decode::<WireError>());
        }
    }

    pub async fn expect<T: serde::de::DeserializeOwned>(&mut self, kind: FrameType) -> T {
        self.next_of(kind).await.decode().unwrap()
    }

    /// Returns the error with which the broker must end the stream.
    pub async fn refusal(&mut self) -> WireError {
        loop {
            let frame = self.next().await.expect("the broker says why the stream ends");
            if frame.kind == FrameType::Error {
                assert_eq!(self.next().await, None, "the error must be the last frame");
                return frame.decode().unwrap();
            }
        }
    }
}

async fn read(recv: &mut RecvStream, buffer: &mut BytesMut) -> Option<Frame> {
    loop {
        if let Some(frame) = frame::decode(buffer).unwrap() {
            return Some(frame);
        }
        let chunk = recv.read_chunk(usize::MAX, true).await.ok()??;
        buffer.put_slice(&chunk.bytes);
    }
}

/// Encodes a frame header without validating it.
pub fn frame_header(kind: u8, length: u32, flags: u8) -> [u8; HEADER_BYTES] {
    let mut out = [0; HEADER_BYTES];
    out[..4].copy_from_slice(&length.to_le_bytes());
    (out[4], out[5]) = (kind, flags);
    out
}

/// Encodes a complete frame with this body.
pub fn whole_frame(kind: FrameType, body: &[u8]) -> Vec<u8> {
    let mut out = frame_header(kind as u8, body.len() as u32, 0).to_vec();
    out.extend_from_slice(body);
    out
}

/// Returns a request to open an anonymous producer for `orders`.
pub fn open_producer(handle: ProducerHandle) -> OpenProducer {
    OpenProducer { handle, topic: "orders".to_owned(), producer_id: None, resume: None }
}

/// Encodes a publish frame for the stream's first producer, with sequence numbers from `first`.
pub fn publish(previous: u64, first: u64, messages: &[Message]) -> Bytes {
    publish_of(FIRST, previous, first, messages)
}

pub fn publish_of(
    handle: ProducerHandle,
    previous: u64,
    first: u64,
    messages: &[Message],
) -> Bytes {
    let mut bodies = BytesMut::new();
    for (sequence, message) in (first..).zip(messages) {
        message.encode(Sequence(sequence), &mut bodies);
    }
    let mut out = BytesMut::new();
    out.put_slice(&Publish::prefix(
        handle,
        Sequence(previous),
        messages.len() as u32,
        Behind::Little,
        bodies.len(),
    ));
    out.put_slice(&bodies);
    out.freeze()
}
