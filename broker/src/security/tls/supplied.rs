//! Loads the operator's own certificate chain and key (`tls.cert` and `tls.key`).

use std::path::Path;

use millpond_net::credentials::pem::{self, PemError};
use millpond_net::credentials::read_file;
use rustls::client::verify_server_name;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, Error};

use super::unusable;
use crate::start_error::StartError;

/// Reads both files, which may be the same one. The chain may be in any order: the key identifies the broker's
/// certificate, and clients sort the others themselves.
pub fn load(
    cert_path: &Path,
    key_path: &Path,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, StartError> {
    let read = |path| read_file(path).map_err(|error| unusable(path, error));
    let chain = pem::certificates(&read(cert_path)?);
    let (mut chain, key) = match (chain, pem::private_key(&read(key_path)?)) {
        (Ok(chain), Ok(key)) => (chain, key),
        (Err(PemError::KeyInsteadOfCertificate), Err(PemError::CertificateInsteadOfKey)) => {
            return Err(unusable(cert_path, SWAPPED));
        }
        (Err(error), _) => return Err(unusable(cert_path, error)),
        (_, Err(error)) => return Err(unusable(key_path, error)),
    };
    let key = provider.key_provider.load_private_key(key);
    let key = key.map_err(|_| unusable(key_path, UNSUPPORTED_KEY))?;
    let belongs_to_key = |cert: &CertificateDer<'static>| {
        let alone = CertifiedKey::new(vec![cert.clone()], key.clone());
        alone.keys_match().is_ok()
    };
    let Some(own) = chain.iter().position(belongs_to_key) else {
        if let Some(problem) = chain.iter().find_map(parse_problem) {
            return Err(unusable(cert_path, problem));
        }
        let problem = format!(
            "this key does not match any certificate in {}; set `tls.key` to the key that the certificate was issued for",
            cert_path.display()
        );
        return Err(unusable(key_path, problem));
    };
    chain[..=own].rotate_right(1);
    Ok(CertifiedKey::new(chain, key))
}

/// Returns a warning if clients will reject the certificate for every name, or for one of `names`.
pub fn name_warning(cert: &CertificateDer<'_>, names: &[String]) -> Option<String> {
    let cert = ParsedCertificate::try_from(cert).ok()?;
    let check = |name: &str| verify_server_name(&cert, &ServerName::try_from(name).ok()?).err();
    if let Some(Error::InvalidCertificate(cause)) = check("localhost")
        && matches!(cause, CertificateError::NotValidForNameContext { presented, .. } if presented.is_empty())
    {
        return Some(NO_NAMES.to_owned());
    }
    let missing = names.iter().find(|name| check(name).is_some())?;
    Some(format!(
        "the certificate of `tls.cert` is not valid for {missing:?}, and `tls.names` cannot change that; \
         issue a certificate with this name"
    ))
}

fn parse_problem(cert: &CertificateDer<'_>) -> Option<&'static str> {
    Some(match ParsedCertificate::try_from(cert).err()? {
        Error::InvalidCertificate(CertificateError::BadEncoding) => {
            "a certificate in it is corrupt; copy the file again"
        }
        _ => UNSUPPORTED_CERTIFICATE,
    })
}

const UNSUPPORTED_CERTIFICATE: &str = "a certificate in it is of X.509 version 1, or has an unknown critical extension; \
     issue it again with a subject alternative name, which `openssl x509 -req` adds only with `-extfile`";
const SWAPPED: &str =
    "it holds the private key, and `tls.key` holds the certificate; swap `tls.cert` and `tls.key`";
const UNSUPPORTED_KEY: &str = "the key is corrupt or of an unsupported type; \
     use ECDSA with P-256 or P-384, Ed25519, or RSA with 2,048 to 4,096 bits";
const NO_NAMES: &str = "the certificate of `tls.cert` has no subject alternative name, so clients refuse it; \
     issue it again, with openssl by adding `-addext subjectAltName=DNS:NAME`";
