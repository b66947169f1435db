//! Lists the keys of a subscription that has order by key or fair sharing.

use millpond_protocol::call::{KeyList, ListKeys};

use crate::client::Client;
use crate::error::Error;

/// # Keys
impl Client {
    /// Returns up to `limit` (at most 1,000) of the keys that have unfinished messages or are blocked by dead letters.
    ///
    /// `from` is 0 for the first page, and then the `next` of the previous one. The broker limits the time of a call,
    /// so a page may be short or empty although more follow.
    ///
    /// # Errors
    /// `Rejected` if the subscription has neither order by key nor fair sharing.
    pub async fn keys(
        &self,
        topic: &str,
        subscription: &str,
        from: u64,
        limit: u32,
    ) -> Result<KeyList, Error> {
        self.call(&list_keys(topic, subscription, from, limit)).await
    }

    /// Like [`keys`](Self::keys), but returns only the keys that are [blocked](crate::KeyStatus::is_blocked).
    ///
    /// # Errors
    /// As [`keys`](Self::keys).
    pub async fn blocked_keys(
        &self,
        topic: &str,
        subscription: &str,
        from: u64,
        limit: u32,
    ) -> Result<KeyList, Error> {
        let call = ListKeys { only_blocked: true, ..list_keys(topic, subscription, from, limit) };
        self.call(&call).await
    }
}

fn list_keys(topic: &str, subscription: &str, from: u64, limit: u32) -> ListKeys {
    ListKeys {
        topic: topic.to_owned(),
        subscription: subscription.to_owned(),
        only_blocked: false,
        from,
        limit,
    }
}
