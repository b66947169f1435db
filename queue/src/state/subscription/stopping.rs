//! The handlers whose message was cancelled, and that have yet to stop. Volatile.
//!
//! A worker learns of a cancel only at its next renewal. Such a handler keeps its ordered key, its coalesce key, and its
//! place under its task's `max_in_flight`, until the worker settles the cancelled lease or stops renewing it, and at most
//! [`HANDLER_STOP_MS_MAX`] beyond the lease's deadline.

use std::collections::BTreeMap;

use millpond_protocol::Timestamp;
use millpond_protocol::control::LeaseName;

use super::Subscription;
use super::takes::TakeScope;
use super::tasks::TaskId;
use crate::record::{KeyHash, Settlement};
use crate::state::topic::Topic;
use crate::state::topic::coalesced::KeyDigest;

/// How long a cancelled handler may keep its key. The libraries give up on a handler after half of this.
const HANDLER_STOP_MS_MAX: u64 = 60_000;
/// The maximum number of keys, and of places of tasks, that one subscription withholds.
const STOPPING_MAX: usize = 1_024;

#[derive(Debug, Default)]
pub struct StoppingHandlers {
    keys: BTreeMap<KeyHash, Handler>,
    coalesce_keys: BTreeMap<KeyDigest, Handler>,
    /// By task and offset.
    places: BTreeMap<(TaskId, u64), Handler>,
}

#[derive(Copy, Clone, Debug)]
struct Handler {
    lease: LeaseName,
    lease_ms: u64,
    until: Timestamp,
    latest: Timestamp,
}

impl StoppingHandlers {
    /// Notes a settlement. A renewal shows that the handler still runs, and any other that it has stopped.
    pub fn note(&mut self, lease: LeaseName, settlement: &Settlement, now: Timestamp) {
        let all = self.keys.values_mut().chain(self.places.values_mut());
        let all = all.chain(self.coalesce_keys.values_mut());
        for handler in all.filter(|handler| handler.lease == lease) {
            handler.until = match settlement {
                Settlement::Extend { lease_ms } => now
                    .plus_ms(lease_ms.unwrap_or(handler.lease_ms))
                    .min(handler.latest),
                _ => now,
            };
        }
    }

    /// Frees the keys and places whose time is up, and returns when the next one's is.
    pub fn expire(&mut self, now: Timestamp) -> Option<Timestamp> {
        self.keys.retain(|_, handler| handler.until > now);
        self.places.retain(|_, handler| handler.until > now);
        self.coalesce_keys.retain(|_, handler| handler.until > now);
        let all = self.keys.values().chain(self.places.values());
        let all = all.chain(self.coalesce_keys.values());
        all.map(|handler| handler.until).min()
    }

    /// Returns whether a coalesce key was withheld at the last call of `expire`, or has been since.
    pub fn has_coalesce_keys(&self) -> bool {
        !self.coalesce_keys.is_empty()
    }

    /// Returns the number of a task's places that are withheld at `now`.
    pub fn places(&self, task: TaskId, now: Timestamp) -> u64 {
        let of_task = self.places.range((task, 0)..=(task, u64::MAX));
        of_task.filter(|(_, handler)| handler.until > now).count() as u64
    }

    /// Returns whether a key is withheld at `now`. Without consumers, nothing calls `expire`.
    pub fn holds(&self, key: KeyHash, now: Timestamp) -> bool {
        self.keys
            .get(&key)
            .is_some_and(|handler| handler.until > now)
    }

    /// Returns the keys that are withheld at `now`.
    pub fn keys(&self, now: Timestamp) -> impl Iterator<Item = KeyHash> {
        self.keys
            .keys()
            .copied()
            .filter(move |key| self.holds(*key, now))
    }
}

impl Subscription {
    /// Withholds the keys and the place of a message that is about to be cancelled, if a worker runs it.
    pub fn await_handler(&mut self, offset: u64) {
        if let Some(run) = self.leases.get(offset)
            && let Some((take, term)) = self.leases.take_of(run).zip(run.term)
            && take.scope == TakeScope::Worker
        {
            let handler = Handler {
                lease: run.name_of(offset),
                lease_ms: take.lease_ms,
                until: term.deadline,
                latest: term.deadline.plus_ms(HANDLER_STOP_MS_MAX),
            };
            let is_limited = self
                .task(offset)
                .is_some_and(|it| it.max_in_flight().is_some());
            let (key, task) = (self.ordered_key(offset), self.task_id(offset));
            let StoppingHandlers {
                keys,
                coalesce_keys,
                places,
            } = &mut self.dispatch.stopping;
            if let Some(job) = self
                .siblings
                .get(offset)
                .filter(|_| coalesce_keys.len() < STOPPING_MAX)
            {
                coalesce_keys.insert(job.key, handler);
            }
            if let Some(key) = key.filter(|_| keys.len() < STOPPING_MAX) {
                keys.insert(key, handler);
            }
            if let Some(task) = task.filter(|_| is_limited && places.len() < STOPPING_MAX) {
                places.insert((task, offset), handler);
            }
        }
    }

    /// Returns how many more of a task's jobs may run at once, beside its cancelled handlers. Not for `apply`.
    pub fn free_places(&self, id: TaskId, now: Timestamp) -> u64 {
        let free = self.tasks().map_or(u64::MAX, |it| it.row(id).free_leases());
        free.saturating_sub(self.dispatch.stopping.places(id, now))
    }

    /// Returns whether a cancelled handler still has this message's key.
    pub fn is_key_stopping(&self, offset: u64) -> bool {
        let stopping = &self.dispatch.stopping.keys;
        !stopping.is_empty()
            && self
                .ordered_key(offset)
                .is_some_and(|key| stopping.contains_key(&key))
    }

    /// Returns whether a cancelled handler has this message's coalesce key at `now`.
    pub fn is_coalesce_key_stopping(&self, offset: u64, topic: &Topic, now: Timestamp) -> bool {
        let stopping = &self.dispatch.stopping.coalesce_keys;
        let handler = || stopping.get(&self.coalesce_key(offset, topic)?);
        !stopping.is_empty() && handler().is_some_and(|handler| handler.until > now)
    }

    pub(super) fn ordered_key(&self, offset: u64) -> Option<KeyHash> {
        let lanes = self.lanes.as_ref()?;
        Some(lanes.members.get(offset)?.lane().key).filter(|key| lanes.layout.orders(*key))
    }
}
