//! How far a subscription has sorted its messages: tested them by its filter, and put the rest into its lanes.
//!
//! Messages are sorted in offset order. Invariant: no unsorted message is leased anew.

use std::ops::Range;

use millpond_protocol::Timestamp;
use millpond_protocol::rules::SubscriptionRules;
use serde::{Deserialize, Serialize};

use super::Subscription;
use super::lanes::{Lanes, Layout};
use crate::level::Level;
use crate::state::dirty::{self, Dirty};
use crate::state::offsets::set::OffsetSet;
use crate::state::offsets::span::Span;
use crate::state::topic::Topic;

#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sorting {
    /// The time of the last seek or change of rules. A `Sort` record that was prepared before it is ignored.
    pub generation: Timestamp,
    /// Every message below this offset is sorted or finished, except the stragglers of the lanes.
    pub sorted_to: u64,
    /// The messages below this offset have already passed a filter.
    pub filtered_to: u64,
}

impl Sorting {
    /// Returns whether these rules depend on the keys or headers of messages.
    pub fn is_needed(rules: &SubscriptionRules) -> bool {
        let has_filter = rules.filter.as_ref().is_some_and(|it| !it.is_empty());
        has_filter || Layout::of(rules, Level::NEWEST, false).is_some()
    }
}

impl Subscription {
    /// Returns the *frontier*: the first unfinished offset that sorting has not reached, which may be the end of the
    /// topic. Returns `None` if the rules need no sorting.
    pub fn frontier(&self) -> Option<u64> {
        let sorted_to = self.sorting?.sorted_to;
        Some(self.done.next_absent(sorted_to.max(self.ack_floor)))
    }

    /// Returns the first straggler, or else the frontier.
    pub fn first_unsorted(&self) -> Option<u64> {
        self.stragglers().next().or_else(|| self.frontier())
    }

    /// Returns the redriven messages below the frontier whose lane is not known yet, in order.
    pub fn stragglers(&self) -> impl Iterator<Item = u64> {
        self.lanes.iter().flat_map(|lanes| {
            let listed = &lanes.stragglers;
            let first = self.first_unlisted();
            let unlisted = std::iter::successors(first, |at| self.reopened.next_present(at + 1));
            // The listed ones after those are above the ack floor.
            let later = first.into_iter().flat_map(|first| listed.keys(first..));
            let earlier = listed.keys(..first.unwrap_or(u64::MAX));
            earlier.chain(unlisted).chain(later)
        })
    }

    /// Returns whether an unfinished message has yet to be sorted.
    pub fn is_unsorted(&self, offset: u64) -> bool {
        self.sorting.is_some_and(|sorting| {
            (offset >= sorting.sorted_to.max(self.ack_floor) && !self.is_in_lane(offset))
                || (self.is_held() && !self.is_seeking)
                || self.is_listed(offset)
                || self.is_unlisted(offset)
        })
    }

    /// Returns whether a message is in a lane. It stays there when a seek moves the frontier back before it.
    pub fn is_in_lane(&self, offset: u64) -> bool {
        self.lanes.as_ref().is_some_and(|lanes| lanes.members.get(offset).is_some())
    }

    /// Returns the offset below which every unfinished message has passed the filter, if there is a filter.
    pub fn untested_from(&self) -> Option<u64> {
        let sorting = self.sorting.filter(|_| self.rules.filter.is_some())?;
        let tested_to = sorting.sorted_to.max(sorting.filtered_to).max(self.ack_floor);
        Some(self.done.next_absent(self.filters.unfiltered_end(tested_to)))
    }

    /// Returns those of `offsets` that are unfinished, and that the filter has yet to pass.
    pub fn untested(&self, Range { start, end }: Range<u64>) -> OffsetSet {
        let offsets = start.max(self.untested_from().unwrap_or(end))..end;
        let mut exempt = OffsetSet::default();
        let mut untested = OffsetSet::default();
        for set in [&self.done, &self.spared, self.arrivals.offsets()] {
            exempt.insert_within(set, offsets.clone());
        }
        untested.insert_gaps(&exempt, offsets);
        untested
    }

    /// Moves the frontier back to `from`, before a seek lowers the ack floor and makes `replayed` unfinished. The filter
    /// is to test those, and none that it has passed.
    pub fn sort_again(&mut self, from: u64, replayed: &OffsetSet, dirty: &mut Dirty) {
        if let Some(end) = self.untested_from() {
            let passed = self.unfinished(from..end);
            self.spared.insert_all(&passed, from);
        }
        self.spared.remove_all(replayed);
        dirty.mark(dirty::spared(self.id, 0));
        if let Some(sorting) = &mut self.sorting {
            sorting.sorted_to = sorting.sorted_to.max(self.ack_floor).min(from);
            sorting.filtered_to = sorting.filtered_to.min(from);
        }
        if let Some(lanes) = &mut self.lanes {
            lanes.stragglers.remove_range(from..);
        }
    }

    /// Returns whether any message of `topic`, which must be this subscription's, has yet to be sorted.
    pub fn has_unsorted(&self, topic: &Topic) -> bool {
        let has_stragglers = |lanes: &Lanes| !lanes.stragglers.is_empty();
        self.lanes.as_deref().is_some_and(has_stragglers)
            || self.first_unlisted().is_some()
            || self.frontier().is_some_and(|at| at < topic.next)
    }

    /// Returns those of some consecutive offsets that can be sorted now: the unfinished ones from the frontier on if
    /// that is among them, or else the first if it is a straggler. Unlisted stragglers are sorted in order.
    pub fn sortable(&self, span: Span) -> Span {
        let may_sort = |offset| self.is_listed(offset) || self.first_unlisted() == Some(offset);
        match self.frontier().filter(|at| span.contains(*at)) {
            _ if self.is_held() => span.only(0),
            Some(frontier) => span.without_range(0..frontier).without_set(&self.done),
            None => span.only(may_sort(span.bounds().start).into()),
        }
    }

    /// Notes that the result of [`Self::sortable`], which must not be empty, is sorted.
    pub fn mark_sorted(&mut self, span: Span, dirty: &mut Dirty) {
        let bounds = span.bounds();
        let is_at_frontier = self.frontier() == Some(bounds.start);
        let is_unlisted = !is_at_frontier
            && self.first_unlisted().is_some_and(|at| at <= bounds.start)
            && self.reopened.contains(bounds.start);
        match (&mut self.sorting, &mut self.lanes) {
            (Some(sorting), _) if is_at_frontier => sorting.sorted_to = bounds.end,
            (_, Some(lanes)) if is_unlisted => {
                lanes.progress.unlisted_from = self.reopened.next_present(bounds.end);
            }
            (_, Some(lanes)) => drop(lanes.stragglers.remove(bounds.start)),
            _ => {}
        }
        if is_at_frontier && !self.spared.is_empty() && self.spared.end() <= bounds.end {
            self.spared.clear();
            dirty.mark(dirty::spared(self.id, 0));
        }
    }

    /// Returns those of these unsorted messages that the filter tests. It does not take back one that has been
    /// delivered or redriven, or has passed an earlier filter.
    pub fn subject_to_filter(&self, span: Span) -> Span {
        let bounds = span.bounds();
        let sorting = self.sorting.unwrap_or_default();
        let mut tested = span.without_range(0..sorting.filtered_to).without_set(&self.spared);
        for run in self.leases.between(bounds.start, bounds.end) {
            tested = tested.without_range(run.first..run.end);
        }
        for (offset, retry) in self.retries.range(bounds.start, bounds.end) {
            if retry.delivery > 0 || retry.redrives() > 0 {
                tested = tested.without_range(offset..offset + 1);
            }
        }
        tested
    }

    /// Returns false if all of these messages are [subject to the filter](Self::subject_to_filter).
    pub fn may_have_exempt(&self, offsets: Range<u64>) -> bool {
        let Range { start, end } = offsets;
        self.sorting.is_some_and(|it| start < it.filtered_to)
            || self.spared.next_present(start).is_some_and(|at| at < end)
            || self.leases.between(start, end).next().is_some()
            || self.retries.next_in(start, end).is_some()
    }

    /// Returns the first straggler that has no row. See `Progress::unlisted_from`.
    fn first_unlisted(&self) -> Option<u64> {
        let from = self.lanes.as_ref()?.progress.unlisted_from?;
        self.reopened.next_present(from)
    }

    fn is_unlisted(&self, offset: u64) -> bool {
        let from = self.lanes.as_ref().and_then(|it| it.progress.unlisted_from);
        from.is_some_and(|from| offset >= from && self.reopened.contains(offset))
            && !self.is_in_lane(offset)
    }

    fn is_listed(&self, offset: u64) -> bool {
        let lanes = self.lanes.as_ref();
        lanes.is_some_and(|lanes| lanes.stragglers.contains(offset))
    }
}
