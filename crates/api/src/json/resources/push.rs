//! The secrets with which a subscription's pushes are signed.

use millpond_protocol::call;
use serde::Serialize;

/// The active secrets of a subscription. Each request has a signature by each of them.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct PushSecrets<'a> {
    pub topic: &'a str,
    pub subscription: &'a str,
    /// Newest first. There are two during a rotation.
    pub secrets: Vec<PushSecret<'a>>,
}

/// A secret for signatures by the Standard Webhooks specification.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct PushSecret<'a> {
    /// Starts at 1, and rises with each rotation.
    pub version: u32,
    /// `whsec_` and 32 bytes in base64.
    pub secret: &'a str,
}

impl<'a> From<&'a call::PushSecrets> for PushSecrets<'a> {
    fn from(active: &'a call::PushSecrets) -> Self {
        let secret =
            |one: &'a call::PushSecret| PushSecret { version: one.version, secret: &one.secret };
        Self {
            topic: &active.topic,
            subscription: &active.subscription,
            secrets: active.secrets.iter().map(secret).collect(),
        }
    }
}
