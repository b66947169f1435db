//! API tokens and their keys.

use millpond_protocol::call::{self, CreatedToken, TokenDetails};
use millpond_protocol::scope::Scope;
use serde::Serialize;

use crate::json::Time;

/// The name of a token and what it may do.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct TokenLimits<'a> {
    pub name: &'a str,
    /// `admin:*` stands for full rights.
    pub allow: Vec<String>,
    pub expires_at: Option<Time>,
    pub publish_rate_per_s: Option<u32>,
}

/// A token, without its secret.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Token<'a> {
    #[serde(flatten)]
    pub limits: TokenLimits<'a>,
    pub created_at: Time,
    pub expired: bool,
}

/// A new token, with its secrets.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct SecretToken<'a> {
    #[serde(flatten)]
    pub limits: TokenLimits<'a>,
    /// The secret. It cannot be shown again.
    pub token: &'a str,
    pub sqs: Option<SqsKeyPair<'a>>,
    /// Always empty.
    pub warnings: Vec<String>,
}

/// The credentials with which an SQS client uses a token.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct SqsKeyPair<'a> {
    pub access_key_id: &'a str,
    pub secret_access_key: &'a str,
}

/// The sender of a request.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Caller<'a> {
    /// The token's name, or null if the request had none.
    pub token: Option<&'a str>,
    pub allow: Vec<String>,
    pub expires_at: Option<Time>,
    pub tokens_required: bool,
    /// Whether the broker is a member of a cluster.
    pub cluster: bool,
    /// Rises when requests gain fields, which an older broker would refuse.
    pub api_level: u32,
    /// Whether the broker's time moves only on request.
    pub manual_clock: bool,
}

/// Returns a token's scopes. Full rights are the same as `admin:*`, which cannot be mistaken for no rights.
#[must_use]
pub fn scopes(limits: &call::TokenLimits) -> Vec<String> {
    if limits.allow.is_empty() {
        vec!["admin:*".to_owned()]
    } else {
        limits.allow.iter().map(Scope::to_string).collect()
    }
}

impl<'a> TokenLimits<'a> {
    fn new(name: &'a str, limits: &call::TokenLimits) -> Self {
        Self {
            name,
            allow: scopes(limits),
            expires_at: limits.expires_at.map(Time),
            publish_rate_per_s: limits.publish_rate_per_s,
        }
    }
}

impl<'a> From<&'a TokenDetails> for Token<'a> {
    fn from(token: &'a TokenDetails) -> Self {
        Self {
            limits: TokenLimits::new(&token.name, &token.limits),
            created_at: Time(token.created_at),
            expired: token.expired,
        }
    }
}

impl<'a> SecretToken<'a> {
    #[must_use]
    pub fn new(name: &'a str, created: &'a CreatedToken) -> Self {
        Self {
            limits: TokenLimits::new(name, &created.limits),
            token: &created.token,
            sqs: created.sqs.as_ref().map(SqsKeyPair::from),
            warnings: Vec::new(),
        }
    }
}

impl<'a> From<&'a call::SqsKeyPair> for SqsKeyPair<'a> {
    fn from(pair: &'a call::SqsKeyPair) -> Self {
        Self { access_key_id: &pair.access_key_id, secret_access_key: &pair.secret_access_key }
    }
}
