//! Adds and revokes API tokens.

use millpond_protocol::ErrorCode;
use millpond_protocol::call::TokenLimits;

use crate::effect::Applied;
use crate::queue::{Queue, RecordMeta};
use crate::state::dirty;
use crate::state::token::{SCOPES_MAX, TOKENS_MAX, Token};

impl Queue {
    pub(crate) fn token_add(
        &mut self,
        at: RecordMeta,
        name: &str,
        hash: &[u8; 32],
        limits: &TokenLimits,
    ) -> Applied {
        if self.tokens.by_name.contains_key(name) {
            return Applied::error(
                ErrorCode::AlreadyExists,
                format!("token {name:?} already exists; revoke it first or choose another name"),
            );
        }
        if self.tokens.by_name.len() >= TOKENS_MAX {
            return Applied::error(
                ErrorCode::LimitReached,
                format!("the limit of {TOKENS_MAX} tokens is reached; revoke one first"),
            );
        }
        let others = self.tokens.by_name.values();
        let scopes: usize = others.map(|token| token.limits.allow.len()).sum();
        if scopes + limits.allow.len() > SCOPES_MAX {
            return Applied::error(
                ErrorCode::LimitReached,
                format!("all tokens together may have {SCOPES_MAX} scopes; revoke a token first"),
            );
        }
        self.dirty.mark(dirty::TOKENS);
        self.tokens.changes += 1;
        let token = Token { hash: *hash, created_at: at.timestamp, limits: limits.clone() };
        self.tokens.by_name.insert(name.to_owned(), token);
        Applied::Done
    }

    pub(crate) fn token_revoke(&mut self, name: &str) -> Applied {
        self.dirty.mark(dirty::TOKENS);
        self.tokens.changes += 1;
        match self.tokens.by_name.remove(name) {
            Some(_) => Applied::Done,
            None => {
                Applied::error(ErrorCode::UnknownToken, format!("token {name:?} does not exist"))
            }
        }
    }
}
