//! Limits the administrative requests that one session has in flight.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::AdminRequest;

/// The maximum number of requests in flight per session. Each may produce a response of the maximum size.
const REQUESTS_MAX: u32 = 8;

/// Limits the requests that one session has in flight.
pub(super) struct RequestSlots {
    /// Every request takes one of these [`REQUESTS_MAX`] permits.
    requests: Arc<Semaphore>,
    /// The same number of permits, for responses that need memory. A page takes one. A listing takes all, because a
    /// session must not hold memory for one response while it waits for the memory of another. Changes take none, so
    /// one that is blocked by a full disk does not block listings.
    responses: Arc<Semaphore>,
}

/// Permission for one request to be in flight.
pub struct RequestSlot {
    _request: OwnedSemaphorePermit,
    _responses: OwnedSemaphorePermit,
}

impl RequestSlots {
    pub fn new() -> Self {
        let all = || Arc::new(Semaphore::new(REQUESTS_MAX as usize));
        Self {
            requests: all(),
            responses: all(),
        }
    }

    pub async fn acquire(&self, request: &AdminRequest) -> RequestSlot {
        let responses = match request.is_listing() {
            true => REQUESTS_MAX,
            false => u32::from(request.is_page()),
        };
        let request = Arc::clone(&self.requests).acquire_owned().await;
        let responses = Arc::clone(&self.responses)
            .acquire_many_owned(responses)
            .await;
        RequestSlot {
            _request: request.expect("the semaphore is never closed"),
            _responses: responses.expect("the semaphore is never closed"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use millpond_protocol::Offset;
    use millpond_protocol::control::Request;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn a_listing_waits_for_pages_but_not_for_changes_blocked_by_a_full_disk() {
        let slots = RequestSlots::new();
        let (name, topic) = ("orders".to_owned(), "orders".to_owned());
        let purge = AdminRequest::Request(Request::TopicPurge { name });
        let _blocked = slots.acquire(&purge).await;
        let peek = AdminRequest::Request(Request::Peek {
            topic,
            from: Offset(0),
            limit: 1,
        });
        let page = slots.acquire(&peek).await;
        let status = AdminRequest::Request(Request::Status);
        let waiting = timeout(Duration::ZERO, slots.acquire(&status)).await;
        assert!(waiting.is_err(), "the page may be waiting for memory");
        drop(page);
        let taken = timeout(Duration::ZERO, slots.acquire(&status)).await;
        assert!(taken.is_ok(), "the blocked purge must not delay a listing");
    }
}
