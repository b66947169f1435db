//! Finds the lane of a message, and prepares the records that sort a backlog.
//!
//! `apply` sorts a publish from the record's own bytes if nothing before it is unsorted. Every other message must be
//! read from the log, which the caller does. The subscriptions of a topic that need the same messages share a step,
//! so that those are read once.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::ops::Range;

use millpond_protocol::call::task_in;
use millpond_protocol::filter::Filter;
use millpond_protocol::{MessageView, Offset, SubscriptionId, Timestamp, TopicId};

use crate::level::Level;
use crate::limits::{SORT_COST_MAX, SORT_SHARERS_MAX, SORT_STEP_MAX};
use crate::planted::{self, Bug};
use crate::queue::Queue;
use crate::record::{
    IndexedJobs, LaneRecord, Record, SortedMessage, TaskChange, TaskNames, TaskRecord, Verdict,
};
use crate::rules::messages::lanes::LaneRule;
use crate::state::dead_letter::DeadLetter;
use crate::state::offsets::span::Span;
use crate::state::subscription::Subscription;
use crate::state::topic::task_index::Label;

/// The next unsorted messages of a subscription, and of the others that need them. The caller reads their bodies, and
/// logs the resulting records.
#[derive(Clone, Debug)]
pub struct SortStep {
    /// The subscription that the messages were chosen for.
    leader: Part,
    followers: Vec<Part>,
    /// Each message's offset, and the topic and offset of its body.
    wanted: Vec<(Offset, (TopicId, Offset))>,
    pushed: usize,
    /// The wanted messages that are dead letters, if a filter tests the headers of those.
    dead_letters: BTreeMap<Offset, DeadLetter>,
    /// The cost of applying the results so far. See `SORT_COST_MAX`.
    cost: usize,
}

/// One subscription's part of a step.
#[derive(Clone, Debug)]
struct Part {
    subscription: SubscriptionId,
    generation: Timestamp,
    /// It takes the step's messages in this range.
    offsets: Range<u64>,
    /// Each filter applies below its offset, unless one before it does.
    filters: Vec<(u64, Filter)>,
    second_chance: Option<(Range<u64>, Filter)>,
    rule: Option<LaneRule>,
    /// Whether a message needs its lane even if it does not match, because it may be exempt from the filter.
    needs_every_lane: bool,
    sorted: Vec<SortedMessage>,
    /// In a queue of tasks, the task of each entry of `sorted`.
    tasks: Option<TaskNames>,
    /// Set if the messages are dead letters, of which only the task is wanted: the offset from which they were listed.
    dead_from: Option<u64>,
    /// Set if the messages are read only for a task index.
    indexed: Option<IndexedJobs>,
}

impl SortStep {
    /// Returns a step for one subscription, in which no filter needs the headers of dead letters.
    fn unshared(leader: Part, wanted: Vec<(Offset, (TopicId, Offset))>) -> Self {
        Self {
            leader,
            followers: Vec::new(),
            wanted,
            pushed: 0,
            dead_letters: BTreeMap::new(),
            cost: 0,
        }
    }

    /// Returns the locations of the bodies that have not been pushed yet. The step may end before the last of them.
    pub fn bodies(&self) -> impl Iterator<Item = (TopicId, Offset)> {
        self.wanted[self.pushed..].iter().map(|(_, body)| *body)
    }

    /// Returns the location of the body that [`Self::push`] expects.
    #[must_use]
    pub fn next_body(&self) -> Option<(TopicId, Offset)> {
        self.bodies().next()
    }

    /// Returns the dead letter that is the `nth` message still to be pushed, if a filter needs its `mp-dead-*` headers.
    #[must_use]
    pub fn dead_letter(&self, nth: usize) -> Option<&DeadLetter> {
        let (offset, _) = self.wanted.get(self.pushed + nth)?;
        self.dead_letters.get(offset)
    }

    /// Sorts the next message. `None` means that its body is corrupt or gone, which dead-letters it.
    pub fn push(&mut self, message: Option<&MessageView<'_>>) {
        self.push_with(message, &[]);
    }

    /// Like [`Self::push`]. `added` are the encoded headers of the message's [dead letter](Self::dead_letter).
    pub fn push_with(&mut self, message: Option<&MessageView<'_>>, added: &[u8]) {
        let Some(&(offset, _)) = self.wanted.get(self.pushed) else {
            return;
        };
        let parts = self.followers.iter_mut().chain([&mut self.leader]);
        for part in parts.filter(|part| part.offsets.contains(&offset.0)) {
            let entries = part.sorted.len();
            self.cost += part.push(offset, message, added);
            if let Some(tasks) = part.tasks.as_mut().filter(|_| part.sorted.len() > entries) {
                tasks.push(message.and_then(task_in));
            }
        }
        self.pushed += 1;
        if self.cost >= SORT_COST_MAX {
            self.wanted.truncate(self.pushed);
        }
    }

    /// Returns a record for each subscription, with the messages pushed so far. There is at least one. Applying a record
    /// late, twice or not at all does no harm.
    pub fn finish(self) -> impl Iterator<Item = Record<'static>> {
        let followers = self.followers.into_iter();
        let followers = followers.filter(|part| !part.sorted.is_empty());
        let parts = [self.leader].into_iter().chain(followers);
        parts.map(Part::into_record)
    }

    /// Returns the first of [`Self::finish`]. The other subscriptions then need steps of their own.
    #[must_use]
    pub fn finish_first(self) -> Record<'static> {
        self.leader.into_record()
    }
}

impl Part {
    /// Returns `None` if the subscription does not sort.
    fn new(sub: &Subscription, offsets: Range<u64>) -> Option<Self> {
        let sorting = sub.sorting?;
        let earlier = sub.filters.earlier(sorting.sorted_to);
        let current = sub.rules.filter.as_ref().map(|filter| (u64::MAX, filter));
        let filters = earlier.chain(current);
        let needs_every_lane = sub.may_have_exempt(offsets.clone());
        Some(Self {
            subscription: sub.id,
            generation: sorting.generation,
            offsets,
            filters: filters.map(|(end, it)| (end, it.clone())).collect(),
            second_chance: sub.filters.second_chance(),
            rule: LaneRule::of(sub),
            needs_every_lane,
            sorted: Vec::new(),
            tasks: sub.tasks().map(|_| TaskNames::default()),
            dead_from: None,
            indexed: None,
        })
    }

    /// Adds the result for a message, and returns its cost.
    fn push(&mut self, offset: Offset, message: Option<&MessageView<'_>>, added: &[u8]) -> usize {
        if let Some(jobs) = &mut self.indexed {
            let label = message.map_or(Label::UNKNOWN, Label::of);
            jobs.labels.extend((label != Label::NONE).then_some((offset, label.0)));
            jobs.end = offset.next();
            return 1;
        }
        let Some(message) = message else {
            let verdict = Verdict::Unreadable { matches: true };
            self.sorted.push(SortedMessage { offset, verdict });
            return 1;
        };
        let filter = self.filters.iter().find(|(end, _)| offset.0 < *end);
        let second = self.second_chance.as_ref().filter(|(offsets, _)| offsets.contains(&offset.0));
        let is_match = filter.is_none_or(|(_, filter)| filter.matches_with(message, added))
            || second.is_some_and(|(_, filter)| filter.matches_with(message, added))
            || planted::is(Bug::BacklogNotFiltered);
        let rule = self.rule.filter(|_| is_match || self.needs_every_lane);
        if rule.is_none()
            && let Some(last) = self.sorted.last_mut()
            && let Verdict::Tested { count, matches } = &mut last.verdict
            && last.offset.0 + u64::from(*count) == offset.0
            && u64::from(*count) < Span::OFFSETS_MAX
        {
            let starts_run = is_match && *matches >> (*count - 1) == 0;
            *matches |= u64::from(is_match) << *count;
            *count += 1;
            return starts_run.into();
        }
        let verdict = match rule {
            Some(rule) => Verdict::Read { lane: rule.lane_of(message), matches: is_match },
            None => Verdict::Tested { count: 1, matches: is_match.into() },
        };
        self.sorted.push(SortedMessage { offset, verdict });
        1
    }

    fn tests_dead_letter_headers(&self) -> bool {
        let mut filters = self.filters.iter();
        filters.any(|(_, filter)| filter.tests_dead_letter_headers())
    }

    fn into_record(self) -> Record<'static> {
        let subscription = self.subscription;
        let generation = self.generation;
        let messages = self.sorted;
        let change = match (self.indexed, self.tasks, self.dead_from) {
            (Some(jobs), ..) => TaskChange::Index(jobs),
            (_, None, _) => {
                return Record::Lanes(Box::new(LaneRecord::Sort {
                    subscription,
                    generation,
                    messages,
                }));
            }
            (_, Some(tasks), None) => TaskChange::Sort { generation, messages, tasks },
            (_, Some(tasks), Some(from)) => TaskChange::SortDead {
                from: Offset(from),
                offsets: messages.iter().map(|message| message.offset).collect(),
                tasks,
            },
        };
        Record::Tasks(Box::new(TaskRecord { subscription, change }))
    }
}

impl Queue {
    /// Returns whether [`Self::sort_step`] would return a step.
    pub fn has_unsorted(&mut self) -> bool {
        self.next_to_sort().is_some()
    }

    /// Returns the next unsorted messages, taking the subscriptions in turn. Sorting adds rows, so there are none while
    /// the tables are full.
    pub fn sort_step(&mut self) -> Option<SortStep> {
        let id = self.next_leader()?;
        let sub = self.subscriptions.get(&id)?;
        if self.lacks_keys_of_handlers(sub) {
            return self.handler_step(sub);
        }
        let end = self.topics.get(&sub.topic)?.next;
        let unsorted =
            std::iter::successors(sub.frontier(), |at| Some(sub.done.next_absent(at + 1)));
        let offsets = sub.stragglers().chain(unsorted.take_while(|at| *at < end));
        let offsets = Vec::from_iter(offsets.take(SORT_STEP_MAX));
        if offsets.is_empty() {
            return match sub.first_unsorted_dead() {
                Some(_) => self.dead_sort_step(sub),
                None => self.index_step(sub),
            };
        }
        let window = *offsets.iter().min()?..offsets.iter().max()? + 1;
        let leader = Part::new(sub, window.clone())?;

        // Another subscription follows from its frontier up to the first message that only it needs.
        let gaps = offsets.windows(2).map(|pair| pair[0] + 1..pair[1]);
        let gaps = Vec::from_iter(gaps.filter(|gap| !gap.is_empty()));
        let follow = |other: &Subscription| {
            let first = other.frontier().filter(|at| window.contains(at))?;
            let mut needed = gaps.iter().filter(|gap| gap.end > first).filter_map(|gap| {
                Some(other.done.next_absent(gap.start.max(first))).filter(|at| *at < gap.end)
            });
            let end = needed.next().unwrap_or(window.end);
            Part::new(other, first..end).filter(|_| first < end)
        };
        let others = self.sorting_subscriptions(sub.topic);
        let followers = others.filter(|other| other.id != id).filter_map(follow);
        let followers = Vec::from_iter(followers.take(SORT_SHARERS_MAX - 1));

        let offsets = offsets.into_iter().map(Offset);
        let needs_dead_letters = leader.tests_dead_letter_headers()
            || followers.iter().any(Part::tests_dead_letter_headers);
        let dead_letters = if needs_dead_letters {
            self.dead_letters_among(sub.topic, offsets.clone())
        } else {
            BTreeMap::new()
        };
        Some(SortStep {
            leader,
            followers,
            wanted: Vec::from_iter(offsets.map(|at| (at, self.body_of(sub.topic, at)))),
            pushed: 0,
            dead_letters,
            cost: 0,
        })
    }

    /// Returns a step that reads the keys of cancelled handlers. Every delivery may wait for those, so they come first.
    fn handler_step(&self, sub: &Subscription) -> Option<SortStep> {
        let leader = Part { needs_every_lane: true, ..Part::new(sub, 0..u64::MAX)? };
        let offsets = sub.handlers_without_key().take(SORT_STEP_MAX).map(Offset);
        Some(SortStep::unshared(
            leader,
            offsets.map(|at| (at, self.body_of(sub.topic, at))).collect(),
        ))
    }

    fn lacks_keys_of_handlers(&self, sub: &Subscription) -> bool {
        self.has_level(Level::Successors) && sub.handlers_without_key().next().is_some()
    }

    /// Returns a step that reads the tasks of dead letters, which have died before their subscription knew its tasks.
    fn dead_sort_step(&self, sub: &Subscription) -> Option<SortStep> {
        let from = sub.tasks()?.stored().dead_sorted_to;
        let leader = Part {
            dead_from: Some(from),
            needs_every_lane: true,
            ..Part::new(sub, from..u64::MAX)?
        };
        let letters = sub.dead.range(from..).take(SORT_STEP_MAX);
        let wanted = letters.map(|(offset, at)| (Offset(offset), self.body_of(at.0, at.1)));
        Some(SortStep::unshared(leader, wanted.collect()))
    }

    /// Returns a step that reads messages for a task index. No delivery waits for those, so they come last.
    fn index_step(&self, sub: &Subscription) -> Option<SortStep> {
        let (wanted, jobs) = self.jobs_to_index(sub)?;
        let leader = Part { indexed: Some(jobs), ..Part::new(sub, 0..u64::MAX)? };
        Some(SortStep::unshared(leader, wanted))
    }

    /// Returns the subscription for which the next step is chosen. After each turn, the one that is furthest behind on
    /// the same topic gets an extra step, so that it catches up and then shares the others' steps.
    fn next_leader(&mut self) -> Option<SubscriptionId> {
        let id = self.next_to_sort()?;
        let laggard = self.scheduler.sort_laggard.take();
        if let Some(laggard) = laggard.filter(|id| self.needs_sorting(*id)) {
            return Some(laggard);
        }
        let sub = self.subscriptions.get(&id)?;
        let others = self.sorting_subscriptions(sub.topic);
        let (frontier, last) = others.map(|other| (other.frontier(), other.id)).min()?;
        self.scheduler.sort_laggard = (frontier < sub.frontier()).then_some(last);
        self.scheduler.last_sorted = id;
        Some(id)
    }

    fn next_to_sort(&mut self) -> Option<SubscriptionId> {
        loop {
            let to_sort = &self.scheduler.to_sort;
            let later = to_sort.range((Excluded(self.scheduler.last_sorted), Unbounded)).next();
            let id = *later.or(to_sort.first()).filter(|_| !self.store.is_full())?;
            if self.needs_sorting(id) {
                return Some(id);
            }
            self.scheduler.to_sort.remove(&id);
        }
    }

    fn needs_sorting(&self, id: SubscriptionId) -> bool {
        let sub = self.subscriptions.get(&id);
        let both = sub.and_then(|sub| Some((sub, self.topics.get(&sub.topic)?)));
        both.is_some_and(|(sub, topic)| {
            !sub.is_held()
                && (sub.has_unsorted(topic)
                    || self.lacks_keys_of_handlers(sub)
                    || sub.first_unsorted_dead().is_some()
                    || self.topic_to_index(sub).is_some())
        })
    }

    fn sorting_subscriptions(&self, topic: TopicId) -> impl Iterator<Item = &Subscription> {
        let topic = self.topics.get(&topic).into_iter();
        let ids = topic.flat_map(|topic| &topic.active_subscriptions.with_sorting);
        ids.filter_map(|id| self.subscriptions.get(id))
    }
}
