//! Finds certificates and private keys in PEM or DER files.
//!
//! Text around the blocks, indentation, any line ending, and line breaks that became spaces or a literal `\n` are all
//! accepted. Each error says what the file holds instead, and how to convert it.

use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use super::ascii_text;

/// The reason why a file cannot be used. The text continues a sentence that names the file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PemError {
    #[error("it is empty")]
    Empty,
    #[error(
        "it has no \"-----BEGIN ...-----\" line; check that this is the right file, in PEM format"
    )]
    NotPem,
    #[error("it is PEM that was encoded in base64 once more; decode it with `base64 -d`")]
    Base64,
    #[error(
        "it is binary, but neither a DER certificate nor an unencrypted DER key; if it is PKCS#12 (.p12, .pfx), \
         convert it with `openssl pkcs12 -in FILE -nodes -out NEW.pem`"
    )]
    Binary,
    #[error("its {0} block has no END line, so the file is cut off; copy it again")]
    Truncated(String),
    #[error("its {0} block is corrupt; copy the file again")]
    Corrupt(String),
    #[error("it holds a private key, not a certificate")]
    KeyInsteadOfCertificate,
    #[error("it holds a certificate, not a private key")]
    CertificateInsteadOfKey,
    #[error(
        "the private key is encrypted; remove the passphrase with `openssl pkey -in FILE -out NEW.key`"
    )]
    EncryptedKey,
    #[error("it holds a PEM block of type {label}, not a {wanted}{}", advice(label))]
    OtherBlock { label: String, wanted: &'static str },
}

/// Returns all certificates in the file, at least one, in the file's order.
///
/// # Errors
/// The file holds no certificate, or a corrupt one.
pub fn certificates(bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, PemError> {
    let text = without_comments(bytes);
    let blocks = blocks(&text)?;
    let wanted = blocks.iter().filter(|block| block.label == CERTIFICATE);
    let found = wanted.map(Block::decode).collect::<Result<Vec<_>, _>>()?;
    match blocks.first() {
        _ if !found.is_empty() => Ok(found),
        _ if blocks.iter().any(Block::is_key) => Err(PemError::KeyInsteadOfCertificate),
        Some(block) => Err(block.instead_of("certificate")),
        None if is_der_certificate(bytes) => Ok(vec![bytes.to_vec().into()]),
        None if der_key(bytes).is_some() => Err(PemError::KeyInsteadOfCertificate),
        None => Err(unrecognised(bytes, &text)),
    }
}

/// Returns the first private key in the file.
///
/// # Errors
/// The file holds no key, or one that is encrypted or corrupt.
pub fn private_key(bytes: &[u8]) -> Result<PrivateKeyDer<'static>, PemError> {
    let text = without_comments(bytes);
    let blocks = blocks(&text)?;
    if let Some(key) = blocks.iter().find(|block| block.is_key()) {
        return match key.label {
            "ENCRYPTED PRIVATE KEY" => Err(PemError::EncryptedKey),
            _ if key.body.contains("Proc-Type:") => Err(PemError::EncryptedKey),
            "PRIVATE KEY" | "RSA PRIVATE KEY" | "EC PRIVATE KEY" => key.decode(),
            _ => Err(key.instead_of("TLS private key")),
        };
    }
    let has_certificate = blocks.iter().any(|block| block.label == CERTIFICATE);
    match blocks.first() {
        _ if has_certificate || is_der_certificate(bytes) => Err(PemError::CertificateInsteadOfKey),
        Some(block) => Err(block.instead_of("private key")),
        None => der_key(bytes).ok_or_else(|| unrecognised(bytes, &text)),
    }
}

struct Block<'a> {
    label: &'a str,
    body: &'a str,
}

impl Block<'_> {
    fn is_key(&self) -> bool {
        self.label.ends_with("PRIVATE KEY")
    }

    /// Puts the block into the strict form that rustls reads, which decodes keys in constant time.
    fn decode<T: PemObject>(&self) -> Result<T, PemError> {
        let label = self.label;
        let body = self.body.replace("\\n", "").replace("\\r", "");
        let body: String = body.split_whitespace().collect();
        let pem = format!("{BEGIN}{label}-----\n{body}\n-----END {label}-----\n");
        T::from_pem_slice(pem.as_bytes()).map_err(|_| PemError::Corrupt(label.to_owned()))
    }

    fn instead_of(&self, wanted: &'static str) -> PemError {
        let label = self.label.to_owned();
        PemError::OtherBlock { label, wanted }
    }
}

fn blocks(text: &str) -> Result<Vec<Block<'_>>, PemError> {
    let is_label = |label: &str| {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == ' ';
        label.len() <= LABEL_BYTES_MAX && label.chars().all(is_allowed)
    };
    let mut blocks = Vec::new();
    for part in text.split(BEGIN).skip(1) {
        let Some((label, rest)) = part.split_once("-----").filter(|(label, _)| is_label(label))
        else {
            continue;
        };
        let Some((body, _)) = rest.split_once(&format!("-----END {label}-----")) else {
            return Err(PemError::Truncated(label.to_owned()));
        };
        blocks.push(Block { label, body });
    }
    Ok(blocks)
}

/// Returns the file's text without the lines that start with `#`, so that a commented-out block is not used.
fn without_comments(bytes: &[u8]) -> String {
    let text = ascii_text(bytes);
    let lines = text.split_inclusive(['\n', '\r']);
    lines.filter(|line| !line.trim_start().starts_with('#')).collect()
}

fn is_der_certificate(bytes: &[u8]) -> bool {
    webpki::anchor_from_trusted_cert(&bytes.into()).is_ok()
}

fn der_key(bytes: &[u8]) -> Option<PrivateKeyDer<'static>> {
    // A PKCS#12 file starts like a key, with a sequence and a version number. Its version is 3.
    let is_pkcs12 = matches!(bytes, [0x30, 0x82, _, _, 2, 1, 3, ..] | [0x30, 0x80, 2, 1, 3, ..]);
    let key = PrivateKeyDer::try_from(bytes).ok().filter(|_| !is_pkcs12);
    key.map(|key| key.clone_key())
}

fn unrecognised(bytes: &[u8], text: &str) -> PemError {
    match bytes {
        // A DER sequence with a long length.
        [0x30, 0x80..=0x84, ..] => PemError::Binary,
        _ if text.trim_start().starts_with(BEGIN_IN_BASE64) => PemError::Base64,
        _ if ascii_text(bytes).trim().is_empty() => PemError::Empty,
        _ => PemError::NotPem,
    }
}

fn advice(label: &str) -> &'static str {
    match label {
        "CERTIFICATE REQUEST" | "NEW CERTIFICATE REQUEST" => {
            "; use the certificate that the CA issued for this request"
        }
        "TRUSTED CERTIFICATE" | "X509 CERTIFICATE" => {
            "; convert it with `openssl x509 -in FILE -out NEW.pem`"
        }
        "PKCS7" => "; convert it with `openssl pkcs7 -print_certs -in FILE -out NEW.pem`",
        _ => "; check that this is the right file",
    }
}

const BEGIN: &str = "-----BEGIN ";
const BEGIN_IN_BASE64: &str = "LS0tLS1CRUdJ";
const CERTIFICATE: &str = "CERTIFICATE";
const LABEL_BYTES_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    fn pair() -> rcgen::CertifiedKey<rcgen::KeyPair> {
        rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap()
    }

    fn variants(pem: &str) -> Vec<Vec<u8>> {
        let marked = format!("\u{feff}{pem}");
        let texts = [
            marked.clone(),
            pem.replace('\n', "\r\n"),
            pem.replace('\n', "\r"),
            pem.replace('\n', " "),
            pem.replace('\n', "\\n"),
            pem.replace('\n', " \n\n    "),
            pem.trim_end().to_owned(),
            format!("Bag Attributes\n  friendlyName: Zürich\n{pem}\nRegards"),
        ];
        let mut files: Vec<_> = texts.into_iter().map(String::into_bytes).collect();
        files.push(marked.encode_utf16().flat_map(u16::to_le_bytes).collect());
        files.push(pem.encode_utf16().flat_map(u16::to_be_bytes).collect());
        files
    }

    #[test]
    fn every_encoding_gives_the_same_certificate_and_key() {
        let pair = pair();
        let both = pair.signing_key.serialize_pem() + &pair.cert.pem();
        let cert = pair.cert.der();
        let key = pair.signing_key.serialize_der();
        for file in variants(&both) {
            assert_eq!(certificates(&file).unwrap(), std::slice::from_ref(cert));
            assert_eq!(private_key(&file).unwrap().secret_der(), key);
        }
        assert_eq!(certificates(cert).unwrap(), std::slice::from_ref(cert));
        assert_eq!(private_key(&key).unwrap().secret_der(), key);
    }

    #[test]
    fn concatenated_files_give_all_certificates_but_commented_out_ones() {
        let a = pair().cert;
        let b = pair().cert;
        let disabled = format!("# {}", pair().cert.pem().replace('\n', "\n# "));
        let file = format!("{disabled}\n{}\u{feff}{}", a.pem().trim_end(), b.pem());
        let found = certificates(file.as_bytes()).unwrap();
        assert_eq!(found, [a.der().clone(), b.der().clone()]);
    }

    #[test]
    fn the_wrong_kind_of_file_is_named() {
        let pair = pair();
        let cert = pair.cert.pem();
        let key = pair.signing_key.serialize_pem();
        let request = cert.replace("CERTIFICATE", "CERTIFICATE REQUEST");
        for (file, cause) in [
            (b"\xef\xbb\xbf\n".as_slice(), "empty"),
            (b"hello", "no \"-----BEGIN"),
            (b"LS0tLS1CRUdJTiBDRVJU", "base64 -d"),
            (b"\x30\x82\x09\x00\x02\x01\x03\x30\x82\x08\x00", "PKCS#12"),
            (&cert.as_bytes()[..200], "cut off"),
            (cert.replacen("MII", "M!I", 1).as_bytes(), "corrupt"),
            (request.as_bytes(), "the CA issued"),
            (key.as_bytes(), "a private key, not"),
            (&pair.signing_key.serialize_der(), "a private key, not"),
        ] {
            let error = certificates(file).unwrap_err().to_string();
            assert!(error.contains(cause), "{cause}: {error}");
        }
        let pkcs8 = key.replace("PRIVATE", "ENCRYPTED PRIVATE");
        let legacy = key.replacen("KEY-----", "KEY-----\nProc-Type: 4,ENCRYPTED", 1);
        for (file, error) in [
            (cert.as_bytes(), PemError::CertificateInsteadOfKey),
            (pair.cert.der(), PemError::CertificateInsteadOfKey),
            (pkcs8.as_bytes(), PemError::EncryptedKey),
            (legacy.as_bytes(), PemError::EncryptedKey),
        ] {
            assert_eq!(private_key(file), Err(error));
        }
    }
}
