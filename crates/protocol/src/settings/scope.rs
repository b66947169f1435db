//! Scopes: the rights of an API token, written `ACTION:TOPICS`.
//!
//! `TOPICS` is a topic name, or a prefix followed by `*`. So `orders.*` covers `orders.eu` but not `orders`, and `*`
//! covers every topic. A scope only compares names. [`TokenLimits::allows`](crate::call::TokenLimits::allows) decides for
//! a whole token, and keeps `orders.*` from reaching `orders.billing.dead`, which has the dead letters of `orders`.

use std::fmt;
use std::str::FromStr;

use crate::basics::limits::NAME_BYTES_MAX;
use crate::basics::name;
use crate::wire::fields::{DecodeError, UnknownTags, Value};

/// The kind of operation that a scope allows.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Action {
    /// Publishing messages.
    Publish,
    /// Receiving and settling messages.
    Consume,
    /// Looking at messages and dead letters without changing them.
    Read,
    /// Creating, changing and deleting. It includes the other actions.
    Admin,
}

impl Action {
    /// Returns the name used in scopes.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Publish => "publish",
            Self::Consume => "consume",
            Self::Read => "read",
            Self::Admin => "admin",
        }
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The right to one action on some topics.
///
/// ```
/// use millpond_protocol::scope::{Action, Scope};
///
/// let scope: Scope = "consume:orders*".parse()?;
/// assert!(scope.allows(Action::Consume, Some("orders.eu")));
/// assert!(!scope.allows(Action::Publish, Some("orders.eu")));
/// # Ok::<(), millpond_protocol::scope::ScopeError>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Scope {
    action: Action,
    topics: String,
}

impl Scope {
    /// Returns the action.
    #[must_use]
    pub fn action(&self) -> Action {
        self.action
    }

    /// Returns the topic name, or the prefix with its `*`.
    #[must_use]
    pub fn topics(&self) -> &str {
        &self.topics
    }

    /// Returns whether this scope allows `action` on `topic`. `None` stands for all topics at once.
    #[must_use]
    pub fn allows(&self, action: Action, topic: Option<&str>) -> bool {
        (self.action == action || self.action == Action::Admin) && self.covers(topic)
    }

    /// Returns whether this scope applies to `topic`, whatever its action. `None` stands for all topics at once.
    #[must_use]
    pub fn covers(&self, topic: Option<&str>) -> bool {
        match (self.topics.strip_suffix('*'), topic) {
            (Some(prefix), Some(topic)) => topic.starts_with(prefix),
            (None, Some(topic)) => topic == self.topics,
            (prefix, None) => prefix == Some(""),
        }
    }
}

impl FromStr for Scope {
    type Err = ScopeError;

    fn from_str(text: &str) -> Result<Self, ScopeError> {
        let (action, topics) = text.split_once(':').ok_or(ScopeError::Form)?;
        let actions = [Action::Publish, Action::Consume, Action::Read, Action::Admin];
        let action = actions.into_iter().find(|known| known.as_str() == action);
        let action = action.ok_or(ScopeError::Action)?;
        if topics != "*" {
            let prefix = topics.strip_suffix('*').unwrap_or(topics);
            name::check_topic(prefix).map_err(|_| ScopeError::Topics)?;
        }
        let topics = topics.to_owned();
        Ok(Self { action, topics })
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.action, self.topics)
    }
}

impl Value for Scope {
    fn encode(&self) -> Vec<u8> {
        self.to_string().encode()
    }

    fn decode(bytes: &[u8], unknown: UnknownTags) -> Result<Self, DecodeError> {
        let text = String::decode(bytes, unknown)?;
        text.parse().map_err(|_| DecodeError::Malformed)
    }
}

/// The reason a text is not a scope.
#[derive(Copy, Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ScopeError {
    #[error("a scope has the form ACTION:TOPICS, such as publish:orders or read:*")]
    Form,
    #[error("the action of a scope must be publish, consume, read or admin")]
    Action,
    #[error(
        "the topics of a scope must be one topic name, a prefix followed by *, or * alone; a name has 1 to \
         {NAME_BYTES_MAX} letters, digits, '-', '_' and '.'"
    )]
    Topics,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scope(text: &str) -> Scope {
        text.parse().unwrap()
    }

    #[test]
    fn a_scope_covers_one_name_or_a_prefix() {
        let topics = [Some("orders"), Some("orders.eu"), Some("orders2"), None];
        let covered = |text| topics.map(|topic| scope(text).covers(topic));
        assert_eq!(covered("read:orders"), [true, false, false, false]);
        assert_eq!(covered("read:orders.*"), [false, true, false, false]);
        assert_eq!(covered("read:orders*"), [true, true, true, false]);
        assert_eq!(covered("read:*"), [true; 4]);
    }

    #[test]
    fn only_admin_includes_other_actions() {
        let actions = [Action::Publish, Action::Consume, Action::Read, Action::Admin];
        for granted in actions {
            let scope = scope(&format!("{granted}:a"));
            for asked in actions {
                let expected = granted == asked || granted == Action::Admin;
                assert_eq!(scope.allows(asked, Some("a")), expected, "{scope} {asked}");
            }
        }
    }

    #[test]
    fn malformed_scopes_are_refused() {
        assert_eq!("publish".parse::<Scope>(), Err(ScopeError::Form));
        assert_eq!("write:a".parse::<Scope>(), Err(ScopeError::Action));
        for topics in ["", "**", "*.eu", "a*b", "a,b", "a b", &"a".repeat(201)] {
            let parsed = format!("read:{topics}").parse::<Scope>();
            assert_eq!(parsed, Err(ScopeError::Topics), "{topics}");
        }
    }
}
