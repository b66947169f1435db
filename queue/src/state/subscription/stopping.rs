//! The ordered keys whose running message was cancelled, and whose handler has yet to stop. Volatile.
//!
//! A worker learns of a cancel only at its next renewal. Dispatch withholds the key's next message until the worker
//! settles the cancelled lease or stops renewing it, and at most [`HANDLER_STOP_MS_MAX`] beyond the lease's deadline.

use std::collections::BTreeMap;

use millpond_protocol::Timestamp;
use millpond_protocol::control::LeaseName;

use super::Subscription;
use super::takes::TakeScope;
use crate::record::{KeyHash, Settlement};

/// How long a cancelled handler may keep its key. The libraries give up on a handler after half of this.
const HANDLER_STOP_MS_MAX: u64 = 60_000;
/// The maximum number of keys that one subscription withholds.
const STOPPING_MAX: usize = 1_024;

#[derive(Debug, Default)]
pub struct StoppingHandlers(BTreeMap<KeyHash, Handler>);

#[derive(Debug)]
struct Handler {
    lease: LeaseName,
    lease_ms: u64,
    until: Timestamp,
    latest: Timestamp,
}

impl StoppingHandlers {
    /// Notes a settlement. A renewal shows that the handler still runs, and any other that it has stopped.
    pub fn note(&mut self, lease: LeaseName, settlement: &Settlement, now: Timestamp) {
        if let Some(handler) = self.0.values_mut().find(|handler| handler.lease == lease) {
            handler.until = match settlement {
                Settlement::Extend { lease_ms } => now
                    .plus_ms(lease_ms.unwrap_or(handler.lease_ms))
                    .min(handler.latest),
                _ => now,
            };
        }
    }

    /// Frees the keys whose time is up, and returns when the next one's is.
    pub fn expire(&mut self, now: Timestamp) -> Option<Timestamp> {
        self.0.retain(|_, handler| handler.until > now);
        self.0.values().map(|handler| handler.until).min()
    }

    /// Returns whether a key is withheld at `now`. Without consumers, nothing calls `expire`.
    pub fn holds(&self, key: KeyHash, now: Timestamp) -> bool {
        self.0.get(&key).is_some_and(|handler| handler.until > now)
    }

    /// Returns the keys that are withheld at `now`.
    pub fn keys(&self, now: Timestamp) -> impl Iterator<Item = KeyHash> {
        self.0
            .keys()
            .copied()
            .filter(move |key| self.holds(*key, now))
    }
}

impl Subscription {
    /// Withholds the key of a message that is about to be cancelled, if it is ordered and a worker runs it.
    pub fn await_handler(&mut self, offset: u64) {
        if let Some(key) = self.ordered_key(offset)
            && let Some(run) = self.leases.get(offset)
            && let Some((take, term)) = self.leases.take_of(run).zip(run.term)
            && take.scope == TakeScope::Worker
            && self.dispatch.stopping.0.len() < STOPPING_MAX
        {
            let handler = Handler {
                lease: run.name_of(offset),
                lease_ms: take.lease_ms,
                until: term.deadline,
                latest: term.deadline.plus_ms(HANDLER_STOP_MS_MAX),
            };
            self.dispatch.stopping.0.insert(key, handler);
        }
    }

    /// Returns whether a cancelled handler still has this message's key.
    pub fn is_key_stopping(&self, offset: u64) -> bool {
        let stopping = &self.dispatch.stopping.0;
        !stopping.is_empty()
            && self
                .ordered_key(offset)
                .is_some_and(|key| stopping.contains_key(&key))
    }

    fn ordered_key(&self, offset: u64) -> Option<KeyHash> {
        let lanes = self.lanes.as_ref()?;
        Some(lanes.members.get(offset)?.lane().key).filter(|key| lanes.layout.orders(*key))
    }
}
