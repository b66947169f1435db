//! Nine-byte connection IDs, which make the payload of a full packet a whole number of AES blocks.
//!
//! ```text
//! 1,452 = 1 flags + 9 connection id + 2 packet number + 89 * 16 payload + 16 tag
//! ```
//!
//! Quinn's eight-byte IDs leave one byte over, and AES-GCM takes as long for that byte as for several hundred others.
//! The packet number has two bytes while at least 128 packets are unacknowledged (RFC 9000, section 17.1), which is
//! when throughput matters.

use std::time::Duration;

use quinn_proto::{ConnectionId, ConnectionIdGenerator, HashedConnectionIdGenerator, InvalidCid};

/// Generates quinn's hashed connection IDs with a leading zero byte. A generator can validate its own IDs.
pub struct ConnectionIds(HashedConnectionIdGenerator);

impl ConnectionIds {
    /// Creates a generator that accepts the IDs of any generator with the same key.
    #[must_use]
    pub fn from_key(key: u64) -> Self {
        Self(HashedConnectionIdGenerator::from_key(key))
    }
}

impl Default for ConnectionIds {
    /// Creates a generator with a random key.
    fn default() -> Self {
        Self(HashedConnectionIdGenerator::new())
    }
}

impl ConnectionIdGenerator for ConnectionIds {
    fn generate_cid(&mut self) -> ConnectionId {
        ConnectionId::new(&[&[0][..], &self.0.generate_cid()].concat())
    }

    fn validate(&self, id: &ConnectionId) -> Result<(), InvalidCid> {
        match id.strip_prefix(&[0]) {
            Some(rest) if rest.len() == self.0.cid_len() => {
                self.0.validate(&ConnectionId::new(rest))
            }
            _ => Err(InvalidCid),
        }
    }

    fn cid_len(&self) -> usize {
        1 + self.0.cid_len()
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        self.0.cid_lifetime()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_payload_of_a_full_packet_is_whole_blocks() {
        let mut ids = ConnectionIds::default();
        let id = ids.generate_cid();
        assert_eq!(id.len(), ids.cid_len());
        assert_eq!((1_452 - 1 - id.len() - 2 - 16) % 16, 0);
    }

    #[test]
    fn an_id_validates_only_in_full_and_with_its_key() {
        let id = ConnectionIds::from_key(1).generate_cid();
        let ids = ConnectionIds::from_key(1);
        assert!(ids.validate(&id).is_ok());
        assert!(ConnectionIds::from_key(2).validate(&id).is_err());
        for length in 0..id.len() {
            assert!(ids.validate(&ConnectionId::new(&id[..length])).is_err());
        }
        let other = [&[1][..], &id[1..]].concat();
        assert!(ids.validate(&ConnectionId::new(&other)).is_err());
    }
}
