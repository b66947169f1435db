//! The versions of the peer protocol. The TLS handshake (ALPN) selects the newest that both ends speak.
//!
//! | version | spoken since | adds |
//! |---|---|---|
//! | 1 | 0.1.0 | |
//! | 2 | 0.2.0 | a guest's [`Greeting`], and the requests for which [`Request::version`] is 2 |
//!
//! [`Request::version`]: super::messages::Request::version

use std::io;

use quinn::crypto::rustls::HandshakeData;
use quinn::{Connection, ConnectionError, TransportErrorCode};
use rustls::AlertDescription;
use serde::{Deserialize, Serialize};

use crate::status::cluster_state::LEVEL_MAX;

/// The versions that this broker speaks, newest first, and their ALPN names.
const SPOKEN: [(u32, &[u8]); 2] = [(2, b"millpond-peer/2"), (1, b"millpond-peer/1")];

pub fn alpn_protocols() -> Vec<Vec<u8>> {
    SPOKEN.iter().map(|(_, name)| name.to_vec()).collect()
}

/// Returns the version that a connection speaks.
pub fn of(connection: &Connection) -> u32 {
    let data = connection.handshake_data();
    let name = data.and_then(|data| data.downcast::<HandshakeData>().ok()?.protocol);
    let spoken = SPOKEN.iter().find(|(_, spoken)| name.as_deref() == Some(spoken));
    spoken.map_or(1, |&(version, _)| version)
}

/// Explains a failed handshake with `address`.
pub fn handshake_error(address: &str, error: ConnectionError) -> io::Error {
    let mismatch = TransportErrorCode::crypto(AlertDescription::NoApplicationProtocol.into());
    match error {
        ConnectionError::ConnectionClosed(close) if close.error_code == mismatch => {
            io::Error::other(format!(
                "{address} is not a peer address, or its broker's version is too far from this one's ({}); \
                 check the port, and upgrade a cluster one release at a time",
                env!("CARGO_PKG_VERSION")
            ))
        }
        error => error.into(),
    }
}

/// A guest's release and highest feature level, sent after its request.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct Greeting {
    release: String,
    level_max: u32,
}

impl Greeting {
    pub fn own() -> Self {
        Self { release: env!("CARGO_PKG_VERSION").to_owned(), level_max: LEVEL_MAX }
    }

    /// Stands for a guest that speaks version 1, and so sends no greeting.
    pub fn of_first_version() -> Self {
        Self { release: "0.1.0".to_owned(), level_max: 1 }
    }

    /// Returns why this guest cannot be a member of a cluster at the feature level `level`, if it cannot.
    pub fn refusal(&self, level: u32) -> Option<String> {
        (self.level_max < level).then(|| {
            format!(
                "the cluster is at feature level {level}, but version {} supports only level {}; install version {} \
                 on the new broker",
                self.release.escape_debug(),
                self.level_max,
                env!("CARGO_PKG_VERSION")
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use quinn::crypto::rustls::QuicClientConfig;

    use super::*;
    use crate::cluster::peer::credentials::Authority;
    use crate::cluster::peer::messages::Request;
    use crate::cluster::peer::transport::{self, Transport};
    use crate::shard::member::MemberId;

    /// Sends a request as a guest that offers these ALPN names. Returns the version and the greeting that a member sees.
    async fn visit(names: &[&str]) -> io::Result<(u32, Greeting)> {
        let authority = Authority::temporary()?;
        let member = Transport::new(UdpSocket::bind("127.0.0.1:0")?, &authority, MemberId(1))?;
        let address = member.local_addr()?.to_string();
        let mut roots = rustls::RootCertStore::empty();
        roots.add(authority.certificate).unwrap();
        let mut tls = rustls::ClientConfig::builder_with_provider(crate::security::tls::provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        tls.alpn_protocols = names.iter().map(|name| name.as_bytes().to_vec()).collect();
        let guest = async {
            let tls = QuicClientConfig::try_from(tls).unwrap();
            let connection = transport::dial_as_guest(tls, &address).await?;
            transport::ask_as_guest(&connection, &Request::Scrub).await
        };
        let host = async {
            loop {
                if let Ok(connection) = member.accept().await.unwrap().await {
                    let (_send, mut recv) = connection.accept_bi().await?;
                    let (_, greeting) = transport::read_visit(&connection, &mut recv).await?;
                    return Ok((of(&connection), greeting));
                }
            }
        };
        tokio::select! {
            biased;
            seen = host => seen,
            Err(error) = guest => Err(error),
        }
    }

    #[tokio::test]
    async fn the_newest_common_version_is_spoken() {
        let both = visit(&["millpond-peer/1", "millpond-peer/2", "millpond-peer/9"]).await;
        assert_eq!(both.unwrap(), (2, Greeting::own()));
        let old = visit(&["millpond-peer/1"]).await;
        assert_eq!(old.unwrap(), (1, Greeting::of_first_version()));
    }

    #[tokio::test]
    async fn a_peer_without_a_common_version_is_told_the_cause() {
        let error = visit(&["millpond-peer/9"]).await.unwrap_err().to_string();
        assert!(error.contains("one release at a time"), "{error}");
    }

    #[test]
    fn a_guest_must_support_the_clusters_level() {
        assert_eq!(Greeting::own().refusal(LEVEL_MAX), None);
        assert_eq!(Greeting::of_first_version().refusal(1), None);
        let refusal = Greeting::of_first_version().refusal(2).unwrap();
        assert!(refusal.contains("0.1.0 supports only level 1"), "{refusal}");
    }
}
