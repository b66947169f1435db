//! Calls that create and list API tokens together with their limits, and that show SQS key pairs.

use crate::basics::ids::Timestamp;
use crate::settings::scope::{Action, Scope};
use crate::wire::fields::tagged;

tagged! {
    /// Creates an API token. With only a name, it has full rights and never expires.
    pub struct NewToken {
        1 => name: String,
        /// At most [`TOKEN_SCOPES_MAX`](crate::limits::TOKEN_SCOPES_MAX). Empty gives full rights.
        2 => allow: Vec<Scope>,
        /// The token's lifetime in milliseconds, from 1 to
        /// [`TOKEN_LIFETIME_MS_MAX`](crate::limits::TOKEN_LIFETIME_MS_MAX).
        3 => expires_in_ms: Option<u64>,
        /// See [`TokenLimits::publish_rate_per_s`]. At least 1.
        4 => publish_rate_per_s: Option<u32>,
    }
}

tagged! {
    /// The reply to [`NewToken`].
    #[non_exhaustive]
    pub struct CreatedToken {
        /// The secret. The broker never reveals it again.
        1 => token: String,
        2 => limits: TokenLimits,
        /// `None` only if a full disk kept the broker from saving its SQS key.
        3 => sqs: Option<SqsKeyPair>,
    }
}

tagged! {
    /// The restrictions of a token. The default restricts nothing.
    #[non_exhaustive]
    pub struct TokenLimits {
        /// The token's rights. Empty means full rights.
        1 => allow: Vec<Scope>,
        /// The broker time from which the token is refused.
        2 => expires_at: Option<Timestamp>,
        /// The maximum number of messages published per second, over all connections of the token.
        3 => publish_rate_per_s: Option<u32>,
    }
}

impl TokenLimits {
    /// Returns whether the scopes allow `action` on `topic`. `None` stands for all topics at once.
    #[must_use]
    pub fn allows(&self, action: Action, topic: Option<&str>) -> bool {
        self.reaches(topic, |scope, topic| scope.allows(action, topic))
    }

    /// Returns whether the scopes allow any action on `topic`. `None` stands for all topics at once.
    #[must_use]
    pub fn covers(&self, topic: Option<&str>) -> bool {
        self.reaches(topic, Scope::covers)
    }

    /// Returns whether a scope `fits` the topic. For a default dead-letter topic, the scope must also spell out its name,
    /// or the token must reach the topic that the dead letters come from.
    fn reaches(&self, topic: Option<&str>, fits: impl Fn(&Scope, Option<&str>) -> bool) -> bool {
        if self.allow.is_empty() {
            return true;
        }
        let is_named = |scope: &Scope| Some(scope.topics().trim_end_matches('*')) == topic;
        let fitting = || self.allow.iter().filter(|scope| fits(scope, topic));
        if fitting().next().is_none() {
            return false;
        }
        match topic.and_then(dead_letter_source) {
            Some(source) if !fitting().any(is_named) => self.reaches(Some(source), fits),
            _ => true,
        }
    }
}

/// Returns TOPIC for a name of the form `TOPIC.SUBSCRIPTION.dead`. A name that is too long has none, which bounds the
/// recursion.
fn dead_letter_source(name: &str) -> Option<&str> {
    let (topic, _) = name.strip_suffix(".dead")?.rsplit_once('.')?;
    (name.len() <= crate::basics::limits::NAME_BYTES_MAX).then_some(topic)
}

tagged! {
    /// Lists one page of tokens.
    pub struct ListTokens {
        /// The last name of the previous page.
        1 => after: Option<String>,
    }
}

tagged! {
    /// The reply to [`ListTokens`].
    #[non_exhaustive]
    pub struct TokenPage {
        /// In name order, at most 100.
        1 => tokens: Vec<TokenDetails>,
        /// Whether another page follows.
        2 => more: bool,
    }
}

tagged! {
    /// An API token's metadata and limits, without the secret.
    #[non_exhaustive]
    pub struct TokenDetails {
        1 => name: String,
        2 => created_at: Timestamp,
        3 => limits: TokenLimits,
        /// Whether the token has expired. It keeps its name until it is revoked.
        4 => expired: bool,
    }
}

tagged! {
    /// Asks for the SQS key pair of the caller's own token.
    pub struct ShowSqsKey {}
}

tagged! {
    /// The credentials with which an SQS client acts as a token.
    #[non_exhaustive]
    pub struct SqsKeyPair {
        1 => access_key_id: String,
        2 => secret_access_key: String,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_reaches_dead_letters_only_together_with_their_topic() {
        for (scopes, topic, expected) in [
            ("read:orders.*", "orders.billing.dead", false),
            ("admin:orders.billing.*", "orders.billing.dead", false),
            ("read:orders.*", "orders.billing.dead.hook.dead", false),
            ("read:orders.* publish:orders", "orders.billing.dead", false),
            ("read:orders", "orders.billing.dead", false),
            ("read:orders.* read:orders", "orders.billing.dead", true),
            ("read:orders.*", "orders.eu.billing.dead", true),
            ("read:orders.*", "orders.dead", true),
            ("read:orders*", "orders.billing.dead.hook.dead", true),
            ("read:orders.billing.dead", "orders.billing.dead", true),
            ("read:orders.billing.dead*", "orders.billing.dead.hook.dead", true),
            ("read:*", "orders.billing.dead", true),
        ] {
            let allow = scopes.split(' ').map(|scope| scope.parse().unwrap()).collect();
            let limits = TokenLimits { allow, ..TokenLimits::default() };
            assert_eq!(limits.allows(Action::Read, Some(topic)), expected, "{scopes} {topic}");
        }
    }
}
