//! Decides whether a seek, a purge or a deletion needs steps, and chooses the offsets of each step.
//!
//! `apply` starts an operation with [`Queue::first_progress`], so replaying a log depends on that function.

use std::ops::Range;

use millpond_protocol::name::default_dead_letter;
use millpond_protocol::{Offset, SubscriptionId, Timestamp, TopicId};

use crate::level::Level;
use crate::limits::{REVOCATIONS_MAX, STEP_ROWS_MAX};
use crate::plan::seek::Seek;
use crate::planted::{self, Bug};
use crate::queue::Queue;
use crate::record::{BulkOperation, BulkRecord, Record};
use crate::state::bulk_actions::reset::{Action, Progress};
use crate::state::offsets::set::OffsetSet;
use crate::state::subscription::Subscription;
use crate::state::topic::Topic;

/// The owners of the rows that a step visits.
#[derive(Copy, Clone)]
struct Scope<'a> {
    topic: &'a Topic,
    subscriptions: &'a [SubscriptionId],
    /// Dead messages are visited only from this offset on.
    replayed_from: u64,
    /// Leases and the members of lanes are visited only below this offset.
    skipped_end: u64,
    rows_max: usize,
}

impl Queue {
    /// Returns the record that takes the place of a seek, a purge or a deletion that would visit too many messages at
    /// once.
    #[must_use]
    pub fn plan_bulk(&self, record: &Record<'_>) -> Option<Record<'static>> {
        let operation = BulkOperation::of(record).filter(|_| self.has_level(Level::Accounting))?;
        let topic = self.topics.get(&self.topic_of_reset(operation)?)?;
        let progress = self.first_progress(operation)?;
        let leases: u64 = self.held_by(&progress).map(|sub| sub.leases.count()).sum();
        let is_small =
            leases <= REVOCATIONS_MAX && self.fits(self.scope(topic, &progress), 0..topic.next);
        (!is_small).then_some(Record::Bulk(BulkRecord::Begin(operation)))
    }

    /// Returns whether a seek, a purge or a deletion has begun and has not ended.
    #[must_use]
    pub fn has_bulk_operations(&self) -> bool {
        !self.resets.is_empty()
    }

    /// Returns the next step of an operation, unless it has ended. [`Self::dispatch`] proposes these.
    #[must_use]
    pub fn bulk_step(&self, id: Timestamp) -> Option<Record<'static>> {
        let reset = self.resets.get(&id)?;
        let (low, high) = match (&reset.progress, self.topics.get(&reset.topic)) {
            (None, _) => (0, u64::MAX),
            (Some(it), None) => (it.turn, it.turn),
            // The first steps take no offsets, and only report the revoked leases.
            (Some(it), _) if self.held_by(it).any(|sub| sub.dispatch.revoked.count() > 0) => {
                (it.low, it.high)
            }
            (Some(it), Some(topic)) if it.low < it.turn => {
                let width = self.step_width(self.scope(topic, it), it.turn - it.low, |width| {
                    it.low..it.low + width
                });
                (it.low + width, it.high)
            }
            (Some(it), Some(topic)) => {
                let width = self.step_width(self.scope(topic, it), it.high - it.turn, |width| {
                    it.high - width..it.high
                });
                (it.low, it.high - width)
            }
        };
        let low = Offset(low);
        let high = Offset(high);
        Some(Record::Bulk(BulkRecord::Step { id, low, high }))
    }

    /// Returns how far one `Trim` record may go towards the end of `offsets`.
    pub(crate) fn trim_step_end(&self, topic: &Topic, offsets: Range<u64>) -> u64 {
        let Range { start, end } = offsets;
        if end <= start + STEP_ROWS_MAX as u64 {
            return end;
        }
        let scope = Scope {
            topic,
            subscriptions: &Vec::from_iter(topic.subscriptions.values().copied()),
            replayed_from: u64::MAX,
            skipped_end: 0,
            rows_max: STEP_ROWS_MAX,
        };
        start + self.step_width(scope, end - start, |width| start..start + width)
    }

    /// Returns those of `offsets` that a seek does not replay: the subscription's `dead`, closed and foreign messages,
    /// and the reclaimed and cancelled ones. A new subscription skips the same.
    pub(crate) fn finished_after_seek(
        &self,
        sub: &Subscription,
        offsets: Range<u64>,
        dead: &OffsetSet,
    ) -> OffsetSet {
        let topic = self.topics.get(&sub.topic);
        let topic = topic.filter(|_| !planted::is(Bug::GoneForgotten));
        let cancelled = self.edits.cancelled(sub.topic).filter(|_| sub.is_queue());
        // A copy whose own subscription is gone is open to any other.
        let mut foreign = OffsetSet::default();
        foreign.insert_within(&sub.foreign, offsets.clone());
        if let Some(topic) = topic.filter(|_| !foreign.is_empty()) {
            foreign.remove_all(&self.unclaimed(topic, foreign.bounds()));
        }
        let withheld = self.withheld_from(sub, offsets.clone());
        let mut finished = OffsetSet::default();
        let sets = [
            Some(dead),
            topic.map(|topic| &topic.reclaimed),
            cancelled,
            Some(&*sub.closed),
            Some(&foreign),
            Some(&withheld),
        ];
        for set in sets.into_iter().flatten() {
            finished.insert_within(set, offsets.clone());
        }
        finished
    }

    /// Returns the oldest operation on a topic.
    pub(crate) fn first_reset(&self, topic: TopicId) -> Option<Timestamp> {
        let mut resets = self.resets.iter();
        resets.find_map(|(id, reset)| (reset.topic == topic).then_some(*id))
    }

    pub(crate) fn topic_of_reset(&self, operation: BulkOperation) -> Option<TopicId> {
        match operation {
            BulkOperation::Purge(topic) | BulkOperation::DeleteTopic(topic) => Some(topic),
            BulkOperation::Seek(sub, _)
            | BulkOperation::Rewind(sub, ..)
            | BulkOperation::DeleteSubscription(sub)
            | BulkOperation::DeleteSqsQueue(sub) => Some(self.subscriptions.get(&sub)?.topic),
        }
    }

    /// Returns the progress with which an operation starts. Returns `None` if its own record refuses it, or moves a
    /// stream subscription, which has no state per message.
    pub(crate) fn first_progress(&self, operation: BulkOperation) -> Option<Progress> {
        let topic = self.topics.get(&self.topic_of_reset(operation)?)?;
        let purge = || Action::Purge { count: self.purge_count(topic) };
        let mut low = 0;
        let (action, turn) = match operation {
            BulkOperation::Seek(..) | BulkOperation::Rewind(..) => {
                let (id, to, keep) = operation.as_seek()?;
                let sub = self.subscriptions.get(&id).filter(|sub| sub.is_queue())?;
                let seek = Seek::new(topic, to, keep, self.last);
                if self.has_level(Level::Causes) {
                    low = seek.passed(sub).start;
                    (Action::Seek(id), seek.target)
                } else {
                    (Action::Rebuild(id), seek.target)
                }
            }
            BulkOperation::DeleteTopic(_) if !topic.sources.is_empty() => return None,
            BulkOperation::Purge(_) | BulkOperation::DeleteTopic(_) => (purge(), topic.next),
            BulkOperation::DeleteSqsQueue(_) if self.ends_with_its_queue(topic) => {
                (purge(), topic.next)
            }
            BulkOperation::DeleteSubscription(sub) | BulkOperation::DeleteSqsQueue(sub) => {
                (Action::Abandon(sub), topic.next)
            }
        };
        let held = match action {
            Action::Seek(sub) | Action::Rebuild(sub) | Action::Abandon(sub) => vec![sub],
            Action::Purge { .. } => topic.subscriptions.values().copied().collect(),
        };
        Some(Progress { action, held, low, turn, high: topic.next })
    }

    /// Returns whether deleting an SQS queue of this topic is sure to remove the topic too.
    fn ends_with_its_queue(&self, topic: &Topic) -> bool {
        let is_default_of = |source: &SubscriptionId| {
            let source = self.subscriptions.get(source)?;
            let name = &self.topics.get(&source.topic)?.name;
            Some(*topic.name == default_dead_letter(name, &source.name))
        };
        let mut sources = topic.sources.iter();
        topic.subscriptions.len() == 1 && sources.all(|id| is_default_of(id) == Some(false))
    }

    fn held_by(&self, progress: &Progress) -> impl Iterator<Item = &Subscription> {
        let ids = progress.held.iter();
        ids.filter_map(|id| self.subscriptions.get(id))
    }

    fn scope<'a>(&self, topic: &'a Topic, progress: &'a Progress) -> Scope<'a> {
        Scope {
            topic,
            subscriptions: &progress.held,
            replayed_from: progress.needed_from(),
            skipped_end: match progress.action {
                Action::Seek(_) => progress.turn,
                _ => 0,
            },
            rows_max: self.store.scaled(STEP_ROWS_MAX),
        }
    }

    /// Returns how many of the `left` offsets the next step takes. `offsets` returns those of a step of some width.
    fn step_width(&self, scope: Scope<'_>, left: u64, offsets: impl Fn(u64) -> Range<u64>) -> u64 {
        if self.fits(scope, offsets(left)) {
            return left;
        }
        // The first width is right if every message has a row in every subscription.
        let mut width = (scope.rows_max / scope.subscriptions.len().max(1)).max(1) as u64;
        while width < left / 2 && self.fits(scope, offsets(2 * width)) {
            width *= 2;
        }
        width.min(left)
    }

    /// Returns whether these messages have few enough rows for one step. It reads no more keys than that.
    fn fits(&self, scope: Scope<'_>, Range { start, end }: Range<u64>) -> bool {
        let Scope { topic, rows_max, .. } = scope;
        let overrides = topic.overrides.keys(start..end);
        let of_topic = overrides
            .chain(topic.delays.offsets(start, end))
            .chain(topic.coalesced.keys(start..end))
            .chain(topic.dead_letters.keys(start..end))
            .chain(topic.aliases.keys(start..end));
        let mut rows = of_topic.take(rows_max + 1).count();
        let subs = scope.subscriptions.iter();
        for sub in subs.filter_map(|id| self.subscriptions.get(id)) {
            if rows > rows_max {
                break;
            }
            let dead = sub.dead.keys(start.max(scope.replayed_from)..end);
            let keys = sub.retries.offsets(start, end).chain(dead);
            rows += keys.take(rows_max + 1 - rows).count();
            rows += sub.ready_set.count_between(start, end) as usize;
            rows += sub.siblings.count_in(start..end) as usize;
            // A replay looks for the follow-ups among them.
            let replayed_from = start.max(scope.replayed_from).min(end);
            rows += sub.groups.all.count_between(replayed_from, end) as usize;
            let skipped = start..end.min(scope.skipped_end);
            rows += skipped_rows(sub, skipped.clone(), rows_max);
            // A seek to a time reads when the delays ended.
            let ended = topic.delays.ended.offsets();
            rows += ended
                .count_between(skipped.start.max(sub.ack_floor).min(skipped.end), skipped.end)
                as usize;
            if sub.keeps_history(topic) {
                let left = (rows_max + 1).saturating_sub(rows);
                rows += sub.history_rows(start..end).take(left).count();
            }
        }
        rows <= rows_max
    }
}

/// Counts the members of lanes among these messages, or else their leases. It may stop once it is above `max`.
fn skipped_rows(sub: &Subscription, Range { start, end }: Range<u64>, max: usize) -> usize {
    if start >= end || sub.lanes.is_some() {
        return sub.unfinished_between(start, end) as usize;
    }
    let runs = sub.leases.between(start, end).take(max + 1);
    runs.map(|run| (run.end.min(end) - run.first.max(start)) as usize).sum()
}
