//! The keys of a subscription, with the fields that their released types cannot gain.

use millpond_protocol::call::{KeyList, KeyStatus};
use serde::Serialize;

use crate::json::{Key, Time};

/// A key that has unfinished messages or is blocked.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "openapi", schemars(rename = "Key"))]
pub struct KeyWithRate<'a> {
    #[serde(flatten)]
    key: Key<'a>,
    /// When the rate per key next allows a delivery. Null if it allows one now.
    rate_limited_until: Option<Time>,
}

impl<'a> From<&'a KeyStatus> for KeyWithRate<'a> {
    fn from(status: &'a KeyStatus) -> Self {
        Self { key: status.into(), rate_limited_until: status.rate_limited_until.map(Time) }
    }
}

/// A page of keys.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "openapi", schemars(rename = "KeyPage"))]
pub struct KeysWithRates<'a> {
    keys: Vec<KeyWithRate<'a>>,
    /// Pass this as `from` to continue. Null at the end. It is a string, because JavaScript would round it.
    next: Option<String>,
}

impl<'a> From<&'a KeyList> for KeysWithRates<'a> {
    fn from(list: &'a KeyList) -> Self {
        Self {
            keys: list.keys.iter().map(KeyWithRate::from).collect(),
            next: list.next.map(|next| next.to_string()),
        }
    }
}
