//! The cryptography of TLS connections.

use rustls::crypto::CryptoProvider;

/// Returns the provider of ring, with all its cipher suites.
#[must_use]
#[allow(deprecated, reason = "later releases of rustls prefer AWS-LC")]
pub fn ring_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}
