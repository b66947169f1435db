//! Deserializers for settings that are either a plain number or a string with a unit, and for addresses.

use std::fmt;
use std::net::SocketAddr;

use millpond_parse::doubt::{duration_doubt, size_doubt};
use millpond_parse::{address, duration, size};
use serde::de::{Error, Unexpected, Visitor};
use serde::{Deserializer, Serializer};

/// Deserializes a number of bytes, or a size such as `"2GiB"`.
pub(super) fn bytes<'de, D: Deserializer<'de>, T: TryFrom<u64>>(input: D) -> Result<T, D::Error> {
    let bytes = input.deserialize_any(Quantity {
        expected: "a whole number of bytes, or a size such as \"64MiB\"",
        parse: |text| size::parse(text).map_err(|error| error.to_string()),
    })?;
    T::try_from(bytes).map_err(|_| {
        let size = size::format_exact(bytes);
        D::Error::custom(format!("{size} is too large for this setting"))
    })
}

/// Deserializes a whole number, with or without quotes.
pub(super) fn count<'de, D: Deserializer<'de>, T: TryFrom<u64>>(input: D) -> Result<T, D::Error> {
    let count = input.deserialize_any(Quantity {
        expected: "a whole number",
        parse: |text| Err(format!("{text:?} is not a whole number")),
    })?;
    T::try_from(count)
        .map_err(|_| D::Error::custom(format!("{count} is too large for this setting")))
}

/// Deserializes a number of milliseconds, or a duration such as `"10s"`.
pub(super) fn ms<'de, D: Deserializer<'de>>(input: D) -> Result<u64, D::Error> {
    input.deserialize_any(Quantity {
        expected: "a whole number of milliseconds, or a duration such as \"10s\"",
        parse: |text| duration::parse_ms(text).map_err(|error| error.to_string()),
    })
}

/// Deserializes a number of percent, or a string such as `"15%"`.
pub(super) fn percent<'de, D: Deserializer<'de>>(input: D) -> Result<u8, D::Error> {
    let percent = input.deserialize_any(Quantity {
        expected: "a whole percentage, such as 15 or \"15%\"",
        parse: |text| {
            let number = text.trim().trim_end_matches('%').trim_end().parse();
            number.map_err(|_| format!("{text:?} is not a whole percentage, such as \"15%\""))
        },
    })?;
    u8::try_from(percent).map_err(|_| D::Error::custom(format!("{percent}% is more than 100%")))
}

/// Deserializes an address to listen on.
pub(super) fn address<'de, D: Deserializer<'de>>(input: D) -> Result<SocketAddr, D::Error> {
    address_or_off(input)?.ok_or_else(|| D::Error::custom("this address cannot be turned off"))
}

/// Deserializes an address to listen on, or `None` from `"off"` or `false`.
pub(super) fn address_or_off<'de, D: Deserializer<'de>>(
    input: D,
) -> Result<Option<SocketAddr>, D::Error> {
    input.deserialize_any(AddressOrOff)
}

/// Serializes `None` as `"off"`, because a missing key would mean the default address.
pub(super) fn serialize_address_or_off<S: Serializer>(
    address: &Option<SocketAddr>,
    out: S,
) -> Result<S::Ok, S::Error> {
    match address {
        Some(address) => out.collect_str(address),
        None => out.serialize_str("off"),
    }
}

/// Formats the value of `key` with the unit that the key's name ends in. Returns `None` for a key without a unit.
#[must_use]
pub fn with_unit(key: &str, value: u64) -> Option<String> {
    if key.ends_with("_bytes") {
        Some(size::format_exact(value))
    } else if key.ends_with("_ms") {
        Some(duration::format_exact(value))
    } else {
        None
    }
}

/// Returns the warning for a valid value of `key` that may have been meant differently.
pub(super) fn doubt(key: &str, text: &str) -> Option<String> {
    match key.rsplit_once('_')?.1 {
        "bytes" => size_doubt(text),
        "ms" => duration_doubt(text),
        _ => None,
    }
}

struct Quantity {
    expected: &'static str,
    parse: fn(&str) -> Result<u64, String>,
}

impl Visitor<'_> for Quantity {
    type Value = u64;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.expected)
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<u64, E> {
        Ok(value)
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<u64, E> {
        u64::try_from(value).map_err(|_| E::invalid_value(Unexpected::Signed(value), &self))
    }

    /// Accepts a quoted number too, as templates produce them: the key's name gives its unit.
    fn visit_str<E: Error>(self, text: &str) -> Result<u64, E> {
        let number = text.trim().parse();
        number.or_else(|_| (self.parse)(text)).map_err(E::custom)
    }
}

struct AddressOrOff;

impl Visitor<'_> for AddressOrOff {
    type Value = Option<SocketAddr>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an address in quotes, such as \"localhost:7400\"")
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Self::Value, E> {
        if value { Err(E::invalid_value(Unexpected::Bool(value), &self)) } else { Ok(None) }
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Self::Value, E> {
        if text.trim().eq_ignore_ascii_case("off") {
            return Ok(None);
        }
        address::parse(text).map(Some).map_err(E::custom)
    }
}
