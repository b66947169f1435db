//! API tokens. Only their names, hashes and limits are stored, never the secrets.

use std::collections::BTreeMap;

use millpond_protocol::Timestamp;
use millpond_protocol::call::TokenLimits;
use serde::{Deserialize, Serialize};

/// Maximum number of tokens.
pub const TOKENS_MAX: usize = 10_000;
/// Maximum number of scopes of all tokens together. They take at most 5 MB.
pub const SCOPES_MAX: usize = 20_000;

#[derive(Clone, Debug, Default)]
pub struct Tokens {
    pub by_name: BTreeMap<String, Token>,
    /// Counts the changes since this state was created or restored. Volatile.
    pub changes: u64,
}

/// A stored API token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Token {
    /// The SHA-256 hash of the secret.
    pub hash: [u8; 32],
    pub created_at: Timestamp,
    /// A snapshot stores the limits apart from the other fields (see `snapshot/tokens.rs`).
    #[serde(skip)]
    pub limits: TokenLimits,
}
