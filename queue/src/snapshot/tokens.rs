//! The snapshot chunk of the API tokens.
//!
//! ```text
//! map of name to (hash, created_at) | list of (name, limits as tagged fields)
//! ```
//!
//! The list names only tokens that have limits. If there are none it is left out, as in the chunks of older formats.

use std::collections::BTreeMap;

use bytes::Bytes;
use millpond_protocol::call::{DecodeError, TokenLimits, UnknownTags, Value};

use super::read::Result;
use super::{FORMAT, RestoreError};
use crate::state::token::{Token, Tokens};

pub(super) fn encode_tokens(tokens: &Tokens) -> Option<Bytes> {
    let all = &tokens.by_name;
    let limited: Vec<_> = all
        .iter()
        .filter(|(_, token)| token.limits != TokenLimits::default())
        .map(|(name, token)| (name, token.limits.encode()))
        .collect();
    if limited.is_empty() {
        super::encode_unless_empty(all.is_empty(), all)
    } else {
        super::encode(&(all, limited))
    }
}

pub(super) fn decode_tokens(chunk: u64, bytes: &[u8]) -> Result<Tokens> {
    let unreadable = || RestoreError::Chunk { chunk };
    let (mut by_name, rest): (BTreeMap<String, Token>, _) =
        postcard::take_from_bytes(bytes).map_err(|_| unreadable())?;
    let limited: Vec<(&str, &[u8])> =
        if rest.is_empty() { Vec::new() } else { super::read::decode(chunk, rest)? };
    for (name, fields) in limited {
        let token = by_name.get_mut(name).ok_or_else(unreadable)?;
        token.limits = match TokenLimits::decode(fields, UnknownTags::Refuse) {
            Ok(limits) => limits,
            // A newer version wrote a limit that this one would not enforce. That is not corruption.
            Err(DecodeError::UnknownTag { .. }) => return Err(RestoreError::Format(FORMAT + 1)),
            Err(_) => return Err(unreadable()),
        };
    }
    Ok(Tokens { by_name, changes: 0 })
}

#[cfg(test)]
mod tests {
    use millpond_protocol::Timestamp;

    use super::*;

    #[test]
    fn limits_follow_the_bytes_of_older_formats() {
        let token =
            Token { hash: [7; 32], created_at: Timestamp(5), limits: TokenLimits::default() };
        let mut tokens = Tokens::default();
        tokens.by_name.insert("n".to_owned(), token);
        let old = [&[1, 1, b'n'][..], &[7; 32], &[5]].concat();
        assert_eq!(encode_tokens(&tokens).unwrap(), old);
        assert_eq!(decode_tokens(1, &old).unwrap().by_name, tokens.by_name);

        tokens.by_name.get_mut("n").unwrap().limits.publish_rate_per_s = Some(9);
        let with_tag = |tag| [&old[..], &[1, 1, b'n', 6, 1, tag, 3, 1, 1, 9]].concat();
        assert_eq!(encode_tokens(&tokens).unwrap(), with_tag(3));
        assert_eq!(decode_tokens(1, &with_tag(3)).unwrap().by_name, tokens.by_name);
        let newer = decode_tokens(1, &with_tag(99)).err();
        assert_eq!(newer, Some(RestoreError::Format(FORMAT + 1)));
    }
}
