//! The version of the peer protocol, which the TLS handshake (ALPN) checks, and the release of a broker that asks to join.

use std::io;

use millpond_protocol::release::OLDEST_RELEASE;
use quinn::{ConnectionError, TransportErrorCode};
use rustls::AlertDescription;
use serde::{Deserialize, Serialize};

use crate::status::cluster_state::LEVEL_MAX;

/// No release before [`OLDEST_RELEASE`] speaks this version. A member thus exchanges no vote and no entry with a broker
/// that lacks the feature level to which a leader raises the cluster.
const VERSION: &[u8] = b"millpond-peer/3";

/// Returns the names of the versions that this broker speaks, the preferred one first.
pub fn alpn_protocols() -> Vec<Vec<u8>> {
    vec![VERSION.to_vec()]
}

/// Explains a failed handshake with `address`.
pub fn handshake_error(address: &str, error: ConnectionError) -> io::Error {
    let mismatch = TransportErrorCode::crypto(AlertDescription::NoApplicationProtocol.into());
    match error {
        ConnectionError::ConnectionClosed(close) if close.error_code == mismatch => {
            io::Error::other(format!(
                "{address} is not a peer address, or its broker's version is too far from this one's ({}); \
                 check the port, and upgrade a broker that is older than {OLDEST_RELEASE}",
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

    /// Sends a request as a guest that offers these ALPN names. Returns the greeting that a member sees.
    async fn visit(names: &[&str]) -> io::Result<Greeting> {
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
                    let (_, greeting) = transport::read_visit(&mut recv).await?;
                    return Ok(greeting);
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
    async fn a_peer_may_offer_other_versions_too() {
        let both = visit(&["millpond-peer/2", "millpond-peer/3", "millpond-peer/9"]).await;
        assert_eq!(both.unwrap(), Greeting::own());
    }

    #[tokio::test]
    async fn a_peer_without_a_common_version_is_told_the_cause() {
        for name in ["millpond-peer/2", "millpond-peer/9"] {
            let error = visit(&[name]).await.unwrap_err().to_string();
            assert!(error.contains("upgrade a broker that is older than 0.7.0"), "{error}");
        }
    }

    #[test]
    fn a_guest_needs_the_clusters_level() {
        assert_eq!(Greeting::own().refusal(LEVEL_MAX), None);
        let guest = Greeting { release: "0.7.0".to_owned(), level_max: 7 };
        assert_eq!(guest.refusal(7), None);
        let refusal = guest.refusal(8).unwrap();
        assert!(refusal.contains("0.7.0 supports only level 7"), "{refusal}");
    }
}
