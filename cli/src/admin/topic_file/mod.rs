//! The topic file: topics, subscriptions and schedules in TOML, which `millpond apply` reads and `millpond export` writes.
//!
//! ```toml
//! [topics.orders]
//! retention = "7d"
//!
//! [topics.orders.subscriptions.billing]
//! max_attempts = 5
//! ```
//!
//! The keys of topics and subscriptions are the rows of the table in [`millpond_api::settings`].

pub mod live;
pub mod read;
pub mod schedules;
#[cfg(test)]
mod tests;
pub mod write;

use millpond_api::settings::{Change, Edit, Setting, Settings, SubscriptionSettings};
pub use millpond_protocol::name::SQS_SUBSCRIPTION;
use millpond_protocol::name::default_dead_letter;
use serde_json::Value;

/// The keys of one table, with their values.
pub type Entries = Vec<(&'static str, Value)>;

/// A key whose value differs between two settings. `None` means that it is not set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    pub key: &'static str,
    pub from: Option<Value>,
    pub to: Option<Value>,
}

/// Returns the keys and values that turn the defaults into these settings.
pub fn entries<S: Settings>(settings: &S) -> Entries {
    let entry = |(setting, edit): (&Setting<S>, &Edit)| {
        // A rule is cleared if another setting would imply it.
        let written = edit.value().map(|value| setting.kind.format(value));
        (setting.name, written.unwrap_or_else(|| "none".into()))
    };
    let change = Change::between(&S::default(), settings);
    change.edits().map(entry).collect()
}

/// Returns the keys that change on the way from `current` to `wanted`. For a new object, those are its entries.
pub fn differences<S: Settings>(current: Option<&S>, wanted: &S) -> Vec<Difference> {
    let Some(current) = current else {
        let addition = |(key, value)| Difference::of(key, None, Some(value));
        return entries(wanted).into_iter().filter_map(addition).collect();
    };
    let compare =
        |one: &Setting<S>| Difference::of(one.name, one.written(current), one.written(wanted));
    S::TABLE.iter().filter_map(compare).collect()
}

impl Difference {
    /// Returns `None` if the values are equal.
    fn of(key: &'static str, from: Option<Value>, to: Option<Value>) -> Option<Self> {
        (from != to).then_some(Self { key, from, to })
    }
}

/// Removes a dead-letter topic that spells out the default, so that it makes no difference.
fn normalized(mut settings: SubscriptionSettings, topic: &str, name: &str) -> SubscriptionSettings {
    let default = default_dead_letter(topic, name);
    settings.config.dead_letter.take_if(|target| *target == default);
    settings
}
