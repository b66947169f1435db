//! Counts a subscription's delayed messages and finds its oldest ready one, with a limit on the work.

use millpond_protocol::Timestamp;

use crate::limits::{DELAYS_COUNTED_MAX, UNAVAILABLE_RUNS_MAX};
use crate::state::subscription::Subscription;
use crate::state::topic::Topic;

/// The work that one query may still do, across all subscriptions in it.
pub(super) struct ScanBudget {
    /// Delayed messages that may be counted individually.
    pub delays: u64,
    /// Delayed messages that may be examined to find the first that is due.
    due_scan: usize,
    /// Runs of unavailable messages that may be skipped to find the oldest ready one.
    runs: usize,
}

impl Default for ScanBudget {
    fn default() -> Self {
        Self {
            delays: DELAYS_COUNTED_MAX,
            due_scan: UNAVAILABLE_RUNS_MAX,
            runs: UNAVAILABLE_RUNS_MAX,
        }
    }
}

/// Counts the subscription's delayed messages that are not yet due. If that would exceed `budget`, returns the count
/// for the whole topic.
pub(super) fn delayed(sub: &Subscription, topic: &Topic, now: Timestamp, budget: &mut u64) -> u64 {
    if !sub.is_queue() {
        return 0;
    }
    let Some(rest) = budget.checked_sub(topic.delays.len()) else {
        return topic.delays.len();
    };
    *budget = rest;
    let later = topic.delays.range(sub.start, u64::MAX);
    let later = later.filter(|(offset, due)| *due > now && is_untouched(sub, *offset));
    later.count() as u64
}

/// Returns whether a delayed message has neither been finished early nor become a retry.
fn is_untouched(sub: &Subscription, offset: u64) -> bool {
    !sub.is_finished(offset) && !sub.retries.contains(offset)
}

pub(super) fn oldest_ready_ms(
    sub: &Subscription,
    topic: &Topic,
    now: Timestamp,
    budget: &mut ScanBudget,
) -> u64 {
    let fresh = first_fresh(sub, topic, now, budget);
    let fresh = fresh.and_then(|offset| topic.index.published_by(offset));
    let oldest = sub.retries.first_due().into_iter().chain(fresh).min();
    oldest.map_or(0, |oldest| now.ms_since(oldest))
}

/// Returns the first ready message that has never been delivered. If the budget runs out, returns the first formerly
/// delayed message that is ready.
fn first_fresh(
    sub: &Subscription,
    topic: &Topic,
    now: Timestamp,
    budget: &mut ScanBudget,
) -> Option<u64> {
    if !sub.is_queue() {
        return (sub.cursor < topic.next).then_some(sub.cursor);
    }
    let matured = first_matured(sub, topic, now, &mut budget.due_scan);
    let came_due = sub
        .ready_set
        .next_present(0)
        .into_iter()
        .chain(matured)
        .min();
    // A message at or after the cursor may be older.
    let end = came_due.unwrap_or(topic.next);
    let mut at = sub.dispatch.after_skipped(sub.dispatch.cursor);
    while at < end {
        let next = sub.skip_unavailable(at, topic);
        if next == at {
            return Some(at);
        }
        let Some(rest) = budget.runs.checked_sub(1) else {
            break;
        };
        budget.runs = rest;
        at = next;
    }
    came_due
}

/// Returns the lowest offset that has become due since the last record. If the budget runs out, returns the one with
/// the earliest due time.
fn first_matured(
    sub: &Subscription,
    topic: &Topic,
    now: Timestamp,
    budget: &mut usize,
) -> Option<u64> {
    let (_, earliest) = topic.delays.ready(now).next()?;
    for (offset, due) in topic.delays.range(sub.start, u64::MAX) {
        if due <= now && is_untouched(sub, offset) {
            return Some(offset);
        }
        let Some(rest) = budget.checked_sub(1) else {
            return is_untouched(sub, earliest).then_some(earliest);
        };
        *budget = rest;
    }
    None
}
