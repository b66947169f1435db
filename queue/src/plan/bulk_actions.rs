//! Plans the steps of bulk actions.
//!
//! Dispatch proposes every step that the state alone decides. This crate cannot read the log, so the other steps wait
//! in [`Queue::bulk_actions_to_read`] for its owner: [`Queue::next_step`] and [`Queue::select`] name the candidates,
//! the owner tests their bytes, and [`Queue::step_record`] turns the matches into a record.

use std::collections::BTreeMap;
use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;

use millpond_protocol::control::RedriveTarget;
use millpond_protocol::filter::Filter;
use millpond_protocol::{ErrorCode, Offset, Timestamp, TopicId, WireError};

use super::edits::{Search, Selected};
use crate::limits::BULK_ACTION_STEP_MAX;
use crate::queue::Queue;
use crate::record::{BulkActionPlan, BulkActionRate, Change, Collection, EditRecord, Record};
use crate::rules::errors::unknown_bulk_action;
use crate::state::bulk_actions::action::{BulkAction, BulkActionPace};
use crate::state::dead_letter::DeadLetter;

/// A purge of a dead-letter topic with more dead letters than this runs as a bulk action. Fewer in unit tests.
const PURGE_AT_ONCE_MAX: u64 = if cfg!(test) { 10 } else { 10_000 };

/// The work that a running bulk action has next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NextStep {
    pub search: Search,
    /// The maximum number of offsets in the step.
    pub offsets_max: usize,
    pub rate_per_hour: Option<u64>,
}

impl Queue {
    /// Returns the bulk action that takes the place of a `DeadPurge` record, if that would visit too many dead letters
    /// at once.
    #[must_use]
    pub fn stepped_purge(&self, record: &Record<'_>) -> Option<Record<'static>> {
        let Record::DeadPurge { topic, source_topic, subscription, filter } = record else {
            return None;
        };
        let at_once_max = self.store.scaled(PURGE_AT_ONCE_MAX as usize) as u64;
        let is_large = self.topics.get(topic)?.dead_letters.len() > at_once_max;
        let plan = BulkActionPlan::for_dead_letters(
            *topic,
            source_topic,
            subscription,
            filter,
            Change::Purge,
            BulkActionRate::Unlimited,
        );
        (is_large && filter.offsets.is_empty()).then(|| EditRecord::StartBulkAction(plan).into())
    }

    /// Limits a plan whose selection has a count to the number that was counted.
    ///
    /// # Errors
    /// Fails if the count is of another collection.
    pub fn bound_by_count(&self, mut plan: BulkActionPlan) -> Result<BulkActionPlan, WireError> {
        let Some(counted) = plan.selection.counted.take() else {
            return Ok(plan);
        };
        if counted.owner() != plan.collection.count_owner() {
            let text = "the count is of another topic or subscription, or of one that was deleted since; count again";
            return Err(WireError::new(ErrorCode::Malformed, text));
        }
        plan.limit = Some(counted.messages().min(plan.limit.unwrap_or(u64::MAX)));
        plan.selection.counted = Some(counted);
        Ok(plan)
    }

    /// Returns the record that cancels a redrive, whichever record started it.
    #[must_use]
    pub fn cancel_redrive_record(&self, bulk_action: u64) -> Record<'static> {
        if self.bulk_actions.all.contains_key(&bulk_action)
            && self.redrive_view(bulk_action).is_some()
        {
            EditRecord::CancelBulkAction { bulk_action }.into()
        } else {
            Record::RedriveCancel { bulk_action }
        }
    }

    /// Returns the numbers of the bulk actions that have a next step.
    pub fn running_bulk_actions(&self) -> impl Iterator<Item = u64> {
        self.bulk_actions.running().map(|(key, _)| key)
    }

    /// Returns the numbers of the bulk actions whose next step is due, and waits for the owner of the log to propose it.
    pub fn bulk_actions_to_read(&self) -> impl Iterator<Item = u64> {
        self.scheduler.bulk_actions_to_read.iter().copied()
    }

    /// Returns a bulk action's next step, or `None` if it has ended.
    #[must_use]
    pub fn next_step(&self, bulk_action: u64) -> Option<NextStep> {
        let bulk_action = self
            .bulk_actions
            .all
            .get(&bulk_action)
            .filter(|bulk_action| bulk_action.is_running())?;
        let plan = &bulk_action.plan;
        let offsets_max = BulkActionPace::step_max(plan.rate)
            .min(self.store.scaled(BULK_ACTION_STEP_MAX))
            .min(self.affordable_offsets(&plan.collection))
            .min(bulk_action.changes_left().try_into().unwrap_or(usize::MAX));
        Some(NextStep {
            search: Search {
                collection: plan.collection.clone(),
                selection: plan.selection.clone(),
                change: Some(plan.change.clone()),
                offsets: bulk_action.next..self.sorted_end(bulk_action),
            },
            offsets_max,
            rate_per_hour: plan.rate.per_day().map(|rate| (rate / 24).max(1)),
        })
    }

    /// Returns how far a bulk action may go for now. Unsorted messages may not belong to its subscription at all.
    pub(crate) fn sorted_end(&self, bulk_action: &BulkAction) -> u64 {
        let Collection::Subscription(id) = bulk_action.plan.collection else {
            return bulk_action.end;
        };
        let frontier = self.subscriptions.get(&id).and_then(|sub| sub.frontier());
        frontier
            .map_or(bulk_action.end, |frontier| frontier.max(bulk_action.next).min(bulk_action.end))
    }

    /// Returns the matches of a step and the offset that follows them, or `None` if they depend on the log.
    pub(crate) fn step_matches(
        &self,
        step: &NextStep,
        now: Timestamp,
    ) -> Option<(Vec<Offset>, Offset)> {
        let search = &step.search;
        if search.tests_body() {
            return None;
        }
        if !matches!(search.collection, Collection::DeadLetters { .. }) {
            let slice = self.select(search, step.offsets_max, now);
            let offsets = slice.candidates.iter().map(|it| it.offset).collect();
            return self
                .filters_to_pass(search, &slice)
                .is_empty()
                .then_some((offsets, slice.next));
        }
        let change = search.change.as_ref()?;
        let is_republished = *change == Change::Redrive(RedriveTarget::Topic);
        let mut offsets = Vec::new();
        let mut left = step.offsets_max;
        let mut needs_log = false;
        let next = self.visit_dead_letters(search, |offset, letter, is_certain| {
            if left == 0 {
                return Break(());
            }
            let topic = is_republished.then(|| self.topic_of_orphan(&letter)).flatten();
            needs_log = !is_certain || topic.is_some_and(|id| self.filters_of_all(id).is_some());
            if needs_log {
                return Break(());
            }
            left -= usize::from(!self.is_passed_over(&search.collection, change, offset.0, now));
            offsets.push(offset);
            Continue(())
        });
        (!needs_log).then_some((offsets, next))
    }

    /// Returns the candidates that the search's change would append to a topic in which every subscription has a filter,
    /// each with those filters. A message that passes none of them would never be delivered, so it stays where it is.
    #[must_use]
    pub fn filters_to_pass(
        &self,
        search: &Search,
        slice: &Selected,
    ) -> BTreeMap<Offset, Arc<[Filter]>> {
        let (stored_in, named) = match (&search.collection, &search.change) {
            (
                Collection::DeadLetters { topic, .. },
                Some(Change::Redrive(RedriveTarget::Topic)),
            ) => (Some(*topic), None),
            (Collection::Subscription(id), Some(Change::Redrive(_))) => (
                self.subscriptions.get(id).map(|sub| sub.topic),
                self.bulk_actions
                    .moves(*id)
                    .next()
                    .and_then(|(_, bulk_action)| bulk_action.destination()),
            ),
            _ => return BTreeMap::new(),
        };
        let mut by_topic = BTreeMap::new();
        let with_filters = |offset| {
            let source = || self.topic_of_orphan(&*self.dead_letter_at(stored_in?, offset)?);
            let topic = named.or_else(source)?;
            let filters = by_topic.entry(topic).or_insert_with(|| self.filters_of_all(topic));
            Some((offset, filters.clone()?))
        };
        slice.candidates.iter().map(|it| it.offset).filter_map(with_filters).collect()
    }

    /// Returns the record of a bulk action's step, which changes `offsets` and continues at `next`.
    ///
    /// # Errors
    /// Fails if there is no such bulk action, and while the tables are full. Purges and cancels go on after a failed
    /// snapshot.
    pub fn step_record(
        &self,
        bulk_action: u64,
        offsets: &[Offset],
        next: Offset,
        now: Timestamp,
    ) -> Result<Record<'static>, WireError> {
        self.step_record_skipping(bulk_action, offsets, &[], next, now)
    }

    /// Like [`Self::step_record`], and counts the matches in `excluded` as skipped.
    ///
    /// # Errors
    /// As [`Self::step_record`].
    pub fn step_record_skipping(
        &self,
        bulk_action: u64,
        offsets: &[Offset],
        excluded: &[Offset],
        next: Offset,
        now: Timestamp,
    ) -> Result<Record<'static>, WireError> {
        let found = self
            .bulk_actions
            .all
            .get(&bulk_action)
            .ok_or_else(|| unknown_bulk_action(bulk_action))?;
        let BulkActionPlan { collection, change, .. } = &found.plan;
        if self.waits_for_snapshot(change) {
            let text = "bulk actions wait until a snapshot is written";
            return Err(WireError::new(ErrorCode::Memory, text));
        }
        let is_passed_over =
            |offset: &Offset| self.is_passed_over(collection, change, offset.0, now);
        let (mut skipped, offsets): (Vec<_>, Vec<_>) =
            offsets.iter().copied().partition(is_passed_over);
        skipped.extend(excluded);
        let items = self.edit_items(collection, change, &offsets, now);
        let record = if skipped.is_empty() {
            EditRecord::BulkActionStep { bulk_action, items, next }
        } else {
            EditRecord::BulkActionStepSkipping { bulk_action, items, expiring: skipped, next }
        };
        Ok(record.into())
    }

    pub(crate) fn waits_for_snapshot(&self, change: &Change) -> bool {
        match change {
            // These free disk space, which a snapshot that has failed probably needs.
            Change::Purge | Change::Cancel | Change::CancelRunning => self.store.holds_deliveries(),
            _ => self.store.is_full(),
        }
    }

    /// Returns whether a step skips a match without spending its rate on it: a dead letter that has been handled, or a
    /// message that would expire before its new due time.
    fn is_passed_over(
        &self,
        collection: &Collection,
        change: &Change,
        offset: u64,
        now: Timestamp,
    ) -> bool {
        match (collection, change) {
            (Collection::DeadLetters { topic, .. }, Change::Redrive(_)) => {
                self.topics.get(topic).is_some_and(|dead| !self.is_redrivable(dead, offset))
            }
            _ => self.would_expire_first(collection, change, offset, now),
        }
    }

    /// Returns the source topic of a dead letter whose subscription is gone. That one would have taken it past its filter.
    fn topic_of_orphan(&self, letter: &DeadLetter) -> Option<TopicId> {
        (!self.subscriptions.contains_key(&letter.subscription_id)).then_some(letter.source)
    }

    /// Returns the filters of a topic's subscriptions, if it keeps no message that passes none of them.
    fn filters_of_all(&self, topic: TopicId) -> Option<Arc<[Filter]>> {
        let topic = self.topics.get(&topic)?;
        let subs = self.subscriptions_of(topic);
        let filters: Option<Arc<[_]>> = subs.map(|sub| sub.rules.filter.clone()).collect();
        filters.filter(|filters| !filters.is_empty() || topic.drops_all())
    }
}
