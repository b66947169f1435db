//! Rules: the settings of topics and subscriptions that were added after version 0.1.0.
//!
//! [`TopicConfig`](crate::TopicConfig) and [`SubscriptionConfig`](crate::SubscriptionConfig) cannot gain a field,
//! because their encoding has no field names. Rules use tagged fields on the wire, in the log and in snapshots, so a
//! new rule is one more entry below. A broker refuses a rule that it does not know, whether it comes from a client or
//! from its data directory.
//!
//! Every rule is optional. An update leaves a rule that is `None` as it is, and removes a rule that is set to its
//! type's default value, such as an empty string.

use crate::call::tagged;
use crate::policy::{PolicyError, within};

/// The maximum length of a description, in bytes.
pub const DESCRIPTION_BYTES_MAX: usize = 1_024;

/// Defines a set of rules with its builder methods and its update logic. Each rule is written `TAG => name: Type`.
macro_rules! rules {
    ($(#[$meta:meta])* pub struct $name:ident {
        $($(#[$field_meta:meta])* $tag:literal => $field:ident: $type:ty,)*
    }) => {
        tagged! {
            $(#[$meta])*
            #[derive(serde::Serialize)]
            #[non_exhaustive]
            pub struct $name {
                $($(#[$field_meta])* $tag => $field: Option<$type>,)*
            }
        }

        impl $name {
            /// Returns a set with no rules.
            #[must_use]
            pub fn new() -> Self {
                Self::default()
            }

            $(
                $(#[$field_meta])*
                #[must_use]
                pub fn $field(mut self, value: impl Into<$type>) -> Self {
                    self.$field = Some(value.into());
                    self
                }
            )*

            /// Returns whether no rule is set.
            #[must_use]
            pub fn is_empty(&self) -> bool {
                *self == Self::default()
            }

            /// Returns these rules with each rule that `changes` sets replaced or removed.
            #[must_use]
            pub fn updated(&self, changes: &Self) -> Self {
                Self {
                    $($field: updated(&self.$field, &changes.$field),)*
                }
            }
        }
    };
}

rules! {
    /// The settings of a topic beyond its [`TopicConfig`](crate::TopicConfig).
    pub struct TopicRules {
        /// Free text for operators, such as the topic's purpose or owner. At most 1,024 bytes; empty removes it.
        1 => description: String,
    }
}

rules! {
    /// The settings of a subscription beyond its [`SubscriptionConfig`](crate::SubscriptionConfig).
    ///
    /// ```
    /// # use millpond_protocol::rules::SubscriptionRules;
    /// let rules = SubscriptionRules::new().description("Charges cards; owned by the payments team");
    /// assert!(rules.check().is_ok());
    /// ```
    pub struct SubscriptionRules {
        /// Free text for operators, such as the subscription's purpose or owner. At most 1,024 bytes; empty removes it.
        1 => description: String,
        /// Drops a message that exceeds its time to live or the subscription's max age, instead of dead-lettering it.
        2 => drop_expired: bool,
    }
}

impl TopicRules {
    /// Checks that every rule is within its range.
    pub fn check(&self) -> Result<(), PolicyError> {
        check_description(self.description.as_deref())
    }
}

impl SubscriptionRules {
    /// Checks that every rule is within its range.
    pub fn check(&self) -> Result<(), PolicyError> {
        check_description(self.description.as_deref())
    }
}

fn check_description(text: Option<&str>) -> Result<(), PolicyError> {
    let bytes = text.map_or(0, str::len) as u64;
    within(
        "description (bytes)",
        bytes,
        0,
        DESCRIPTION_BYTES_MAX as u64,
    )
}

fn updated<T: Clone + Default + PartialEq>(current: &Option<T>, change: &Option<T>) -> Option<T> {
    let value = change.as_ref().or(current.as_ref())?;
    (*value != T::default()).then(|| value.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_update_keeps_replaces_or_removes_a_rule() {
        let with = |text: &str| SubscriptionRules::new().description(text);
        assert_eq!(with("a").updated(&SubscriptionRules::new()), with("a"));
        assert_eq!(with("a").updated(&with("b")), with("b"));
        assert!(with("a").updated(&with("")).is_empty());
    }

    #[test]
    fn a_description_is_limited_in_bytes() {
        let rules = |chars| TopicRules::new().description("é".repeat(chars));
        assert_eq!(rules(512).check(), Ok(()));
        assert_eq!(rules(513).check().unwrap_err().found, 1_026);
    }
}
