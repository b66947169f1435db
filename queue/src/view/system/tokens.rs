//! Queries about API tokens.

use std::ops::Bound;

use millpond_protocol::control::TokenView;

use crate::queue::Queue;
use crate::state::token::Token;

impl Queue {
    /// Returns all API tokens, in name order.
    #[must_use]
    pub fn tokens(&self) -> Vec<TokenView> {
        let tokens = self.tokens.by_name.iter();
        let view = |(name, token): (&String, &Token)| TokenView {
            name: name.clone(),
            created_at: token.created_at,
        };
        tokens.map(view).collect()
    }

    /// Returns the API tokens whose names follow `after`, in name order.
    pub fn stored_tokens(&self, after: Option<&str>) -> impl Iterator<Item = (&str, &Token)> {
        let after = after.map_or(Bound::Unbounded, Bound::Excluded);
        let tokens = self.tokens.by_name.range::<str, _>((after, Bound::Unbounded));
        tokens.map(|(name, token)| (name.as_str(), token))
    }

    /// Returns a number that rises whenever a token is added or revoked. It starts at 0 in a restored state.
    #[must_use]
    pub fn token_changes(&self) -> u64 {
        self.tokens.changes
    }

    /// Returns the name of the token with this hash. Every hash is compared in full, so that timing reveals nothing.
    #[must_use]
    pub fn token_by_hash(&self, hash: &[u8; 32]) -> Option<&str> {
        let differs = |other: &[u8; 32]| {
            let pairs = hash.iter().zip(other);
            pairs.fold(0, |seen, (a, b)| seen | (a ^ b))
        };
        let mut found = None;
        for (name, token) in &self.tokens.by_name {
            if differs(&token.hash) == 0 {
                found = Some(name.as_str());
            }
        }
        found
    }
}
