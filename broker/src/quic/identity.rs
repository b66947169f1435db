//! The endpoint keys that survive a restart, so that clients notice the restart immediately.
//!
//! ```text
//! DATA/tls/identity.key   0600   0 stateless-reset key [64] | 64 connection-id key u64
//! ```
//!
//! When a packet arrives for a connection of the previous process, the broker responds with a stateless reset. The
//! connection-id key shows that this broker issued the ID, and the reset key produces a reset token that the client
//! accepts. Without the file, clients would notice a restart only at their idle timeout. That is the only cost of
//! losing it, so a corrupt file is simply replaced.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use millpond_net::udp::ConnectionIds;
use millpond_protocol::limits::UDP_PAYLOAD_MIN;
use quinn::EndpointConfig;
use ring::hmac;

use crate::config::QuicConfig;
use crate::host::small_file::{Readers, read_if_exists, replace};
use crate::security::tls;
use crate::start_error::StartError;

/// Builds the endpoint's configuration with the keys in the data directory, creating them if necessary.
///
/// # Errors
/// Fails if the key file cannot be read or written.
pub fn endpoint_config(data: &Path, quic: &QuicConfig) -> Result<EndpointConfig, StartError> {
    let keys = load_or_create(data)?;
    let mut config = EndpointConfig::new(Arc::new(hmac::Key::new(hmac::HMAC_SHA256, &keys.reset)));
    let connection_id_key = keys.connection_id;
    config.cid_generator(move || Box::new(ConnectionIds::from_key(connection_id_key)));
    // By default quinn sends at most 50 resets a second. Removing the limit is safe: a reset is always shorter than the
    // packet that caused it, and an ID that this broker did not issue gets none.
    config.min_reset_interval(Duration::ZERO);
    config
        .max_udp_payload_size(quic.max_mtu.max(UDP_PAYLOAD_MIN))
        .expect("the larger of a checked MTU and 1,472 is in 1,200..=65,527");
    Ok(config)
}

struct Keys {
    reset: [u8; RESET_KEY_BYTES],
    connection_id: u64,
}

fn load_or_create(data: &Path) -> Result<Keys, StartError> {
    let directory = tls::directory(data);
    let path = directory.join("identity.key");
    let stored = read_if_exists(&path).map_err(|error| StartError::io("read", &path, error))?;
    if let Some(bytes) = &stored {
        if let Some(keys) = Keys::decode(bytes) {
            return Ok(keys);
        }
        tracing::warn!(path = %path.display(), "replacing an identity key file of the wrong length");
    }
    std::fs::create_dir_all(&directory)
        .map_err(|error| StartError::io("create", &directory, error))?;
    let mut bytes = [0; IDENTITY_BYTES];
    getrandom::fill(&mut bytes)
        .map_err(|error| StartError::NoRandomness { problem: error.to_string() })?;
    replace(&path, &bytes, Readers::Owner)
        .map_err(|error| StartError::io("write", &path, error))?;
    Ok(Keys::decode(&bytes).expect("an array of exactly the identity's length"))
}

impl Keys {
    fn decode(bytes: &[u8]) -> Option<Self> {
        let (reset, rest) = bytes.split_first_chunk()?;
        Some(Self { reset: *reset, connection_id: u64::from_le_bytes(rest.try_into().ok()?) })
    }
}

const RESET_KEY_BYTES: usize = 64;
const IDENTITY_BYTES: usize = RESET_KEY_BYTES + size_of::<u64>();

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::os::unix::fs::PermissionsExt;
    use std::time::Instant;

    use bytes::BytesMut;
    use quinn_proto::{ConnectionIdGenerator, DatagramEvent, Endpoint};

    use super::*;

    #[test]
    fn keys_stay_the_same_over_restarts_and_are_private() {
        let data = tempfile::tempdir().unwrap();
        let first = load_or_create(data.path()).unwrap();
        let second = load_or_create(data.path()).unwrap();
        assert_eq!(first.reset, second.reset);
        assert_eq!(first.connection_id, second.connection_id);
        assert_ne!(first.reset, [0; RESET_KEY_BYTES]);
        let meta = data.path().join("tls/identity.key").metadata().unwrap();
        assert_eq!(meta.permissions().mode() & 0o777, 0o600);
        assert_eq!(meta.len(), IDENTITY_BYTES as u64);
    }

    #[test]
    fn a_corrupt_key_file_is_replaced() {
        let data = tempfile::tempdir().unwrap();
        load_or_create(data.path()).unwrap();
        let path = data.path().join("tls/identity.key");
        std::fs::write(&path, b"short").unwrap();
        load_or_create(data.path()).unwrap();
        assert_eq!(path.metadata().unwrap().len(), IDENTITY_BYTES as u64);
    }

    #[test]
    fn after_a_restart_every_client_gets_a_reset_immediately() {
        let data = tempfile::tempdir().unwrap();
        let config = endpoint_config(data.path(), &QuicConfig::default()).unwrap();
        let key = load_or_create(data.path()).unwrap().connection_id;
        let mut previous_ids = ConnectionIds::from_key(key);
        let mut endpoint = Endpoint::new(Arc::new(config), None, false, None);
        let now = Instant::now();
        for port in 1..=3 {
            let client = SocketAddr::from(([127, 0, 0, 1], port));
            // A short header, the connection ID, and a payload that only the previous process could decrypt.
            let mut packet = BytesMut::from(&[0x40_u8][..]);
            packet.extend_from_slice(&previous_ids.generate_cid());
            packet.resize(60, 0);
            let event = endpoint.handle(now, client, None, None, packet, &mut Vec::new());
            let is_reset = matches!(event, Some(DatagramEvent::Response(_)));
            assert!(is_reset, "client {port}");
        }
    }

    #[test]
    fn the_endpoint_takes_packets_up_to_the_configured_mtu() {
        let data = tempfile::tempdir().unwrap();
        let mut quic = QuicConfig::default();
        let config = endpoint_config(data.path(), &quic).unwrap();
        assert_eq!(config.get_max_udp_payload_size(), 1_472);
        quic.max_mtu = 6_400;
        let config = endpoint_config(data.path(), &quic).unwrap();
        assert_eq!(config.get_max_udp_payload_size(), 6_400);
    }
}
