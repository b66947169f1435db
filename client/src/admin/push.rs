//! Reads and replaces the secrets with which the broker signs a subscription's pushes. Each method needs `admin` on the
//! topic.

use millpond_protocol::call::{PushSecrets, RetirePushSecret, RotatePushSecret, ShowPushSecrets};

use crate::client::Client;
use crate::error::Error;

/// # Push secrets
impl Client {
    /// Returns the active secrets of a queue subscription, whether or not it has a URL yet.
    ///
    /// # Errors
    /// `UnknownTopic` or `UnknownSubscription`; `WrongMode` for a stream subscription.
    pub async fn push_secrets(&self, topic: &str, name: &str) -> Result<PushSecrets, Error> {
        self.call(&ShowPushSecrets { topic: topic.to_owned(), subscription: name.to_owned() }).await
    }

    /// Adds a new secret, and returns both. Requests are signed with each until the older one is
    /// [retired](Self::retire_push_secret).
    ///
    /// # Errors
    /// As [`push_secrets`](Self::push_secrets), and `InvalidPolicy` if two secrets are active already.
    pub async fn rotate_push_secret(&self, topic: &str, name: &str) -> Result<PushSecrets, Error> {
        self.call(&RotatePushSecret { topic: topic.to_owned(), subscription: name.to_owned() })
            .await
    }

    /// Drops the older of two secrets, and returns the one that remains.
    ///
    /// # Errors
    /// As [`push_secrets`](Self::push_secrets), and `InvalidPolicy` if only one secret is active.
    pub async fn retire_push_secret(&self, topic: &str, name: &str) -> Result<PushSecrets, Error> {
        self.call(&RetirePushSecret { topic: topic.to_owned(), subscription: name.to_owned() })
            .await
    }
}
