//! Plans the steps of a large seek, purge or deletion. `rules/admin/resets.rs` decides whether it needs any.

use std::ops::Range;

use millpond_protocol::{Offset, SubscriptionId, Timestamp, WireError};

use crate::level::Level;
use crate::limits::{REVOCATIONS_MAX, STEP_ROWS_MAX};
use crate::queue::Queue;
use crate::record::{BulkOperation, BulkRecord, Record, StartPosition};
use crate::rules::admin::arrivals::messages_arrived;
use crate::state::bulk_actions::reset::{Action, Progress};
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
        let operation = BulkOperation::of(record)?;
        let topic = self.topics.get(&self.topic_of_reset(operation)?)?;
        let progress = self.first_progress(operation)?;
        let leases: u64 = self.held_by(&progress).map(|sub| sub.leases.count()).sum();
        let is_small =
            leases <= REVOCATIONS_MAX && self.fits(self.scope(topic, &progress), 0..topic.next);
        (!is_small).then_some(Record::Bulk(BulkRecord::Begin(operation)))
    }

    /// Checks a record whose preview has reported the position `counted`, before it is logged. A publish that is only
    /// admitted counts as arrived, because it is applied first.
    ///
    /// # Errors
    /// As [`Self::check_position`].
    pub fn admit_confirmed(&self, record: &Record<'_>, counted: u64) -> Result<(), WireError> {
        let Some(operation) = BulkOperation::of(record) else {
            return Ok(());
        };
        match self.topic_and_arrivals(operation) {
            Some((topic, _)) if topic.admitted.messages > 0 => Err(messages_arrived()),
            _ => self.check_position(operation, counted),
        }
    }

    /// Returns the record that takes the place of one that [`Self::admit_confirmed`] has just passed, or of its `Begin`
    /// record. It spares what the records before it bring, which admission cannot see: dead letters and redriven messages.
    #[must_use]
    pub fn plan_confirmed(&self, record: &Record<'_>, position: u64) -> Option<Record<'static>> {
        let operation = record.operation()?;
        let (topic, _) = self.topic_and_arrivals(operation)?;
        // A stream's consumer has its commits refused until its seek takes effect, so that seek must not fail.
        if let BulkOperation::Seek(subscription, _) = operation
            && !self.subscriptions.get(&subscription)?.is_queue()
        {
            let to = StartPosition::At(Offset(topic.next));
            return Some(Record::SubscriptionSeek { subscription, to });
        }
        let has_steps = matches!(record, Record::Bulk(_));
        let confirmed = BulkRecord::Confirmed { operation, position, has_steps };
        self.has_level(Level::Successors).then_some(Record::Bulk(confirmed))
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
