//! Rules in a snapshot. They follow the fixed part of a topic's or subscription's chunk, as tagged fields. A chunk
//! without rules ends after its fixed part, as the chunks of older formats do.

use bytes::Bytes;
use millpond_protocol::call::{DecodeError, UnknownTags, Value};
use serde::{Deserialize, Serialize};

use super::FORMAT;
use super::read::Result;
use crate::snapshot::RestoreError;

pub(super) fn encode_with_rules<T, R>(fixed: &T, rules: &R) -> Bytes
where
    T: Serialize,
    R: Value + Default + PartialEq,
{
    let mut bytes = postcard::to_vec(fixed).expect("encoding into memory cannot fail");
    if *rules != R::default() {
        bytes.extend(rules.encode());
    }
    bytes.into()
}

pub(super) fn decode_with_rules<'a, T, R>(chunk: u64, bytes: &'a [u8]) -> Result<(T, R)>
where
    T: Deserialize<'a>,
    R: Value + Default,
{
    let unreadable = RestoreError::Chunk { chunk };
    let Ok((fixed, rest)) = postcard::take_from_bytes(bytes) else {
        return Err(unreadable);
    };
    if rest.is_empty() {
        return Ok((fixed, R::default()));
    }
    match R::decode(rest, UnknownTags::Refuse) {
        Ok(rules) => Ok((fixed, rules)),
        // A newer version wrote a rule that this one would ignore. That is not corruption.
        Err(DecodeError::UnknownTag { .. }) => Err(RestoreError::Format(FORMAT + 1)),
        Err(_) => Err(unreadable),
    }
}
