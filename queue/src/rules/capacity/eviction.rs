//! Chooses the messages that a topic's limit evicts: those that have waited longest, until the rest fits.
//!
//! A returned message waits from its return. Messages that a filter has yet to test do not count, because it may exclude
//! them.
//!
//! Replay depends on this file, so a change to a result needs a new [`Level`](crate::level::Level).

use std::collections::VecDeque;

use millpond_protocol::policy::OnLimit;
use millpond_protocol::{SubscriptionId, Timestamp};

use crate::limits::EXPIRE_MAX;
use crate::queue::Queue;
use crate::rules::capacity::usage::chunk;
use crate::state::offsets::mask::Mask;
use crate::state::offsets::set::CHUNK;
use crate::state::subscription::Subscription;
use crate::state::topic::Topic;
use crate::state::topic::usage::Usage;

#[derive(Debug, Default)]
pub(crate) struct Eviction {
    /// All messages below this offset go, except returned ones.
    pub end: u64,
    /// The returned messages that go.
    pub returned: Vec<(SubscriptionId, u64)>,
    /// The topic may stay over its limit until more messages are sorted.
    pub awaits_sorter: bool,
}

/// A walk through a topic's messages in the order of their arrival.
struct Walk<'a> {
    topic: &'a Topic,
    /// The subscriptions that have returned messages.
    holders: Vec<&'a Subscription>,
    /// The oldest returned messages, each with its time and the index of its holder.
    returned: VecDeque<(Timestamp, u64, usize)>,
    /// The usage that still counts towards the limit.
    left: Usage,
    steps_left: u64,
    /// A message must be sorted before it is dead-lettered, because its key may have to be blocked.
    needs_sorted: bool,
    eviction: Eviction,
}

impl Queue {
    /// Returns what one record evicts, if it may go up to `end`.
    pub(crate) fn next_eviction(&self, topic: &Topic, mut end: u64) -> Eviction {
        let Some(mut walk) = self.begin_walk(topic) else {
            return Eviction::default();
        };
        let sorting = topic
            .active_subscriptions
            .with_sorting
            .iter()
            .filter_map(|id| self.subscriptions.get(id));
        walk.needs_sorted = topic.config.on_limit == OnLimit::DeadLetter;
        // Dead letters, lanes and returned messages each have rows.
        if walk.needs_sorted
            || !walk.holders.is_empty()
            || sorting.clone().any(|sub| sub.lanes.is_some())
        {
            walk.steps_left = EXPIRE_MAX;
        }
        if walk.needs_sorted {
            end = sorting.clone().filter_map(Subscription::first_unsorted).fold(end, u64::min);
        }
        let tested_end = sorting.filter_map(Subscription::untested_from).fold(topic.next, u64::min);
        if tested_end < topic.next {
            walk.left -= self.held_from(topic, tested_end);
            walk.eviction.awaits_sorter = true;
        }
        self.finish_walk(walk, end.min(tested_end))
    }

    /// Returns all that the limit evicts if no filter excludes anything. Returns `None` if that takes too many rows to tell.
    pub(crate) fn whole_eviction(&self, topic: &Topic) -> Option<Eviction> {
        let returned: u64 =
            self.subscriptions_of(topic).map(|sub| sub.arrivals.offsets().len()).sum();
        let walk = (returned <= EXPIRE_MAX).then(|| self.begin_walk(topic))?;
        Some(walk.map(|walk| self.finish_walk(walk, topic.next)).unwrap_or_default())
    }

    /// Returns `None` if the topic evicts nothing.
    fn begin_walk<'a>(&'a self, topic: &'a Topic) -> Option<Walk<'a>> {
        if topic.config.on_limit == OnLimit::RefusePublish || self.has_room(topic, Usage::default())
        {
            return None;
        }
        let holders =
            Vec::from_iter(self.subscriptions_of(topic).filter(|sub| !sub.arrivals.is_empty()));
        let oldest = holders.iter().enumerate().flat_map(|(nth, sub)| {
            sub.arrivals
                .in_order()
                .take(EXPIRE_MAX as usize)
                .map(move |(at, offset)| (at, offset, nth))
        });
        let mut returned = Vec::from_iter(oldest);
        returned.sort_unstable();
        Some(Walk {
            topic,
            holders,
            returned: returned.into(),
            left: self.held(topic),
            steps_left: u64::MAX,
            needs_sorted: false,
            eviction: Eviction::default(),
        })
    }

    fn finish_walk(&self, mut walk: Walk<'_>, end: u64) -> Eviction {
        let topic = walk.topic;
        for (key, needed) in &self.measured(topic).blocks {
            let returned = walk
                .holders
                .iter()
                .fold(Mask::NONE, |all, sub| all | sub.arrivals.offsets().mask(*key));
            // Pass over a whole block if the rest is still too much, and no returned message is in it or has its turn there.
            let whole = self.held_in_block(topic, *key, needed);
            let block_end = chunk(*key).end;
            if returned == Mask::NONE
                && block_end <= end.min(walk.next_place())
                && whole.messages < walk.steps_left
                && (walk.left - whole).exceeds(&topic.config)
            {
                walk.take(whole, block_end);
                continue;
            }
            for (offset, counted) in self.held_messages(topic, *key) {
                walk.take_returned_before(offset);
                if offset >= end || walk.is_over() {
                    return walk.eviction;
                }
                let freed = if returned.contains(offset) { Usage::default() } else { counted };
                walk.take(freed, offset + 1);
            }
        }
        walk.take_returned_before(topic.next);
        walk.eviction
    }

    /// Returns what the messages from `from` on count towards the limit.
    fn held_from(&self, topic: &Topic, from: u64) -> Usage {
        let cache = self.measured(topic);
        let first = from / CHUNK;
        let in_first = self.held_messages(topic, first).filter(|(offset, _)| *offset >= from);
        let later = cache
            .blocks
            .range(first + 1..)
            .map(|(key, needed)| self.held_in_block(topic, *key, needed));
        in_first.map(|(_, counted)| counted).chain(later).sum()
    }
}

impl Walk<'_> {
    fn take(&mut self, freed: Usage, end: u64) {
        self.left -= freed;
        self.steps_left -= freed.messages.max(1);
        self.eviction.end = end;
    }

    /// Takes the messages that returned before the one at `place` was appended.
    fn take_returned_before(&mut self, place: u64) {
        while !self.is_over()
            && self.next_place() <= place
            && let Some((at, offset, nth)) = self.returned.pop_front()
        {
            let sub = self.holders[nth];
            if self.needs_sorted && sub.is_unsorted(offset) {
                self.steps_left = 0;
                return;
            }
            // The message counts until the last of its subscriptions has lost it.
            let mut holders = self.holders.iter().enumerate();
            let is_last =
                holders.all(|(other, sub)| (sub.arrivals.get(offset), other) <= (Some(at), nth));
            let size = self.topic.reference_size(offset).exact;
            self.take(Usage::of(is_last.into(), size), self.eviction.end);
            self.eviction.returned.push((sub.id, offset));
        }
    }

    /// Returns the place in line of the oldest returned message.
    fn next_place(&self) -> u64 {
        self.returned.front().map_or(u64::MAX, |(at, ..)| self.topic.place_of_return(*at))
    }

    fn is_over(&self) -> bool {
        self.steps_left == 0 || !self.left.exceeds(&self.topic.config)
    }
}
