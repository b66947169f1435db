//! The key from which the SQS key pairs of all tokens are derived: 32 random bytes in `DATA/tls/sqs.key`, mode 0600.
//!
//! Signature Version 4 needs the client's secret at the server, but the log holds only the hashes of tokens. So:
//!
//! ```text
//! access key = "MP" + first 18 of base32(HMAC-SHA256(sqs.key, "id" + token hash))
//! secret     = first 40 of base32(HMAC-SHA256(sqs.key, "secret" + token hash))
//! ```
//!
//! The secrets that sign pushes come from the same key. Each has a label from `Queue::push_secret_labels`:
//!
//! ```text
//! push secret = HMAC-SHA256(sqs.key, "push/" + label)
//! ```
//!
//! So do the digests that stand for searched texts in the audit log:
//!
//! ```text
//! digest = "hmac:" + first 32 of hex(HMAC-SHA256(sqs.key, "audit/" + text))
//! ```
//!
//! The key is never in the log, so a copy of the log alone yields no credentials. The pairs have only letters and
//! digits, because some frameworks put them in URLs.

use std::io;
use std::path::{Path, PathBuf};

use millpond_protocol::call::SqsKeyPair;
use ring::hmac;
use serde::{Deserialize, Serialize};

use crate::host::small_file::{Readers, read_if_exists, replace};
use crate::security::tls;

const BASE32: &[u8; 32] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";

/// See the module's documentation. All members of a cluster have the same key.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct SqsKey([u8; 32]);

impl SqsKey {
    pub fn generate() -> Self {
        let mut bytes = [0; 32];
        getrandom::fill(&mut bytes).expect("the kernel provides random numbers");
        Self(bytes)
    }

    /// Derives a key from a secret that all members of a cluster share.
    pub fn derive(secret: &[u8]) -> Self {
        Self(sign(secret, b"sqs.key"))
    }

    /// Reads the key of a data directory. Returns `None` if there is none.
    pub fn load(data: &Path) -> io::Result<Option<Self>> {
        let path = path(data);
        let parse = |bytes: Vec<u8>| {
            let length = bytes.len();
            bytes.try_into().map(Self).map_err(|_| {
                io::Error::other(format!(
                    "{} has {length} bytes instead of 32; restore it, or delete it to replace all SQS key pairs and push secrets",
                    path.display()
                ))
            })
        };
        read_if_exists(&path)?.map(parse).transpose()
    }

    /// Reads the key of a data directory, or saves the one that `new` returns if there is none.
    pub fn load_or(data: &Path, new: impl FnOnce() -> io::Result<Self>) -> io::Result<Self> {
        if let Some(key) = Self::load(data)? {
            return Ok(key);
        }
        let key = new()?;
        key.save(data).map(|()| key)
    }

    pub fn save(&self, data: &Path) -> io::Result<()> {
        std::fs::create_dir_all(tls::directory(data))?;
        replace(&path(data), &self.0, Readers::Owner)?;
        std::fs::File::open(data)?.sync_all()
    }

    /// Returns the key pair of the token with this hash.
    pub fn pair(&self, hash: &[u8; 32]) -> SqsKeyPair {
        let mut pair = SqsKeyPair::default();
        pair.access_key_id = self.access_key(hash);
        pair.secret_access_key = self.secret(hash);
        pair
    }

    pub fn access_key(&self, hash: &[u8; 32]) -> String {
        format!("MP{}", self.text(b"id", hash, 18))
    }

    pub fn secret(&self, hash: &[u8; 32]) -> String {
        self.text(b"secret", hash, 40)
    }

    /// Returns one version of the key that signs a subscription's pushes.
    pub fn push_secret(&self, label: &str) -> [u8; 32] {
        sign(&self.0, format!("push/{label}").as_bytes())
    }

    /// Returns the digest that stands for a searched text in the audit log.
    pub fn audit_digest(&self, text: &str) -> String {
        let tag = sign(&self.0, format!("audit/{text}").as_bytes());
        format!("hmac:{}", hex::encode(&tag[..16]))
    }

    /// Returns a value by which members compare their keys. Neither the key nor any secret can be derived from it.
    pub fn fingerprint(&self) -> [u8; 32] {
        sign(&self.0, b"fingerprint")
    }

    /// Returns the first `length` base32 digits of the HMAC of `purpose` and `hash`.
    fn text(&self, purpose: &[u8], hash: &[u8; 32], length: usize) -> String {
        let bytes = sign(&self.0, &[purpose, hash].concat());
        let digit = |nth: usize| {
            let byte = nth * 5 / 8;
            let bit = nth * 5 % 8;
            let window = u16::from_be_bytes([bytes[byte], bytes[byte + 1]]);
            char::from(BASE32[usize::from(window >> (11 - bit) & 31)])
        };
        (0..length).map(digit).collect()
    }
}

fn sign(key: &[u8], message: &[u8]) -> [u8; 32] {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), message);
    tag.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

fn path(data: &Path) -> PathBuf {
    tls::directory(data).join("sqs.key")
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// The expected pair comes from Python's `hmac` and `base64` modules. If it changes, every stored pair breaks.
    #[test]
    fn the_derivation_is_stable() {
        let pair = SqsKey([1; 32]).pair(&[2; 32]);
        assert_eq!(pair.access_key_id, "MPSJOCWBF2YLI3SGTZ23");
        assert_eq!(pair.secret_access_key, "Y2PNK2DRWQQK2LCRK23FYVZYHFHHEVUTFZRDNJTF");
        let secret = SqsKey([1; 32]).push_secret("t/s/2");
        assert_eq!(secret[..8], [136, 1, 1, 172, 239, 201, 222, 35]);
    }

    #[test]
    fn the_key_is_saved_once_for_its_owner_and_a_truncated_one_is_refused() {
        let data = tempfile::tempdir().unwrap();
        let open = || SqsKey::load_or(data.path(), || Ok(SqsKey::generate()));
        assert_eq!(open().unwrap().0, open().unwrap().0);
        let path = path(data.path());
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        std::fs::write(&path, [0; 5]).unwrap();
        let error = open().err().unwrap().to_string();
        assert!(error.contains("sqs.key has 5 bytes"), "{error}");
    }
}
