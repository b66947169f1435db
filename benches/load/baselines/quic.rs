//! The raw QUIC baseline: quinn between two processes, which bounds any protocol over QUIC. The server is called the
//! sink.
//!
//! The first byte of each bidirectional stream selects its type:
//!
//! | type | the sink |
//! |---|---|
//! | `BULK` | reads to the end, then responds with one byte |
//! | `ECHO` | sends back what it receives |
//! | `WINDOW` | acks the total number of complete messages after each read |
//! | `SYNCED`, `STORED` | acks the total number of durable messages ([`program`]) |
//! | `READ` | sends a file ([`program`]) |
//! | `CONSUME` | forwards another stream's durable messages ([`consumer`]) |
//!
//! `WINDOW`, `SYNCED` and `STORED` streams continue with the message size and the number of messages in flight. The
//! transport settings (windows, MTU, offload, ack frequency) are those of the broker and the client, and the cipher is
//! AES-128-GCM.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use millpond_broker::config::QuicConfig;
use millpond_broker::internal::transport;
use millpond_client::limits;
use millpond_protocol::limits::{ACK_DELAY_MAX, ACK_EVERY_PACKETS, UDP_PAYLOAD_MIN};
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{
    AckFrequencyConfig, Connection, Endpoint, EndpointConfig, MtuDiscoveryConfig, TransportConfig,
    VarInt,
};
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::cipher_suite;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::version::TLS13;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{mpsc, watch};

use crate::baselines::consumer::{self, RawConsumer};
use crate::baselines::program::{self, Blocks};
use crate::baselines::stream::{READY, discard};
use crate::harness::child::Role;
use crate::harness::sample::Meter;

/// Returns an endpoint listening on a free port, and its certificate as PEM.
pub fn server(role: Role, mtu: u16) -> Result<(Endpoint, String)> {
    let rcgen::CertifiedKey { cert, signing_key } =
        rcgen::generate_simple_self_signed(vec!["localhost".to_owned()])?;
    let key = PrivateKeyDer::try_from(signing_key.serialize_der()).map_err(anyhow::Error::msg)?;
    let mut tls = rustls::ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .with_no_client_auth()
        .with_single_cert(vec![cert.der().clone()], key)?;
    tls.alpn_protocols = vec![ALPN.to_vec()];
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(tls)?));
    let quic = QuicConfig { max_mtu: mtu, ..QuicConfig::default() };
    let mut transport = transport::server_transport(&quic);
    // The broker grows these windows on demand from its memory budget. The sink starts at their maximum.
    transport
        .receive_window(VarInt::from_u32(limits::CONNECTION_WINDOW_BYTES))
        .send_window(u64::from(quic.send_window_bytes));
    config.transport_config(Arc::new(transport));
    Ok((endpoint(role, mtu, Some(config))?, cert.pem()))
}

/// Accepts and serves connections until the endpoint closes.
pub async fn accept(endpoint: &Endpoint, dir: &Path) {
    let durable = watch::Sender::new(0);
    while let Some(incoming) = endpoint.accept().await {
        let dir = dir.to_owned();
        let durable = durable.clone();
        tokio::spawn(async move {
            let Ok(connection) = incoming.await else {
                return;
            };
            transport::admit(&connection, &QuicConfig::default());
            while let Ok((send, receive)) = connection.accept_bi().await {
                let dir = dir.clone();
                let durable = durable.clone();
                // The client notices a failed stream and reports it.
                tokio::spawn(async move { serve(send, receive, &dir, &durable).await.ok() });
            }
        });
    }
}

/// A stream that is kept open but not used.
pub type IdleStream = (quinn::SendStream, quinn::RecvStream);

/// The point at which the sink acks a message.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum AckMode {
    OnRead,
    OnDurable(Blocks),
}

/// The client end of one connection to a sink.
#[derive(Clone)]
pub struct RawClient {
    endpoint: Endpoint,
    connection: Connection,
}

impl RawClient {
    pub async fn connect(role: Role, address: SocketAddr, ca_pem: &[u8], mtu: u16) -> Result<Self> {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(ca_pem)?)?;
        let mut tls = rustls::ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .with_root_certificates(roots)
            .with_no_client_auth();
        tls.alpn_protocols = vec![ALPN.to_vec()];
        let mut config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls)?));
        config.transport_config(Arc::new(client_transport(mtu)));
        let endpoint = endpoint(role, mtu, None)?;
        let connection = endpoint
            .connect_with(config, address, "localhost")?
            .await
            .context("cannot connect to the sink")?;
        Ok(Self { endpoint, connection })
    }

    /// Sends until `end` or `bytes_max`, then waits for the sink to confirm receipt. Returns the number of bytes sent.
    pub async fn bulk(&self, end: Instant, bytes_max: u64) -> Result<u64> {
        let (mut send, mut receive) = self.connection.open_bi().await?;
        let chunk = Bytes::from(vec![0x5a; BULK_CHUNK_BYTES]);
        send.write_all(&[BULK]).await?;
        let mut bytes = 0;
        while bytes < bytes_max && Instant::now() < end {
            send.write_chunk(chunk.clone()).await?;
            bytes += BULK_CHUNK_BYTES as u64;
        }
        send.finish()?;
        let response = receive.read_to_end(1).await?;
        ensure!(response == [BULK], "the sink closed the stream without confirming receipt");
        Ok(bytes)
    }

    /// Measures round trips of one small message at a time until `end`.
    pub async fn round_trips(&self, end: Instant, mut meter: Option<&mut Meter>) -> Result<()> {
        let (mut send, mut receive) = self.connection.open_bi().await?;
        let message = [0x5a; ECHO_BYTES];
        send.write_all(&[ECHO]).await?;
        let mut echo = [0; ECHO_BYTES];
        while Instant::now() < end {
            let began = Instant::now();
            send.write_all(&message).await?;
            receive.read_exact(&mut echo).await?;
            if let Some(meter) = &mut meter {
                meter.record(began.elapsed());
                meter.count(1);
            }
            ensure!(echo == message, "the sink's echo differs from the message");
        }
        send.finish()?;
        Ok(())
    }

    /// Opens a stream that keeps `window` messages in flight, and waits until the sink is ready.
    pub async fn open_window(
        &self,
        ack_mode: AckMode,
        message_bytes: usize,
        window: u64,
    ) -> Result<WindowStream> {
        let (mut send, mut receive) = self.connection.open_bi().await?;
        let kind = match ack_mode {
            AckMode::OnRead => WINDOW,
            AckMode::OnDurable(Blocks::Overwritten) => SYNCED,
            AckMode::OnDurable(Blocks::New) => STORED,
        };
        send.write_all(&[kind]).await?;
        send.write_u32_le(u32::try_from(message_bytes)?).await?;
        send.write_u32_le(u32::try_from(window)?).await?;
        receive.read_exact(&mut [0; READY.len()]).await?;
        Ok(WindowStream {
            send,
            receive,
            messages: Bytes::from(vec![0x5a; window as usize * message_bytes]),
            message_bytes,
            window,
            sent: 0,
            acked: 0,
        })
    }

    /// Opens a stream on which the sink sends a file, and waits until the sink is ready.
    pub async fn open_read(&self) -> Result<ReadStream> {
        let (mut send, mut receive) = self.connection.open_bi().await?;
        send.write_all(&[READ]).await?;
        receive.read_exact(&mut [0; READY.len()]).await?;
        Ok(ReadStream { _send: send, receive })
    }

    /// Opens a stream that delivers another stream's messages once they are durable.
    pub async fn open_consumer(&self, message_bytes: usize) -> Result<RawConsumer> {
        let (mut send, receive) = self.connection.open_bi().await?;
        send.write_all(&[CONSUME]).await?;
        RawConsumer::open(send, receive, message_bytes).await
    }

    /// Opens streams that each exchange one byte in both directions and then stay idle.
    pub async fn open_idle_streams(&self, streams: usize) -> Result<Vec<IdleStream>> {
        let mut idle = Vec::new();
        for _ in 0..streams {
            let (mut send, mut receive) = self.connection.open_bi().await?;
            send.write_all(&[ECHO; 2]).await?;
            receive.read_exact(&mut [0; 1]).await?;
            idle.push((send, receive));
        }
        Ok(idle)
    }

    pub async fn close(self) {
        self.connection.close(0_u32.into(), b"");
        self.endpoint.wait_idle().await;
    }
}

/// A stream of bytes from the sink's disk. Dropping it stops the sink.
pub struct ReadStream {
    _send: quinn::SendStream,
    receive: quinn::RecvStream,
}

impl ReadStream {
    /// Receives until `end` or `bytes_max`, and returns the number of bytes.
    pub async fn run(&mut self, end: Instant, bytes_max: u64) -> Result<u64> {
        let mut chunks = vec![Bytes::new(); limits::READ_CHUNKS];
        let mut bytes = 0;
        while bytes < bytes_max && Instant::now() < end {
            let read = self.receive.read_chunks(&mut chunks).await?;
            let read = read.context("the sink closed the stream unexpectedly")?;
            bytes += chunks[..read].iter().map(|c| c.len() as u64).sum::<u64>();
        }
        Ok(bytes)
    }
}

/// A stream that keeps a fixed number of equally sized messages in flight.
pub struct WindowStream {
    send: quinn::SendStream,
    receive: quinn::RecvStream,
    /// One full window of payload.
    messages: Bytes,
    message_bytes: usize,
    window: u64,
    sent: u64,
    acked: u64,
}

impl WindowStream {
    /// Keeps the window full until `end`, or until `messages_max` are acked. Each refill is a single write, as with a
    /// batching client. Latency is recorded only if the window is 1.
    pub async fn run(
        &mut self,
        end: Instant,
        messages_max: u64,
        mut meter: Option<&mut Meter>,
    ) -> Result<()> {
        let last = self.acked + messages_max;
        while self.acked < last && Instant::now() < end {
            let began = Instant::now();
            let free = (self.acked + self.window - self.sent) as usize;
            self.send.write_chunk(self.messages.slice(..free * self.message_bytes)).await?;
            self.sent += free as u64;
            let newly_acked = self.read_ack().await?;
            if let Some(meter) = &mut meter {
                meter.count(newly_acked);
                if self.window == 1 {
                    meter.record(began.elapsed());
                }
            }
        }
        Ok(())
    }

    /// Waits until every message sent is acked.
    pub async fn drain(&mut self) -> Result<()> {
        while self.acked < self.sent {
            self.read_ack().await?;
        }
        Ok(())
    }

    /// Reads the next cumulative ack, and returns the number of newly acked messages.
    async fn read_ack(&mut self) -> Result<u64> {
        let mut total = [0; size_of::<u64>()];
        self.receive.read_exact(&mut total).await?;
        let before = std::mem::replace(&mut self.acked, u64::from_le_bytes(total));
        Ok(self.acked - before)
    }

    /// Sends a message for each instant from `due`, without waiting for acks, and records its latency to `consumer`.
    ///
    /// `meter` must be paused. It resumes once the first `warm_up` messages are delivered.
    pub async fn run_paced(
        mut self,
        mut consumer: RawConsumer,
        mut due: mpsc::Receiver<Instant>,
        warm_up: u64,
        meter: &mut Meter,
    ) -> Result<()> {
        let message = self.messages.slice(..self.message_bytes);
        let (sent, mut in_flight) = mpsc::channel(PACED_MAX);
        let sending = async {
            while let Some(since) = due.recv().await {
                sent.send(since).await?;
                self.send.write_chunk(message.clone()).await?;
            }
            drop(sent);
            anyhow::Ok(())
        };
        let consuming = async {
            let mut delivered = 0;
            while let Some(since) = in_flight.recv().await {
                consumer.next().await?;
                delivered += 1;
                if delivered == warm_up {
                    meter.resume()?;
                }
                if delivered > warm_up {
                    meter.record(since.elapsed());
                    meter.count(1);
                }
                consumer.ack(delivered).await?;
            }
            anyhow::Ok(())
        };
        tokio::select! {
            done = async { tokio::try_join!(sending, consuming) } => done.map(drop),
            ended = discard(&mut self.receive) => {
                ended?;
                anyhow::bail!("the sink closed the stream unexpectedly")
            }
        }
    }
}

/// Serves one stream. `durable` counts the durable messages of the sink's one `SYNCED` or `STORED` stream.
async fn serve(
    mut send: quinn::SendStream,
    mut receive: quinn::RecvStream,
    dir: &Path,
    durable: &watch::Sender<u64>,
) -> Result<()> {
    let mut kind = [0; 1];
    receive.read_exact(&mut kind).await?;
    match kind {
        [BULK] => {
            discard(&mut receive).await?;
            send.write_all(&[BULK]).await?;
        }
        [WINDOW] => {
            let (size, _) = read_window_header(&mut receive).await?;
            ack_on_read(size, &mut send, &mut receive).await?;
        }
        [SYNCED | STORED] => {
            let (size, window) = read_window_header(&mut receive).await?;
            let blocks = match kind {
                [SYNCED] => Blocks::Overwritten,
                _ => Blocks::New,
            };
            program::store(dir, blocks, size, window, durable, &mut send, &mut receive).await?;
        }
        [CONSUME] => consumer::deliver(durable.subscribe(), &mut send, &mut receive).await?,
        [READ] => program::read(dir, &mut send).await?,
        _ => {
            while let Some(chunk) = receive.read_chunk(ECHO_BYTES, true).await? {
                send.write_chunk(chunk.bytes).await?;
            }
        }
    }
    send.finish()?;
    // Lets the last bytes arrive before the stream is dropped.
    send.stopped().await?;
    Ok(())
}

/// Reads the message size and the window, which follow the stream type.
async fn read_window_header(receive: &mut quinn::RecvStream) -> Result<(u64, u64)> {
    let size = receive.read_u32_le().await?;
    ensure!(size > 0, "the message size must not be zero");
    Ok((size.into(), receive.read_u32_le().await?.into()))
}

/// Acks the total number of complete messages after each read.
async fn ack_on_read(
    size: u64,
    send: &mut quinn::SendStream,
    receive: &mut quinn::RecvStream,
) -> Result<()> {
    send.write_all(&READY).await?;
    let mut chunks = vec![Bytes::new(); limits::READ_CHUNKS];
    let mut bytes = 0;
    let mut acked = 0;
    while let Some(read) = receive.read_chunks(&mut chunks).await? {
        bytes += chunks[..read].iter().map(|c| c.len() as u64).sum::<u64>();
        let complete = bytes / size;
        if complete > acked {
            acked = complete;
            send.write_all(&complete.to_le_bytes()).await?;
        }
    }
    Ok(())
}

/// Builds the same transport settings as the client crate, from the same limits.
fn client_transport(max_mtu: u16) -> TransportConfig {
    let mut mtu = MtuDiscoveryConfig::default();
    mtu.upper_bound(max_mtu);
    let mut acks = AckFrequencyConfig::default();
    acks.ack_eliciting_threshold(VarInt::from_u32(ACK_EVERY_PACKETS))
        .max_ack_delay(Some(ACK_DELAY_MAX));
    let mut config = TransportConfig::default();
    config
        .keep_alive_interval(Some(limits::KEEP_ALIVE))
        .initial_rtt(limits::INITIAL_RTT)
        .stream_receive_window(VarInt::from_u32(limits::STREAM_WINDOW_BYTES))
        .receive_window(VarInt::from_u32(limits::CONNECTION_WINDOW_BYTES))
        .send_window(limits::SEND_WINDOW_BYTES)
        .mtu_discovery_config(Some(mtu))
        .ack_frequency_config(Some(acks));
    config
}

fn endpoint(role: Role, mtu: u16, server: Option<quinn::ServerConfig>) -> Result<Endpoint> {
    let socket = transport::bind_udp(([127, 0, 0, 1], 0).into())?;
    let mut config = EndpointConfig::default();
    config.max_udp_payload_size(mtu.max(UDP_PAYLOAD_MIN))?;
    let runtime: Arc<dyn quinn::Runtime> = match role {
        Role::ProgramSink => {
            config.cid_generator(|| Box::new(millpond_net::udp::ConnectionIds::default()));
            Arc::new(millpond_net::udp::BatchingRuntime)
        }
        _ => Arc::new(quinn::TokioRuntime),
    };
    Ok(Endpoint::new(config, server, socket, runtime)?)
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider {
        cipher_suites: vec![cipher_suite::TLS13_AES_128_GCM_SHA256],
        ..millpond_net::crypto::ring_provider()
    })
}

const ALPN: &[u8] = b"millpond-bench-raw";
const BULK: u8 = b'b';
const ECHO: u8 = b'e';
const WINDOW: u8 = b'w';
const SYNCED: u8 = b's';
const STORED: u8 = b'n';
const READ: u8 = b'r';
const CONSUME: u8 = b'c';
/// Maximum number of undelivered messages on a paced stream: several seconds' worth.
const PACED_MAX: usize = 16 << 10;
const BULK_CHUNK_BYTES: usize = 256 << 10;
/// Message size of the round-trip baseline.
pub const ECHO_BYTES: usize = 128;
