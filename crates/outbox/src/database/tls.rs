//! Gives `sslmode`, `sslrootcert`, `sslcert` and `sslkey` the meaning that they have in libpq.
//!
//! The server's issuer is checked in every mode if there is a root certificate, and its name only in `verify-full`.
//! The files are read for each connection, so that a renewed certificate needs no restart.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use millpond_net::credentials::{Roots, pem, read_file};
use millpond_net::crypto::ring_provider;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, SignatureScheme};
use tokio_postgres::config::SslMode;
use tokio_postgres_rustls::MakeRustlsConnect;
use x509_cert::Certificate;
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::{Decode, Encode};

use super::parameters::Parameters;
use super::url::invalid;
use crate::error::Error;

#[derive(Clone, Debug)]
pub struct Tls {
    mode: Mode,
    /// A file, or [`SYSTEM`].
    roots: Option<PathBuf>,
    /// The client's certificate and key.
    identity: Option<(PathBuf, PathBuf)>,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Mode {
    Disable,
    Allow,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

impl Tls {
    /// Removes the TLS parameters that the driver lacks from `parameters`. Default files are under `home`.
    pub fn take(parameters: &mut Parameters, home: Option<&Path>) -> Result<Self, Error> {
        let mut file = |parameter, default| {
            let default = home.map(|home| home.join(".postgresql").join(default));
            let named = parameters.remove(parameter).map(PathBuf::from);
            named.or(default.filter(|path| path.exists()))
        };
        let roots = file("sslrootcert", "root.crt");
        let certificate = file("sslcert", "postgresql.crt");
        let key = file("sslkey", "postgresql.key");
        let is_system = roots.as_deref() == Some(Path::new(SYSTEM));
        let mode = match (parameters.remove("sslmode").as_deref(), is_system) {
            (Some("verify-full"), _) | (None, true) => Mode::VerifyFull,
            // Anyone can get a certificate from a public CA, so only the name proves anything.
            (Some(_), true) => return Err(invalid("sslrootcert=system needs sslmode=verify-full")),
            (Some("disable"), _) => Mode::Disable,
            (Some("allow"), _) => Mode::Allow,
            (Some("prefer") | None, _) => Mode::Prefer,
            (Some("require"), _) => Mode::Require,
            (Some("verify-ca"), _) => Mode::VerifyCa,
            (Some(_), _) => {
                return Err(invalid(
                    "sslmode must be disable, allow, prefer, require, verify-ca or verify-full",
                ));
            }
        };
        if roots.is_none() && matches!(mode, Mode::VerifyCa | Mode::VerifyFull) {
            return Err(invalid(
                "its sslmode needs a root certificate; add sslrootcert=FILE, or sslrootcert=system for a public CA",
            ));
        }
        let identity = certificate.map(|file| (file.clone(), key.unwrap_or(file)));
        Ok(Self {
            mode,
            roots: roots.filter(|_| mode != Mode::Disable),
            identity: identity.filter(|_| mode != Mode::Disable),
        })
    }

    /// Returns the driver's mode for the first attempt, and for a second one if the server rejects the first.
    pub const fn attempts(&self) -> (SslMode, Option<SslMode>) {
        match self.mode {
            Mode::Disable => (SslMode::Disable, None),
            Mode::Allow => (SslMode::Disable, Some(SslMode::Require)),
            Mode::Prefer => (SslMode::Prefer, Some(SslMode::Disable)),
            Mode::Require | Mode::VerifyCa | Mode::VerifyFull => (SslMode::Require, None),
        }
    }

    pub fn connector(&self) -> Result<MakeRustlsConnect, Error> {
        let provider = Arc::new(ring_provider());
        let verifier = Verifier {
            roots: self.roots.as_deref().map(read_roots).transpose()?,
            mode: self.mode,
            algorithms: provider.signature_verification_algorithms,
        };
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("ring supports the default versions")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match &self.identity {
            Some((certificate, key)) => {
                let chain = read("sslcert", certificate, pem::certificates)?;
                let config =
                    builder.with_client_auth_cert(chain, read("sslkey", key, pem::private_key)?);
                config.map_err(|error| unusable("sslcert", certificate, error))?
            }
            None => builder.with_no_client_auth(),
        };
        // `sslnegotiation=direct` needs this, and older servers ignore it.
        config.alpn_protocols = vec![b"postgresql".to_vec()];
        Ok(MakeRustlsConnect::new(config))
    }
}

fn read_roots(path: &Path) -> Result<Roots, Error> {
    let roots = if path == Path::new(SYSTEM) {
        Roots::system()
    } else {
        Roots::new(read("sslrootcert", path, pem::certificates)?)
    };
    let empty = || unusable("sslrootcert", path, "it has no usable certificate");
    (!roots.is_empty()).then_some(roots).ok_or_else(empty)
}

#[derive(Debug)]
struct Verifier {
    roots: Option<Roots>,
    mode: Mode,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Some(roots) = &self.roots else {
            return Ok(ServerCertVerified::assertion());
        };
        let parsed = roots.verify(certificate, intermediates, &self.algorithms, now)?;
        if self.mode == Mode::VerifyFull {
            match verify_server_name(&parsed, name) {
                // PostgreSQL's manual makes certificates that have only a common name.
                Err(rustls::Error::InvalidCertificate(
                    CertificateError::NotValidForNameContext { presented, .. },
                )) if presented.is_empty() && has_common_name(certificate, &name.to_str()) => {}
                result => result?,
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        // rustls cannot parse a version 1 certificate, which `openssl x509 -req` makes and `require` must accept.
        let key = Certificate::from_der(certificate)
            .and_then(|parsed| parsed.tbs_certificate().subject_public_key_info().to_der())
            .map_err(|_| CertificateError::BadEncoding)?;
        verify_tls13_signature_with_raw_key(message, &key.into(), signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn has_common_name(certificate: &[u8], host: &str) -> bool {
    Certificate::from_der(certificate).is_ok_and(|parsed| {
        let mut attributes = parsed.tbs_certificate().subject().iter();
        let name = attributes.find(|attribute| attribute.oid == COMMON_NAME);
        name.is_some_and(|name| name.value.value().eq_ignore_ascii_case(host.as_bytes()))
    })
}

fn read<T>(
    parameter: &'static str,
    path: &Path,
    parse: fn(&[u8]) -> Result<T, pem::PemError>,
) -> Result<T, Error> {
    let bytes = read_file(path).map_err(|error| unusable(parameter, path, error))?;
    parse(&bytes).map_err(|error| unusable(parameter, path, error))
}

fn unusable(parameter: &'static str, path: &Path, cause: impl Display) -> Error {
    Error::TlsFile { parameter, path: path.to_owned(), cause: cause.to_string() }
}

/// The value of `sslrootcert` that selects the system's root CAs.
const SYSTEM: &str = "system";

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair};

    use super::super::parameters;
    use super::*;

    fn tls(text: &str) -> Result<Tls, Error> {
        Tls::take(&mut parameters::parse(text, |_| None)?, None)
    }

    fn certificate(common_name: &str, names: &[&str]) -> CertificateDer<'static> {
        let names: Vec<String> = names.iter().map(ToString::to_string).collect();
        let mut params = CertificateParams::new(names).unwrap();
        params.distinguished_name.push(DnType::CommonName, common_name);
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().into()
    }

    fn accepts(
        mode: Mode,
        root: Option<&CertificateDer<'static>>,
        server: &CertificateDer<'_>,
    ) -> bool {
        let verifier = Verifier {
            roots: root.map(|root| Roots::new(vec![root.clone()])),
            mode,
            algorithms: ring_provider().signature_verification_algorithms,
        };
        let name = ServerName::try_from("db").unwrap();
        verifier.verify_server_cert(server, &[], &name, &[], UnixTime::now()).is_ok()
    }

    #[test]
    fn a_mode_that_verifies_needs_a_root_certificate() {
        assert!(tls("sslmode=verify-ca").is_err());
        assert!(tls("sslmode=require sslrootcert=system").is_err());
        assert_eq!(tls("sslrootcert=system").unwrap().mode, Mode::VerifyFull);
        assert_eq!(tls("host=h").unwrap().mode, Mode::Prefer);
    }

    #[test]
    fn a_root_certificate_is_checked_in_every_mode_and_the_name_only_in_verify_full() {
        let right = certificate("a", &["db"]);
        let wrong = certificate("b", &["other"]);
        assert!(accepts(Mode::Require, None, &wrong));
        assert!(!accepts(Mode::Require, Some(&right), &wrong));
        assert!(accepts(Mode::VerifyCa, Some(&wrong), &wrong));
        assert!(!accepts(Mode::VerifyFull, Some(&wrong), &wrong));
        assert!(accepts(Mode::VerifyFull, Some(&right), &right));
    }

    #[test]
    fn the_common_name_counts_only_without_alternative_names() {
        let is_valid = |server| accepts(Mode::VerifyFull, Some(&server), &server);
        assert!(is_valid(certificate("DB", &[])));
        assert!(!is_valid(certificate("other", &[])));
        assert!(!is_valid(certificate("db", &["other"])));
    }
}
