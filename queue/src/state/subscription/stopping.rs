//! The handlers whose message was cancelled, and that have yet to stop. From `Level::Failures` on, a purge, a seek and an
//! eviction count as cancels too.
//!
//! A worker learns of a cancel only at its next renewal. Such a handler keeps its message, its ordered key, its coalesce key
//! and its place under every limit on concurrency, until the worker settles the cancelled lease or stops renewing it, and at
//! most [`HANDLER_STOP_MS_MAX`] beyond the lease's deadline.
//!
//! Only `apply` changes the handlers, and only dispatch and views read them. Snapshots have them from `Level::Outages` on.

use std::collections::BTreeMap;
use std::ops::Range;

use millpond_protocol::Timestamp;
use millpond_protocol::control::LeaseName;
use serde::{Deserialize, Serialize};

use super::Subscription;
use super::takes::TakeScope;
use super::tasks::TaskId;
use crate::planted::tasks::TaskBug;
use crate::record::{KeyHash, LoggedSettlement};
use crate::state::topic::Topic;
use crate::state::topic::coalesced::KeyDigest;

// Replaying a log depends on these values.
/// How long a cancelled handler may keep its key. The libraries give up on a handler after half of this.
const HANDLER_STOP_MS_MAX: u64 = 60_000;
/// The maximum number of handlers that one subscription waits for.
const STOPPING_MAX: usize = 1_024;

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct StoppingHandlers {
    /// Keyed by offset. An expired entry stays until the next settlement or cancel.
    handlers: BTreeMap<u64, Handler>,
    /// Whether they may differ from the last snapshot.
    #[serde(skip)]
    pub is_changed: bool,
    /// The time of the last dispatch pass, and whether it had any handler to wait for.
    #[serde(skip)]
    seen_at: Timestamp,
    #[serde(skip)]
    was_waiting: bool,
}

#[derive(Copy, Clone, Debug, Serialize, Deserialize)]
struct Handler {
    lease: LeaseName,
    lease_ms: u64,
    until: Timestamp,
    latest: Timestamp,
    /// These two are `None` if the lanes did not have them. The handler then counts for every task or key. From
    /// `Level::Successors` on, the sorter finds the key if a limit per key needs it.
    task: Option<TaskId>,
    key: Option<KeyHash>,
    coalesce_key: Option<KeyDigest>,
}

impl StoppingHandlers {
    /// Notes a settlement. A renewal shows that the handler still runs, and any other that it has stopped.
    pub fn note(&mut self, lease: LeaseName, settlement: &LoggedSettlement, now: Timestamp) {
        let handler = self.handlers.get_mut(&lease.offset.0);
        if let Some(handler) = handler.filter(|it| it.lease == lease && it.until > now) {
            handler.until = match settlement {
                LoggedSettlement::Extend { lease_ms } => {
                    now.plus_ms(lease_ms.unwrap_or(handler.lease_ms)).min(handler.latest)
                }
                _ => now,
            };
        }
        self.forget_stopped(now);
    }

    /// Notes the key of a message, in case a handler runs it whose key is unknown.
    pub fn note_key(&mut self, offset: u64, key: KeyHash) {
        if let Some(handler) = self.handlers.get_mut(&offset).filter(|it| it.key.is_none()) {
            handler.key = Some(key);
            self.is_changed = true;
        }
    }

    /// Begins a dispatch pass. Returns whether the last one may have passed over messages for a handler.
    pub fn begin_pass(&mut self, now: Timestamp) -> bool {
        self.seen_at = now;
        let is_waiting = self.count() > 0;
        std::mem::replace(&mut self.was_waiting, is_waiting)
    }

    /// Forgets all handlers.
    pub fn clear(&mut self) {
        self.forget_stopped(Timestamp(u64::MAX));
    }

    pub fn is_empty(&self) -> bool {
        self.handlers.is_empty()
    }

    /// Returns when the next handler's time is up.
    pub fn next_end(&self, now: Timestamp) -> Option<Timestamp> {
        self.running(now).map(|handler| handler.until).min()
    }

    /// Returns the number of handlers that were running at the last pass, or have been cancelled since.
    pub fn count(&self) -> u64 {
        self.running(self.seen_at).count() as u64
    }

    /// Returns whether a handler still runs this message.
    pub fn runs(&self, offset: u64, now: Timestamp) -> bool {
        self.handlers.get(&offset).is_some_and(|it| it.until > now)
    }

    /// Returns the messages of the handlers that run at `now`.
    pub fn offsets(&self, now: Timestamp) -> impl Iterator<Item = u64> {
        self.running(now).map(|handler| handler.lease.offset.0)
    }

    /// Returns the keys of the handlers that run at `now`.
    pub fn keys(&self, now: Timestamp) -> impl Iterator<Item = KeyHash> {
        self.running(now).filter_map(|handler| handler.key)
    }

    pub fn holds(&self, key: KeyHash, now: Timestamp) -> bool {
        self.running(now).any(|it| it.key.is_none_or(|held| held == key))
    }

    fn running(&self, now: Timestamp) -> impl Iterator<Item = &Handler> {
        self.handlers.values().filter(move |it| it.until > now)
    }

    fn forget_stopped(&mut self, now: Timestamp) {
        if !self.is_empty() {
            self.is_changed = true;
            self.handlers.retain(|_, handler| handler.until > now);
        }
    }
}

impl Subscription {
    /// Withholds the keys and the places of the messages among `offsets` that workers run, and are about to lose.
    pub fn await_handlers(&mut self, Range { start, end }: Range<u64>, now: Timestamp) {
        self.stopping.forget_stopped(now);
        let holding = self.leases.get(start).into_iter();
        let runs = holding.chain(self.leases.between(start.saturating_add(1), end));
        let runs = runs.filter_map(|run| Some((run, self.leases.take_of(run)?, run.term?)));
        let runs = runs.filter(|(_, take, _)| {
            take.scope == TakeScope::Worker && !TaskBug::CancelFreesPlace.is_injected()
        });
        let lanes = self.lanes.as_ref().filter(|it| it.layout.uses_keys);
        let mut handlers = Vec::new();
        for (run, take, term) in runs.take(STOPPING_MAX) {
            let room = STOPPING_MAX.saturating_sub(self.stopping.handlers.len() + handlers.len());
            let offsets = (run.first.max(start)..run.end.min(end)).take(room);
            handlers.extend(offsets.map(|offset| Handler {
                lease: run.name_of(offset),
                lease_ms: take.lease_ms,
                until: term.deadline,
                latest: term.deadline.plus_ms(HANDLER_STOP_MS_MAX),
                task: self.task_id(offset),
                key: lanes.and_then(|it| Some(it.members.get(offset)?.lane().key)),
                coalesce_key: self.siblings.get(offset).map(|job| job.key),
            }));
        }
        for handler in handlers {
            (self.stopping.handlers).insert(handler.lease.offset.0, handler);
            self.stopping.is_changed = true;
        }
    }

    /// Returns how many running jobs count against a task's limit although the lanes lack them, because they are cancelled
    /// or unsorted. Not for `apply`.
    pub fn hidden_runs_of_task(&self, id: TaskId, now: Timestamp) -> u64 {
        let all = self.stopping.running(now);
        all.filter(|it| it.task.is_none_or(|task| task == id)).count() as u64 + self.unsorted_runs()
    }

    /// Likewise, for the limit per key. Returns 0 if there is no such limit.
    pub fn hidden_runs_of_key(&self, key: KeyHash, now: Timestamp) -> u32 {
        if self.rules.max_in_flight_per_key.is_none() {
            return 0;
        }
        let all = self.stopping.running(now);
        all.filter(|it| it.key.is_none_or(|own| own == key)).count() as u32
            + self.unsorted_runs() as u32
    }

    /// Returns the finished messages of the handlers that count against the limit of every key, because their own is
    /// unknown. The sorter meets unfinished ones anyway.
    pub fn handlers_without_key(&self) -> impl Iterator<Item = u64> {
        let is_limited = self.rules.max_in_flight_per_key.is_some();
        let all = self.stopping.handlers.iter().take_while(move |_| is_limited);
        all.filter(|(at, it)| it.key.is_none() && self.is_finished(**at)).map(|(at, _)| *at)
    }

    /// Returns how many more of a task's jobs may run at once. Not for `apply`.
    pub fn free_places(&self, id: TaskId, now: Timestamp) -> u64 {
        let free = self.tasks().map_or(u64::MAX, |it| it.row(id).free_leases());
        free.saturating_sub(self.hidden_runs_of_task(id, now))
    }

    /// Returns whether a cancelled handler still has this message's ordered key.
    pub fn is_key_stopping(&self, offset: u64, now: Timestamp) -> bool {
        let is_held = |key| self.stopping.holds(key, now);
        !self.stopping.is_empty() && self.ordered_key(offset).is_some_and(is_held)
    }

    /// Returns whether a cancelled handler has this message's coalesce key at `now`.
    pub fn is_coalesce_key_stopping(&self, offset: u64, topic: &Topic, now: Timestamp) -> bool {
        let is_held = |key| self.stopping.running(now).any(|it| it.coalesce_key == Some(key));
        !self.stopping.is_empty() && self.coalesce_key(offset, topic).is_some_and(is_held)
    }

    /// Returns whether a waiting job cannot start before a run ends: its own cancelled one, or one of its coalesce key.
    pub fn awaits_run(&self, offset: u64, topic: &Topic, now: Timestamp) -> bool {
        let key = self.coalesce_key(offset, topic);
        self.stopping.runs(offset, now)
            || key.is_some_and(|key| self.running_sibling(key).is_some())
            || self.is_coalesce_key_stopping(offset, topic, now)
    }

    pub(super) fn ordered_key(&self, offset: u64) -> Option<KeyHash> {
        let lanes = self.lanes.as_ref()?;
        Some(lanes.members.get(offset)?.lane().key).filter(|key| lanes.layout.orders(*key))
    }

    fn unsorted_runs(&self) -> u64 {
        self.tasks()
            .filter(|_| !TaskBug::UnsortedRunsUncounted.is_injected())
            .map_or(0, |it| self.leases.count().saturating_sub(it.running))
    }
}
