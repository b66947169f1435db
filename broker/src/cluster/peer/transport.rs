//! The peer endpoint, its connections to other members, and the framing of messages.

use std::collections::HashMap;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::select_ok;
use millpond_wal::Payload;
use parking_lot::Mutex;
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{
    ClientConfig, Connection, Endpoint, EndpointConfig, RecvStream, SendStream, TransportConfig,
    VarInt,
};
use rustls::pki_types::CertificateDer;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use super::credentials::{self, ANY_MEMBER, Authority};
use super::messages::{Reply, Request};
use super::version::{self, Greeting};
use crate::shard::member::MemberId;

/// The maximum size of a message from a member, without what follows it. The list of a copy's files is the largest.
pub const MESSAGE_BYTES_MAX: usize = 16 << 20;
/// The maximum size of a message to or from a joining broker.
pub const GUEST_MESSAGE_BYTES_MAX: usize = 16 << 10;
/// The maximum size of one request's entries. It is above a full batch plus the largest entry.
const PAYLOAD_BYTES_MAX: u64 = 64 << 20;
/// The only Raft group.
const GROUP: u8 = 0;

/// The flow-control window of a connection between members, in bytes.
const WINDOW_BYTES: u32 = 4 << 20;
/// The maximum number of requests in flight on one connection.
const STREAMS_MAX: u32 = 32;
/// The same for forwarded API requests. Each waiting long poll is one.
const TUNNELS_MAX: u32 = 16_384;
const IDLE_TIMEOUT_MS: u32 = 3_000;
const KEEP_ALIVE: Duration = Duration::from_millis(500);
/// The assumed round-trip time before the first measurement. It sets how soon a handshake packet is repeated.
const INITIAL_RTT: Duration = Duration::from_millis(20);
/// The time limit for resolving a member's name and completing the handshake.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of a name's addresses that are tried.
const ADDRESSES_MAX: usize = 8;
/// How long a stopping member waits for its peers to be told.
const CLOSE_WAIT: Duration = Duration::from_millis(200);

/// The kind of traffic on a connection. Each has its own, so that votes and heartbeats never wait behind bulk data.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash)]
pub enum Lane {
    Control,
    Entries,
    Copy,
    /// Forwarded API requests.
    Api,
}

/// The connection for one member and lane. It is locked while it is being dialled.
type Slot = Arc<tokio::sync::Mutex<Option<Connection>>>;

/// A member's peer endpoint.
pub struct Transport {
    endpoint: Endpoint,
    connections: Mutex<HashMap<(MemberId, Lane), Slot>>,
}

impl Transport {
    pub fn new(socket: UdpSocket, authority: &Authority, id: MemberId) -> io::Result<Self> {
        let tls = credentials::server_config(&authority.certificate, authority.identity(id)?)?;
        let mut server = quinn::ServerConfig::with_crypto(Arc::new(tls));
        server.transport_config(transport_config());
        let mut config = EndpointConfig::new(Arc::new(authority.reset_key(id)));
        config.cid_generator(|| Box::new(millpond_udp::ConnectionIds::default()));
        let runtime = Arc::new(millpond_udp::BatchingRuntime);
        let mut endpoint = Endpoint::new(config, Some(server), socket, runtime)?;
        let identity = authority.identity(id)?;
        let tls = credentials::client_config(&authority.certificate, Some(identity))?;
        endpoint.set_default_client_config(client_config(tls));
        Ok(Self {
            endpoint,
            connections: Mutex::default(),
        })
    }

    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.endpoint.local_addr()
    }

    pub async fn accept(&self) -> Option<quinn::Incoming> {
        self.endpoint.accept().await
    }

    /// Sends a request, followed by `payloads`, and waits for the reply. The caller sets the time limit.
    pub async fn call(
        &self,
        id: MemberId,
        address: &str,
        lane: Lane,
        request: &Request,
        payloads: &[Bytes],
    ) -> io::Result<Reply> {
        let connection = self.connect(id, address, lane).await?;
        check_version(&connection, request)?;
        let (mut send, mut recv) = connection.open_bi().await?;
        write_message(&mut send, request, payloads).await?;
        drop(send);
        read_reply(&mut recv).await
    }

    /// Opens a stream to a member, connecting first if necessary.
    pub async fn open(
        &self,
        id: MemberId,
        address: &str,
        lane: Lane,
    ) -> io::Result<(SendStream, RecvStream)> {
        Ok(self.connect(id, address, lane).await?.open_bi().await?)
    }

    /// Returns the open connection to a member, or dials one.
    pub async fn connect(&self, id: MemberId, address: &str, lane: Lane) -> io::Result<Connection> {
        let slot = self
            .connections
            .lock()
            .entry((id, lane))
            .or_default()
            .clone();
        let mut slot = slot.lock_owned().await;
        match slot.clone().filter(|open| open.close_reason().is_none()) {
            Some(connection) => Ok(connection),
            None => {
                // A heartbeat is cancelled sooner than a slow handshake completes, so the handshake has its own task.
                let (endpoint, address) = (self.endpoint.clone(), address.to_owned());
                let dialling = tokio::spawn(async move {
                    let connection =
                        dial(&endpoint, &address, &credentials::server_name(id)).await?;
                    if lane == Lane::Api {
                        connection.set_receive_window(VarInt::from_u32(WINDOW_BYTES));
                    }
                    io::Result::Ok(slot.insert(connection).clone())
                });
                dialling.await?
            }
        }
    }

    pub async fn close(&self) {
        self.endpoint
            .close(VarInt::from_u32(0), b"the member is stopping");
        let _ = timeout(CLOSE_WAIT, self.endpoint.wait_idle()).await;
    }
}

/// Sends one request without a certificate, as a broker that wants to join.
pub async fn call_as_guest(
    authority: &CertificateDer<'static>,
    address: &str,
    request: &Request,
) -> io::Result<Reply> {
    let tls = credentials::client_config(authority, None)?;
    ask_as_guest(&dial_as_guest(tls, address).await?, request).await
}

/// Connects from a new socket, which closes with the connection.
pub async fn dial_as_guest(tls: QuicClientConfig, address: &str) -> io::Result<Connection> {
    let has_ipv4 = tokio::net::lookup_host(address)
        .await?
        .any(|at| at.is_ipv4());
    let mut endpoint = Endpoint::client(match has_ipv4 {
        true => (Ipv4Addr::UNSPECIFIED, 0).into(),
        false => (Ipv6Addr::UNSPECIFIED, 0).into(),
    })?;
    endpoint.set_default_client_config(client_config(tls));
    dial(&endpoint, address, ANY_MEMBER).await
}

/// Sends a guest's one request, and closes the connection.
pub async fn ask_as_guest(connection: &Connection, request: &Request) -> io::Result<Reply> {
    check_version(connection, request)?;
    let (mut send, mut recv) = connection.open_bi().await?;
    write_message(&mut send, request, &[]).await?;
    if version::of(connection) > 1 {
        write_message(&mut send, &Greeting::own(), &[]).await?;
    }
    let reply = read_message(&mut recv, GUEST_MESSAGE_BYTES_MAX).await;
    connection.close(VarInt::from_u32(0), b"");
    reply
}

/// Reads a guest's request and its greeting.
pub async fn read_visit(
    connection: &Connection,
    recv: &mut RecvStream,
) -> io::Result<(Request, Greeting)> {
    let request = read_message(recv, GUEST_MESSAGE_BYTES_MAX).await?;
    let greeting = match version::of(connection) {
        1 => Greeting::of_first_version(),
        _ => read_message(recv, GUEST_MESSAGE_BYTES_MAX).await?,
    };
    Ok((request, greeting))
}

fn check_version(connection: &Connection, request: &Request) -> io::Result<()> {
    if version::of(connection) < request.version() {
        let text = "the member's version predates this request";
        return Err(io::Error::new(io::ErrorKind::Unsupported, text));
    }
    Ok(())
}

/// Raises the limits of a connection whose other end has shown a member's certificate.
pub fn admit(connection: &Connection) {
    connection.set_receive_window(VarInt::from_u32(WINDOW_BYTES));
    connection.set_max_concurrent_bi_streams(VarInt::from_u32(STREAMS_MAX));
}

/// Raises the stream limit of a member's connection that carries forwarded API requests.
pub fn admit_tunnels(connection: &Connection) {
    connection.set_max_concurrent_bi_streams(VarInt::from_u32(TUNNELS_MAX));
}

pub async fn write_message(
    send: &mut SendStream,
    message: &impl Serialize,
    payloads: &[Bytes],
) -> io::Result<()> {
    let mut framed =
        postcard::to_extend(&(GROUP, message), vec![0; 4]).map_err(io::Error::other)?;
    let length = u32::try_from(framed.len() - 4).map_err(io::Error::other)?;
    framed[..4].copy_from_slice(&length.to_le_bytes());
    let mut chunks = [&[framed.into()], payloads].concat();
    Ok(send.write_all_chunks(&mut chunks).await?)
}

pub async fn read_message<T: DeserializeOwned>(
    recv: &mut RecvStream,
    bytes_max: usize,
) -> io::Result<T> {
    let mut length = [0; 4];
    recv.read_exact(&mut length)
        .await
        .map_err(io::Error::other)?;
    let length = u32::from_le_bytes(length) as usize;
    if length > bytes_max {
        return Err(io::Error::other(format!(
            "a message has {length} bytes, but the limit is {bytes_max}"
        )));
    }
    match postcard::from_bytes(&read_bytes(recv, length).await?) {
        Ok((GROUP, message)) => Ok(message),
        _ => Err(io::Error::other("a message cannot be decoded")),
    }
}

/// Reads a reply and the end of its stream. Dropping an unfinished stream would cost another packet.
pub async fn read_reply(recv: &mut RecvStream) -> io::Result<Reply> {
    let reply = read_message(recv, MESSAGE_BYTES_MAX).await?;
    let _ = recv.read_to_end(0).await;
    Ok(reply)
}

/// Reads payloads of the given lengths and verifies their checksums.
pub async fn read_payloads(recv: &mut RecvStream, lengths: &[u32]) -> io::Result<Vec<Payload>> {
    let total: u64 = lengths.iter().copied().map(u64::from).sum();
    if total > PAYLOAD_BYTES_MAX {
        return Err(io::Error::other(format!(
            "the entries have {total} bytes, but the limit is {PAYLOAD_BYTES_MAX}"
        )));
    }
    let mut payloads = Vec::with_capacity(lengths.len());
    for &length in lengths {
        let bytes = read_bytes(recv, length as usize).await?;
        payloads.push(Payload::parse(bytes).map_err(io::Error::other)?);
    }
    Ok(payloads)
}

/// Reads exactly `length` bytes into a buffer of that size.
pub async fn read_bytes(recv: &mut RecvStream, length: usize) -> io::Result<Bytes> {
    let mut bytes = BytesMut::with_capacity(length);
    while bytes.len() < length {
        let chunk = recv.read_chunk(length - bytes.len(), true).await?;
        bytes.extend_from_slice(&chunk.ok_or(io::ErrorKind::UnexpectedEof)?.bytes);
    }
    Ok(bytes.freeze())
}

/// Connects to the first of a name's addresses that responds. The name is resolved anew each time, because a member
/// may come back at another address.
async fn dial(endpoint: &Endpoint, address: &str, server_name: &str) -> io::Result<Connection> {
    let connect = async {
        let found: Vec<SocketAddr> = tokio::net::lookup_host(address)
            .await?
            .take(ADDRESSES_MAX)
            .collect();
        let attempts: Vec<_> = found
            .iter()
            .filter_map(|&at| endpoint.connect(at, server_name).ok())
            .collect();
        if attempts.is_empty() {
            return Err(io::Error::other(format!(
                "{address} has no address that the peer socket can reach"
            )));
        }
        match select_ok(attempts).await {
            Ok((connection, _)) => Ok(connection),
            Err(error) => Err(version::handshake_error(address, error)),
        }
    };
    let silent = || {
        io::Error::new(
            io::ErrorKind::TimedOut,
            format!("no response from {address} (UDP)"),
        )
    };
    timeout(DIAL_TIMEOUT, connect).await.map_err(|_| silent())?
}

fn client_config(tls: QuicClientConfig) -> ClientConfig {
    let mut config = ClientConfig::new(Arc::new(tls));
    config.transport_config(transport_config());
    config
}

/// Returns the limits of a new connection. They are small until [`admit`] raises them. Replies are small anyway.
fn transport_config() -> Arc<TransportConfig> {
    let mut config = TransportConfig::default();
    config
        .max_idle_timeout(Some(VarInt::from_u32(IDLE_TIMEOUT_MS).into()))
        .keep_alive_interval(Some(KEEP_ALIVE))
        .initial_rtt(INITIAL_RTT)
        .receive_window(VarInt::from_u32(2 * GUEST_MESSAGE_BYTES_MAX as u32))
        .stream_receive_window(VarInt::from_u32(WINDOW_BYTES))
        .send_window(u64::from(WINDOW_BYTES))
        .max_concurrent_bidi_streams(VarInt::from_u32(1))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .datagram_receive_buffer_size(None);
    Arc::new(config)
}
