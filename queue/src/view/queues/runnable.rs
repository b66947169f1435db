//! Counts the messages that idle consumers could start now, which is the figure to scale workers by.
//!
//! Without consumers no record wakes the lanes, so the count includes the retries, delays and rests that have ended since
//! the last one. It reads a bounded number of rows, and takes an upper bound for those that it has not read.
//!
//! A stored count would have to be rebuilt when a limit changes, and would miss what comes due without a record.

use std::collections::BTreeMap;

use millpond_protocol::control::SubscriptionView;
use millpond_protocol::{SubscriptionId, Timestamp};

use crate::queue::Queue;
use crate::record::{KeyHash, PRIORITIES};
use crate::state::subscription::Subscription;
use crate::state::subscription::lanes::{KeyRow, Lanes, Line, Stage, Turn};
use crate::state::topic::Topic;

/// The number of rows that one count reads from each of its sources. Fewer in unit tests.
const ROWS_READ_MAX: usize = if cfg!(test) { 16 } else { 1_000 };
/// The number of further turns that it counts. A row holds 32 of them.
const TURNS_COUNTED_MAX: usize = 32 * ROWS_READ_MAX;

impl Queue {
    /// Returns how many messages could be delivered at `now` if the subscription of this view had enough consumers.
    /// The view must be current.
    #[must_use]
    pub fn runnable(&self, view: &SubscriptionView, now: Timestamp) -> u64 {
        let Some((sub, topic)) = self.subscription_and_topic(view.id) else {
            return 0;
        };
        if sub.paused || sub.is_held() || self.scheduler.hold.is_some() {
            return 0;
        }
        if !sub.is_queue() {
            return view.ready;
        }
        let unsorted = self.lane_status(sub.id).map_or(0, |it| it.unsorted);
        let (of_tasks, aside) = self
            .task_survey(sub.id, now)
            .map(|it| it.runnable())
            .unzip();
        let limits = [
            of_tasks,
            Some(
                view.ready
                    .saturating_sub(unsorted + sub.retries.held().len()),
            ),
            // Proposed leases are not in flight yet, so they count here.
            Some(sub.free_leases_after(sub.dispatch.count)),
            sub.rate_allowance(now).map(|it| it.count),
            sub.is_at_max_retrying().then(|| sub.retries.ready(now)),
            // One consumer has to stay for the probes, also between them.
            sub.flow.outage.map(|it| u64::from(!sub.has_probe(&it))),
        ];
        let max = limits.into_iter().flatten().min().unwrap_or(0);
        match sub.lanes.as_deref() {
            Some(lanes) if max > 0 && sub.has_limited_keys() => {
                let count = KeyCount {
                    sub,
                    topic,
                    lanes,
                    now,
                };
                (count.up_to(max) + aside.unwrap_or(0)).min(max)
            }
            _ => max,
        }
    }

    /// Estimates the number of rows that [`Self::runnable`] reads.
    pub(in crate::view) fn runnable_work(&self, id: SubscriptionId) -> u64 {
        let sub = self
            .subscriptions
            .get(&id)
            .filter(|sub| sub.has_limited_keys());
        let lanes = sub.and_then(|sub| sub.lanes.as_ref());
        lanes.map_or(0, |lanes| lanes.members.len().min(ROWS_READ_MAX as u64))
    }
}

/// Counts runnable messages key by key.
struct KeyCount<'a> {
    sub: &'a Subscription,
    topic: &'a Topic,
    lanes: &'a Lanes,
    now: Timestamp,
}

impl KeyCount<'_> {
    fn up_to(&self, max: u64) -> u64 {
        let Self {
            sub, lanes, now, ..
        } = *self;
        // Step 1: find the keys that may have something to deliver, each with its ready messages that are in no line.
        // The messages without a key may have other limits than the keys, so they are always counted.
        let mut keys = BTreeMap::from([(KeyHash::NONE, 0)]);
        let isolated = sub.retries.isolated().keys(..=(now, u64::MAX));
        let mut unread = self.note_due(sub.unwoken(now), Stage::Backoff, &mut keys, || {
            let due = sub.retries.due();
            due.count(lanes.progress.woken_to..=(now, u64::MAX))
        });
        unread += self.note_due(isolated, Stage::Isolated, &mut keys, || {
            sub.retries.isolated().count(..=(now, u64::MAX))
        });
        let delays = &self.topic.delays;
        unread += self.note_due(delays.ready(now), Stage::Delayed, &mut keys, || {
            delays.ready_count(now)
        });
        let mut turns = self.open_turns();
        let first = turns.by_ref().take(ROWS_READ_MAX).map(|(_, key)| key);
        for key in first.chain(lanes.rates.rested(now).take(ROWS_READ_MAX)) {
            keys.entry(key).or_default();
        }
        for key in sub.stopping.keys(now) {
            keys.entry(key).or_default();
        }

        // Step 2: assume that each key whose row is not read can give as much as its limits allow.
        let key_max = |leases: u32| match lanes.layout.is_ordered {
            true => 1,
            false => lanes
                .rates
                .burst()
                .min((sub.key_leases_max() - leases).into()),
        };
        let rested = lanes.rates.rested_count(now);
        let mut total = unread + rested.saturating_sub(ROWS_READ_MAX as u64) * key_max(0);
        for (nth, (turn, key)) in turns.enumerate() {
            if total >= max || nth == TURNS_COUNTED_MAX {
                return max;
            }
            if !keys.contains_key(&key) {
                total += key_max(turn.leases);
            }
        }

        // Step 3: add what each of the others can give.
        for (key, due) in keys {
            if total >= max {
                break;
            }
            let row = lanes.keys.get(key);
            total += row.map_or(0, |row| self.of_key(key, &row, due));
        }
        total.min(max)
    }

    /// Returns the turns of the keys that are below their limit of leases.
    fn open_turns(&self) -> impl Iterator<Item = (Turn, KeyHash)> {
        let leases_max = self.sub.key_leases_max();
        (0..PRIORITIES as u8).flat_map(move |rank| {
            let turns = self.lanes.turns_from(Turn::first_of(rank));
            turns.take_while(move |(turn, _)| turn.rank == rank && turn.leases < leases_max)
        })
    }

    /// Counts, by key, the first due messages that the lanes have at `stage`. Returns an upper bound for the number of
    /// the others, for which it calls `count_all`.
    fn note_due(
        &self,
        mut due: impl Iterator<Item = (Timestamp, u64)>,
        stage: Stage,
        keys: &mut BTreeMap<KeyHash, u64>,
        count_all: impl FnOnce() -> u64,
    ) -> u64 {
        for (_, offset) in due.by_ref().take(ROWS_READ_MAX) {
            let member = self.lanes.members.get(offset);
            if let Some(member) = member.filter(|member| member.stage() == stage) {
                *keys.entry(member.lane().key).or_default() += 1;
            }
        }
        let rest = |_| count_all().saturating_sub(ROWS_READ_MAX as u64);
        due.next().map_or(0, rest)
    }

    /// Returns how many messages of a key could be delivered. `due` of its ready messages are in no line.
    fn of_key(&self, key: KeyHash, row: &KeyRow, due: u64) -> u64 {
        let (sub, lanes) = (self.sub, self.lanes);
        let ready = if lanes.layout.orders(key) {
            let is_next_ready = row
                .next_in_order()
                .is_some_and(|at| self.is_ready(at) && self.has_room_in_task(at));
            let is_withheld = sub.stopping.holds(key, self.now);
            u64::from(is_next_ready && lanes.is_free(row, key) && !is_withheld)
        } else {
            let free = sub
                .key_leases_max()
                .saturating_sub(row.leases + sub.hidden_runs_of_key(key, self.now));
            (row.lines().map(Line::len).sum::<u64>() + due).min(free.into())
        };
        let outage = sub.flow.keys.outages.get(&key);
        let probes = outage.map_or(u64::MAX, |it| u64::from(!sub.has_probe(it)));
        ready.min(probes).min(lanes.rates.allowance(key, self.now))
    }

    /// Returns false for a job whose task is paused or at a limit. Only a take sets such a job aside.
    fn has_room_in_task(&self, offset: u64) -> bool {
        let task = self.sub.task(offset);
        task.is_none_or(|task| task.allowance(0, self.now).count > 0)
    }

    /// Returns whether a member is neither leased nor waiting for its due time.
    fn is_ready(&self, offset: u64) -> bool {
        let due = match self.lanes.members.get(offset).map(|it| it.stage()) {
            None | Some(Stage::Leased | Stage::Aside(_)) => return false,
            Some(Stage::New | Stage::Due(_)) => return true,
            Some(Stage::Delayed) => self.topic.delays.get(offset),
            Some(Stage::Backoff | Stage::Isolated) => {
                self.sub.retries.get(offset).and_then(|retry| retry.due())
            }
        };
        due.is_some_and(|due| due <= self.now)
    }
}
