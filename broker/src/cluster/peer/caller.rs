//! Identifies the other end of an incoming connection, and tells a member from a clone of it.
//!
//! A clone has the member's ID and the cluster's authority. But each process generates a certificate of its own, and
//! only one process responds at the member's address.

use std::sync::OnceLock;

use quinn::Connection;
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use xxhash_rust::xxh3::xxh3_128;

use super::credentials::server_name;
use super::transport::{Lane, Transport};
use crate::shard::member::MemberId;

/// Identifies one run of a broker, by the hash of its certificate.
#[derive(Copy, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProcessId(u128);

/// A process that has dialled this member, and has shown a member's certificate.
pub struct Caller {
    pub connection: Connection,
    pub process: ProcessId,
    certificate: CertificateDer<'static>,
    id: OnceLock<MemberId>,
}

impl Caller {
    /// Returns `None` for a guest, which has no certificate.
    pub fn of(connection: &Connection) -> Option<Self> {
        let certificate = certificate(connection)?;
        Some(Self {
            connection: connection.clone(),
            process: ProcessId::of(&certificate),
            certificate,
            id: OnceLock::new(),
        })
    }

    /// Returns the ID in the caller's certificate, once that has been among the `members`.
    pub fn id(&self, members: impl FnOnce() -> Vec<MemberId>) -> Option<MemberId> {
        self.id.get().copied().or_else(|| {
            let is_named = |id: &MemberId| has_name(&self.certificate, &server_name(*id));
            let id = members().into_iter().find(is_named)?;
            Some(*self.id.get_or_init(|| id))
        })
    }
}

/// Returns the process that responds at a member's address, if it is connected.
///
/// After a crash this is the old process, until the connection to it has closed.
pub fn resident(transport: &Transport, member: MemberId) -> Option<ProcessId> {
    let certificate = certificate(&transport.existing(member, Lane::Control)?)?;
    Some(ProcessId::of(&certificate))
}

impl ProcessId {
    fn of(certificate: &CertificateDer<'_>) -> Self {
        Self(xxh3_128(certificate))
    }
}

fn certificate(connection: &Connection) -> Option<CertificateDer<'static>> {
    let chain = connection.peer_identity()?;
    let chain = chain.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    chain.into_iter().next()
}

fn has_name(certificate: &CertificateDer<'_>, name: &str) -> bool {
    let parsed = ParsedCertificate::try_from(certificate).ok();
    let both = parsed.zip(ServerName::try_from(name).ok());
    both.is_some_and(|(parsed, name)| verify_server_name(&parsed, &name).is_ok())
}
