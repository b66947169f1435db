//! Tagged fields: the encoding of calls and replies, which lets a structure gain fields in later releases.
//!
//! ```text
//! structure  count, then that many of (tag, length, value), by rising tag
//! list       count, then that many of (length, value)
//! option     a list of at most one value
//! enum       the name of its variant, as a string
//! other      its postcard encoding
//! ```
//!
//! Counts, tags and lengths are varints. A field that has its default value is omitted, so a client that does not use
//! a new field can still call an older broker. Never reuse a tag, and never change a field's type or default.
//!
//! Derived Protobuf and CBOR decoders skip unknown fields, which would drop part of a request. They would also need a
//! second encoding of the types of protocol 1.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::basics::ids::{Offset, Timestamp};
use crate::wire::control::{DeadReason, MessageState, RedriveTarget, Request, Response};
use crate::wire::frame::FrameError;

/// How a decoder treats an unknown tag.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum UnknownTags {
    /// For calls: ignoring a field would silently drop part of what the caller asked for.
    Refuse,
    /// For replies: a newer broker may report more.
    Skip,
}

/// Why a call or a reply cannot be decoded.
#[derive(Copy, Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("method {0} is unknown")]
    UnknownMethod(u32),
    #[error("field {tag} of {structure} is unknown")]
    UnknownTag { structure: &'static str, tag: u32 },
    #[error("the fields are malformed")]
    Malformed,
}

impl From<DecodeError> for FrameError {
    fn from(_: DecodeError) -> Self {
        Self::Body("its tagged fields cannot be decoded")
    }
}

/// A type that can be a field of a call or a reply.
pub trait Value: Sized {
    /// Returns the encoded value, without tag or length.
    fn encode(&self) -> Vec<u8>;

    /// Decodes a value that fills `bytes` exactly.
    fn decode(bytes: &[u8], unknown: UnknownTags) -> Result<Self, DecodeError>;
}

/// Defines a structure with tagged fields. Each field is written `TAG => name: Type`, by rising tag.
macro_rules! tagged {
    ($(#[$meta:meta])* pub struct $name:ident {
        $($(#[$field_meta:meta])* $tag:literal => $field:ident: $type:ty,)*
    }) => {
        $(#[$meta])*
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub struct $name {
            $($(#[$field_meta])* pub $field: $type,)*
        }

        const _: () = assert!($crate::wire::fields::are_rising(&[$($tag),*]));

        impl $crate::wire::fields::Value for $name {
            fn encode(&self) -> Vec<u8> {
                let fields = [$(($tag, $crate::wire::fields::unless_default(&self.$field)),)*];
                $crate::wire::fields::encode_fields(&fields)
            }

            fn decode(
                bytes: &[u8],
                unknown: $crate::wire::fields::UnknownTags,
            ) -> Result<Self, $crate::wire::fields::DecodeError> {
                #[allow(unused_mut, reason = "a structure may have no fields yet")]
                let mut this = Self::default();
                $crate::wire::fields::for_each_field(bytes, |tag, _value| {
                    match tag {
                        $($tag => this.$field = $crate::wire::fields::Value::decode(_value, unknown)?,)*
                        _ if unknown == $crate::wire::fields::UnknownTags::Skip => {}
                        _ => {
                            let structure = stringify!($name);
                            return Err($crate::wire::fields::DecodeError::UnknownTag { structure, tag });
                        }
                    }
                    Ok(())
                })?;
                Ok(this)
            }
        }
    };
}
pub(crate) use tagged;

/// Defines an enum that is encoded as the name of its variant, so that later releases can add variants. In a reply, a
/// name that this release does not know becomes `Unknown`. The variants of later releases go into `added`, which follows
/// `Unknown` so that no discriminant changes.
macro_rules! named {
    ($(#[$meta:meta])* pub enum $name:ident $variants:tt) => {
        $crate::wire::fields::named! { $(#[$meta])* pub enum $name $variants added {} }
    };
    ($(#[$meta:meta])* pub enum $name:ident {
        $($(#[$variant_meta:meta])* $variant:ident = $text:literal,)*
    } added {
        $($(#[$added_meta:meta])* $added:ident = $added_text:literal,)*
    }) => {
        $(#[$meta])*
        #[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum $name {
            $($(#[$variant_meta])* $variant,)*
            /// A value that a newer broker reported.
            #[default]
            Unknown,
            $($(#[$added_meta])* $added,)*
        }

        impl $name {
            /// The variants that this version knows. Its length may grow.
            #[doc(hidden)]
            pub const ALL: [Self; [$($text,)* $($added_text,)*].len()] = [$(Self::$variant,)* $(Self::$added,)*];

            /// Returns the name used in JSON and on the wire.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $text,)*
                    $(Self::$added => $added_text,)*
                    Self::Unknown => "unknown",
                }
            }

            /// Returns the variant with this name.
            #[must_use]
            pub fn from_name(name: &str) -> Option<Self> {
                match name {
                    $($text => Some(Self::$variant),)*
                    $($added_text => Some(Self::$added),)*
                    _ => None,
                }
            }
        }

        impl $crate::wire::fields::Value for $name {
            fn encode(&self) -> Vec<u8> {
                $crate::wire::fields::Value::encode(&self.as_str().to_owned())
            }

            fn decode(
                bytes: &[u8],
                unknown: $crate::wire::fields::UnknownTags,
            ) -> Result<Self, $crate::wire::fields::DecodeError> {
                let name: String = $crate::wire::fields::Value::decode(bytes, unknown)?;
                let is_allowed = unknown == $crate::wire::fields::UnknownTags::Skip;
                let found = Self::from_name(&name).or(is_allowed.then_some(Self::Unknown));
                found.ok_or($crate::wire::fields::DecodeError::Malformed)
            }
        }
    };
}
pub(crate) use named;

/// Makes values of types whose postcard encoding never changes: scalars, and the types of protocol 1.
macro_rules! postcard_values {
    ($($type:ty),*) => {$(
        impl $crate::wire::fields::Value for $type {
            fn encode(&self) -> Vec<u8> {
                $crate::wire::fields::to_postcard(self)
            }

            fn decode(bytes: &[u8], _: $crate::wire::fields::UnknownTags) -> Result<Self, $crate::wire::fields::DecodeError> {
                $crate::wire::fields::from_postcard(bytes)
            }
        }
    )*};
}
pub(crate) use postcard_values;

postcard_values!(bool, u32, u64, String);
postcard_values!(Offset, RedriveTarget, Request, Response);
postcard_values!(DeadReason, MessageState, Timestamp);
postcard_values!(Bytes, (String, Bytes));

impl<T: Value> Value for Vec<T> {
    fn encode(&self) -> Vec<u8> {
        encode_list(self)
    }

    fn decode(mut bytes: &[u8], unknown: UnknownTags) -> Result<Self, DecodeError> {
        let count: u32 = take(&mut bytes)?;
        let items = (0..count).map(|_| T::decode(take(&mut bytes)?, unknown));
        let items = items.collect::<Result<_, _>>()?;
        expect_end(bytes).map(|()| items)
    }
}

impl<T: Value> Value for Option<T> {
    fn encode(&self) -> Vec<u8> {
        encode_list(self.as_slice())
    }

    fn decode(mut bytes: &[u8], unknown: UnknownTags) -> Result<Self, DecodeError> {
        // A count of 0 or 1 has the same bytes as postcard's marker for an option.
        let value: Option<&[u8]> = take(&mut bytes)?;
        expect_end(bytes)?;
        value.map(|value| T::decode(value, unknown)).transpose()
    }
}

pub(crate) fn unless_default<T: Value + Default + PartialEq>(value: &T) -> Option<Vec<u8>> {
    (*value != T::default()).then(|| value.encode())
}

pub(crate) fn encode_fields(fields: &[(u32, Option<Vec<u8>>)]) -> Vec<u8> {
    let present = fields.iter();
    let present = present.filter_map(|(tag, value)| Some((tag, value.as_ref()?)));
    to_postcard(&present.collect::<Vec<_>>())
}

/// Visits the fields of an encoded structure. Tags must rise, which also rules out duplicates.
pub(crate) fn for_each_field(
    mut bytes: &[u8],
    mut visit: impl FnMut(u32, &[u8]) -> Result<(), DecodeError>,
) -> Result<(), DecodeError> {
    let count: u32 = take(&mut bytes)?;
    let mut previous = None;
    for _ in 0..count {
        let (tag, value) = take(&mut bytes)?;
        if previous.replace(tag) >= Some(tag) {
            return Err(DecodeError::Malformed);
        }
        visit(tag, value)?;
    }
    expect_end(bytes)
}

pub(crate) const fn are_rising(tags: &[u32]) -> bool {
    match tags {
        [first, rest @ ..] if !rest.is_empty() => *first < rest[0] && are_rising(rest),
        _ => true,
    }
}

fn encode_list<T: Value>(items: &[T]) -> Vec<u8> {
    to_postcard(&items.iter().map(T::encode).collect::<Vec<_>>())
}

/// Decodes one postcard value and advances `bytes` past it.
fn take<'a, T: Deserialize<'a>>(bytes: &mut &'a [u8]) -> Result<T, DecodeError> {
    let (value, rest) = postcard::take_from_bytes(bytes).map_err(|_| DecodeError::Malformed)?;
    *bytes = rest;
    Ok(value)
}

fn expect_end(rest: &[u8]) -> Result<(), DecodeError> {
    rest.is_empty().then_some(()).ok_or(DecodeError::Malformed)
}

pub(crate) fn to_postcard<T: Serialize>(value: &T) -> Vec<u8> {
    postcard::to_vec(value).expect("postcard encodes every sequence of known length")
}

pub(crate) fn from_postcard<T: DeserializeOwned>(mut bytes: &[u8]) -> Result<T, DecodeError> {
    let value = take(&mut bytes)?;
    expect_end(bytes).map(|()| value)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::UnknownTags::{Refuse, Skip};
    use super::*;

    tagged! {
        pub struct Old {
            1 => name: String,
            3 => children: Vec<Old>,
        }
    }

    tagged! {
        pub struct New {
            1 => name: String,
            2 => limit: Option<Option<u64>>,
            3 => children: Vec<New>,
        }
    }

    fn family(limit: Option<Option<u64>>) -> New {
        let child = New { name: "child".into(), limit, children: Vec::new() };
        New { children: vec![child], ..New::default() }
    }

    #[test]
    fn values_round_trip() {
        for limit in [None, Some(None), Some(Some(0)), Some(Some(u64::MAX))] {
            let bytes = family(limit).encode();
            assert_eq!(New::decode(&bytes, Refuse), Ok(family(limit)));
        }
    }

    #[test]
    fn a_nested_unknown_tag_is_refused_or_skipped() {
        let bytes = family(Some(Some(5))).encode();
        let structure = "Old";
        let tag = 2;
        let refusal = DecodeError::UnknownTag { structure, tag };
        assert_eq!(Old::decode(&bytes, Refuse), Err(refusal));
        assert_eq!(Old::decode(&bytes, Skip).unwrap().children[0].name, "child");
    }

    #[test]
    fn an_unused_new_field_is_accepted_by_an_old_decoder() {
        let old = Old::decode(&family(None).encode(), Refuse).unwrap();
        assert_eq!(old.children[0].name, "child");
    }

    #[test]
    fn truncated_padded_and_repeated_fields_are_malformed() {
        let bytes = family(Some(None)).encode();
        let mut inputs: Vec<_> = (0..bytes.len()).map(|end| bytes[..end].to_vec()).collect();
        inputs.push([&bytes[..], &[0]].concat());
        inputs.push(vec![2, 1, 1, 0, 1, 1, 0]);
        for input in inputs {
            assert_eq!(New::decode(&input, Skip), Err(DecodeError::Malformed));
        }
    }

    proptest! {
        #[test]
        fn whatever_decodes_round_trips(bytes in proptest::collection::vec(0..4u8, 0..12)) {
            if let Ok(value) = New::decode(&bytes, Skip) {
                prop_assert_eq!(New::decode(&value.encode(), Refuse), Ok(value));
            }
        }
    }
}
