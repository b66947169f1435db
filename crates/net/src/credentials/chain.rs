//! Verifies a server's certificate as rustls does, but also accepts a trusted one that is marked as a CA.
//!
//! `openssl req -x509` marks a self-signed certificate that way, and rustls refuses a CA's certificate from a server.

use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, Error, RootCertStore};
use rustls_pki_types::{CertificateDer, UnixTime};

/// Checks the issuer and the dates of a certificate, and returns it for the check of its names. If it is marked as a CA,
/// it must be exactly one of `trusted`.
///
/// # Errors
/// Those of rustls. [`is_marked_as_ca`] holds if the certificate is a CA's and is not in `trusted`.
pub fn verify<'a>(
    certificate: &'a CertificateDer<'a>,
    intermediates: &[CertificateDer<'_>],
    anchors: &RootCertStore,
    trusted: &[CertificateDer<'static>],
    algorithms: &WebPkiSupportedAlgorithms,
    now: UnixTime,
) -> Result<ParsedCertificate<'a>, Error> {
    let parsed = ParsedCertificate::try_from(certificate)?;
    let all = algorithms.all;
    match verify_server_cert_signed_by_trust_anchor(&parsed, anchors, intermediates, now, all) {
        // webpki checks the dates first, so a certificate with this error is within them.
        Err(error) if is_marked_as_ca(&error) && trusted.contains(certificate) => Ok(parsed),
        result => result.map(|()| parsed),
    }
}

/// Returns whether a certificate was rejected for being marked as a CA.
#[must_use]
pub fn is_marked_as_ca(error: &Error) -> bool {
    let Error::InvalidCertificate(CertificateError::Other(other)) = error else {
        return false;
    };
    matches!(other.0.downcast_ref(), Some(webpki::Error::CaUsedAsEndEntity))
}
