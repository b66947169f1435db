//! The certificates that an HTTP client trusts.
//!
//! The checks are those of [`chain::verify`] and of the names.

use std::sync::Arc;

use millpond_net::credentials::{self, chain};
use millpond_net::crypto::ring_provider;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WantsClientCert, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, SignatureScheme,
};

/// A verifier that trusts a set of certificates.
#[derive(Debug)]
pub(crate) struct Roots {
    trusted: credentials::Roots,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Roots {
    /// Trusts these certificates, or the system's if there is no list.
    pub fn new(certificates: Option<Vec<CertificateDer<'static>>>) -> Self {
        Self {
            trusted: certificates.map_or_else(credentials::Roots::system, credentials::Roots::new),
            algorithms: ring_provider().signature_verification_algorithms,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.trusted.is_empty()
    }

    /// Returns the settings for TLS 1.2 and 1.3, which lack only the choice of a client certificate.
    pub fn into_tls(self) -> ConfigBuilder<ClientConfig, WantsClientCert> {
        ClientConfig::builder_with_provider(Arc::new(ring_provider()))
            .with_safe_default_protocol_versions()
            .expect("ring supports the default versions")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(self))
    }
}

impl ServerCertVerifier for Roots {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified = self.trusted.verify(certificate, intermediates, &self.algorithms, now);
        let parsed = verified.map_err(|error| {
            if chain::is_marked_as_ca(&error) {
                CertificateError::UnknownIssuer.into()
            } else {
                error
            }
        })?;
        verify_server_name(&parsed, name).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, date_time_ymd};

    use super::*;

    fn self_signed() -> CertificateDer<'static> {
        let mut params = CertificateParams::new(["store.test".to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_after = date_time_ymd(2030, 1, 1);
        let key = KeyPair::generate().unwrap();
        params.self_signed(&key).unwrap().der().clone()
    }

    #[test]
    fn a_self_signed_ca_is_accepted_only_if_it_is_trusted_named_and_valid() {
        let trusted = self_signed();
        let other = self_signed();
        let roots = Roots::new(Some(vec![trusted.clone()]));
        let is_accepted = |certificate: &CertificateDer<'_>, name: &'static str, year: u64| {
            let now = UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 365 * 86_400));
            let name = ServerName::try_from(name).unwrap();
            let verified = roots.verify_server_cert(certificate, &[], &name, &[], now);
            verified.is_ok()
        };
        assert!(is_accepted(&trusted, "store.test", 2029));
        assert!(!is_accepted(&other, "store.test", 2029));
        assert!(!is_accepted(&trusted, "other.test", 2029));
        assert!(!is_accepted(&trusted, "store.test", 2031));
    }
}
