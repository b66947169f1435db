//! The certificate and the keys that the broker keeps in `DATA/tls`.

pub(crate) mod sqs_key;
pub mod tls;
