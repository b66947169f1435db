//! The limit check of `Record::Publish`, the record that version 0.1.0 wrote.
//!
//! This check decided which of those publishes got offsets, so it must never change. It estimates
//! sizes from the index, and overestimates when the waiting messages are far apart. New publishes
//! are checked by `crate::admit` instead.

use std::ops::Range;

use crate::limits::{LEGACY_RANGE_QUERIES_MAX, LEGACY_RANGES_MAX};
use crate::queue::Queue;
use crate::state::topic::Topic;

impl Queue {
    /// Returns whether adding `count` messages and `bytes` would exceed the limit, ignoring the messages before
    /// `first`.
    pub(in crate::apply) fn legacy_is_full(
        &self,
        topic: &Topic,
        first: u64,
        count: u64,
        bytes: u64,
    ) -> bool {
        let is_too_many = |max: u64| self.counted(topic, first) + count > max;
        let is_too_large = |max: u64| self.counted_bytes(topic, first) + bytes > max;
        topic.config.max_messages.is_some_and(is_too_many)
            || topic.config.max_bytes.is_some_and(is_too_large)
    }

    fn counted(&self, topic: &Topic, first: u64) -> u64 {
        let needed = self.needed(topic.id).unwrap_or(topic.next).max(first);
        let before = needed - first - topic.reclaimed.count_between(first, needed);
        let subs = topic.subscriptions.values();
        let subs = subs.filter_map(|id| self.subscriptions.get(id));
        let of_each = subs.map(|sub| sub.unfinished_between(needed, topic.next));
        let apart = before + of_each.sum::<u64>();
        if topic.subscriptions.len() < 2 {
            return apart;
        }
        // Two upper bounds, of which the lower is used. The per-subscription sum suits retries, which wait in one
        // subscription each and would form too many ranges. The union of ranges suits new messages, which all share.
        let counted_ranges = self.counted_ranges(topic, first);
        let together = counted_ranges.map(|range| range.end - range.start);
        apart.min(together.sum())
    }

    /// Estimates the bytes that count towards the limit, without knowing individual message sizes. An index row counts
    /// in full if any of its messages counts. The first row is prorated from `first`, and the range that reaches the
    /// end of the topic is prorated by its share of counted messages.
    fn counted_bytes(&self, topic: &Topic, first: u64) -> u64 {
        let mut bytes = 0;
        let mut at = first;
        // Track how many counted messages remain for the last range. Counting them in that range
        // directly would get slower as the topic grows.
        let mut left = self.counted(topic, first);
        for range in self.counted_ranges(topic, first) {
            let rows = topic.index.rows_of(&range, topic.next);
            let whole = topic.bytes_between(rows.start.max(at), rows.end);
            bytes += if range.end == topic.next { part(whole, left, &range) } else { whole };
            left = left.saturating_sub(range.end - range.start);
            at = rows.end;
        }
        bytes
    }

    /// Returns the ranges of messages from `first` on that count towards the limit. Their number is bounded: the last
    /// one extends to the end of the topic.
    fn counted_ranges(&self, topic: &Topic, first: u64) -> impl Iterator<Item = Range<u64>> {
        let subs = topic.subscriptions.values();
        let subs: Vec<_> = subs.filter_map(|id| self.subscriptions.get(id)).collect();
        let max = (LEGACY_RANGE_QUERIES_MAX / subs.len().max(1)).clamp(2, LEGACY_RANGES_MAX);
        let next = topic.next;
        let needed = subs.iter().map(|sub| sub.first_needed(topic)).min().unwrap_or(next);
        let mut at = first;
        (1..=max).map_while(move |nth| {
            let kept = topic.reclaimed.next_absent(at);
            let (start, end) = if kept < needed {
                let reclaimed = topic.reclaimed.next_present(kept);
                (kept, reclaimed.map_or(needed, |reclaimed| reclaimed.min(needed)))
            } else {
                let starts = subs.iter().map(|sub| sub.needed_from(at));
                let start = starts.fold(next, u64::min);
                let ends = subs.iter().map(|sub| sub.needed_until(start, next));
                (start, ends.fold(start + 1, u64::max))
            };
            at = if nth == max { next } else { end };
            (start < next).then_some(start..at)
        })
    }
}

/// Returns the share of `bytes` that `count` average messages of the range take.
fn part(bytes: u64, count: u64, range: &Range<u64>) -> u64 {
    let all = range.end - range.start;
    let part = u128::from(bytes) * u128::from(count.min(all)) / u128::from(all.max(1));
    part as u64
}
