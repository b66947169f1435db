//! The takes that are waiting for a subscription's messages, and the names of recent takers. Volatile.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use millpond_protocol::{SubscriptionId, Timestamp};

use super::tasks::{TaskChoice, Workers};
use crate::limits::{TAKER_ACTIVE_MS, TAKER_NAMES_MAX};
use crate::record::LeaseKind;

/// The sender of a take or of settlements, as far as it is known.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Requester {
    /// The consumer name that the request gives.
    pub consumer: Option<String>,
    /// The name of its token.
    pub token: Option<String>,
}

/// A request for messages under timed leases.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Taker {
    /// Identifies the request. Lower ids are served first.
    pub id: u64,
    /// The maximum number of messages. The take is served as soon as one is ready.
    pub count: u32,
    /// The approximate maximum size of the messages. At least one is taken, whatever its size.
    pub bytes: u64,
    pub kind: LeaseKind,
    pub lease_ms: u64,
    /// When to stop waiting. Ready messages are taken even if this time has passed.
    pub until: Timestamp,
}

/// A take over several subscriptions, by a worker with one budget for all of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkerTake {
    /// The maximum number of messages in all.
    pub count: u32,
    /// The maximum number of suspected poison messages among them.
    pub suspects: u32,
    pub parts: Vec<TakePart>,
    /// The subscriptions of which it accepts only some tasks.
    pub choices: BTreeMap<SubscriptionId, TaskChoice>,
}

/// The part of a [`WorkerTake`] for one subscription.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct TakePart {
    pub subscription: SubscriptionId,
    /// It has the id of the whole take.
    pub taker: Taker,
    /// The number of the subscription's messages that the worker is running.
    pub running: u32,
}

/// The workers' takes that have not ended, by id.
#[derive(Debug, Default)]
pub struct WorkerTakes {
    /// Those that dispatch has not seen yet.
    pub new: BTreeMap<u64, WorkerTake>,
    /// Those that are being served, or whose parts are among the subscriptions' [`Takers`].
    pub open: BTreeMap<u64, OpenWorkerTake>,
    /// Counts the parts that have been served.
    pub dealt: u64,
}

#[derive(Debug)]
pub struct OpenWorkerTake {
    /// The number of suspects that it still accepts.
    pub suspects: u32,
    /// The subscriptions in which it waits.
    pub waits_in: BTreeSet<SubscriptionId>,
    pub choices: BTreeMap<SubscriptionId, TaskChoice>,
}

impl WorkerTakes {
    /// Notes that a take's wait in one subscription is over. Returns whether it waits in no other.
    pub fn end_wait(&mut self, taker: u64, id: SubscriptionId) -> bool {
        let is_over = self.open.get_mut(&taker).is_none_or(|take| {
            take.waits_in.remove(&id);
            take.waits_in.is_empty()
        });
        if is_over {
            self.open.remove(&taker);
        }
        is_over
    }
}

/// The takes that wait in one subscription. Those that accept the same tasks form a group, so that dispatch can ask one
/// in place of all.
#[derive(Debug, Default)]
pub struct Takers {
    by_id: BTreeMap<u64, Waiting>,
    by_deadline: BTreeSet<(Timestamp, u64)>,
    by_group: BTreeSet<(TakerGroup, u64)>,
    /// The lowest id of each group.
    heads: BTreeSet<u64>,
}

#[derive(Debug)]
struct Waiting {
    taker: Taker,
    worker: Option<Arc<str>>,
    group: TakerGroup,
}

/// Identifies the tasks that a take accepts. The order of groups means nothing.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TakerGroup {
    /// The address of the statement that its worker shares with others, or 0 if no registration is known.
    statement: usize,
    /// A hash of the tasks that it excepts, or 0 if there are none.
    except: u64,
}

impl Takers {
    pub fn insert(&mut self, taker: Taker, choice: Option<&TaskChoice>, workers: &Workers) {
        self.remove(taker.id);
        let worker = choice.and_then(|it| it.worker.clone());
        let except = choice.map(|it| &it.except).filter(|it| !it.is_empty());
        let hash = |names| BuildHasherDefault::<DefaultHasher>::new().hash_one(names);
        let group = TakerGroup {
            statement: statement_of(worker.as_deref(), workers),
            except: except.map_or(0, hash),
        };
        self.join(group, taker.id);
        self.by_deadline.insert((taker.until, taker.id));
        let waiting = Waiting { taker, worker, group };
        self.by_id.insert(taker.id, waiting);
    }

    pub fn remove(&mut self, id: u64) -> Option<Taker> {
        let Waiting { taker, group, .. } = self.by_id.remove(&id)?;
        self.by_deadline.remove(&(taker.until, id));
        self.leave(group, id);
        Some(taker)
    }

    /// Moves each take to its present group. Call it whenever a registration is added, replaced or removed.
    pub fn regroup(&mut self, workers: &Workers) {
        let mut all = std::mem::take(&mut self.by_id);
        for (id, Waiting { worker, group, .. }) in &mut all {
            let statement = statement_of(worker.as_deref(), workers);
            if statement != group.statement {
                self.leave(*group, *id);
                group.statement = statement;
                self.join(*group, *id);
            }
        }
        self.by_id = all;
    }

    fn join(&mut self, group: TakerGroup, id: u64) {
        match self.member_from(group, 0) {
            Some(head) if head < id => {}
            head => {
                if let Some(head) = head {
                    self.heads.remove(&head);
                }
                self.heads.insert(id);
            }
        }
        self.by_group.insert((group, id));
    }

    fn leave(&mut self, group: TakerGroup, id: u64) {
        self.by_group.remove(&(group, id));
        if self.heads.remove(&id) {
            self.heads.extend(self.member_from(group, id));
        }
    }

    fn member_from(&self, group: TakerGroup, id: u64) -> Option<u64> {
        let mut members = self.by_group.range((group, id)..=(group, u64::MAX));
        members.next().map(|(_, id)| *id)
    }

    /// Returns the takes, starting with the one that has waited longest.
    pub fn iter(&self) -> impl Iterator<Item = Taker> {
        self.by_id.values().map(|it| it.taker)
    }

    /// Returns the id of the take that has waited longest in each group.
    pub fn heads(&self) -> impl Iterator<Item = u64> {
        self.heads.iter().copied()
    }

    /// Returns the first take from this id on that is the head of its group, or a member of one of `groups`.
    pub fn first_from(&self, id: u64, groups: &[TakerGroup]) -> Option<Taker> {
        let members = groups.iter().filter_map(|it| self.member_from(*it, id));
        let head = self.heads.range(id..).next().copied();
        Some(self.by_id.get(&members.chain(head).min()?)?.taker)
    }

    pub fn group_of(&self, id: u64) -> Option<TakerGroup> {
        Some(self.by_id.get(&id)?.group)
    }

    /// Returns the earliest deadline, and the id of its take.
    pub fn first_deadline(&self) -> Option<(Timestamp, u64)> {
        self.by_deadline.first().copied()
    }

    pub fn ids(&self) -> impl Iterator<Item = u64> {
        self.by_id.keys().copied()
    }

    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }
}

fn statement_of(worker: Option<&str>, workers: &Workers) -> usize {
    let worker = worker.and_then(|id| workers.all.get(id));
    worker.map_or(0, |it| Arc::as_ptr(&it.statement).addr())
}

/// The consumers that have named themselves in a request, each with the time of its last one.
#[derive(Debug, Default)]
pub struct TakerNames(BTreeMap<String, Timestamp>);

impl TakerNames {
    /// Notes a request. A new name is left out while [`TAKER_NAMES_MAX`] others are active.
    pub fn insert(&mut self, name: &str, now: Timestamp) {
        if !self.refresh(name, now) {
            self.0.retain(|_, at| now.ms_since(*at) < TAKER_ACTIVE_MS);
            if self.0.len() < TAKER_NAMES_MAX {
                self.0.insert(name.to_owned(), now);
            }
        }
    }

    /// Notes a request of a known consumer. Returns false if the name is not known.
    pub fn refresh(&mut self, name: &str, now: Timestamp) -> bool {
        self.0.get_mut(name).map(|at| *at = now).is_some()
    }

    pub fn remove(&mut self, name: &str) {
        self.0.remove(name);
    }

    /// Returns the consumers whose last request is recent, by name.
    pub fn active(&self, now: Timestamp) -> impl Iterator<Item = (&str, Timestamp)> {
        let all = self.0.iter().map(|(name, at)| (name.as_str(), *at));
        all.filter(move |(_, at)| now.ms_since(*at) < TAKER_ACTIVE_MS)
    }
}
