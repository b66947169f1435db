//! Decides when a handler may start: after a cancelled handler of the same key has stopped, and within a shared limit.
//!
//! A handler that blocks its thread cannot be cancelled, so it may still run when its retry or its key's next message
//! arrives. The time at the gate does not count toward the processing timeout.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use millpond_protocol::Offset;
use millpond_protocol::control::LostReason;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::consumer::delivery::{Extender, Lease};
use crate::message::received::Received;

/// How long a message waits for a cancelled handler of its key.
const STOP_WAIT_MAX: Duration = Duration::from_secs(30);

pub(super) struct Gate {
    limit: Option<Arc<Semaphore>>,
    /// The last handler that has started for each key, while it runs.
    keys: Mutex<HashMap<Vec<u8>, Arc<Running>>>,
}

struct Running {
    offset: Offset,
    lease: Extender,
    stopped: CancellationToken,
}

/// The permission to run a handler. Drop it when the handler has stopped.
pub(super) struct Pass<'a> {
    gate: &'a Gate,
    key: &'a [u8],
    running: Option<Arc<Running>>,
    _slot: Option<OwnedSemaphorePermit>,
}

impl Gate {
    pub fn new(limit: Option<Arc<Semaphore>>) -> Self {
        Self { limit, keys: Mutex::default() }
    }

    /// Waits until the handler of this message may start. Cancel-safe.
    pub async fn enter<'a>(&'a self, message: &'a Received, lease: &Lease) -> Pass<'a> {
        let key = message.key();
        let offset = message.offset();
        if let Some(earlier) = self.cancelled_handler(key, offset) {
            let stopped = timeout(STOP_WAIT_MAX, earlier.stopped.cancelled());
            if Box::pin(extending(lease, stopped)).await.is_err() {
                tracing::warn!(
                    "a cancelled handler of this key blocks its thread; continuing beside it"
                );
            }
        }
        let slot = match &self.limit {
            None => None,
            Some(limit) => match Arc::clone(limit).try_acquire_owned() {
                Ok(slot) => Some(slot),
                Err(_) => Box::pin(extending(lease, Arc::clone(limit).acquire_owned())).await.ok(),
            },
        };
        let running = (!key.is_empty()).then(|| {
            let running = Arc::new(Running {
                offset,
                lease: lease.extender(),
                stopped: CancellationToken::new(),
            });
            self.keys.lock().insert(key.to_vec(), Arc::clone(&running));
            running
        });
        Pass { gate: self, key, running, _slot: slot }
    }

    fn cancelled_handler(&self, key: &[u8], offset: Offset) -> Option<Arc<Running>> {
        if key.is_empty() {
            return None;
        }
        let earlier = self.keys.lock().get(key).cloned()?;
        // A retry can arrive before the news that the earlier lease is lost.
        let is_cancelled = earlier.offset == offset
            || matches!(
                earlier.lease.lost(),
                Some(LostReason::ProcessingTimeout | LostReason::Purged)
            );
        is_cancelled.then_some(earlier)
    }
}

impl Drop for Pass<'_> {
    fn drop(&mut self) {
        if let Some(running) = &self.running {
            let mut keys = self.gate.keys.lock();
            if keys.get(self.key).is_some_and(|last| Arc::ptr_eq(last, running)) {
                keys.remove(self.key);
            }
            running.stopped.cancel();
        }
    }
}

/// Restarts the processing timeout while `wait` runs, and when it ends.
async fn extending<T>(lease: &Lease, wait: impl Future<Output = T>) -> T {
    let mut wait = pin!(wait);
    let extender = lease.extender();
    loop {
        let ended = timeout(lease.processing_timeout() / 3, &mut wait).await;
        drop(extender.extend());
        if let Ok(value) = ended {
            return value;
        }
    }
}
