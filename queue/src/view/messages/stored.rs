//! Walks backwards through the messages that topics store, in bounded slices, for a search that reads their bodies.
//!
//! A topic stores its unreclaimed offsets from `first` on. Below `first`, it stores those that are dead or redriven in
//! one of its subscriptions, and those that were finished recently.

use std::collections::BTreeSet;
use std::ops::Range;

use millpond_protocol::{Offset, Timestamp, TopicId};

use crate::queue::Queue;
use crate::state::offsets::set::OffsetSet;
use crate::state::subscription::Subscription;
use crate::state::topic::Topic;

/// Maximum number of messages in a slice, and of topics and subscriptions that one listing examines.
pub const STORED_SLICE_MAX: usize = 2_048;
/// The factor by which a slice widens in each attempt to pass offsets that hold no message.
const WIDENING: u64 = 4;

/// The part of a topic that a search has yet to examine.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Unsearched {
    pub topic: TopicId,
    /// Its highest offset, which need not hold a message.
    pub last: Offset,
    /// None of its messages arrived later.
    pub arrived_by: Timestamp,
    /// An upper bound on the number of its messages.
    pub count: u64,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct StoredMessage {
    pub offset: Offset,
    /// The topic and offset under which its body was published.
    pub body: (TopicId, Offset),
    /// It did not arrive later. Only the log has the exact time, and only for a message with a body of its own.
    pub arrived_by: Timestamp,
}

/// The newest messages of a part of a topic.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredSlice {
    /// By rising offset. It may be empty although more follow.
    pub messages: Vec<StoredMessage>,
    pub rest: Option<Unsearched>,
}

impl Queue {
    /// Returns the part of a topic that has all the messages which arrived by `time`, unless it has none.
    #[must_use]
    pub fn stored_by(&self, id: TopicId, time: Timestamp) -> Option<Unsearched> {
        let topic = self.topics.get(&id)?;
        let rows = &topic.index.rows;
        let later = rows.get(rows.partition_point(|row| row.timestamp <= time));
        self.unsearched(topic, later.map_or(topic.next, |row| row.first))
    }

    /// Does [`stored_by`](Self::stored_by) for some of the topics from `from` on that `may_read` accepts, and returns the
    /// ID at which to continue. It leaves out a topic whose messages are all dead letters that the search will find at
    /// their source.
    pub fn all_stored_by(
        &self,
        from: TopicId,
        time: Timestamp,
        may_read: impl Fn(&str) -> bool,
    ) -> (Vec<Unsearched>, Option<TopicId>) {
        let is_source_read = |id| {
            let sub = self.subscriptions.get(id);
            let source = sub.and_then(|sub| self.topics.get(&sub.topic));
            source.is_some_and(|source| may_read(&source.name))
        };
        let mut parts = Vec::new();
        let mut work = 0;
        for (id, topic) in self.topics.range(from..) {
            if work >= STORED_SLICE_MAX {
                return (parts, Some(*id));
            }
            work += 1 + topic.subscriptions.len() + topic.sources.len();
            let only_repeats = topic.subscriptions.is_empty()
                && topic.messages() == topic.dead_letters.len()
                && topic.finished.offsets().is_empty()
                && !self.may_have_orphans(topic)
                && topic.sources.iter().all(is_source_read);
            if !only_repeats && may_read(&topic.name) {
                parts.extend(self.stored_by(*id, time));
            }
        }
        (parts, None)
    }

    /// Returns up to `max` of the last messages that a topic stores at or below `last`.
    #[must_use]
    pub fn stored_slice(&self, id: TopicId, last: Offset, max: usize) -> StoredSlice {
        let Some(topic) = self.topics.get(&id) else {
            return StoredSlice::default();
        };
        let end = last.0.saturating_add(1).min(topic.next);
        let max = max.clamp(1, STORED_SLICE_MAX);
        let (start, messages) = if end > topic.first {
            self.unreclaimed_slice(topic, end, max)
        } else {
            self.trimmed_slice(topic, end, max)
        };
        let rest = self.unsearched(topic, start);
        StoredSlice { messages, rest }
    }

    /// Like [`Self::stored_slice`], but leaves out messages that cannot be jobs of these tasks.
    #[must_use]
    pub fn stored_jobs(
        &self,
        id: TopicId,
        last: Offset,
        max: usize,
        tasks: &[String],
    ) -> StoredSlice {
        let Some(topic) = self.topics.get(&id) else {
            return StoredSlice::default();
        };
        let mut end = last.0.saturating_add(1).min(topic.next);
        let mut jobs = self.task_cursor(topic, tasks);
        if end <= jobs.indexed_from {
            return self.stored_slice(id, last, max);
        }
        let holders = self.holders(topic);
        let is_spent = self.task_slice_limit();
        let mut messages = Vec::new();
        for _ in 0..STORED_SLICE_MAX {
            let Some(at) = jobs.last_below(end).filter(|at| *at >= jobs.indexed_from) else {
                end = jobs.indexed_from;
                break;
            };
            end = at;
            let holds_it = |sub: &&Subscription| held_in(sub, at..at + 1).next().is_some();
            if topic.remembers(at) || (at < topic.first && holders.iter().any(holds_it)) {
                messages.push(self.stored_message(topic, &holders, at));
            }
            if messages.len() >= max || is_spent() {
                break;
            }
        }
        messages.reverse();
        let rest = self.unsearched(topic, end);
        StoredSlice { messages, rest }
    }

    /// Returns the name of a topic, and those of the queue subscriptions that one of its messages has entered.
    pub fn entered_by(
        &self,
        id: TopicId,
        offset: Offset,
    ) -> Option<(&str, impl Iterator<Item = &str>)> {
        let topic = self.topics.get(&id)?;
        let subs = self.subscriptions_of(topic);
        let entered = subs.filter(move |sub| sub.is_queue() && sub.is_addressed(offset.0));
        Some((&*topic.name, entered.map(|sub| &*sub.name)))
    }

    fn unreclaimed_slice(&self, topic: &Topic, end: u64, max: usize) -> (u64, Vec<StoredMessage>) {
        let count = |start: u64| end - start - topic.reclaimed.count_between(start, end);
        let start = widen(topic.first..end, max, |start| count(start) <= max as u64);
        let stored_from = |at| Some(topic.reclaimed.next_absent(at));
        let offsets = std::iter::successors(stored_from(start), |at| stored_from(at + 1));
        let message = |at| self.stored_message(topic, &[], at);
        let messages = offsets.take_while(|at| *at < end).map(message);
        (start, messages.collect())
    }

    fn trimmed_slice(&self, topic: &Topic, end: u64, max: usize) -> (u64, Vec<StoredMessage>) {
        let holders = self.holders(topic);
        // An offset comes once for each subscription that holds it.
        let finished = topic.finished.offsets();
        let offsets = |start| {
            let held = holders.iter().flat_map(move |sub| held_in(sub, start..end));
            held.chain(members(finished, start..end))
        };
        let sources = holders.len() + usize::from(!finished.is_empty());
        let width = (max / sources.max(1)).max(1);
        let start = widen(0..end, width, |start| offsets(start).nth(max).is_none());
        let message = |at| self.stored_message(topic, &holders, at);
        let distinct = BTreeSet::from_iter(offsets(start));
        (start, distinct.into_iter().map(message).collect())
    }

    /// Returns the subscriptions that may keep trimmed messages stored.
    fn holders<'a>(&'a self, topic: &'a Topic) -> Vec<&'a Subscription> {
        self.subscriptions_of(topic).filter(|sub| held(sub) > 0).collect()
    }

    fn stored_message(&self, topic: &Topic, holders: &[&Subscription], at: u64) -> StoredMessage {
        let mut holders = holders.iter().filter(|_| at < topic.first);
        let letter = holders.find_map(|sub| self.dead_letter_of(sub, at));
        let arrived_by = self.arrived_by(topic, at);
        let (body, arrived_by) = match letter {
            Some(letter) => (letter.body, arrived_by.min(letter.dead_at)),
            None => (self.body_of(topic.id, Offset(at)), arrived_by),
        };
        StoredMessage { offset: Offset(at), body, arrived_by }
    }

    /// Describes the part of a topic below `end`, unless it holds no message.
    fn unsearched(&self, topic: &Topic, end: u64) -> Option<Unsearched> {
        let first = topic.first.min(end);
        let unreclaimed = end - first - topic.reclaimed.count_between(first, end);
        let trimmed: u64 = self.subscriptions_of(topic).map(held).sum();
        let finished = topic.finished.offsets().count_between(0, first);
        let count = unreclaimed + (trimmed + finished).min(first);
        (count > 0).then(|| Unsearched {
            topic: topic.id,
            last: Offset(end - 1),
            arrived_by: self.arrived_by(topic, end - 1),
            count,
        })
    }

    fn arrived_by(&self, topic: &Topic, offset: u64) -> Timestamp {
        let first_indexed = || topic.index.rows.front().map(|row| row.timestamp);
        let bound = topic.index.published_by(offset).or_else(first_indexed);
        bound.unwrap_or(self.last)
    }
}

/// Returns the start of a range that ends with `within`. It has `width` offsets, or more for as long as it `fits`.
fn widen(within: Range<u64>, width: usize, fits: impl Fn(u64) -> bool) -> u64 {
    let start_of = |width: u64| within.end.saturating_sub(width).max(within.start);
    let mut width = width as u64;
    while start_of(width) > within.start && fits(start_of(width.saturating_mul(WIDENING))) {
        width = width.saturating_mul(WIDENING);
    }
    start_of(width)
}

/// Returns the number of messages that a subscription keeps stored even if its topic trims their offsets.
fn held(sub: &Subscription) -> u64 {
    sub.dead.len() + sub.reopened.len()
}

/// Returns the offsets of those messages within a range.
fn held_in(sub: &Subscription, offsets: Range<u64>) -> impl Iterator<Item = u64> {
    let redriven = members(&sub.reopened, offsets.clone());
    sub.dead.keys(offsets).chain(redriven)
}

fn members(set: &OffsetSet, offsets: Range<u64>) -> impl Iterator<Item = u64> {
    let first = set.next_present(offsets.start);
    let all = std::iter::successors(first, |at| set.next_present(at + 1));
    all.take_while(move |at| *at < offsets.end)
}
