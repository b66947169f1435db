//! One-time tokens with which a new broker joins a cluster.
//!
//! A token tells the new broker where the leader is and which authority to trust, and proves that an operator invited
//! it. The secrets live only in the memory of the leader that issued them.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use crate::shard::member::ClusterId;

/// How long a token is valid.
pub const VALID_FOR: Duration = Duration::from_secs(3_600);
/// The number of unused tokens that are remembered. One more replaces the oldest.
const OPEN_MAX: usize = 64;
const PREFIX: &str = "mpjoin_";

pub type Secret = [u8; 32];

/// The contents of a token.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinToken {
    pub cluster: ClusterId,
    /// The peer address of the member that issued the token.
    pub issuer: String,
    /// The certificate of the cluster's authority, in DER.
    pub authority: Vec<u8>,
    pub secret: Secret,
}

impl JoinToken {
    pub fn encode(&self) -> String {
        let mut bytes = postcard::to_vec(self).expect("encoding into memory cannot fail");
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }

    /// Decodes a token. White space is ignored, because a terminal or a mail program may have wrapped it.
    pub fn decode(text: &str) -> Option<Self> {
        let text: String = text.split_whitespace().collect();
        let bytes = URL_SAFE_NO_PAD.decode(text.strip_prefix(PREFIX)?).ok()?;
        let (fields, crc) = bytes.split_last_chunk()?;
        (crc32fast::hash(fields).to_le_bytes() == *crc)
            .then(|| postcard::from_bytes(fields).ok())?
    }
}

/// The hashes of the secrets that are issued and unused, oldest first. Comparing hashes leaks nothing through timing.
#[derive(Default)]
pub struct Invitations(VecDeque<(Vec<u8>, Instant)>);

impl Invitations {
    pub fn add(&mut self, secret: &Secret, now: Instant) {
        if self.0.len() >= OPEN_MAX {
            self.0.pop_front();
        }
        self.0.push_back((hash(secret), now + VALID_FOR));
    }

    pub fn is_valid(&self, secret: &Secret, now: Instant) -> bool {
        let hash = hash(secret);
        self.0.iter().any(|(open, until)| *open == hash && now < *until)
    }

    pub fn remove(&mut self, secret: &Secret) {
        let hash = hash(secret);
        self.0.retain(|(open, _)| *open != hash);
    }
}

fn hash(secret: &Secret) -> Vec<u8> {
    digest(&SHA256, secret).as_ref().to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrapped_token_decodes_and_a_changed_or_shortened_one_does_not() {
        let token = JoinToken {
            cluster: ClusterId(1),
            issuer: "a:1".into(),
            authority: vec![2; 40],
            secret: [3; 32],
        };
        let text = token.encode();
        let wrapped = format!(" {}\r\n{}\n", &text[..30], &text[30..]);
        assert_eq!(JoinToken::decode(&wrapped), Some(token));
        assert_eq!(JoinToken::decode(&text[..text.len() - 4]), None);
        assert_eq!(JoinToken::decode(&text.replacen("Aw", "BB", 1)), None);
    }

    #[test]
    fn an_invitation_ends_when_it_is_used_expires_or_is_displaced() {
        let mut open = Invitations::default();
        let now = Instant::now();
        (0..=OPEN_MAX as u8).for_each(|number| open.add(&[number; 32], now));
        open.remove(&[1; 32]);
        assert_eq!([0, 1, 2].map(|number| open.is_valid(&[number; 32], now)), [false, false, true]);
        assert!(!open.is_valid(&[2; 32], now + VALID_FOR));
    }
}
