//! Creates and lists API tokens with scopes, an expiry or a publish rate, and reads SQS key pairs.

use std::time::Duration;

use millpond_protocol::call::{
    CreatedToken, ListTokens, NewToken, ShowSqsKey, SqsKeyPair, TokenDetails,
};
use millpond_protocol::scope::Scope;

use crate::client::Client;
use crate::error::Error;
use crate::limits::LIST_PAGES_MAX;

/// The restrictions of a new token. The default gives full rights and never expires.
///
/// ```no_run
/// # async fn run(client: millpond_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use std::time::Duration;
/// use millpond_client::TokenOptions;
///
/// let options = TokenOptions::new()
///     .allow("publish:orders".parse()?)
///     .expires_in(Duration::from_secs(3_600))
///     .publish_rate(100);
/// let secret = client.new_token_with("shop", options).await?.token;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct TokenOptions(NewToken);

impl TokenOptions {
    /// Returns options that restrict nothing.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a scope. A token with scopes may do only what one of them allows. At most 32.
    pub fn allow(mut self, scope: Scope) -> Self {
        self.0.allow.push(scope);
        self
    }

    /// Sets the token's lifetime, from 1 ms to 3,650 days.
    pub fn expires_in(mut self, lifetime: Duration) -> Self {
        self.0.expires_in_ms = Some(lifetime.as_millis().try_into().unwrap_or(u64::MAX));
        self
    }

    /// Limits the messages that the token publishes per second, over all of its connections. At least 1.
    pub fn publish_rate(mut self, per_s: u32) -> Self {
        self.0.publish_rate_per_s = Some(per_s);
        self
    }
}

/// # Scoped tokens
impl Client {
    /// Creates an API token with restrictions, and returns it with its SQS key pair. The token cannot be read again.
    ///
    /// # Errors
    /// `Rejected` with `AlreadyExists`, with `InvalidPolicy` for an option that is
    /// out of range, or with `Unauthorized` if this client's token may not create that token.
    pub async fn new_token_with(
        &self,
        name: &str,
        options: TokenOptions,
    ) -> Result<CreatedToken, Error> {
        let call = NewToken { name: name.to_owned(), ..options.0 };
        self.call(&call).await
    }

    /// Returns the API tokens with their restrictions, in name order.
    ///
    /// # Errors
    /// `Rejected` with `Unauthorized` without the scope `admin:*`.
    pub async fn token_details(&self) -> Result<Vec<TokenDetails>, Error> {
        let mut tokens: Vec<TokenDetails> = Vec::new();
        for _ in 0..LIST_PAGES_MAX {
            let after = tokens.last().map(|token| token.name.clone());
            let page = self.call(&ListTokens { after }).await?;
            tokens.extend(page.tokens);
            if !page.more {
                return Ok(tokens);
            }
        }
        Err(Error::Protocol("its list of tokens does not end".to_owned()))
    }

    /// Returns the SQS key pair of this client's own token.
    ///
    /// # Errors
    /// `Rejected` with `WrongMode` if the client has no token.
    pub async fn sqs_key_pair(&self) -> Result<SqsKeyPair, Error> {
        self.call(&ShowSqsKey {}).await
    }
}
