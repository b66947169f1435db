//! The memory that one request holds, from the arrival of its body until its response has been built.
//!
//! Two rules keep requests within the budget and free of deadlocks:
//!
//! - A large response is reserved before it is built, and keeps that reservation until it has been sent.
//! - A request waits for memory without a time limit only while it holds none.

use std::sync::Arc;
use std::time::Duration;

use millpond_protocol::{ErrorCode, WireError};
use parking_lot::Mutex;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::resources::memory::{Class, MemoryBudget, Permit, Share};

/// The maximum size of a body that needs no permit. It is part of its connection's fixed memory.
pub(super) const SMALL_BYTES_MAX: usize = 2 << 10;
/// How long a request waits for memory before it is refused.
pub(super) const MEMORY_WAIT: Duration = Duration::from_secs(5);
const MEMORY_RETRY_MS: u32 = 1_000;

/// The permits of one request. The listener and the handler each have a clone, and the last one releases them.
#[derive(Clone)]
pub(super) struct RequestPermits(Arc<Mutex<Held>>);

struct Held {
    body: Vec<Permit>,
    response: Vec<Permit>,
    is_crowded: bool,
    end_wait: Option<CancellationToken>,
}

impl RequestPermits {
    pub(super) fn new(body: Vec<Permit>) -> Self {
        let response = Vec::new();
        Self(Arc::new(Mutex::new(Held { body, response, is_crowded: false, end_wait: None })))
    }

    /// Returns a clone, unless the request holds no permit now.
    pub(super) fn if_any(&self) -> Option<Self> {
        let held = self.0.lock();
        (!held.body.is_empty() || !held.response.is_empty()).then(|| self.clone())
    }

    /// Releases the memory of the request's body, which must have been dropped.
    pub(super) fn release_body(&self) {
        self.0.lock().body.clear();
    }

    /// Removes and returns the permits of the request's body.
    pub(super) fn take_body(&self) -> Vec<Permit> {
        std::mem::take(&mut self.0.lock().body)
    }

    /// Notes that the broker has no room for this request to wait for messages.
    pub(super) fn set_crowded(&self) {
        self.0.lock().is_crowded = true;
    }

    pub(super) fn is_crowded(&self) -> bool {
        self.0.lock().is_crowded
    }

    /// Returns a token that ends this request's wait for messages, and leaves the request to be completed.
    pub(super) fn allow_ending_wait(&self) -> CancellationToken {
        self.0.lock().end_wait.get_or_insert_default().clone()
    }

    pub(super) fn end_wait(&self) -> Option<CancellationToken> {
        self.0.lock().end_wait.clone()
    }

    /// Keeps permits that the service layer has reserved for the response.
    pub(super) fn keep(&self, permits: impl IntoIterator<Item = Permit>) {
        self.0.lock().response.extend(permits);
    }

    /// Reserves memory for a response of up to `bytes`, before the request takes effect.
    pub(super) async fn reserve_response(
        &self,
        memory: &MemoryBudget,
        share: &Share,
        bytes: usize,
    ) -> Result<(), WireError> {
        if bytes > SMALL_BYTES_MAX {
            let waiting = Box::pin(memory.acquire(bytes as u64, Class::Outbound, share));
            let permit = timeout(MEMORY_WAIT, waiting).await;
            self.keep([permit.map_err(|_| out_of_memory())??]);
        }
        Ok(())
    }

    /// Adds `bytes` to the response's memory without waiting. Returns false if they are not free now.
    pub(super) fn try_reserve(&self, memory: &MemoryBudget, share: &Share, bytes: usize) -> bool {
        if bytes > SMALL_BYTES_MAX {
            let Some(permit) = memory.try_acquire(bytes as u64, Class::Outbound, share) else {
                return false;
            };
            self.keep([permit]);
        }
        true
    }

    /// Removes and returns the permits of the response.
    pub(super) fn take_response(&self) -> Vec<Permit> {
        std::mem::take(&mut self.0.lock().response)
    }
}

pub(super) fn out_of_memory() -> WireError {
    let text = "the broker's memory for messages is used up; try again later";
    WireError::new(ErrorCode::Memory, text).retry_after(MEMORY_RETRY_MS)
}
