//! The secret with which a broker joins without an invitation.
//!
//! The asking broker knows no authority yet, so it accepts any certificate. Instead, both ends prove that they know the
//! secret, with a MAC of keying material from their own TLS session. A party in the middle has two different sessions,
//! and so cannot pass a proof on.

use std::io;
use std::path::Path;

use quinn::Connection;
use ring::hmac;

use super::messages::{Reply, SeedReply};
use crate::config::ConfigError;

/// The minimum length of the secret, in characters.
pub const SECRET_CHARS_MIN: usize = 32;
/// The labels of the keying material for each end's proof.
pub const ASKER: &[u8] = b"EXPORTER-millpond-seed-request";
pub const SEED: &[u8] = b"EXPORTER-millpond-seed-reply";

/// The secret that all members are given.
#[derive(Clone)]
pub struct ClusterSecret(hmac::Key);

impl ClusterSecret {
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let unusable = |problem: &dyn std::fmt::Display| {
            ConfigError::file("cluster.secret_file", path, problem)
        };
        let bytes = millpond_net::credentials::read_file(path).map_err(|error| unusable(&error))?;
        let text = millpond_net::credentials::token::from_file(&bytes).unwrap_or_default();
        if text.len() < SECRET_CHARS_MIN {
            return Err(unusable(&format!(
                "it must hold one word of at least {SECRET_CHARS_MIN} random characters; create it with `openssl rand \
                 -hex 32`"
            )));
        }
        Ok(Self(hmac::Key::new(hmac::HMAC_SHA256, text.as_bytes())))
    }

    /// Returns a value by which members compare their secrets. It is no proof, which always covers keying material.
    pub fn fingerprint(&self) -> [u8; 32] {
        let tag = hmac::sign(&self.0, b"fingerprint");
        tag.as_ref().try_into().expect("SHA-256 has 32 bytes")
    }

    pub fn prove(&self, connection: &Connection, label: &[u8]) -> io::Result<Vec<u8>> {
        let material = keying_material(connection, label)?;
        Ok(hmac::sign(&self.0, &material).as_ref().to_vec())
    }

    pub fn accepts(&self, connection: &Connection, label: &[u8], proof: &[u8]) -> bool {
        let material = keying_material(connection, label);
        material.is_ok_and(|material| hmac::verify(&self.0, &material, proof).is_ok())
    }

    /// Sends `reply` to a broker that has proven the secret, and a refusal to any other. `reply` runs only then.
    pub async fn respond(
        &self,
        connection: &Connection,
        proof: &[u8],
        reply: impl Future<Output = SeedReply>,
    ) -> io::Result<Reply> {
        if !self.accepts(connection, ASKER, proof) {
            return Ok(Reply::Refused("its `cluster.secret_file` differs".to_owned()));
        }
        Ok(Reply::Seed { proof: self.prove(connection, SEED)?, reply: reply.await })
    }
}

fn keying_material(connection: &Connection, label: &[u8]) -> io::Result<[u8; 32]> {
    let mut material = [0; 32];
    let exported = connection.export_keying_material(&mut material, label, b"");
    exported.map_err(|_| io::Error::other("the TLS session has no keying material"))?;
    Ok(material)
}
