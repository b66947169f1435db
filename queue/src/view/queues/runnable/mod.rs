//! Counts the messages that idle consumers could start now, which is the figure to scale workers by.
//!
//! Without consumers no record wakes the lanes, so the count includes the retries, delays and rests that have ended since
//! the last one. It reads a bounded number of rows, and takes an upper bound for those that it has not read.
//!
//! A stored count would have to be rebuilt when a limit changes, and would miss what comes due without a record.

mod places;

use std::collections::{BTreeMap, BTreeSet};

use millpond_protocol::control::SubscriptionView;
use millpond_protocol::{SubscriptionId, Timestamp};

use self::places::Places;
use crate::queue::Queue;
use crate::record::{KeyHash, LaneId, PRIORITIES};
use crate::state::subscription::Subscription;
use crate::state::subscription::lanes::{KeyRow, Lanes, Line, Stage, Turn};
use crate::state::subscription::tasks::AsideKey;
use crate::state::topic::Topic;
use crate::state::topic::coalesced::KeyDigest;
use crate::view::backlog::awaiting_runs;

/// The number of rows that one count reads from each of its sources. Fewer in unit tests.
const ROWS_READ_MAX: usize = if cfg!(test) { 16 } else { 1_000 };
/// The number of further turns that it counts. A row holds 32 of them.
const TURNS_COUNTED_MAX: usize = 32 * ROWS_READ_MAX;
/// The number of jobs whose tasks and coalesce keys it reads.
const JOBS_READ_MAX: usize = 10 * ROWS_READ_MAX;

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
        let survey = self.task_survey(sub.id, now);
        let (of_tasks, limited) = survey.as_ref().map(|it| it.runnable()).unzip();
        let awaiting: u64 = match &survey {
            Some(survey) => survey.awaiting_runs.values().sum(),
            None => awaiting_runs(sub, topic, now).values().sum(),
        };
        let held = unsorted + sub.retries.held().len() + awaiting;
        let limits = [
            of_tasks,
            Some(view.ready.saturating_sub(held)),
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
                let places = Places::new(limited.unwrap_or_default());
                let reads_jobs = places.has_limits() || awaiting > 0;
                let count = KeyCount {
                    sub,
                    topic,
                    lanes,
                    now,
                    places,
                    reads_left: if reads_jobs { JOBS_READ_MAX } else { 0 },
                    coalesce_keys: BTreeSet::new(),
                };
                count.up_to(max)
            }
            _ => max,
        }
    }

    /// Estimates the number of rows that [`Self::runnable`] reads.
    pub(in crate::view) fn runnable_work(&self, id: SubscriptionId) -> u64 {
        let Some((sub, topic)) = self.subscription_and_topic(id) else {
            return 0;
        };
        let rows_max = match sub.tasks() {
            Some(_) => JOBS_READ_MAX,
            None => ROWS_READ_MAX,
        };
        let lanes = sub.lanes.as_ref().filter(|_| sub.has_limited_keys());
        let coalesced = topic.coalesced.offsets().len().min(sub.backlog(topic.next));
        lanes.map_or(0, |lanes| lanes.members.len().min(rows_max as u64))
            + coalesced.min(ROWS_READ_MAX as u64)
    }
}

/// Counts runnable messages key by key.
struct KeyCount<'a> {
    sub: &'a Subscription,
    topic: &'a Topic,
    lanes: &'a Lanes,
    now: Timestamp,
    places: Places,
    /// It is 0 from the start if only keys hold jobs back.
    reads_left: usize,
    /// Those of the jobs that have been counted, each with the job's key.
    coalesce_keys: BTreeSet<(KeyHash, KeyDigest)>,
}

/// The ready messages of a key that are in none of its lines.
#[derive(Default)]
struct Unlined {
    due: Vec<u64>,
    /// The first entry of each group.
    aside: Vec<AsideKey>,
}

impl KeyCount<'_> {
    fn up_to(mut self, max: u64) -> u64 {
        let Self { sub, lanes, now, .. } = self;
        // Step 1: find the keys that may have something to deliver, each with its ready messages that are in no line.
        // The messages without a key may have other limits than the keys, so they are always counted.
        let mut keys = BTreeMap::from([(KeyHash::NONE, Unlined::default())]);
        let isolated = sub.retries.isolated().keys(..=(now, u64::MAX));
        let mut unread = self.note_due(sub.unwoken(now), Stage::Backoff, &mut keys, || {
            let due = sub.retries.due();
            due.count(lanes.progress.woken_to..=(now, u64::MAX))
        });
        unread += self.note_due(isolated, Stage::Isolated, &mut keys, || {
            sub.retries.isolated().count(..=(now, u64::MAX))
        });
        let delays = &self.topic.delays;
        unread +=
            self.note_due(delays.ready(now), Stage::Delayed, &mut keys, || delays.ready_count(now));
        unread += self.note_aside(&mut keys);
        let mut turns = open_turns(sub, lanes);
        let first = turns.by_ref().take(ROWS_READ_MAX).map(|(_, key)| key);
        for key in first.chain(lanes.rates.rested(now).take(ROWS_READ_MAX)) {
            keys.entry(key).or_default();
        }
        for key in sub.stopping.keys(now) {
            keys.entry(key).or_default();
        }

        // Step 2: assume that each key whose row is not read can give as much as its limits allow.
        let key_max = |leases: u32| {
            if lanes.layout.is_ordered {
                1
            } else {
                lanes.rates.burst().min((sub.key_leases_max() - leases).into())
            }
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
        for (key, unlined) in keys {
            if total >= max {
                break;
            }
            let row = lanes.keys.get(key);
            total += row.map_or(0, |row| self.of_key(key, &row, &unlined));
        }
        total.min(max)
    }

    /// Lists, by key, the first due messages that the lanes have at `stage`. Returns an upper bound for the number of
    /// the others, for which it calls `count_all`.
    fn note_due(
        &self,
        mut due: impl Iterator<Item = (Timestamp, u64)>,
        stage: Stage,
        keys: &mut BTreeMap<KeyHash, Unlined>,
        count_all: impl FnOnce() -> u64,
    ) -> u64 {
        for (_, offset) in due.by_ref().take(ROWS_READ_MAX) {
            let member = self.lanes.members.get(offset);
            if let Some(member) = member.filter(|member| member.stage() == stage) {
                keys.entry(member.lane().key).or_default().due.push(offset);
            }
        }
        let rest = |_| count_all().saturating_sub(ROWS_READ_MAX as u64);
        due.next().map_or(0, rest)
    }

    /// Lists, by key, the first groups of each task's jobs that are aside. Returns an upper bound for what the others give.
    fn note_aside(&self, keys: &mut BTreeMap<KeyHash, Unlined>) -> u64 {
        let Some(aside) = self.sub.tasks().map(|it| &it.aside) else {
            return 0;
        };
        let next_task = |it: &AsideKey| aside.first_in(AsideKey::of_task(it.task()).end().next()..);
        let firsts = std::iter::successors(aside.first_in(..), next_task);
        let firsts = Vec::from_iter(firsts.filter(|it| self.places.limit(it.task()) != Some(0)));
        let share = ROWS_READ_MAX.div_ceil(firsts.len().max(1));
        let mut unread = 0;
        for first in firsts {
            let last = *AsideKey::of_task(first.task()).end();
            let next =
                |it: &AsideKey| aside.first_in(it.group().end().next()..).filter(|it| *it <= last);
            let mut groups = std::iter::successors(Some(first), next);
            for group in groups.by_ref().take(share) {
                keys.entry(group.key()).or_default().aside.push(group);
            }
            let rest = groups.next().map_or(0, |from| aside.count(from..=last));
            unread += rest.min(self.places.limit(first.task()).unwrap_or(u64::MAX));
        }
        unread
    }

    /// Returns how many more messages could be delivered with those of a key.
    fn of_key(&mut self, key: KeyHash, row: &KeyRow, unlined: &Unlined) -> u64 {
        let sub = self.sub;
        let lanes = self.lanes;
        let outage = sub.flow.keys.outages.get(&key);
        let probes = outage.map_or(u64::MAX, |it| u64::from(!sub.has_probe(it)));
        let allowed = probes.min(lanes.rates.allowance(key, self.now));
        if lanes.layout.orders(key) {
            let is_open = lanes.is_free(row, key) && !sub.stopping.holds(key, self.now);
            let next = row.next_in_order().filter(|at| is_open && self.is_ready(*at));
            // The next jobs of all ordered keys compete for their coalesce keys.
            return self.of_jobs(
                KeyHash::NONE,
                next.into_iter(),
                next.iter().len() as u64,
                allowed,
            );
        }
        let leases = row.leases + sub.hidden_runs_of_key(key, self.now);
        let room = allowed.min(sub.key_leases_max().saturating_sub(leases).into());
        let in_lines = row.lanes.iter().flat_map(|lane| {
            let priority = lane.priority;
            let (main, retries) = LaneId { key, priority }.lines();
            let main = lane.main.starting_at(main, 0, &lanes.tails);
            main.chain(lane.retries.starting_at(retries, 0, &lanes.tails))
        });
        let groups = sub.tasks().into_iter();
        let groups =
            groups.flat_map(|tasks| unlined.aside.iter().map(|it| (&tasks.aside, it.group())));
        let aside = groups.clone().flat_map(|(all, group)| all.range(group));
        let count = unlined.due.len() as u64
            + row.lines().map(Line::len).sum::<u64>()
            + groups.map(|(all, group)| all.count(group)).sum::<u64>();
        let jobs = unlined.due.iter().copied();
        let jobs = jobs.chain(in_lines.map(|(_, offset)| offset));
        self.of_jobs(key, jobs.chain(aside.map(|(_, offset)| *offset)), count, room)
    }

    /// Returns how many of a key's `count` ready jobs could start, up to `room`. Jobs that it does not read count too.
    fn of_jobs(
        &mut self,
        key: KeyHash,
        mut jobs: impl Iterator<Item = u64>,
        count: u64,
        room: u64,
    ) -> u64 {
        let sub = self.sub;
        let topic = self.topic;
        let mut free = 0;
        let mut unread = count;
        let mut limited = BTreeMap::new();
        while free < room
            && self.reads_left > 0
            && let Some(offset) = jobs.next()
        {
            self.reads_left -= 1;
            unread = unread.saturating_sub(1);
            let coalesce_key = sub.coalesce_key(offset, topic);
            if sub.awaits_run(offset, topic, self.now)
                || coalesce_key.is_some_and(|it| !self.coalesce_keys.insert((key, it)))
            {
                continue;
            }
            match sub.task_id(offset).filter(|it| self.places.limit(*it).is_some()) {
                Some(task) => *limited.entry(task).or_default() += 1,
                None => free += 1,
            }
        }
        let free = room.min(free + unread);
        free + self.places.add_key(limited, room - free)
    }

    /// Returns whether a member is neither leased nor waiting for its due time.
    fn is_ready(&self, offset: u64) -> bool {
        let due = match self.lanes.members.get(offset).map(|it| it.stage()) {
            None | Some(Stage::Leased) => return false,
            Some(Stage::New | Stage::Due(_) | Stage::Aside(_)) => return true,
            Some(Stage::Delayed) => self.topic.delays.get(offset),
            Some(Stage::Backoff | Stage::Isolated) => {
                self.sub.retries.get(offset).and_then(|retry| retry.due())
            }
        };
        due.is_some_and(|due| due <= self.now)
    }
}

/// Returns the turns of the keys that are below their limit of leases.
fn open_turns(sub: &Subscription, lanes: &Lanes) -> impl Iterator<Item = (Turn, KeyHash)> {
    let leases_max = sub.key_leases_max();
    (0..PRIORITIES as u8).flat_map(move |rank| {
        let turns = lanes.turns_from(Turn::first_of(rank));
        turns.take_while(move |(turn, _)| turn.rank == rank && turn.leases < leases_max)
    })
}
