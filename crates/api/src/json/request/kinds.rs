//! The kinds of value that a request's field can have. Most kinds read an `Option`, which [`Required`] and [`Or`]
//! unwrap. The rules for the values themselves are in `grammar`.

use std::marker::PhantomData;

use bytes::Bytes;
use millpond_parse::rate;
use millpond_protocol::call::{Counted, UnknownTags, Value as _};
use millpond_protocol::filter::Filter;
use millpond_protocol::limits::CONSUMER_NAME_BYTES_MAX;
use millpond_protocol::scope::Scope;
use millpond_protocol::{Offset, StartAt, Timestamp, WireError};
use serde_json::Value;
#[cfg(feature = "openapi")]
use {
    crate::grammar::{kind::Kind as Basic, schema},
    serde_json::json,
};

use super::body::unread::{Unread, UnreadItems};
pub use super::fields::Kind;
use super::{BATCH_MAX, Fields, Request, Source};
use crate::grammar::kind::{filter, spells};
use crate::grammar::read::{self, not_valid, whole_number};
use crate::json::Named;
use crate::timestamp;
use crate::written::{exact_text, field_number};

/// The longest lease, counted from the take.
pub const LEASE_MS_MAX: u64 = 12 * 3_600_000;

/// A field that must be given.
pub struct Required<K>(pub K);
/// A field with a default.
pub struct Or<K, T>(pub K, pub T);
/// A text that may also be given as a whole number or a boolean.
pub(crate) struct Scalar<K>(pub K);
/// A number that may also be given in quotes.
pub(crate) struct Quotable<K>(pub K);
/// The fields of another request, in the same object.
pub struct Inline<T>(PhantomData<T>);
/// The name of one of these variants.
pub struct OneOf<T: 'static>(pub &'static [T]);
/// An array of at most this many requests. They stay unread, so that the caller can convert one at a time.
pub struct Items<T>(pub u32, pub PhantomData<T>);
/// Like [`Items`], without a copy of them.
pub(crate) struct InPlace<T>(pub Items<T>);

/// Declares the kinds that have no type parameter, each with its reading. A kind that has one spelling also has its
/// schema here. The others implement `Property`, to add each spelling.
macro_rules! kinds {
    ($($(#[doc = $doc:literal])* pub struct $name:ident $(($(pub $part:ty),+))? -> $value:ty {
        read: $read:expr,
        $(schema: $schema:expr,)?
    })*) => {$(
        $(#[doc = $doc])*
        pub struct $name $(($(pub $part),+))?;

        impl Kind for $name {
            type Value = $value;

            fn read(&self, fields: &mut Fields, name: &str) -> Result<$value, WireError> {
                let read: fn(&Self, &mut Fields, &str) -> Result<Self::Value, WireError> = $read;
                read(self, fields, name)
            }
        }

        $(#[cfg(feature = "openapi")]
        impl super::describe::Property for $name {
            fn describe(&self, object: &mut super::describe::Object<'_>, name: &str, about: &str) {
                let schema: fn(&Self) -> Value = $schema;
                object.add(name, about, schema(self));
            }
        })?
    )*};
}

kinds! {
    /// A 32-bit number in this range.
    pub struct Count(pub u32, pub u32) -> Option<u32> {
        read: |Count(min, max), fields, name| fields.count(name, *min, *max),
        schema: |Count(min, max)| schema::number((*min).into(), (*max).into()),
    }
    /// A 64-bit number of at least this.
    pub struct AtLeast(pub u64) -> Option<u64> {
        read: |AtLeast(min), fields, name| fields.number(name, *min..=u64::MAX),
        schema: |AtLeast(min)| schema::number(*min, u64::MAX),
    }
    /// A number that a null removes.
    pub struct Removable(pub Count) -> Option<Option<u32>> {
        read: |Removable(count), fields, name| fields.has(name).then(|| count.read(fields, name)).transpose(),
        schema: |Removable(Count(min, max))| schema::number((*min).into(), (*max).into()),
    }
    /// A duration of at most this many milliseconds. The field `x_ms` may instead be given as `x`, with a unit.
    pub struct Duration(pub u64) -> Option<u64> {
        read: |Duration(max_ms), fields, name| fields.ms(without_ms(name), *max_ms),
    }
    /// A duration from 1 ms to [`LEASE_MS_MAX`].
    pub struct Lease -> Option<u64> {
        read: |_, fields, name| match Duration(LEASE_MS_MAX).read(fields, name)? {
            // It would count as a failed attempt before the client has seen the message.
            Some(0) => Err(fields.invalid(without_ms(name), "must be at least 1ms")),
            lease_ms => Ok(lease_ms),
        },
    }
    /// A whole number per second. The field `x_per_s` may instead be given as `x`, with a unit.
    pub struct PerSecond -> Option<u32> {
        read: |_, fields, name| read_rate(fields, name, rate::parse_per_second, |per_s| per_s),
    }
    /// Any rate, which is read per hour. The field `x` has a unit, and may instead be given as the number `x_per_s`.
    pub struct PerHour -> Option<u64> {
        read: |_, fields, name| {
            read_rate(fields, &format!("{name}_per_s"), rate::parse_per_hour, |per_s| u64::from(per_s) * 3_600)
        },
    }
    /// A boolean that is false unless it is given.
    pub struct Flag -> bool {
        read: |_, fields, name| fields.flag(name),
        schema: |_| Basic::Flag.stored_schema(),
    }
    /// A boolean.
    pub struct Switch -> Option<bool> {
        read: |_, fields, name| fields.read(name, |value| read::flag(&value)),
        schema: |_| Basic::Flag.stored_schema(),
    }
    /// A string.
    pub struct Text -> Option<String> {
        read: |_, fields, name| fields.text(name),
        schema: |_| Basic::Text.stored_schema(),
    }
    /// The name of a consumer.
    pub struct ConsumerName -> Option<String> {
        read: |_, fields, name| fields.read(name, |value| match read::text(value)? {
            text if (1..=CONSUMER_NAME_BYTES_MAX).contains(&text.len()) => Ok(text),
            _ => Err(format!("must have 1 to {CONSUMER_NAME_BYTES_MAX} bytes")),
        }),
        schema: |_| json!({"type": "string", "minLength": 1, "maxLength": CONSUMER_NAME_BYTES_MAX}),
    }
    /// An array of strings, or a repeated parameter.
    pub struct Texts -> Option<Vec<String>> {
        read: |_, fields, name| fields.read(name, texts),
        schema: |_| schema::list(Basic::Text.stored_schema()),
    }
    /// Bytes. The field `x` is text, and may instead be given as `x_base64`.
    pub struct Data -> Option<Bytes> {
        read: |_, fields, name| fields.bytes(name),
    }
    /// The fields `headers` and `header_list`. The broker accepts this many headers.
    pub struct Headers(pub usize) -> Option<Vec<(String, Bytes)>> {
        read: |_, fields, _| match (headers_by_name(fields)?, fields.read_unread("header_list", header_list)?) {
            (Some(by_name), Some(list)) if list.len() < by_name.len() => {
                Err(fields.invalid("header_list", "replaces \"headers\", so it must list those too"))
            }
            (by_name, list) => Ok(list.or(by_name)),
        },
    }
    /// An array of offsets.
    pub struct Offsets -> Option<Vec<Offset>> {
        read: |_, fields, name| fields.decode(name),
        schema: |_| json!({"type": "array", "items": schema::number(0, u64::MAX), "minItems": 1}),
    }
    /// The messages that a preview has counted.
    pub struct CountedSet -> Option<Counted> {
        read: |_, fields, name| {
            let Some(text) = fields.text(name)? else {
                return Ok(None);
            };
            let bytes = fields.decode_base64(name, &text).ok();
            let counted = bytes.and_then(|bytes| Counted::decode(&bytes, UnknownTags::Refuse).ok());
            counted.map(Some).ok_or_else(|| fields.invalid(name, "must be the text that a preview has returned"))
        },
        schema: |_| Basic::Text.stored_schema(),
    }
    /// The conditions of a filter.
    pub struct Conditions -> Filter {
        read: |_, fields, name| Ok(fields.read(name, |value| filter(&value).map_err(not_valid))?.unwrap_or_default()),
    }
    /// The scopes of a token.
    pub struct Scopes -> Vec<Scope> {
        read: |_, fields, name| match (fields.has(name), fields.read(name, scopes)?) {
            // A script's unset variable must not give full rights.
            (true, None) => Err(fields.invalid(name, "is null; leave it out to give full rights")),
            (_, given) => Ok(given.unwrap_or_default()),
        },
        schema: |_| json!({
            "type": "array",
            "items": {"type": "string", "pattern": r"^(publish|consume|read|admin):([A-Za-z0-9._-]{1,200}\*?|\*)$"},
            "minItems": 1,
            "maxItems": millpond_protocol::limits::TOKEN_SCOPES_MAX,
        }),
    }
    /// A point in time.
    pub struct Instant -> Option<Timestamp> {
        read: |_, fields, name| fields.read(name, |value| {
            timestamp::parse(&read::text(value)?, jiff::Timestamp::now()).map_err(not_valid)
        }),
        schema: |_| json!({"type": "string", "examples": ["2026-01-31T09:30:00Z"]}),
    }
    /// `earliest`, `latest`, an offset or a time.
    pub struct Position -> Option<StartAt> {
        read: |_, fields, name| fields.read(name, |value| match (value.as_str(), whole_number(&value)) {
            (Some(text), _) => timestamp::parse_start(text).map_err(not_valid),
            (_, Some(offset)) => Ok(StartAt::Offset(Offset(offset))),
            _ => Err("must be \"earliest\", \"latest\", an offset or a time".to_owned()),
        }),
        schema: |_| schema::position(),
    }
}

#[must_use]
pub const fn inline<T>() -> Inline<T> {
    Inline(PhantomData)
}

/// Returns the kind that takes any variant.
#[must_use]
pub const fn word<T: Named>() -> OneOf<T> {
    OneOf(T::VARIANTS)
}

impl<T, K: Kind<Value = Option<T>>> Kind for Required<K> {
    type Value = T;

    fn read(&self, fields: &mut Fields, name: &str) -> Result<T, WireError> {
        let value = self.0.read(fields, name)?;
        value.ok_or_else(|| fields.invalid(name, self.0.missing()))
    }
}

impl<T: Clone, K: Kind<Value = Option<T>>> Kind for Or<K, T> {
    type Value = T;

    fn read(&self, fields: &mut Fields, name: &str) -> Result<T, WireError> {
        Ok(self.0.read(fields, name)?.unwrap_or_else(|| self.1.clone()))
    }
}

impl<K: Kind> Kind for Scalar<K> {
    type Value = K::Value;

    fn read(&self, fields: &mut Fields, name: &str) -> Result<K::Value, WireError> {
        if !fields.is_text(name) {
            fields.respell(name, |value| match value {
                Value::Bool(_) | Value::Number(_) => exact_text(value.clone()).map(Value::from),
                _ => None,
            });
        }
        self.0.read(fields, name)
    }
}

impl<K: Kind> Kind for Quotable<K> {
    type Value = K::Value;

    fn read(&self, fields: &mut Fields, name: &str) -> Result<K::Value, WireError> {
        fields.respell(name, |value| field_number(value).map(Value::from));
        self.0.read(fields, name)
    }
}

impl<T: Request> Kind for Inline<T> {
    type Value = T;

    fn read(&self, fields: &mut Fields, _: &str) -> Result<T, WireError> {
        T::read(fields)
    }
}

impl<T: Named> Kind for OneOf<T> {
    type Value = Option<T>;

    fn read(&self, fields: &mut Fields, name: &str) -> Result<Self::Value, WireError> {
        fields.read(name, |value| {
            let text = value.as_str().unwrap_or_default();
            let mut variants = self.0.iter();
            let found = variants.find(|variant| spells(text, variant.name()));
            found.copied().ok_or_else(|| self.missing())
        })
    }

    fn missing(&self) -> String {
        let names: Vec<_> = self.0.iter().map(|variant| variant.name()).collect();
        format!("must be one of {}", names.join(", "))
    }
}

impl<T> Kind for Items<T> {
    type Value = Vec<Value>;

    fn read(&self, fields: &mut Fields, name: &str) -> Result<Self::Value, WireError> {
        let items = required_objects(fields, name, self.0)?;
        Ok(items.map(Unread::into_value).collect())
    }
}

impl<T> Kind for InPlace<T> {
    type Value = UnreadItems;

    fn read(&self, fields: &mut Fields, name: &str) -> Result<Self::Value, WireError> {
        required_objects(fields, name, self.0.0)
    }
}

fn required_objects(fields: &mut Fields, name: &str, max: u32) -> Result<UnreadItems, WireError> {
    let value = fields.take_unread(name).unwrap_or(Unread::Tree(Value::Null));
    objects(value, max).map_err(|problem| fields.invalid(name, problem))
}

/// Reads an optional array of objects.
pub(super) fn batch(fields: &mut Fields, name: &str) -> Result<UnreadItems, WireError> {
    let items = fields.read_unread(name, |value| objects(value, BATCH_MAX))?;
    Ok(items.unwrap_or_default())
}

/// Reads an array of at most `max` objects. They stay unread, so that each can fail alone.
pub(super) fn objects(value: Unread, max: u32) -> Result<UnreadItems, String> {
    let items = value.into_items().filter(|it| it.len() <= max as usize);
    items.ok_or_else(|| format!("must be an array of at most {max} objects"))
}

/// Returns the name under which a duration is given with a unit.
#[must_use]
pub fn without_ms(name: &str) -> &str {
    name.strip_suffix("_ms").unwrap_or(name)
}

/// Returns the name under which a rate is given with a unit.
#[must_use]
pub fn without_per_s(name: &str) -> &str {
    name.strip_suffix("_per_s").unwrap_or(name)
}

pub(super) fn read_rate<T: Copy, E: std::fmt::Display>(
    fields: &mut Fields,
    name: &str,
    parse: fn(&str) -> Result<T, E>,
    from_per_s: fn(u32) -> T,
) -> Result<Option<T>, WireError> {
    let number = fields.count(name, 1, u32::MAX)?.map(from_per_s);
    fields.read_or(without_per_s(name), name, number, |value| {
        let problem = || format!("must be a rate such as \"100/s\"; for a number, use {name:?}");
        parse(value.as_str().ok_or_else(problem)?).map_err(not_valid)
    })
}

fn texts(value: Value) -> Result<Vec<String>, String> {
    serde_json::from_value(value).map_err(|_| "must be an array of strings".to_owned())
}

fn scopes(value: Value) -> Result<Vec<Scope>, String> {
    let texts = texts(value)?;
    if texts.is_empty() {
        // To the queue, an empty list means full rights.
        return Err("is empty; leave it out to give full rights".to_owned());
    }
    let scope = |text: &String| text.parse::<Scope>().map_err(not_valid);
    texts.iter().map(scope).collect()
}

fn headers_by_name(fields: &mut Fields) -> Result<Option<Vec<(String, Bytes)>>, WireError> {
    let headers = fields.take("headers");
    let wrong = || {
        fields.invalid(
            "headers",
            "must be an object whose values are strings, whole numbers or booleans",
        )
    };
    let header = |(name, value): (String, Value)| match (name.strip_suffix("_base64"), value) {
        (Some(bare), Value::String(text)) => {
            Ok((bare.to_owned(), fields.decode_base64(&name, &text)?))
        }
        (None, value) => Ok((name, exact_text(value).ok_or_else(wrong)?.into())),
        _ => Err(wrong()),
    };
    match headers {
        None => Ok(None),
        Some(Value::Object(headers)) => headers
            .into_iter()
            .filter(|(_, value)| !value.is_null())
            .map(header)
            .collect::<Result<_, _>>()
            .map(Some),
        Some(_) => Err(wrong()),
    }
}

fn header_list(value: Unread) -> Result<Vec<(String, Bytes)>, String> {
    let headers = value.into_items().and_then(|items| {
        // An idempotency key usually joins them.
        let mut headers = Vec::with_capacity(items.len() + 1);
        for item in items {
            let item = Fields::of_unread(item, Source::Body).and_then(super::NewHeader::read_all);
            let item = item.ok()?;
            headers.push((item.name, item.value?));
        }
        Some(headers)
    });
    let problem = "must be an array of objects with \"name\", and \"value\" or \"value_base64\"";
    headers.ok_or_else(|| problem.to_owned())
}
