//! Validation of topic and subscription names.

use crate::basics::limits::NAME_BYTES_MAX;

/// The name of the subscription that makes its topic an SQS queue.
pub const SQS_SUBSCRIPTION: &str = "sqs";

/// The reason a name is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    #[error("a name must be 1 to {NAME_BYTES_MAX} bytes long, not {0}")]
    Length(usize),
    #[error("a name may contain only letters, digits, '-', '_'{dot}; remove {found:?}")]
    Character { found: char, dot: &'static str },
}

/// Validates a topic name: 1 to 200 ASCII letters, digits, `-`, `_` and `.`.
pub fn check_topic(name: &str) -> Result<(), NameError> {
    check(name, true)
}

/// Validates a subscription name: 1 to 200 ASCII letters, digits, `-` and `_`.
///
/// Dots are excluded so that the default dead-letter topic name, `TOPIC.SUBSCRIPTION.dead`, is unambiguous.
pub fn check_subscription(name: &str) -> Result<(), NameError> {
    check(name, false)
}

/// Returns the name of a subscription's default dead-letter topic.
#[must_use]
pub fn default_dead_letter(topic: &str, subscription: &str) -> String {
    format!("{topic}.{subscription}.dead")
}

fn check(name: &str, allow_dots: bool) -> Result<(), NameError> {
    if name.is_empty() || name.len() > NAME_BYTES_MAX {
        return Err(NameError::Length(name.len()));
    }
    let allowed =
        |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_' || (allow_dots && c == '.');
    match name.chars().find(|&c| !allowed(c)) {
        Some(found) => {
            Err(NameError::Character { found, dot: if allow_dots { " and '.'" } else { "" } })
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subscription_name_has_no_dots() {
        assert_eq!(check_topic("orders.eu-1"), Ok(()));
        assert!(check_subscription("orders.eu").is_err());
        assert_eq!(check_topic(""), Err(NameError::Length(0)));
        assert!(check_topic("a b").is_err());
    }
}
