//! The server's QUIC settings. Every window, limit and timeout is set explicitly.
//!
//! Until a connection is authenticated it has [`UNAUTHENTICATED_STREAMS`] streams; [`admit`] allows
//! more. Each window begins at [`BASE_WINDOW_BYTES`], which every connection is charged for. Beyond that,
//! [`Windows`] reserves memory from two pools as the connection needs it and returns it afterwards:
//!
//! ```text
//! received, not read         <= base + reservation in the receive pool
//! written, not acknowledged  <= base + reservation in the send pool
//! ```
//!
//! While the pool has memory, a stream that is not read does not block the connection's other streams. Otherwise it
//! does, but only temporarily: the memory it waits for is freed by commits and timeouts, never by data queued after it.
//!
//! The decision to accept, retry or refuse a connection is made in `connection.rs`.

mod receive_window;
mod send_window;
mod windows;

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use millpond_protocol::limits::{ACK_DELAY_MAX, ACK_EVERY_PACKETS};
use quinn::crypto::rustls::QuicServerConfig;
use quinn::{AckFrequencyConfig, IdleTimeout, MtuDiscoveryConfig, TransportConfig, VarInt};

pub(crate) use self::send_window::Traffic;
pub use self::windows::Windows;
use crate::config::{Config, QuicConfig};
use crate::host::udp::open_udp;
use crate::security::tls;
use crate::start_error::{Listener, StartError};

/// Builds the server configuration: certificate, transport settings, and limits on pending connections. It can be
/// called again while serving, to renew the certificate.
///
/// # Errors
/// Fails if [`tls::server_config`] does.
pub fn server_config(config: &Config, wall_us: u64) -> Result<quinn::ServerConfig, StartError> {
    let crypto = tls::server_config(config, wall_us)?;
    let crypto = QuicServerConfig::try_from(crypto).map_err(|error| StartError::Certificate {
        path: tls::directory(&config.data),
        problem: error.to_string(),
    })?;
    let mut server = quinn::ServerConfig::with_crypto(Arc::new(crypto));
    server
        .transport_config(Arc::new(server_transport(&config.quic)))
        .max_incoming(INCOMING_MAX)
        .incoming_buffer_size(INCOMING_BYTES_MAX)
        .incoming_buffer_size_total(
            INCOMING_BYTES_TOTAL_MAX.min(config.memory.budget_bytes / INCOMING_BUDGET_DIVISOR),
        );
    Ok(server)
}

/// Returns the transport settings with which every connection starts.
#[must_use]
pub fn server_transport(quic: &QuicConfig) -> TransportConfig {
    let mut mtu = MtuDiscoveryConfig::default();
    mtu.upper_bound(quic.max_mtu);
    let mut acks = AckFrequencyConfig::default();
    acks.ack_eliciting_threshold(VarInt::from_u32(ACK_EVERY_PACKETS))
        .max_ack_delay(Some(ACK_DELAY_MAX));

    let mut transport = TransportConfig::default();
    transport
        .max_concurrent_bidi_streams(VarInt::from_u32(UNAUTHENTICATED_STREAMS))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .datagram_receive_buffer_size(None)
        .stream_receive_window(VarInt::from_u32(quic.stream_window_bytes))
        .receive_window(var(BASE_WINDOW_BYTES))
        .send_window(BASE_WINDOW_BYTES)
        .max_idle_timeout(Some(IdleTimeout::from(var(quic.idle_timeout_ms))))
        .keep_alive_interval(Some(Duration::from_millis(quic.keep_alive_ms)))
        .mtu_discovery_config(Some(mtu))
        .ack_frequency_config(Some(acks))
        .enable_segmentation_offload(true);
    transport
}

/// Raises the stream limit of a connection that has been authenticated.
pub fn admit(connection: &quinn::Connection, quic: &QuicConfig) {
    let first = quic.streams_max.min(FIRST_STREAMS);
    connection.set_max_concurrent_bi_streams(VarInt::from_u32(first));
}

/// The number of streams that a connection may have open. It starts low and doubles whenever the peer uses more than
/// half, because quinn keeps about 90 bytes for every allowed stream, used or not.
pub struct Allowance {
    allowed: u32,
    max: u32,
    /// The reference count is the number of open streams plus one.
    open: Arc<()>,
}

impl Allowance {
    /// Creates the allowance that [`admit`] grants.
    #[must_use]
    pub fn new(quic: &QuicConfig) -> Self {
        Self {
            allowed: quic.streams_max.min(FIRST_STREAMS),
            max: quic.streams_max,
            open: Arc::new(()),
        }
    }

    /// Counts a stream as open until the returned guard is dropped, and raises the limit if necessary.
    pub fn take(&mut self, connection: &quinn::Connection) -> Arc<()> {
        let used = Arc::clone(&self.open);
        let wanted = Arc::strong_count(&self.open).saturating_mul(2);
        if self.allowed < self.max && wanted > self.allowed as usize {
            // quinn announces no increase of less than an eighth, so leave no small step for last.
            let is_last_step = self.allowed.saturating_mul(3) > self.max;
            self.allowed = if is_last_step { self.max } else { self.allowed * 2 };
            connection.set_max_concurrent_bi_streams(VarInt::from_u32(self.allowed));
        }
        used
    }
}

/// Binds a UDP socket with buffers large enough for a burst. The kernel may grant smaller ones.
///
/// # Errors
/// Fails if the address is in use or does not belong to this machine.
pub fn bind_udp(address: SocketAddr) -> Result<UdpSocket, StartError> {
    open_udp(address).map_err(|error| StartError::listen(Listener::Quic, address, error))
}

fn var(value: u64) -> VarInt {
    VarInt::from_u64(value).unwrap_or(VarInt::MAX)
}

/// The stream limit before authentication: the control stream and one more.
pub const UNAUTHENTICATED_STREAMS: u32 = 2;
/// The initial size of each connection window: enough for a request and its response.
pub const BASE_WINDOW_BYTES: u64 = 4 << 10;
/// The initial stream limit after authentication.
const FIRST_STREAMS: u32 = 8;
/// The maximum number of connection attempts waiting for the accept loop. Further ones are refused.
const INCOMING_MAX: usize = 1_024;
/// The bytes buffered for one waiting attempt: enough for a TLS hello of several packets.
const INCOMING_BYTES_MAX: u64 = 64 << 10;
/// The bytes buffered for all waiting attempts, if the memory budget is large enough.
const INCOMING_BYTES_TOTAL_MAX: u64 = 8 << 20;
/// Waiting attempts may use 1/64 of the memory budget. It comes out of the part left for allocator overhead.
const INCOMING_BUDGET_DIVISOR: u64 = 64;
#[cfg(test)]
pub(crate) mod tests {
    use std::time::SystemTime;

    use millpond_protocol::Timestamp;
    use quinn::{Connection, Endpoint};
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject;
    use tokio::runtime::Runtime;

    use super::*;

    pub fn runtime() -> Runtime {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_all().build().unwrap()
    }

    /// Returns both ends of a connection: the server's, driven by `here`, and the client's, driven by `there`. The
    /// client's stream windows are unlimited.
    pub fn connected(
        config: &Config,
        here: &Runtime,
        there: &Runtime,
    ) -> [(Endpoint, Connection); 2] {
        let now = Timestamp::from(SystemTime::now());
        let server = server_config(config, now.0).unwrap();
        let mut roots = rustls::RootCertStore::empty();
        let ca = CertificateDer::from_pem_file(tls::ca_path(&config.data)).unwrap();
        roots.add(ca).unwrap();
        let provider = Arc::new(millpond_net::crypto::ring_provider());
        let mut crypto = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        crypto.alpn_protocols = vec![millpond_protocol::ALPN.to_vec()];
        let crypto = quinn::crypto::rustls::QuicClientConfig::try_from(crypto).unwrap();
        let mut client = quinn::ClientConfig::new(Arc::new(crypto));
        let mut transport = TransportConfig::default();
        transport.stream_receive_window(VarInt::MAX);
        client.transport_config(Arc::new(transport));

        let any = "127.0.0.1:0".parse().unwrap();
        let endpoint = here.block_on(async { Endpoint::server(server, any) }).unwrap();
        let at = endpoint.local_addr().unwrap();
        std::thread::scope(|scope| {
            let peer = scope.spawn(|| {
                there.block_on(async {
                    let endpoint = Endpoint::client(any).unwrap();
                    let connecting = endpoint.connect_with(client, at, "localhost").unwrap();
                    (endpoint, connecting.await.unwrap())
                })
            });
            let accepted = here.block_on(async { endpoint.accept().await.unwrap().await });
            [(endpoint, accepted.unwrap()), peer.join().unwrap()]
        })
    }

    #[test]
    fn a_taken_udp_port_is_reported_as_such() {
        let first = bind_udp("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = first.local_addr().unwrap();
        let error = bind_udp(address).unwrap_err();
        assert!(
            matches!(error, StartError::PortInUse { door: Listener::Quic, address: a } if a == address),
            "{error}"
        );
    }

    #[tokio::test]
    async fn a_peer_gets_only_two_streams_until_it_is_admitted() {
        let data = tempfile::tempdir().unwrap();
        let config = Config { data: data.path().to_path_buf(), ..Config::default() };
        let now = Timestamp::from(SystemTime::now());
        let server = quinn::Endpoint::new(
            crate::quic::identity::endpoint_config(data.path(), &config.quic).unwrap(),
            Some(server_config(&config, now.0).unwrap()),
            bind_udp("127.0.0.1:0".parse().unwrap()).unwrap(),
            Arc::new(quinn::TokioRuntime),
        )
        .unwrap();
        let client = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
        let connecting = client
            .connect_with(client_config(data.path()), server.local_addr().unwrap(), "localhost")
            .unwrap();
        let (at_client, at_server) = tokio::join!(connecting, async {
            server.accept().await.unwrap().accept().unwrap().await
        });
        let at_client = at_client.unwrap();
        let at_server = at_server.unwrap();

        let mut open = Vec::new();
        for _ in 0..UNAUTHENTICATED_STREAMS {
            open.push(at_client.open_bi().await.unwrap());
        }
        let mut third = Box::pin(at_client.open_bi());
        tokio::select! {
            biased;
            _ = &mut third => panic!("a third stream was allowed before authentication"),
            () = std::future::ready(()) => {}
        }
        admit(&at_server, &config.quic);
        open.push(third.await.unwrap());
        assert_eq!(open.len(), 3);
        client.close(VarInt::from_u32(0), b"");
        server.close(VarInt::from_u32(0), b"");
    }

    fn client_config(data: &std::path::Path) -> quinn::ClientConfig {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(tls::ca_path(data)).unwrap()).unwrap();
        let provider = Arc::new(millpond_net::crypto::ring_provider());
        let mut crypto = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        crypto.alpn_protocols = vec![millpond_protocol::ALPN.to_vec()];
        let crypto = quinn::crypto::rustls::QuicClientConfig::try_from(crypto).unwrap();
        quinn::ClientConfig::new(Arc::new(crypto))
    }
}
