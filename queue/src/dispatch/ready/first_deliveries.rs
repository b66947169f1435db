//! Finds the ready messages that have never been delivered, for a dispatch pass.
//!
//! They come from the subscription's `ready_set`, from delayed messages that have just become due, and from the cursor.
//! The scans of `ready_set` and of the cursor are bounded by `SCAN_MAX` and remember what they skipped, so that a long
//! run of expired or delayed messages is not scanned again by every pass.

use super::{Dispatcher, ReadyRange, push};
use crate::limits::SCAN_MAX;

impl Dispatcher<'_> {
    /// Estimates the number of messages that the cursor has yet to deliver. A filter may have finished most of them.
    pub(super) fn count_after_cursor(&self) -> u64 {
        let first = self.sub.dispatch.cursor;
        let end = self.sorted_end;
        let counted_end = end.min(first.saturating_add(SCAN_MAX));
        let count_excluded = |_| self.sub.done.count_between(first, counted_end);
        end.saturating_sub(first) - self.sub.sorting.map_or(0, count_excluded)
    }

    /// Collects up to `max` messages that have never been delivered: first from `ready_set`, then newly due delayed
    /// messages, then from the cursor.
    pub(super) fn collect_first_deliveries(&mut self, max: u64, ranges: &mut Vec<ReadyRange>) {
        let left = self.collect_from_ready_set(max, ranges);
        let has_more = self.more;
        let left = self.collect_matured(left, ranges);
        self.collect_from_cursor(left, ranges);
        self.more |= has_more;
    }

    /// Collects up to `max` messages from `ready_set`, and returns how much of `max` is left.
    fn collect_from_ready_set(&mut self, max: u64, ranges: &mut Vec<ReadyRange>) -> u64 {
        let mut left = max;
        let mut at = self.ready_from;
        for _ in 0..SCAN_MAX {
            let next = self.sub.ready_set.next_present(at);
            let next = next.filter(|offset| left > 0 && *offset < self.sorted_end);
            let Some(offset) = next else {
                self.more = false;
                return left;
            };
            let proposed = self.sub.dispatch.proposed_until(offset);
            at = proposed.unwrap_or_else(|| self.expired_until(offset));
            at = at.max(offset + u64::from(self.is_withheld(offset)));
            if at == offset {
                push(ranges, self.first_delivery_range(offset, offset + 1, false));
                left -= 1;
                at += 1;
            } else if ranges.is_empty() {
                // Later passes can skip the expired messages too, unless a proposed one precedes them, whose record may
                // be refused.
                if proposed.is_none() && self.sub.dispatch.ready_from == self.ready_from {
                    self.sub.dispatch.ready_from = at;
                }
                self.ready_from = at;
            }
        }
        self.more = true;
        left
    }

    /// Returns the end of the expired range that starts at `offset`, or `offset` if that message has not expired.
    fn expired_until(&self, offset: u64) -> u64 {
        if !self.is_expired(offset) {
            return offset;
        }
        if offset >= self.ttl_end {
            return self.age_end.max(offset + 1);
        }
        let other = self.topic.overrides.first_in(offset + 1..self.ttl_end);
        other.unwrap_or(self.ttl_end)
    }

    /// Collects up to `max` delayed messages that have become due since the last record, and so are not yet in
    /// `ready_set`. Returns how much of `max` is left.
    fn collect_matured(&mut self, max: u64, ranges: &mut Vec<ReadyRange>) -> u64 {
        let start = self.sub.start.max(self.first);
        let mut left = max;
        let mut scanned = 0;
        while left > 0 {
            if scanned == self.matured_pending.len() {
                self.matured_pending.extend(self.matured.next());
            }
            let Some(offset) = self.matured_pending.get(scanned).copied() else {
                break;
            };
            let is_unfinished =
                (start..self.sorted_end).contains(&offset) && !self.sub.is_finished(offset);
            let is_available = is_unfinished
                && !self.sub.retries.contains(offset)
                && !self.is_expired(offset)
                && !self.is_withheld(offset);
            if is_available && self.sub.dispatch.proposed_until(offset).is_none() {
                push(ranges, self.first_delivery_range(offset, offset + 1, false));
                left -= 1;
                scanned += 1;
            } else {
                self.matured_pending.remove(scanned);
            }
        }
        left
    }

    /// Collects up to `max` messages from the dispatch cursor on.
    fn collect_from_cursor(&mut self, max: u64, ranges: &mut Vec<ReadyRange>) {
        let cursor = self.sub.dispatch.cursor.max(self.first);
        let start = self.sub.dispatch.after_skipped(cursor);
        let stop = self.sorted_end.min(start.saturating_add(SCAN_MAX));
        // Alternate between taking an available range and skipping an unavailable one.
        let mut left = max;
        let mut at = start;
        let mut first_found = None;
        while left > 0 && at < stop {
            let end = self.available_end(at, stop.min(at + left));
            if end > at {
                first_found.get_or_insert(at);
                push(ranges, self.first_delivery_range(at, end, true));
                left -= end - at;
                at = end;
            } else {
                at = self.skip(at);
            }
        }
        // Remember the prefix that held nothing, so that the next scan starts after it.
        self.more = first_found.is_none() && left > 0 && at < self.sorted_end;
        self.sub.dispatch.skipped = (cursor, first_found.unwrap_or(at));
    }

    /// Returns the end of the range from `at`, at most `end`, that the cursor can deliver.
    pub(super) fn available_end(&self, at: u64, end: u64) -> u64 {
        if self.is_expired(at) || self.is_withheld(at) {
            return at;
        }
        let end = if self.sub.stopping.count() > 0 {
            // Each message must be checked.
            end.min(at + 1)
        } else {
            end
        };
        // A message with its own TTL must be checked individually, so the range stops before it.
        let mut with_overrides = self.topic.overrides.range(at..end);
        let own_ttl = with_overrides.find(|(_, overrides)| overrides.expires_at.is_some());
        let own_ttl = own_ttl.map(|(offset, _)| offset.max(at + 1));
        let past_topic_ttl = (at < self.ttl_end).then_some(at + 1);
        let end = self.sub.cursor_run_end(at, end, self.topic);
        own_ttl.into_iter().chain(past_topic_ttl).fold(end, u64::min)
    }

    /// Returns the next offset to examine after one that the cursor cannot deliver.
    fn skip(&self, at: u64) -> u64 {
        if at < self.age_end {
            return self.age_end;
        }
        let sub = &self.sub;
        if sub.done.contains(at) {
            return sub.done.next_absent(at);
        }
        let next = sub.leases.get(at).map_or(at + 1, |run| run.end);
        next.max(self.topic.delays.next_absent(at))
    }

    pub(super) fn first_delivery_range(&self, first: u64, end: u64, fresh: bool) -> ReadyRange {
        ReadyRange { first, end, delivery: self.sub.delivery_base + 1, attempt: 1, fresh }
    }
}
