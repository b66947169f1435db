//! Sorts messages: finishes those that a subscription's filter excludes, and puts the others into its lanes, if it has
//! any. A publish is sorted from its own bytes, and a backlog by `Sort` records.
//!
//! An unsorted message does not expire and is not dead-lettered by a topic's limit, because the filter may yet exclude
//! it, and because its key may have to be blocked.

use millpond_protocol::call::task_in;
use millpond_protocol::control::DeadReason;
use millpond_protocol::filter::FilterBatch;
use millpond_protocol::{MessageView, SubscriptionId, Timestamp, TopicId};
use smallvec::SmallVec;

use crate::apply::legacy::sort::legacy_subscriptions_max;
use crate::effect::Effect;
use crate::level::Level;
use crate::limits::{SORT_COST_MAX, TESTED_IN_PUBLISH_MAX};
use crate::queue::{Queue, RecordMeta};
use crate::record::{KeyHash, LaneId, SortedMessage, Verdict};
use crate::rules::messages::lanes::LaneRule;
use crate::state::dirty;
use crate::state::offsets::span::Span;
use crate::state::subscription::ledger::Cause;
use crate::state::subscription::tasks::TaskId;
use crate::state::volatile::timers::Timer;

/// A filter condition costs one test, plus one more for every `BYTES_PER_TEST` bytes of its length.
/// Replaying a log depends on this value.
const BYTES_PER_TEST: usize = 32;
/// The number of tests that take as long as a table operation.
const TESTS_PER_OPERATION: usize = 64;

impl Queue {
    /// Sorts the `count` messages that a record has just appended from `base` on, for the subscriptions that have sorted
    /// everything before them. Those that exceed the limits on this work are left to the sorter.
    pub(crate) fn sort_appended<'a, M: Iterator<Item = MessageView<'a>>>(
        &mut self,
        at: RecordMeta,
        topic_id: TopicId,
        base: u64,
        count: u32,
        messages: impl Fn() -> M,
    ) {
        let (subscriptions_max, mut tests_left, mut cost_left) = match self.rule_level() {
            Level::First => (legacy_subscriptions_max(count), usize::MAX, usize::MAX),
            _ => (SORT_COST_MAX, TESTED_IN_PUBLISH_MAX, SORT_COST_MAX),
        };
        let topic = self.topics.get(&topic_id).into_iter();
        let sorting = topic.flat_map(|topic| &topic.active_subscriptions.with_sorting);
        let is_up_to_date = |id: &SubscriptionId| {
            let sub = self.subscriptions.get(id);
            sub.is_some_and(|sub| sub.frontier() == Some(base) && !sub.foreign.contains(base))
        };
        let ids = sorting.copied().take(subscriptions_max);
        let ids = SmallVec::<_, 4>::from_iter(ids.filter(is_up_to_date));
        if ids.is_empty() {
            return;
        }
        let views = messages().take(count as usize);
        let mut messages = SmallVec::<_, 4>::with_capacity(count as usize);
        messages.extend(views);
        let mut batch = FilterBatch::new(&messages);
        // One bit per message, set once any subscription keeps it. Such a message cannot be
        // unclaimed, so the other subscriptions need not be checked for it below.
        let mut claimed: SmallVec<_, 1> =
            std::iter::repeat_n(0_u64, messages.len().div_ceil(Span::OFFSETS_MAX as usize))
                .collect();
        for id in ids {
            let sub = self.subscriptions.get(&id);
            let Some(sub) = sub.filter(|_| tests_left > 0 && cost_left > 0) else {
                break;
            };
            // Replaced filters apply only to earlier messages.
            let filter = sub.rules.filter.as_ref();
            let conditions = filter.into_iter().flat_map(|it| it.conditions());
            let tests = conditions.map(|it| 1 + it.len() / BYTES_PER_TEST);
            let tests = tests.sum::<usize>() * messages.len();
            tests_left = tests_left.saturating_sub(tests);
            self.store.add_work((tests / TESTS_PER_OPERATION) as u64);
            let rule = LaneRule::of(sub);
            let words = filter.map(|filter| batch.matches(filter));
            let tasks = self.number_tasks(id, messages.iter().map(task_in));
            let lane_of = |offset: u64| {
                let index = (offset - base) as usize;
                let task = tasks.get(index).copied().unwrap_or_default();
                Some((rule?.lane_of(&messages[index]), task))
            };
            let firsts = (base..).step_by(Span::OFFSETS_MAX as usize);
            for (index, (first, claimed)) in firsts.zip(&mut claimed).enumerate() {
                let rest = base + messages.len() as u64 - first;
                let all = u64::MAX >> Span::OFFSETS_MAX.saturating_sub(rest);
                let matches = words.as_ref().map_or(all, |words| words[index]);
                let span = Span::new(first, rest);
                *claimed |= matches;
                let kept = self.sort_span(at, id, span, matches, lane_of);
                cost_left = cost_left.saturating_sub(match rule {
                    Some(_) => kept.offsets().count(),
                    None => kept.runs().count(),
                });
            }
        }
        let end = base + messages.len() as u64;
        let firsts = (base..).step_by(Span::OFFSETS_MAX as usize);
        if firsts
            .zip(claimed)
            .any(|(first, claimed)| !Span::new(first, end - first).only(!claimed).is_empty())
        {
            self.discard_unclaimed(topic_id, base..end);
        }
    }

    /// Applies a `Sort` record. In a queue of tasks, `tasks` has the task of each of its entries.
    pub(in crate::apply) fn sort_backlog(
        &mut self,
        at: RecordMeta,
        id: SubscriptionId,
        generation: Timestamp,
        messages: &[SortedMessage],
        tasks: &[TaskId],
        out: &mut Vec<Effect>,
    ) {
        let Some(sub) = self.subscriptions.get(&id) else {
            return;
        };
        // The topic's limit and the expiry of redriven messages may be waiting for these messages.
        let timers = &mut self.scheduler.timers;
        timers.arm(Timer::Topic(sub.topic), at.timestamp);
        if !sub.arrivals.is_empty() {
            timers.arm(Timer::Subscription(id), at.timestamp);
        }
        if sub.sorting.map(|sorting| sorting.generation) != Some(generation) {
            return;
        }
        let frontier = sub.frontier().unwrap_or_default();
        self.note_keys_of_handlers(id, messages);
        for (index, message) in messages.iter().enumerate() {
            let task = tasks.get(index).copied().unwrap_or_default();
            let span = |count| Span::new(message.offset.0, count);
            let kept = match message.verdict {
                Verdict::Read { lane, matches } if lane.is_valid() => {
                    self.sort_span(at, id, span(1), matches.into(), |_| Some((lane, task)))
                }
                Verdict::Tested { count, matches } => {
                    self.sort_span(at, id, span(count.into()), matches, |_| None)
                }
                Verdict::Read { .. } | Verdict::Unreadable { .. } => {
                    self.sort_unreadable(at, id, message.offset.0, out);
                    continue;
                }
            };
            self.expire_sorted(at, id, kept);
        }
        if let Some(sub) = self.subscriptions.get(&id)
            && let Some(sorting) = sub.sorting.filter(|_| sub.rules.filter.is_some())
        {
            self.discard_unclaimed(sub.topic, frontier..sorting.sorted_to);
        }
        // Dispatch may have passed over the retries among these messages.
        if let Some(sub) = self.subscriptions.get_mut(&id)
            && let Some(end) = sub.frontier()
            && sub.retries.next_in(frontier, end).is_some()
        {
            sub.dispatch.reset_scan_hints();
        }
    }

    /// Lets the cancelled handlers among these messages count against the limits of their own keys only. One whose body
    /// is gone counts as having no key.
    fn note_keys_of_handlers(&mut self, id: SubscriptionId, messages: &[SortedMessage]) {
        if self.has_level(Level::Successors)
            && let Some(sub) = self.subscriptions.get_mut(&id)
            && sub.rules.max_in_flight_per_key.is_some()
            && !sub.stopping.is_empty()
        {
            for message in messages {
                let key = match message.verdict {
                    Verdict::Read { lane, .. } => lane.key,
                    Verdict::Unreadable { .. } => KeyHash::NONE,
                    Verdict::Tested { .. } => continue,
                };
                sub.stopping.note_key(message.offset.0, key);
            }
        }
    }

    /// Sorts the messages of `span` that are next in line to be sorted, and returns those that the
    /// filter keeps.
    ///
    /// `lane_of` must return a lane either for all of these messages or for none. If a lane is
    /// needed and unknown, nothing is sorted.
    fn sort_span(
        &mut self,
        at: RecordMeta,
        id: SubscriptionId,
        span: Span,
        matches: u64,
        lane_of: impl Fn(u64) -> Option<(LaneId, TaskId)>,
    ) -> Span {
        let nothing = span.only(0);
        let is_accounting = self.has_level(Level::Accounting);
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return nothing;
        };
        let sorted = sub.sortable(span);
        let topic = self.topics.get(&sub.topic);
        let Some(topic) = topic.filter(|it| !sorted.is_empty() && span.bounds().end <= it.next)
        else {
            return nothing;
        };

        // Step 1: decide what the filter excludes.
        let is_counting = is_accounting && sub.rules.filter.is_some() && !sub.filters.has_matched();
        let tested = if is_counting || !sorted.only(!matches).is_empty() {
            sub.subject_to_filter(sorted)
        } else {
            nothing
        };
        let excluded = tested.only(!matches);
        let kept = sorted.without(excluded);
        let lacks_lane = |offset| lane_of(offset).is_none();
        if sub.lanes.is_some() && kept.offsets().next().is_some_and(lacks_lane) {
            return nothing;
        }
        sub.mark_sorted(sorted, &mut self.dirty);
        if is_counting && !tested.is_empty() {
            for offset in tested.offsets() {
                sub.filters.count(offset, !excluded.contains(offset));
            }
            self.dirty.mark(dirty::ledger(id, 0));
        }

        // Step 2: put the others into their lanes.
        if sub.lanes.is_some() {
            // A message that is already in a lane is sorted again only after a seek, which raises
            // `delivery_base`, or if it has returned. Otherwise the lookup can be skipped.
            let is_new = sub.delivery_base == 0 && sub.reopened.is_empty();
            for offset in kept.offsets() {
                if let Some(lane) = lane_of(offset)
                    && (is_new || !sub.is_in_lane(offset))
                {
                    sub.enter_lane(offset, lane, topic, at.timestamp);
                }
                if !sub.overtaken.is_empty() {
                    sub.review_overtaken(offset);
                }
            }
        }

        // Step 3: finish the excluded ones.
        let has_dead_letters =
            is_accounting && topic.ledger.is_none() && !topic.dead_letters.is_empty();
        let dead_topic = has_dead_letters.then_some(topic.id);
        for run in excluded.runs() {
            if let Some(topic) = dead_topic {
                run.clone().for_each(|at| self.legacy_note_unseen(topic, at));
            }
            self.forget_retries(id, run.start, run.end);
            self.finish(id, run, Cause::Filtered);
        }
        kept
    }

    /// Dead-letters a message whose body is unreadable, if it is its turn to be sorted.
    fn sort_unreadable(
        &mut self,
        at: RecordMeta,
        id: SubscriptionId,
        offset: u64,
        out: &mut Vec<Effect>,
    ) {
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        let span = sub.sortable(Span::new(offset, 1));
        let topic = sub.topic;
        if !span.is_empty() && self.topics.get(&topic).is_some_and(|it| offset < it.next) {
            sub.mark_sorted(span, &mut self.dirty);
            self.dead_letter_now(at, id, offset, DeadReason::Damaged, out);
        }
    }

    /// Expires the messages in `sorted` that expiry skipped while they were unsorted.
    fn expire_sorted(&mut self, at: RecordMeta, id: SubscriptionId, sorted: Span) {
        for offset in sorted.offsets() {
            let sub = self.subscriptions.get(&id);
            let Some((sub, topic)) = sub.and_then(|sub| Some((sub, self.topics.get(&sub.topic)?)))
            else {
                return;
            };
            let may_expire =
                offset < sub.age_floor.max(topic.ttl_floor) || !topic.overrides.is_empty();
            if !may_expire {
                return;
            }
            if topic.is_expired(offset, at.timestamp) {
                self.expire_one(at, id, offset, DeadReason::Expired);
            } else if offset < sub.age_floor {
                self.expire_one(at, id, offset, DeadReason::MaxAge);
            }
        }
    }
}
