//! The certificates that a TLS client trusts: those that it was given, the system's, or both.

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::server::ParsedCertificate;
use rustls::{Error, RootCertStore};
use rustls_native_certs::load_native_certs;
use rustls_pki_types::{CertificateDer, UnixTime};

use super::chain;

/// A set of trusted certificates.
#[derive(Debug)]
pub struct Roots {
    anchors: RootCertStore,
    certificates: Vec<CertificateDer<'static>>,
}

impl Roots {
    /// Trusts these certificates, except any that are corrupt.
    #[must_use]
    pub fn new(certificates: Vec<CertificateDer<'static>>) -> Self {
        let mut anchors = RootCertStore::empty();
        anchors.add_parsable_certificates(certificates.iter().cloned());
        Self { anchors, certificates }
    }

    /// Trusts the system's certificates. Blocks on file I/O.
    #[must_use]
    pub fn system() -> Self {
        Self::new(load_native_certs().certs)
    }

    /// Trusts one more certificate.
    ///
    /// # Errors
    /// It is corrupt.
    pub fn add(&mut self, certificate: CertificateDer<'static>) -> Result<(), Error> {
        self.anchors.add(certificate.clone())?;
        self.certificates.push(certificate);
        Ok(())
    }

    /// Also trusts the system's certificates, but only as issuers. Returns the first problem in reading them, if there
    /// was one. Blocks on file I/O.
    pub fn add_system_issuers(&mut self) -> Option<String> {
        let found = load_native_certs();
        self.anchors.add_parsable_certificates(found.certs);
        found.errors.first().map(ToString::to_string)
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.anchors.is_empty()
    }

    /// Returns the certificates, without those that are trusted only as issuers.
    #[must_use]
    pub fn certificates(&self) -> &[CertificateDer<'static>] {
        &self.certificates
    }

    /// Checks a server's certificate and intermediates, and returns the certificate for the check of its names.
    ///
    /// # Errors
    /// Those of [`chain::verify`].
    pub fn verify<'a>(
        &self,
        certificate: &'a CertificateDer<'a>,
        intermediates: &[CertificateDer<'_>],
        algorithms: &WebPkiSupportedAlgorithms,
        now: UnixTime,
    ) -> Result<ParsedCertificate<'a>, Error> {
        chain::verify(
            certificate,
            intermediates,
            &self.anchors,
            self.certificates(),
            algorithms,
            now,
        )
    }
}
