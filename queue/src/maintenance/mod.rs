//! Queries and rules for log maintenance: reclaiming space, writing snapshots and starting up.

mod erasure;

use std::collections::BTreeSet;
use std::ops::Range;

use millpond_protocol::{LogIndex, Offset, TopicId};

pub use self::erasure::SpentSearch;
use crate::ids::RecordId;
use crate::queue::Queue;
use crate::record::OffsetRun;
use crate::state::topic::Topic;
use crate::state::topic::usage::Usage;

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

    /// Returns up to `max` runs of messages in `first..end` that are no longer needed but not yet reclaimed. A
    /// [`Record::Reclaim`](crate::Record::Reclaim) must reclaim them before the log drops their bodies.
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
