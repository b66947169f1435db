//! Queries and rules for log maintenance: reclaiming space, writing snapshots and starting up.

mod erasure;

use std::collections::BTreeSet;
use std::ops::Range;

use millpond_protocol::{LogIndex, Offset, ProducerKey, Sequence, Timestamp, TopicId};

pub use self::erasure::SpentSearch;
use crate::effect::Outcome;
use crate::ids::RecordId;
use crate::level::Level;
use crate::limits::STEP_ROWS_MAX;
use crate::queue::Queue;
use crate::record::OffsetRun;
use crate::state::subscription::Subscription;
use crate::state::topic::Topic;
use crate::state::topic::usage::Usage;
use crate::state::volatile::timers::Timer;

/// The bodies in a range of a topic that may still be read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LiveBodies {
    pub count: u64,
    pub unfinished_bytes: u64,
    /// Finished messages that are kept for replay.
    pub retained_bytes: u64,
    /// The part of `count` and of `retained_bytes` that only the history keeps.
    pub history: Usage,
    /// The bodies of dead letters and of redriven messages.
    pub pinned_bytes: u64,
}

impl Queue {
    /// Returns the timestamp of the last applied record. The next one must be later.
    #[must_use]
    pub fn last_timestamp(&self) -> Timestamp {
        self.last
    }

    /// Returns a producer's last accepted sequence, or 0 if there is none or the producer is unknown.
    #[must_use]
    pub fn last_accepted(&self, producer: ProducerKey) -> Sequence {
        self.producers.get(producer).map_or(Sequence(0), |found| found.last)
    }

    /// Estimates how many of the bodies published in `first..end` may still be read. The result is 0 exactly if none
    /// may, and otherwise an approximate upper bound.
    #[must_use]
    pub fn live_between(&self, topic: TopicId, first: Offset, end: Offset) -> u64 {
        self.live_bodies(topic, first, end).count
    }

    /// Counts the bodies as [`Self::live_between`] does, and estimates their sizes from the topic's averages.
    #[must_use]
    pub fn live_bodies(&self, topic: TopicId, first: Offset, end: Offset) -> LiveBodies {
        let pinned = self.pins.bodies_between(topic, first, end);
        let mut live = LiveBodies { count: pinned, ..LiveBodies::default() };
        let Some(state) = self.topics.get(&topic) else {
            return live;
        };
        live.pinned_bytes = pinned * (state.index.total / state.next.max(1));
        let finished = state.finished.offsets();
        if let trimmed @ 1.. = finished.count_between(first.0, end.0.min(state.first)) {
            live.count += trimmed;
            live.retained_bytes = trimmed * state.finished_message_bytes();
            live.history.messages = trimmed;
            live.history.bytes = live.retained_bytes;
        }
        let from = first.0.max(state.first);
        let to = end.0.min(state.next);
        if from >= to {
            return live;
        }
        let (unfinished, retained) = self.needed_between(state, from, to);
        let unfinished = unfinished.min(to - from);
        let retained = retained.min(to - from - unfinished);
        let average = state.bytes_between(from, to).div_ceil(to - from);
        live.count += unfinished + retained;
        live.unfinished_bytes = unfinished * average;
        live.retained_bytes += retained * average;
        if state.config.retention_ms == 0 {
            live.history.messages += retained;
            live.history.bytes += retained * average;
        }
        live
    }

    /// Returns upper bounds on how many of a topic's offsets `from..to` are unfinished, and kept for replay or history.
    fn needed_between(&self, state: &Topic, from: u64, to: u64) -> (u64, u64) {
        if state.subscriptions.is_empty() && state.ledger.is_none() {
            return (to - from - state.reclaimed.count_between(from, to), 0);
        }
        let kept_for_replay = to - state.replay_end(self.last).clamp(from, to);
        let finished = state.finished.offsets();
        let kept = kept_for_replay + finished.count_between(from, to - kept_for_replay);
        let of_each = state.subscriptions.values();
        let of_each = of_each.filter_map(|id| self.subscriptions.get(id));
        let wanted: u64 =
            of_each.map(|subscription| subscription.unfinished_between(from, to)).sum();
        let unhandled = state.ledger.as_ref().map_or(0, |it| it.count_unhandled(from..to));
        (wanted.max(unhandled), kept)
    }

    /// Returns the offsets in `offsets` for which [`Self::is_reclaimed`] is false, as ascending runs.
    #[must_use]
    pub fn unreclaimed_runs(&self, topic: TopicId, offsets: Range<u64>) -> Vec<Range<u64>> {
        let pinned = self.pins.bodies_in(topic, offsets.clone());
        let mut runs: Vec<_> = pinned.map(|offset| offset..offset + 1).collect();
        if let Some(state) = self.topics.get(&topic) {
            let mut at = state.next_remembered(offsets.start);
            while at < offsets.end {
                let stop = state.next_forgotten(at);
                let stop = stop.map_or(offsets.end, |stop| stop.min(offsets.end));
                runs.push(at..stop);
                at = state.next_remembered(stop);
            }
        }
        runs.sort_by_key(|run| run.start);
        runs.dedup_by(|run, before| {
            let touches = run.start <= before.end;
            if touches {
                before.end = before.end.max(run.end);
            }
            touches
        });
        // Compaction drops whatever lies between the runs, so a disagreement between the two queries would lose messages.
        let ends = [offsets.start].into_iter().chain(runs.iter().map(|run| run.end));
        let starts = runs.iter().map(|run| run.start).chain([offsets.end]);
        let is_gone = |(from, to)| from >= to || self.is_reclaimed(topic, Offset(from), Offset(to));
        debug_assert!(ends.zip(starts).all(is_gone));
        runs
    }

    /// Returns whether all bodies published in `first..end` are reclaimed, so that no later record can make them
    /// readable again. [`Self::unreclaimed_runs`] must agree with it.
    #[must_use]
    pub fn is_reclaimed(&self, topic: TopicId, first: Offset, end: Offset) -> bool {
        if self.pins.next_body(topic, first, end).is_some() {
            return false;
        }
        let Some(state) = self.topics.get(&topic) else {
            return true;
        };
        state.next_remembered(first.0) >= end.0
    }

    /// Returns up to `max` runs of messages in `first..end` that are no longer needed but not yet reclaimed. A
    /// [`Record::LetGo`](crate::internal::Record::LetGo) must reclaim them before the log drops their bodies.
    #[must_use]
    pub fn unneeded_between(
        &self,
        topic: TopicId,
        first: Offset,
        end: Offset,
        max: usize,
    ) -> Vec<OffsetRun> {
        self.unneeded_at(self.last, topic, first.0..end.0, max)
    }

    /// Like [`Self::unneeded_between`], with the retention as it is at `now`.
    fn unneeded_at(
        &self,
        now: Timestamp,
        topic: TopicId,
        offsets: Range<u64>,
        max: usize,
    ) -> Vec<OffsetRun> {
        let mut runs = Vec::new();
        let Some(state) = self.topics.get(&topic) else {
            return runs;
        };
        if state.subscriptions.is_empty() && state.ledger.is_none() {
            return runs;
        }
        let end = offsets.end.min(state.replay_end(now));
        let mut at = offsets.start.max(state.first);
        while at < end && runs.len() < max {
            at = state.reclaimed.next_absent(at);
            if at >= end {
                break;
            }
            let needed = self.needed_from(state, at, end);
            if needed > at {
                let stop = needed.min(state.reclaimed.next_present(at).unwrap_or(end));
                let stop = stop.min(at.saturating_add(u64::from(u32::MAX)));
                runs.push(OffsetRun { offset: Offset(at), count: (stop - at) as u32 });
                at = stop;
            } else {
                at = self.unneeded_from(state, at, end);
            }
        }
        runs
    }

    /// Returns the offsets that a trim would remove but for unclaimed messages, as far as they are yet to be scanned.
    pub(crate) fn behind_unclaimed(&self, id: TopicId, now: Timestamp) -> Option<Range<u64>> {
        let topic = self.topics.get(&id)?;
        let first = topic
            .ledger
            .as_ref()?
            .handled
            .next_present(topic.next_retained(topic.handled_scanned))?;
        let end = self.needed(id).unwrap_or(topic.next).min(topic.replay_end(now));
        (first < end).then_some(first..end)
    }

    /// Applies a `LetGo` record: reclaims these messages and handled dead letters, except any that have become needed
    /// since it was proposed. It stops at a number of messages with rows, and dispatch proposes the rest.
    pub(crate) fn reclaim(&mut self, id: TopicId, ranges: &[OffsetRun]) -> Outcome {
        let mut rows_left = match self.has_level(Level::Accounting) {
            true => STEP_ROWS_MAX,
            false => usize::MAX,
        };
        for (nth, range) in ranges.iter().enumerate() {
            let Some(topic) = self.topics.get(&id) else {
                break;
            };
            let first = range.offset;
            let whole_end = range.offset.0 + u64::from(range.count);
            let max = rows_left.saturating_add(1);
            let mut rows = BTreeSet::from_iter(topic.overrides.keys(first.0..whole_end).take(max));
            if self.has_level(Level::Failures) {
                rows.extend(topic.aliases.keys(first.0..whole_end).take(max));
            }
            let end = Offset(rows.iter().nth(rows_left).copied().unwrap_or(whole_end));
            rows_left -= rows.len().min(rows_left);
            self.reclaim_dead_letters(id, first.0, end.0);
            self.reclaim_unneeded(id, first.0..end.0);
            if end.0 < whole_end
                && let Some(topic) = self.topics.get_mut(&id)
            {
                topic.left_to_reclaim = ranges[nth..].to_vec();
                topic.left_to_reclaim[0] =
                    OffsetRun { offset: end, count: (whole_end - end.0) as u32 };
                self.scheduler.timers.arm(Timer::Topic(id), self.last);
                break;
            }
        }
        let starts = ranges.iter().map(|range| range.offset.0);
        let ends = ranges.iter().map(|it| it.offset.0 + u64::from(it.count));
        if let Some((first, end)) = starts.min().zip(ends.max()) {
            self.mark_history_stale(id, first..end);
        }
        // Without a history, a task's last error outlasts its job until a pass of erasure logs a record without ranges.
        if ranges.is_empty() || self.topics.get(&id).is_some_and(|it| self.hides_spent(it)) {
            self.forget_errors(id);
        }
        if ranges.is_empty() {
            self.forget_selections();
        }
        Outcome::Done
    }

    /// Reclaims those of these messages that are no longer needed, and the bodies that only they have referred to.
    fn reclaim_unneeded(&mut self, id: TopicId, offsets: Range<u64>) {
        let runs = self.unneeded_at(self.last, id, offsets, usize::MAX);
        let Some(topic) = self.topics.get_mut(&id) else {
            return;
        };
        let mut aliases = Vec::new();
        for run in runs {
            let first = run.offset.0;
            let end = run.offset.0 + u64::from(run.count);
            topic.reclaim(first, end, &mut self.dirty);
            aliases.extend(topic.aliases.pop_many(first..end, usize::MAX));
            // From `Level::Causes` on. Debounces would fill the set for as long as an earlier message waits.
            if topic.ledger.is_some() {
                self.edits.forget(id, first..end, &mut self.dirty);
            }
        }
        for (_, body @ (topic, Offset(offset))) in aliases {
            self.unpin_body(body);
            // A pass of erasure has already passed it. A body is no alias, so this goes no deeper.
            self.reclaim_unneeded(topic, offset..offset + 1);
            self.mark_history_stale(topic, offset..offset + 1);
        }
    }

    /// Returns the first offset in `at..end` that is still needed, or `end` if there is none.
    fn needed_from(&self, topic: &Topic, at: u64, end: u64) -> u64 {
        let subs = topic.subscriptions.values();
        let subs = subs.filter_map(|id| self.subscriptions.get(id));
        let needed = subs.map(|sub| sub.needed_from(at));
        let pinned = self.pins.next_body(topic.id, Offset(at), Offset(end));
        // The bodies of dead letters and aliases are pinned at other offsets. A redrive needs the alias that has died.
        let alias = topic.aliases.first_in(at..end);
        let alias = match alias.filter(|_| self.has_level(Level::Failures)) {
            Some(first) => {
                (self.subscriptions_of(topic)).filter_map(|sub| sub.dead.first_in(first..end)).min()
            }
            None => alias,
        };
        let references = [topic.dead_letters.first_in(at..end), alias];
        let kept = references.into_iter().flatten();
        let kept = kept.chain(pinned.map(|offset| offset.0));
        let kept = kept.chain(topic.finished.offsets().next_present(at));
        let unhandled = topic.ledger.as_ref().map(|it| it.next_unhandled(at));
        needed.chain(kept).chain(unhandled).fold(end, u64::min)
    }

    /// Skips forward from the needed offset `at`. The result is greater than `at`, and never past the next unneeded
    /// offset.
    fn unneeded_from(&self, topic: &Topic, at: u64, end: u64) -> u64 {
        let subs = topic.subscriptions.values();
        let subs = subs.filter_map(|id| self.subscriptions.get(id));
        let ends = subs.map(|sub| sub.needed_until(at, end));
        let ledger = topic.ledger.as_ref().filter(|it| !it.is_handled(at));
        let unhandled = ledger.map(|it| it.handled.next_present(at).unwrap_or(end));
        let remembered = topic.finished.offsets().next_absent(at);
        ends.chain(unhandled).fold(remembered.max(at + 1), u64::max)
    }

    /// Returns the offsets in `first..end` as runs, without dead letters and messages redriven to the topic, whose
    /// bodies are stored elsewhere. `first` itself is always included.
    #[must_use]
    pub fn without_references(&self, topic: TopicId, first: Offset, end: Offset) -> Vec<OffsetRun> {
        let after = first.0 + 1..end.0.max(first.0 + 1);
        let runs = self.split_at_references(topic, first.0, after).into_iter();
        runs.map(|run| OffsetRun {
            offset: Offset(run.start),
            count: u32::try_from(run.end - run.start).unwrap_or(u32::MAX),
        })
        .collect()
    }

    /// Returns the offsets within each topic's `bounds` that have a body of their own which is not reclaimed. That is
    /// what a segment whose index is lost may still be needed for.
    pub fn bodies_within(
        &self,
        bounds: impl Fn(TopicId) -> Range<u64>,
    ) -> Vec<(TopicId, Range<Offset>)> {
        let topics = self.topics.keys().copied().chain(self.pins.topics());
        let mut bodies = Vec::new();
        for topic in topics.collect::<BTreeSet<_>>() {
            let Range { start, end } = bounds(topic);
            let end = self.topics.get(&topic).map_or(end, |it| it.next.min(end));
            let runs = self.split_at_references(topic, start, start..end.max(start));
            let runs = runs.into_iter().map(|run| Offset(run.start)..Offset(run.end));
            let kept = runs.filter(|run| !self.is_reclaimed(topic, run.start, run.end));
            bodies.extend(kept.map(|run| (topic, run)));
        }
        bodies
    }

    /// Returns the offsets from `at` to the end of `within` as runs, without the references in `within`.
    fn split_at_references(
        &self,
        topic: TopicId,
        mut at: u64,
        within: Range<u64>,
    ) -> Vec<Range<u64>> {
        let state = self.topics.get(&topic);
        let letters = state.map(|state| state.dead_letters.keys(within.clone()));
        let aliases = state.map(|state| state.aliases.keys(within.clone()));
        let mut references: Vec<_> = letters.into_iter().flatten().collect();
        references.extend(aliases.into_iter().flatten());
        references.sort_unstable();
        let mut runs = Vec::new();
        for stop in references.into_iter().chain([within.end]) {
            if at < stop {
                runs.push(at..stop);
            }
            at = stop.saturating_add(1);
        }
        runs
    }

    /// Returns the records in the log entries `first..=last` that hold the failure history of a dead letter or retry.
    pub fn pins_between(&self, first: LogIndex, last: LogIndex) -> impl Iterator<Item = RecordId> {
        self.pins.records_between(first, last)
    }

    /// Returns the number of records that [`Self::pins_between`] lists.
    #[must_use]
    pub fn count_pins(&self, first: LogIndex, last: LogIndex) -> u64 {
        self.pins.count_records(first, last)
    }

    /// Returns the number of leases across all subscriptions.
    #[must_use]
    pub fn leases_held(&self) -> u64 {
        let each = self.subscriptions.values();
        each.map(|subscription| subscription.leases.count()).sum()
    }

    /// Returns whether any message of the topic refers to a body that is stored elsewhere.
    #[must_use]
    pub fn has_references(&self, topic: TopicId) -> bool {
        let state = self.topics.get(&topic);
        state.is_some_and(|topic| !topic.dead_letters.is_empty() || !topic.aliases.is_empty())
    }
}

impl Subscription {
    /// Returns how many offsets in `from..to` are unfinished or parked.
    pub(crate) fn unfinished_between(&self, from: u64, to: u64) -> u64 {
        let kept = self.reopened.count_between(from, to) + self.parked.count_between(from, to);
        let from = from.max(self.ack_floor);
        to.saturating_sub(from) - self.done.count_between(from, to) + kept
    }

    /// Returns the first offset from `at` on whose body this subscription needs.
    pub(crate) fn needed_from(&self, at: u64) -> u64 {
        let open = self.done.next_absent(at.max(self.ack_floor));
        let kept = [&self.reopened, &self.parked].map(|set| set.next_present(at));
        kept.into_iter().flatten().fold(open, u64::min)
    }

    /// Returns the end of the unfinished run that starts at `at`, or `at` if that offset is finished or below the ack
    /// floor.
    pub(crate) fn needed_until(&self, at: u64, end: u64) -> u64 {
        if at < self.ack_floor || self.done.contains(at) {
            return at;
        }
        self.done.next_present(at).unwrap_or(end)
    }
}
