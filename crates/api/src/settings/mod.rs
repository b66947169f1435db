//! The settings of topics, subscriptions and tasks, and the rules for changing them.
//!
//! `table.rs` has a row for each setting. A front end collects what the user gave in a [`Change`], and [`resolve`] turns
//! the current settings and that change into new settings with warnings, or into a refusal. The flags, the keys of topic
//! files, the HTTP API's bodies and schemas, and the console's forms are all built from the rows.
//!
//! Whether a rule fits the subscription's mode and its other rules is decided in the `queue` crate, when it applies the
//! record.

mod body;
pub(crate) mod change;
mod resolve;
pub mod schema;
mod setting;
mod subscription;
mod table;
pub(crate) mod task;
#[cfg(test)]
mod tests;
mod topic;
mod warnings;

use serde::Serialize;

pub use self::body::FieldError;
pub use self::change::{Change, Edit, doubts};
pub use self::kind::{Kind, Value};
pub use self::resolve::{Resolved, SettingsError, resolve};
pub use self::setting::{Setting, Storage};
pub use self::subscription::SubscriptionSettings;
pub use self::task::{TASK_SETTINGS, TaskSetting, TaskSettingKind};
pub use self::topic::TopicSettings;
pub use self::warnings::{Spelling, stored_warning};
pub use crate::grammar::kind;
pub use crate::grammar::read::whole_number;

pub type TopicChange = Change<TopicSettings>;
pub type SubscriptionChange = Change<SubscriptionSettings>;

/// Everything that can be set on a topic or on a subscription. Its JSON form has the objects `config` and `rules`.
pub trait Settings: Clone + Default + PartialEq + Serialize + 'static {
    /// The rows, in the order in which they are set and listed.
    const TABLE: &'static [Setting<Self>];

    /// Checks that every setting is within its range.
    fn check(&self) -> Result<(), SettingsError>;

    /// Removes the rules that are set to the value that means "none".
    fn normalize(&mut self);

    /// Returns the row with this name.
    #[must_use]
    fn setting(name: &str) -> Option<&'static Setting<Self>> {
        Self::TABLE.iter().find(|setting| setting.name == name)
    }
}
