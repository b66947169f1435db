//! The records that add an API token.
//!
//! ```text
//! TokenAdd          name | hash
//! TokenAddLimited   name | hash | length (varint) | limits as tagged fields
//! ```

use millpond_protocol::call::{DecodeError, TokenLimits, UnknownTags, Value};

use crate::record::{Record, RecordError, get, kind};

impl<'a> Record<'a> {
    /// Returns the record that adds a token. Without limits it is of the kind that every version reads.
    #[must_use]
    pub fn add_token(name: &'a str, hash: [u8; 32], limits: TokenLimits) -> Self {
        if limits == TokenLimits::default() {
            Self::TokenAdd { name, hash }
        } else {
            Self::TokenAddLimited { name, hash, limits }
        }
    }
}

pub(in crate::record) fn decode_limited(bytes: &[u8]) -> Result<Record<'_>, RecordError> {
    let kind = kind::TokenAddLimited;
    let (name, hash, fields): (_, _, &[u8]) = get(kind, bytes)?;
    match TokenLimits::decode(fields, UnknownTags::Refuse) {
        Ok(limits) => Ok(Record::TokenAddLimited { name, hash, limits }),
        // A newer version wrote a limit that this one would not enforce.
        Err(DecodeError::UnknownTag { .. }) => Err(RecordError::Kind(kind)),
        Err(_) => Err(RecordError::Layout { kind }),
    }
}
