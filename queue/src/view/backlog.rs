//! Counts delayed messages and dead letters, and finds a subscription's oldest ready one.
//!
//! The queries about delayed and ready messages combine sets of offsets that are in memory, at a step for each 4,096
//! offsets. Rows are read only for the delays that are over but that no record has ended, for the due times that
//! `DueTimes` has not seen, and for retries that are older than the last restore.

use std::collections::{BTreeMap, BTreeSet};

use std::sync::PoisonError;

use millpond_protocol::Timestamp;

use crate::limits::{DELAY_ENDINGS_MAX, DUE_TIMES_READ_MAX};
use crate::queue::Queue;
use crate::state::offsets::mask::Mask;
use crate::state::offsets::set::{CHUNK, OffsetSet};
use crate::state::subscription::Subscription;
use crate::state::subscription::tasks::TaskId;
use crate::state::topic::Topic;
use crate::state::topic::delays::Delays;
use crate::state::volatile::due_times::SEARCH_COST;

/// The number of jobs with coalesce keys among which a count looks for those that must wait for each other.
const COALESCED_READ_MAX: usize = 1_000;

/// The rows that one query may still read, across all topics and subscriptions in it.
pub(super) struct ScanBudget(u64);

impl Default for ScanBudget {
    fn default() -> Self {
        Self(DUE_TIMES_READ_MAX)
    }
}

impl ScanBudget {
    /// Returns whether `rows` may be read. The few overdue delays that a quiet broker leaves to its next record are free.
    fn spend(&mut self, rows: u64) -> bool {
        let cost = rows.saturating_sub(DELAY_ENDINGS_MAX as u64);
        let rest = self.0.checked_sub(cost);
        rest.inspect(|rest| self.0 = *rest).is_some()
    }
}

impl Queue {
    /// Counts the subscription's delayed messages that are not yet due.
    pub(super) fn delayed_in(
        &self,
        sub: &Subscription,
        topic: &Topic,
        now: Timestamp,
        budget: &mut ScanBudget,
    ) -> u64 {
        if !sub.is_queue() || topic.delays.len() == 0 {
            return 0;
        }
        let delayed = topic.delays.offset_set();
        let mut excluded = self.finished_among(sub, delayed);
        excluded.insert_common(delayed, sub.retries.offset_set());
        count_not_due(&topic.delays, &excluded, now, budget)
    }

    /// Counts the delayed messages that are not yet due, apart from those for which `is_finished_everywhere` holds.
    pub(super) fn count_delayed(
        &self,
        topic: &Topic,
        now: Timestamp,
        budget: &mut ScanBudget,
    ) -> u64 {
        let queues = || self.subscriptions_of(topic).filter(|sub| sub.is_queue());
        let delayed = topic.delays.offset_set();
        let mut finished = OffsetSet::default();
        if let Some(ledger) = &topic.ledger {
            finished.insert_within(delayed, 0..ledger.head.floor);
            finished.insert_common(delayed, &ledger.handled);
        } else if let Some(start) = queues().map(|sub| sub.start).min() {
            finished.insert_all(delayed, start);
        }
        for sub in queues() {
            if finished.is_empty() {
                break;
            }
            finished = self.finished_among(sub, &finished);
        }
        count_not_due(&topic.delays, &finished, now, budget)
    }

    fn finished_among(&self, sub: &Subscription, offsets: &OffsetSet) -> OffsetSet {
        self.store.add_work(offsets.steps());
        let mut finished = OffsetSet::default();
        finished.insert_difference(offsets, &sub.reopened, 0..sub.ack_floor);
        finished.insert_common(offsets, &sub.done);
        finished
    }
}

/// Counts the delays that are not yet due, apart from `excluded`, which must be among them.
pub(super) fn count_not_due(
    delays: &Delays,
    excluded: &OffsetSet,
    now: Timestamp,
    budget: &mut ScanBudget,
) -> u64 {
    // Only a record ends a delay, and a quiet broker may log none for long.
    let over = delays.ready_count(now);
    let later = delays.len() - over;
    let is_excluded = |(_, offset): &(Timestamp, u64)| excluded.contains(*offset);
    // Each of the three tells how many excluded delays are not yet due, so the smallest is read.
    let rows = over.min(later).min(excluded.len());
    let excluded_later = if !budget.spend(rows) {
        // Very many have just come due, and records are ending them. Until then, no ready message may be hidden.
        excluded.len().min(later)
    } else if rows == over {
        excluded.len() - delays.ready(now).filter(is_excluded).count() as u64
    } else if rows == later {
        delays.later(now).filter(is_excluded).count() as u64
    } else {
        let due_times = excluded.iter().map(|offset| delays.get(offset));
        due_times.filter(|due| *due > Some(now)).count() as u64
    };
    later.saturating_sub(excluded_later)
}

/// Returns the first due time among `delays` that holds for the subscription. After very many that do not, returns the
/// time that it has reached.
pub(super) fn first_due(
    sub: &Subscription,
    delays: impl Iterator<Item = (Timestamp, u64)>,
) -> Option<Timestamp> {
    let holds = |offset| !sub.is_finished(offset) && !sub.retries.offset_set().contains(offset);
    let mut delays = delays.enumerate();
    let found = delays.find(|(nth, (_, offset))| *nth == DELAY_ENDINGS_MAX || holds(*offset));
    found.map(|(_, (due, _))| due)
}

/// Returns for how long the oldest ready message has been ready, which leaves out its delay and its backoff.
pub(super) fn oldest_ready_ms(
    sub: &Subscription,
    topic: &Topic,
    now: Timestamp,
    budget: &mut ScanBudget,
) -> u64 {
    if !sub.is_queue() {
        let next = (sub.cursor < topic.next).then_some(sub.cursor);
        let published = next.and_then(|offset| topic.index.published_by(offset));
        return published.map_or(0, |at| now.ms_since(at));
    }
    let since = [
        sub.retries.first_due(),
        first_undelayed(sub, topic, budget).and_then(|offset| topic.ready_since(offset)),
        earliest_ended_delay(sub, topic, budget),
        first_due(sub, topic.delays.ready(now)),
    ];
    let oldest = since.into_iter().flatten().min();
    oldest.map_or(0, |oldest| now.ms_since(oldest))
}

/// Returns the first ready message that has had neither a delay nor a delivery.
pub(super) fn first_undelayed(
    sub: &Subscription,
    topic: &Topic,
    budget: &mut ScanBudget,
) -> Option<u64> {
    let others = [
        &sub.done,
        sub.retries.offset_set(),
        topic.delays.offset_set(),
        topic.delays.ended.offsets(),
    ];
    let mut at = sub.ack_floor;
    while at < topic.next {
        if at < sub.cursor && !sub.ready_set.contains(at) {
            let passed = sub.ready_set.next_present(at);
            at = passed.map_or(sub.cursor, |passed| passed.min(sub.cursor));
        } else if let Some(run) = sub.leases.get(at) {
            at = run.end;
        } else if let Some(set) = others.iter().find(|set| set.contains(at)) {
            // The sets may alternate, so the rest of the chunk is searched in all at once.
            let key = at / CHUNK;
            let rest = Mask::starting_at(key, at);
            let free = others.iter().fold(rest, |free, set| free & !set.mask(key));
            let after = || set.next_absent((key + 1) * CHUNK);
            at = free.first(key).unwrap_or_else(after);
        } else {
            // The set lacks retries from before the last restore.
            let next = sub.retries.next_absent(at);
            if next == at {
                return Some(at);
            }
            budget.0 = budget.0.checked_sub(SEARCH_COST)?;
            at = next;
        }
    }
    None
}

/// Returns the earliest due time among the messages whose delay has ended, and that await their first delivery.
fn earliest_ended_delay(
    sub: &Subscription,
    topic: &Topic,
    budget: &mut ScanBudget,
) -> Option<Timestamp> {
    let ended = &topic.delays.ended;
    let mut ready = OffsetSet::default();
    ready.insert_difference(ended.offsets(), &sub.done, sub.ack_floor..topic.next);
    ready.remove_all(sub.retries.offset_set());
    let bounds = ready.bounds();
    for run in sub.leases.between(bounds.start, bounds.end) {
        ready.remove_range(run.first..run.end);
    }
    let mut known = sub.due_times.lock().unwrap_or_else(PoisonError::into_inner);
    known.earliest(&ready, ended, &mut budget.0)
}

/// Returns the number of a subscription's dead letters, including the parked ones.
pub(super) fn dead(sub: &Subscription) -> u64 {
    sub.dead.len() + sub.parked.len()
}

/// Counts, by task, the ready jobs that must let a cancelled handler or another job of their coalesce key end first. Those
/// that are held for that are not among them.
pub(super) fn awaiting_runs(
    sub: &Subscription,
    topic: &Topic,
    now: Timestamp,
) -> BTreeMap<TaskId, u64> {
    let coalesced_from = |at| topic.coalesced.next_in(sub.next_unfinished(at)..topic.next);
    let coalesced = std::iter::successors(coalesced_from(0), |at| coalesced_from(at + 1));
    let mut jobs = BTreeSet::from_iter(coalesced.take(COALESCED_READ_MAX));
    jobs.extend(sub.stopping.offsets(now));
    let mut keys = BTreeSet::new();
    let mut counts = BTreeMap::new();
    for offset in jobs {
        if sub.is_due(offset, topic, now)
            && !sub.retries.is_held(offset)
            && (sub.awaits_run(offset, topic, now)
                || (sub.coalesce_key(offset, topic)).is_some_and(|key| !keys.insert(key)))
        {
            *counts.entry(sub.task_id(offset).unwrap_or_default()).or_default() += 1;
        }
    }
    counts
}
