//! The cryptography of every TLS connection.

use rustls::crypto::CryptoProvider;

/// Returns the provider of ring, with all its cipher suites.
#[allow(deprecated, reason = "later releases of rustls prefer AWS-LC")]
pub(crate) fn default_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}
