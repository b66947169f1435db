//! The subscription's side of its lanes: how leases and retries change a member's stage.

use std::ops::Bound::{Excluded, Included};

use millpond_protocol::Timestamp;

use super::{Lanes, Stage, Turn};
use crate::level::Level;
use crate::planted::{self, Bug};
use crate::record::LeaseKind;
use crate::record::{KeyHash, LaneId, PRIORITIES};
use crate::state::dirty::Dirty;
use crate::state::subscription::Subscription;
use crate::state::subscription::lease::LeaseRun;
use crate::state::subscription::redelivery::NEVER;
use crate::state::subscription::tasks::TaskId;
use crate::state::topic::Topic;

/// Replaying a log depends on this value.
const PROBE_CANDIDATES: usize = 16;

impl Subscription {
    pub fn is_ordered(&self) -> bool {
        self.lanes.as_ref().is_some_and(|lanes| lanes.layout.is_ordered)
    }

    /// Returns whether this message is a dead letter that blocks its key.
    pub fn is_blocker(&self, offset: u64) -> bool {
        self.lanes.as_ref().is_some_and(|lanes| {
            let lane = lanes.dead.get(offset);
            lane.is_some_and(|lane| lanes.blockers.contains((lane.key, offset)))
        })
    }

    /// Returns whether an ordered key has an unfinished message before this one.
    pub fn has_predecessor(&self, offset: u64) -> bool {
        let first_of_key = |lanes: &Lanes| {
            let key = lanes.members.get(offset)?.lane().key;
            let row = lanes.keys.get(key).filter(|_| lanes.layout.orders(key))?;
            row.lanes.first()?.main.first()
        };
        self.lanes.as_deref().and_then(first_of_key).is_some_and(|first| first < offset)
    }

    pub fn key_leases_max(&self) -> u32 {
        let extra = u32::from(planted::is(Bug::KeyLimitOffByOne));
        self.rules.max_in_flight_per_key.map_or(u32::MAX, |max| max + extra)
    }

    /// Returns whether a rule or an outage can hold a key back that has ready messages.
    pub fn has_limited_keys(&self) -> bool {
        self.is_ordered()
            || self.rules.max_in_flight_per_key.is_some()
            || self.rules.has_rate_per_key()
            || self.has_key_outages()
    }

    /// Returns whether a message's key has fewer leases than it may have.
    pub fn is_below_key_limit(&self, offset: u64) -> bool {
        let lanes = self.lanes.as_ref();
        let row = lanes.and_then(|lanes| lanes.keys.get(lanes.members.get(offset)?.lane().key));
        row.is_none_or(|row| row.leases < self.key_leases_max())
    }

    /// Returns the turns from which a circuit breaker's probe is chosen: the first few of each priority, among the keys
    /// without an outage of their own. With each comes whether its lane offers a message that was never delivered.
    pub fn probe_candidates(&self) -> Vec<(Turn, bool)> {
        let Some(lanes) = &self.lanes else {
            return Vec::new();
        };
        let of_rank = |rank| {
            let turns = lanes.turns_from(Turn::first_of(rank));
            turns
                .take_while(move |(turn, _)| turn.rank == rank)
                .filter(|(_, key)| !self.has_key_outage(*key))
                .take(PROBE_CANDIDATES)
        };
        let turns = (0..PRIORITIES as u8)
            .flat_map(of_rank)
            .filter(|(turn, _)| turn.leases < self.key_leases_max());
        turns.map(|(turn, key)| (turn, self.has_untried(turn, key))).collect()
    }

    /// Returns whether the lane that has this turn offers a message that was never delivered.
    pub fn has_untried(&self, turn: Turn, key: KeyHash) -> bool {
        let offers = |lanes: &Lanes| {
            let row = lanes.keys.get(key)?;
            Some(if lanes.layout.orders(key) {
                !self.retries.contains(row.next_in_order()?)
            } else {
                !row.lane(turn.priority())?.main.is_empty()
            })
        };
        self.lanes.as_deref().and_then(offers) == Some(true)
    }

    /// Returns whether the lanes, if there are any, allow a lease of this message.
    pub fn lanes_admit(&self, offset: u64) -> bool {
        let lanes = self.lanes.as_ref();
        lanes.is_none_or(|lanes| lanes.admits(offset, self.key_leases_max()))
    }

    /// Puts an unfinished message into its lane, at the stage that it is in.
    pub fn enter_lane(
        &mut self,
        offset: u64,
        place: (LaneId, TaskId),
        topic: &Topic,
        now: Timestamp,
    ) {
        let stage = match self.retry_stage(offset, now) {
            Some(stage) => stage,
            None if self.leases.get(offset).is_some() => Stage::Leased,
            None if topic.delays.contains(offset) => Stage::Delayed,
            None => Stage::New,
        };
        if let Some(lanes) = &mut self.lanes {
            let (lane, task) = place;
            lanes.enter(offset, lane, task, stage, now);
        }
        if matches!(stage, Stage::Backoff | Stage::Isolated) {
            self.note_if_postponed(offset);
        }
        if !matches!(stage, Stage::New | Stage::Delayed)
            && let Some(first_at) = self.retries.get(offset).and_then(|it| it.failing_since())
        {
            self.index_failing(offset, first_at);
        }
    }

    /// Updates the lanes after a waiting retry has been stored or changed. It may be a redriven message.
    pub fn note_retry(&mut self, offset: u64, now: Timestamp) {
        let Some(stage) = self.retry_stage(offset, now) else {
            return;
        };
        let is_unsorted = self.is_unsorted(offset);
        let Some(lanes) = self.lanes.as_mut().filter(|_| !is_unsorted) else {
            return;
        };
        if planted::is(Bug::RetryLosesItsPlace)
            && let Some(member) = lanes.members.get(offset)
        {
            let lane = LaneId { key: KeyHash::NONE, ..member.lane() };
            lanes.leave(offset, offset + 1);
            lanes.enter(offset, lane, member.task(), member.stage(), now);
        }
        if !lanes.set_stage(offset, stage) {
            match lanes.place_of_dead(offset) {
                Some((lane, task)) => lanes.enter(offset, lane, task, stage, now),
                None => lanes.stragglers.insert_new(offset, ()),
            }
        }
        self.note_if_postponed(offset);
    }

    /// Returns the retries that have come due since the lanes last looked, as (due time, offset).
    pub fn unwoken(&self, now: Timestamp) -> impl Iterator<Item = (Timestamp, u64)> {
        let from = self.lanes.as_ref().map(|lanes| lanes.progress.woken_to);
        let due =
            from.map(|from| self.retries.due().keys((Excluded(from), Included((now, u64::MAX)))));
        due.into_iter().flatten()
    }

    /// Makes up to `max` due retries ready in their lanes.
    pub fn wake_retries(&mut self, now: Timestamp, max: usize) {
        let due: Vec<_> = self.unwoken(now).take(max).collect();
        let Some(lanes) = &mut self.lanes else {
            return;
        };
        for (at, offset) in due {
            if lanes.members.get(offset).is_some_and(|member| member.stage() == Stage::Backoff) {
                let stage = lanes.due_stage();
                lanes.set_stage(offset, stage);
            }
            lanes.progress.woken_to = (at, offset);
        }
    }

    /// Leases the message at `run.first` if the lanes allow it, and returns whether it did.
    pub fn lease_from_lane(
        &mut self,
        run: LeaseRun,
        topic: &Topic,
        now: Timestamp,
        level: Level,
        dirty: &mut Dirty,
    ) -> bool {
        let offset = run.first;
        let run = LeaseRun { end: offset + 1, ..run };
        let lanes = self.lanes.as_ref();
        let is_admitted = || self.key_outage_admits(offset, now) && self.task_admits(offset, now);
        let Some(lanes) = lanes.filter(|_| is_admitted()) else {
            return false;
        };
        // One visibility take may have several consecutive messages of an ordered key.
        let is_batch = run.session == LeaseKind::Visibility.holder();
        let follows = |(at, key, last)| at == now && lanes.follower(key, last) == Some(offset);
        if !(self.lanes_admit(offset) || is_batch && lanes.last_lease.is_some_and(follows)) {
            return false;
        }
        let ready_at = self.tasks().and_then(|_| self.ready_since(offset, topic));
        if self.lease_out_of_order(run, now, dirty) == offset {
            if run.delivery != self.delivery_base + 1 || self.retries.contains(offset) {
                return false;
            }
            self.delivery_top = self.delivery_top.max(run.delivery);
            self.leases.insert(run);
        }
        self.note_key_probe(run.name_of(offset), now);
        if self.tasks().is_some() {
            self.note_task_lease(offset, ready_at, now);
        }
        if let Some(due) = ready_at.filter(|_| level >= Level::Failures) {
            self.skip_untried_time(offset, due, now);
        }
        if let Some(lanes) = &mut self.lanes {
            if self.rules.has_rate_per_key()
                && let Some(member) = lanes.members.get(offset)
            {
                lanes.rates.charge(member.lane().key, now);
            }
            lanes.set_stage(offset, Stage::Leased);
            if is_batch {
                lanes.last_lease =
                    lanes.members.get(offset).map(|member| (now, member.lane().key, offset));
            }
        }
        true
    }

    /// Returns the stage of a message that has a waiting retry entry, if there are lanes.
    fn retry_stage(&mut self, offset: u64, now: Timestamp) -> Option<Stage> {
        let lanes = self.lanes.as_mut()?;
        let due = self.retries.get(offset)?.due()?;
        Some(if due == NEVER {
            Stage::Delayed
        } else if self.retries.is_set_apart((due, offset)) {
            Stage::Isolated
        } else if due <= now {
            lanes.due_stage()
        } else {
            Stage::Backoff
        })
    }
}
