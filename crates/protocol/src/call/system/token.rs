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
        self.allow.is_empty() || self.allow.iter().any(|scope| scope.allows(action, topic))
    }

    /// Returns whether the scopes allow any action on `topic`. `None` stands for all topics at once.
    #[must_use]
    pub fn covers(&self, topic: Option<&str>) -> bool {
        self.allow.is_empty() || self.allow.iter().any(|scope| scope.covers(topic))
    }

    /// Returns a sentence for each topic whose dead letters a scope reaches, although the token lacks that action on
    /// the topic itself.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for scope in &self.allow {
            let action = scope.action();
            let foreign = scope.reached_parents().filter(|topic| !self.allows(action, Some(topic)));
            warnings.extend(foreign.map(|topic| {
                format!(
                    "the scope {scope} does not cover the topic {topic}, but reaches its dead letters, in topics named \
                     {topic}.SUBSCRIPTION.dead; name each topic instead, or add {action}:{topic} if that is intended"
                )
            }));
        }
        warnings
    }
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
