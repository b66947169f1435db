//! Reads when the certificates of a chain expire, and decides when to warn of that.

use std::time::Duration;

use millpond_protocol::Timestamp;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, RootCertStore};

/// Returns when the first certificate of a chain expires, which may be an intermediate one.
pub(super) fn earliest_end(chain: &[CertificateDer<'_>]) -> Option<Timestamp> {
    let end = chain.iter().filter_map(Validity::of).map(|validity| validity.end).min()?;
    Some(Timestamp(end.as_secs() * 1_000_000))
}

/// Returns a warning about the first certificate of a chain that has expired or soon will. `now` counts from 1970.
pub(super) fn warning(chain: &[CertificateDer<'_>], now: Duration) -> Option<String> {
    chain.iter().enumerate().find_map(|(index, cert)| {
        let state = Validity::of(cert)?.describe_end(now)?;
        Some(match index {
            0 => format!(
                "the certificate of `tls.cert` {state}, and clients refuse an expired one; renew it"
            ),
            // Only the clients know which authorities they trust, so a cross-signature looks like an intermediate.
            _ => format!(
                "an issuer's certificate in `tls.cert` {state}; renew the chain, or remove that certificate if \
                 it is a cross-signature of an authority that your clients already trust"
            ),
        })
    })
}

/// The period in which a certificate is valid, in times since 1970.
struct Validity {
    start: Duration,
    end: Duration,
}

impl Validity {
    /// Reads the period from the errors that verifying at the start and the end of time gives. The verifier checks the
    /// period first, so no trust anchor is needed.
    fn of(cert: &CertificateDer<'_>) -> Option<Self> {
        let cert = ParsedCertificate::try_from(cert).ok()?;
        let no_roots = RootCertStore::empty();
        let error_at = |time| {
            let time = UnixTime::since_unix_epoch(time);
            match verify_server_cert_signed_by_trust_anchor(&cert, &no_roots, &[], time, &[]) {
                Err(rustls::Error::InvalidCertificate(error)) => Some(error),
                _ => None,
            }
        };
        let CertificateError::ExpiredContext { not_after, .. } = error_at(Duration::MAX)? else {
            return None;
        };
        let start_seconds = match error_at(Duration::ZERO) {
            Some(CertificateError::NotValidYetContext { not_before, .. }) => not_before.as_secs(),
            _ => 0,
        };
        Some(Self {
            start: Duration::from_secs(start_seconds),
            end: Duration::from_secs(not_after.as_secs()),
        })
    }

    /// Describes the end of the period, if it is near or past. Certificates are usually renewed with a third of their
    /// life left, so the last quarter means that a renewal has failed.
    fn describe_end(&self, now: Duration) -> Option<String> {
        let Some(left) = self.end.checked_sub(now) else {
            return Some("has expired".to_owned());
        };
        let notice = NOTICE_MAX.min(self.end.saturating_sub(self.start) / 4);
        (left <= notice).then(|| match left.as_secs().div_ceil(3_600).max(1) {
            hours @ ..=48 => format!("expires within {hours} h"),
            hours => format!("expires within {} d", hours.div_ceil(24)),
        })
    }
}

/// Operators are warned at most this long before a certificate expires.
const NOTICE_MAX: Duration = Duration::from_secs(7 * 24 * 3_600);

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    /// Returns the time that is this many hours into 2026.
    fn hour(hours: u64) -> Duration {
        Duration::from_secs(1_767_225_600 + hours * 3_600)
    }

    fn lasting(hours: u64) -> CertificateDer<'static> {
        let mut params = CertificateParams::default();
        params.not_before = (SystemTime::UNIX_EPOCH + hour(0)).into();
        params.not_after = (SystemTime::UNIX_EPOCH + hour(hours)).into();
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().clone()
    }

    #[test]
    fn the_warning_starts_with_a_week_or_a_quarter_of_the_life_left() {
        for (life, notice, text) in [(2_160, 168, "7 d"), (160, 40, "40 h"), (24, 6, "6 h")] {
            let chain = [lasting(life)];
            assert_eq!(warning(&chain, hour(life - notice - 1)), None);
            let soon = warning(&chain, hour(life - notice)).unwrap();
            assert!(soon.contains(&format!("expires within {text}")), "{soon}");
        }
    }

    #[test]
    fn only_the_servers_own_certificate_is_said_to_be_refused() {
        let chain = [lasting(2_160), lasting(24)];
        assert_eq!(warning(&chain, hour(1)), None);
        let issuer = warning(&chain, hour(25)).unwrap();
        assert!(issuer.starts_with("an issuer's") && issuer.contains("has expired"), "{issuer}");
        assert!(!issuer.contains("refuse"), "{issuer}");
        let own = warning(&chain, hour(2_161)).unwrap();
        assert!(own.contains("has expired, and clients refuse"), "{own}");
    }
}
