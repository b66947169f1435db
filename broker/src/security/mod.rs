//! The certificate and the keys that the broker keeps in `DATA/tls`.

pub(crate) mod sqs_key;
pub mod tls;

/// The files in `tls/` that a backup with keys holds. The server's own certificate is generated again from them.
pub(crate) const KEY_FILES: [&str; 3] = ["ca.key", "ca.pem", "sqs.key"];
