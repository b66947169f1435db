//! The server's TLS certificate: either the operator's own, or one generated here and signed by a generated local CA.
//!
//! ```text
//! DATA/tls/ca.key   0600  generated once      server.key  0600  generated once
//! DATA/tls/ca.pem   0644  generated once      server.pem  0644  renewed when needed
//! ```
//!
//! Clients on the same machine find `ca.pem` themselves, and others must be given a copy. Keys are written before the
//! certificates that use them, and each file is replaced atomically, so the next startup can finish the work after a
//! crash at any point.
//!
//! The server certificate is renewed if a client that trusts `ca.pem` would reject it for any of its required names,
//! now or [`RENEW_BEFORE`] from now. This is checked with the verifier that clients use, not with a separately stored
//! date. A name that is removed from the configuration stays in the certificate until the next renewal.
//!
//! Clients authenticate with tokens, not with certificates.

mod supplied;
mod validity;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use millpond_net::crypto::ring_provider;
use millpond_protocol::Timestamp;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};
use rustls::RootCertStore;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::sign::CertifiedKey;
use rustls::version::{TLS12, TLS13};

use crate::config::Config;
use crate::host::small_file::{Readers, read_if_exists, replace};
use crate::start_error::StartError;

/// Returns the directory that holds the certificates and keys.
#[must_use]
pub fn directory(data: &Path) -> PathBuf {
    data.join("tls")
}

/// Returns the path of the generated CA certificate, which clients must trust unless the operator supplies one.
#[must_use]
pub fn ca_path(data: &Path) -> PathBuf {
    directory(data).join("ca.pem")
}

/// Builds the server's TLS configuration: TLS 1.3, [`millpond_protocol::ALPN`] and no early data.
///
/// Generates or renews certificates in `config.data`, which must exist. To renew while serving, call this again and
/// pass the result to `quinn::Endpoint::set_server_config`. `wall_us` is the wall clock in microseconds since the Unix
/// epoch.
///
/// # Errors
/// Fails if a file cannot be read, written or used. The error names the file.
pub fn server_config(config: &Config, wall_us: u64) -> Result<rustls::ServerConfig, StartError> {
    let provider = provider();
    let certified = match (&config.tls.cert, &config.tls.key) {
        (Some(cert), Some(key)) => supplied::load(cert, key, &provider)?,
        _ => generated(config, Duration::from_micros(wall_us), &provider)?,
    };
    let mut server = rustls::ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])
        .map_err(|error| unusable(&directory(&config.data), error))?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(rustls::sign::SingleCertAndKey::from(certified)));
    server.alpn_protocols = vec![millpond_protocol::ALPN.to_vec()];
    server.ignore_client_order = true;
    server.max_early_data_size = 0;
    // Disable session resumption. It saves only tens of microseconds, and storing tickets costs memory per client.
    server.send_tls13_tickets = 0;
    server.session_storage = Arc::new(NoServerSessionStorage {});
    Ok(server)
}

/// Builds the TLS configuration of the HTTP and SQS APIs. It has the certificate of [`server_config`], and also allows
/// TLS 1.2, which older SDKs need.
pub(crate) fn api_config(
    config: &Config,
    wall_us: u64,
) -> Result<Arc<rustls::ServerConfig>, StartError> {
    let certificate = server_config(config, wall_us)?.cert_resolver;
    let mut server = rustls::ServerConfig::builder_with_provider(ring_provider().into())
        .with_protocol_versions(&[&TLS13, &TLS12])
        .map_err(|error| unusable(&directory(&config.data), error))?
        .with_no_client_auth()
        .with_cert_resolver(certificate);
    server.alpn_protocols = vec![b"http/1.1".to_vec(), b"http/1.0".to_vec()];
    server.send_tls13_tickets = 0;
    server.session_storage = Arc::new(NoServerSessionStorage {});
    Ok(Arc::new(server))
}

/// Returns a warning if clients may refuse the operator's own certificate, now or soon.
#[must_use]
pub fn warning(config: &Config, wall_us: u64) -> Option<String> {
    let cert = config.tls.cert.as_ref()?;
    let key = config.tls.key.as_ref()?;
    let certified = supplied::load(cert, key, &provider()).ok()?;
    validity::warning(&certified.cert, Duration::from_micros(wall_us))
        .or_else(|| supplied::name_warning(certified.cert.first()?, &config.tls.names))
}

/// Returns when the certificate that [`server_config`] has loaded expires.
pub(crate) fn expiry(config: &Config) -> Option<Timestamp> {
    let generated = directory(&config.data).join("server.pem");
    let pem = millpond_net::credentials::read_file(config.tls.cert.as_ref().unwrap_or(&generated));
    validity::earliest_end(&millpond_net::credentials::pem::certificates(&pem.ok()?).ok()?)
}

/// Returns a hash of the generated CA's public key, unless the operator supplies the certificate. The CA's own
/// certificate is not hashed, because it may be generated again from the same key.
pub(crate) fn authority_fingerprint(config: &Config) -> Option<[u8; 32]> {
    if config.tls.cert.is_some() {
        return None;
    }
    let pem = read_if_exists(&ca_path(&config.data)).ok()??;
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(&pem).ok()?).ok()?;
    let key = &roots.roots.first()?.subject_public_key_info;
    let hash = ring::digest::digest(&ring::digest::SHA256, key);
    hash.as_ref().try_into().ok()
}

/// Returns the crypto provider. The server's cipher order decides, and AES-128-GCM comes first because it is the
/// fastest with hardware support.
#[allow(deprecated, reason = "later releases of rustls prefer AWS-LC")]
pub(crate) fn provider() -> Arc<CryptoProvider> {
    use rustls::crypto::ring::cipher_suite;

    Arc::new(CryptoProvider {
        cipher_suites: vec![
            cipher_suite::TLS13_AES_128_GCM_SHA256,
            cipher_suite::TLS13_AES_256_GCM_SHA384,
            cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
        ],
        ..ring_provider()
    })
}

fn generated(
    config: &Config,
    now: Duration,
    provider: &Arc<CryptoProvider>,
) -> Result<CertifiedKey, StartError> {
    let directory = directory(&config.data);
    std::fs::create_dir_all(&directory)
        .map_err(|error| StartError::io("create", &directory, error))?;
    let names = names(config);
    let ca = authority(&directory)?;
    let (server_key, server_key_der) = server_key(&directory)?;

    let path = directory.join("server.pem");
    if let Some(pem) = read(&path)?
        && let Ok(cert) = CertificateDer::from_pem_slice(&pem)
        && is_valid_for(&cert, &ca, &names, now, provider)
        && let Ok(certified) =
            CertifiedKey::from_der(vec![cert], server_key_der.clone_key(), provider)
    {
        return Ok(certified);
    }
    let pem = sign_server(&directory, &names, &server_key, now)?;
    replace(&path, pem.as_bytes(), Readers::Everyone)
        .map_err(|error| StartError::io("write", &path, error))?;
    let cert =
        CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|error| unusable(&path, error))?;
    CertifiedKey::from_der(vec![cert], server_key_der, provider)
        .map_err(|error| unusable(&path, error))
}

/// Returns every name that the generated certificate must be valid for.
fn names(config: &Config) -> Vec<String> {
    let mut names = vec!["localhost".to_string(), "127.0.0.1".to_string(), "::1".to_string()];
    let listen = config.listen.ip();
    if !listen.is_unspecified() {
        names.push(listen.to_string());
    }
    names.extend(config.tls.names.iter().cloned());
    names.sort();
    names.dedup();
    names
}

/// Loads the CA certificate, generating it first if it is missing.
fn authority(directory: &Path) -> Result<CertificateDer<'static>, StartError> {
    let path = directory.join("ca.pem");
    let pem = match read(&path)? {
        Some(pem) => pem,
        None => {
            let key = key_or_new(&directory.join("ca.key"))?;
            // Make it valid from 1970 to the far future. A wrong clock at the first startup must not permanently lock
            // out the clients that were given this certificate.
            let mut params = authority_params();
            params.not_before = SystemTime::UNIX_EPOCH.into();
            let cert = params.self_signed(&key).map_err(|error| unusable(&path, error))?;
            let pem = cert.pem().into_bytes();
            replace(&path, &pem, Readers::Everyone)
                .map_err(|error| StartError::io("write", &path, error))?;
            pem
        }
    };
    let certificates = millpond_net::credentials::pem::certificates(&pem);
    Ok(certificates.map_err(|error| unusable(&path, error))?.swap_remove(0))
}

fn authority_params() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "Millpond local authority");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
    params
}

fn server_key(directory: &Path) -> Result<(KeyPair, PrivateKeyDer<'static>), StartError> {
    let path = directory.join("server.key");
    let key = key_or_new(&path)?;
    let der =
        PrivateKeyDer::try_from(key.serialize_der()).map_err(|problem| unusable(&path, problem))?;
    Ok((key, der))
}

fn sign_server(
    directory: &Path,
    names: &[String],
    server_key: &KeyPair,
    now: Duration,
) -> Result<String, StartError> {
    let ca_key_path = directory.join("ca.key");
    let ca_key = read_key(&ca_key_path)?.ok_or_else(|| {
        unusable(
            &ca_key_path,
            "it is missing but needed to renew the server certificate; restore it, or remove \
             ca.pem as well and give the new one to every client",
        )
    })?;
    let path = directory.join("server.pem");
    let mut params =
        CertificateParams::new(names.to_vec()).map_err(|error| unusable(&path, error))?;
    params.distinguished_name.push(DnType::CommonName, "Millpond broker");
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.use_authority_key_identifier_extension = true;
    set_validity(&mut params, now, SERVER_VALIDITY);
    let issuer = Issuer::new(authority_params(), ca_key);
    let cert = params.signed_by(server_key, &issuer).map_err(|error| unusable(&path, error))?;
    Ok(cert.pem())
}

/// Returns whether a client that trusts `ca` accepts `cert` for every name, both now and after `RENEW_BEFORE`.
fn is_valid_for(
    cert: &CertificateDer<'_>,
    ca: &CertificateDer<'static>,
    names: &[String],
    now: Duration,
    provider: &Arc<CryptoProvider>,
) -> bool {
    let mut roots = RootCertStore::empty();
    if roots.add(ca.clone()).is_err() {
        return false;
    }
    let verifier =
        WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider.clone()).build();
    let Ok(verifier) = verifier else {
        return false;
    };
    names.iter().all(|name| {
        ServerName::try_from(name.as_str()).is_ok_and(|name| {
            [now, now + RENEW_BEFORE].into_iter().all(|at| {
                let at = UnixTime::since_unix_epoch(at);
                verifier.verify_server_cert(cert, &[], &name, &[], at).is_ok()
            })
        })
    })
}

/// Sets the validity period. It starts a day early, for clients whose clocks are behind.
fn set_validity(params: &mut CertificateParams, now: Duration, valid_for: Duration) {
    let at = |since_1970| SystemTime::UNIX_EPOCH + since_1970;
    params.not_before = at(now.saturating_sub(DAY)).into();
    params.not_after = at(now + valid_for).into();
}

/// Generates the key of a certificate. With rcgen's default curve, P-384, a handshake takes many times as long.
pub(crate) fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

fn key_or_new(path: &Path) -> Result<KeyPair, StartError> {
    if let Some(key) = read_key(path)? {
        return Ok(key);
    }
    let key = new_key().map_err(|error| StartError::NoRandomness { problem: error.to_string() })?;
    replace(path, key.serialize_pem().as_bytes(), Readers::Owner)
        .map_err(|error| StartError::io("write", path, error))?;
    Ok(key)
}

fn read_key(path: &Path) -> Result<Option<KeyPair>, StartError> {
    let Some(pem) = read(path)? else {
        return Ok(None);
    };
    let pem = String::from_utf8(pem).map_err(|_| unusable(path, "it is not a PEM file"))?;
    KeyPair::from_pem(&pem).map(Some).map_err(|error| unusable(path, error))
}

fn read(path: &Path) -> Result<Option<Vec<u8>>, StartError> {
    read_if_exists(path).map_err(|error: io::Error| unusable(path, error))
}

fn unusable(path: &Path, problem: impl ToString) -> StartError {
    StartError::Certificate { path: path.to_path_buf(), problem: problem.to_string() }
}

const DAY: Duration = Duration::from_secs(24 * 3_600);
const SERVER_VALIDITY: Duration = Duration::from_secs(365 * 24 * 3_600);
/// A generated server certificate is renewed when it has less than this time left.
pub const RENEW_BEFORE: Duration = Duration::from_secs(30 * 24 * 3_600);

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// 2026-01-01.
    const NOW_US: u64 = 1_767_225_600_000_000;
    const DAY_US: u64 = DAY.as_micros() as u64;

    fn config(data: &Path) -> Config {
        Config { data: data.to_path_buf(), ..Config::default() }
    }

    fn server_pem(data: &Path) -> Vec<u8> {
        std::fs::read(directory(data).join("server.pem")).unwrap()
    }

    fn client_accepts(data: &Path, name: &str, at_us: u64) -> bool {
        let ca = CertificateDer::from_pem_file(ca_path(data)).unwrap();
        let cert = CertificateDer::from_pem_slice(&server_pem(data)).unwrap();
        let names = [name.to_string()];
        is_valid_for(&cert, &ca, &names, Duration::from_micros(at_us), &provider())
    }

    #[test]
    fn the_first_startup_generates_a_certificate_that_clients_trust() {
        let data = tempfile::tempdir().unwrap();
        let server = server_config(&config(data.path()), NOW_US).unwrap();
        assert_eq!(server.alpn_protocols, [millpond_protocol::ALPN.to_vec()]);
        assert_eq!(server.max_early_data_size, 0);
        for name in ["localhost", "127.0.0.1", "::1"] {
            assert!(client_accepts(data.path(), name, NOW_US), "{name}");
        }
        assert!(!client_accepts(data.path(), "example.org", NOW_US));
        for key in ["ca.key", "server.key"] {
            let meta = directory(data.path()).join(key).metadata().unwrap();
            assert_eq!(meta.permissions().mode() & 0o777, 0o600, "{key}");
        }
    }

    #[test]
    fn generated_keys_use_the_curve_with_fast_handshakes() {
        let data = tempfile::tempdir().unwrap();
        server_config(&config(data.path()), NOW_US).unwrap();
        for name in ["ca.key", "server.key"] {
            let key = read_key(&directory(data.path()).join(name)).unwrap().unwrap();
            assert_eq!(key.algorithm(), &PKCS_ECDSA_P256_SHA256, "{name}");
        }
    }

    #[test]
    fn a_second_start_changes_nothing() {
        let data = tempfile::tempdir().unwrap();
        server_config(&config(data.path()), NOW_US).unwrap();
        let before = server_pem(data.path());
        server_config(&config(data.path()), NOW_US + 300 * DAY_US).unwrap();
        assert_eq!(before, server_pem(data.path()));
    }

    #[test]
    fn a_certificate_near_its_end_is_renewed_under_the_same_authority() {
        let data = tempfile::tempdir().unwrap();
        server_config(&config(data.path()), NOW_US).unwrap();
        let ca = std::fs::read(ca_path(data.path())).unwrap();
        let later = NOW_US + 340 * DAY_US;
        server_config(&config(data.path()), later).unwrap();
        assert!(client_accepts(data.path(), "localhost", later + 30 * DAY_US));
        assert_eq!(ca, std::fs::read(ca_path(data.path())).unwrap());
    }

    #[test]
    fn a_certificate_issued_with_a_wrong_clock_is_renewed_under_the_same_authority() {
        for wrong in [0, NOW_US + 20 * 365 * DAY_US] {
            let data = tempfile::tempdir().unwrap();
            server_config(&config(data.path()), wrong).unwrap();
            let ca = std::fs::read(ca_path(data.path())).unwrap();
            assert!(client_accepts(data.path(), "localhost", wrong));
            server_config(&config(data.path()), NOW_US).unwrap();
            assert!(client_accepts(data.path(), "localhost", NOW_US), "{wrong}");
            assert_eq!(ca, std::fs::read(ca_path(data.path())).unwrap());
        }
    }

    #[test]
    fn a_new_name_renews_the_certificate() {
        let data = tempfile::tempdir().unwrap();
        let mut config = config(data.path());
        server_config(&config, NOW_US).unwrap();
        config.tls.names = vec!["queue.example.org".to_string()];
        config.listen = "10.1.2.3:7400".parse().unwrap();
        server_config(&config, NOW_US).unwrap();
        assert!(client_accepts(data.path(), "queue.example.org", NOW_US));
        assert!(client_accepts(data.path(), "10.1.2.3", NOW_US));
    }

    #[test]
    fn a_start_after_a_crash_between_the_files_completes_them() {
        let data = tempfile::tempdir().unwrap();
        for lost in ["server.pem", "server.key"] {
            server_config(&config(data.path()), NOW_US).unwrap();
            std::fs::remove_file(directory(data.path()).join(lost)).unwrap();
            server_config(&config(data.path()), NOW_US).unwrap();
            assert!(client_accepts(data.path(), "localhost", NOW_US), "{lost}");
        }
        std::fs::remove_file(ca_path(data.path())).unwrap();
        server_config(&config(data.path()), NOW_US).unwrap();
        assert!(client_accepts(data.path(), "localhost", NOW_US));
    }

    #[test]
    fn a_missing_authority_key_matters_only_when_something_is_to_be_signed() {
        let data = tempfile::tempdir().unwrap();
        server_config(&config(data.path()), NOW_US).unwrap();
        std::fs::remove_file(directory(data.path()).join("ca.key")).unwrap();
        server_config(&config(data.path()), NOW_US).unwrap();
        let error = server_config(&config(data.path()), NOW_US + 400 * DAY_US).unwrap_err();
        assert!(error.to_string().contains("ca.key"), "{error}");
    }

    #[test]
    fn supplied_files_are_used_and_a_wrong_pair_is_named() {
        let ours = tempfile::tempdir().unwrap();
        let other = tempfile::tempdir().unwrap();
        server_config(&config(ours.path()), NOW_US).unwrap();
        server_config(&config(other.path()), NOW_US).unwrap();
        let data = tempfile::tempdir().unwrap();
        let mut config = config(data.path());
        config.tls.cert = Some(directory(ours.path()).join("server.pem"));
        config.tls.key = Some(directory(ours.path()).join("server.key"));
        server_config(&config, NOW_US).unwrap();
        assert!(!directory(data.path()).exists(), "nothing is generated");

        config.tls.key = Some(directory(other.path()).join("server.key"));
        let error = server_config(&config, NOW_US).unwrap_err();
        assert!(error.to_string().contains("server.key"), "{error}");
    }

    #[test]
    fn a_supplied_certificate_gets_warnings_before_and_after_it_expires() {
        let data = tempfile::tempdir().unwrap();
        let mut config = config(data.path());
        server_config(&config, NOW_US).unwrap();
        // The broker renews a generated certificate itself, so there is no warning.
        assert_eq!(warning(&config, NOW_US + 400 * DAY_US), None);
        assert_eq!(expiry(&config), Some(Timestamp(NOW_US + 365 * DAY_US)));
        config.tls.cert = Some(directory(data.path()).join("server.pem"));
        config.tls.key = Some(directory(data.path()).join("server.key"));
        // The certificate is valid for 365 days.
        let warning_after = |days| warning(&config, NOW_US + days * DAY_US + DAY_US / 2);
        assert_eq!(warning_after(300), None);
        let soon = warning_after(360).unwrap();
        assert!(soon.contains("expires within 5 d"), "{soon}");
        let late = warning_after(400).unwrap();
        assert!(late.contains("has expired"), "{late}");
        config.tls.names = vec!["queue.test".to_owned()];
        let unnamed = warning(&config, NOW_US).unwrap();
        assert!(unnamed.contains("not valid for \"queue.test\""), "{unnamed}");
    }
}
