//! Applies an operator's edits to single messages, and the replacement of a dead letter by an edited copy.
//!
//! Only `CancelRunning` and `DeadLetterRunning` change a leased message, so the order of the log decides a race with a
//! delivery. A new due time changes nothing else: not the counters, and not the time to live.

use std::ops::Range;
use std::sync::Arc;

use millpond_protocol::call::{EditResult, EditedMessage};
use millpond_protocol::control::{DeadReason, LostReason, RedriveTarget};
use millpond_protocol::{Offset, SubscriptionId, Timestamp, TopicId};

use crate::apply::{unknown_subscription, unknown_topic};
use crate::effect::{Applied, Effect};
use crate::level::Level;
use crate::planted::{self, Bug};
use crate::queue::{Queue, RecordMeta};
use crate::record::{Change, Collection, EditItem, EditRecord};
use crate::rules::admin::edits::filtered_copy;
use crate::rules::errors::operator_failure;
use crate::rules::jobs::groups::needs_whole_reach;
use crate::state::groups::CascadeKind;
use crate::state::subscription::ledger::Cause;
use crate::state::subscription::redelivery::Retry;
use crate::state::volatile::timers::Timer;

impl Queue {
    pub(crate) fn apply_edits(
        &mut self,
        at: RecordMeta,
        record: &EditRecord,
        out: &mut Vec<Effect>,
    ) -> Applied {
        match record {
            EditRecord::Edit { collection, change, items } => {
                let edit = |item: &EditItem| {
                    let mut edited = EditedMessage::default();
                    edited.offset = item.offset;
                    edited.result = self.edit_one(at, collection, change, item.offset.0, out);
                    edited
                };
                Applied::Edited(items.iter().map(edit).collect())
            }
            EditRecord::StartBulkAction(plan) => self.start_bulk_action(plan, None),
            EditRecord::StartCounted(plan, counts) => self.start_bulk_action(plan, Some(*counts)),
            EditRecord::BulkActionStep { bulk_action, items, next } => self.bulk_action_step(
                at,
                *bulk_action,
                items.iter().map(|item| item.offset),
                &[],
                *next,
                out,
            ),
            EditRecord::BulkActionStepSkipping { bulk_action, items, expiring, next } => self
                .bulk_action_step(
                    at,
                    *bulk_action,
                    items.iter().map(|item| item.offset),
                    expiring,
                    *next,
                    out,
                ),
            EditRecord::CancelBulkAction { bulk_action } => self.cancel_bulk_action(*bulk_action),
            EditRecord::Resent { topic, letter, target } => {
                self.resent(*topic, *letter, *target, out)
            }
            EditRecord::AddressNext(id) => self.address_next(*id),
        }
    }

    /// Changes one message. If it is a follow-up, a cancel or a retry also reaches its parts.
    pub(super) fn edit_one(
        &mut self,
        at: RecordMeta,
        collection: &Collection,
        change: &Change,
        offset: u64,
        out: &mut Vec<Effect>,
    ) -> EditResult {
        let Some((group, kind)) = self.cascade_from(collection, change, offset) else {
            return self.edit_message(at, collection, change, offset, out);
        };
        let may_reach = self.may_reach(group);
        if !may_reach && needs_whole_reach(change) {
            return EditResult::PartsForbidden;
        }
        let mut result = self.edit_message(at, collection, change, offset, out);
        if self.changes_only_parts(group, kind, result) {
            result = if may_reach { EditResult::Changed } else { EditResult::PartsForbidden };
        }
        if result == EditResult::Changed {
            self.start_cascade(group, kind);
        }
        result
    }

    /// Changes one message and no other.
    pub(in crate::apply) fn edit_message(
        &mut self,
        at: RecordMeta,
        collection: &Collection,
        change: &Change,
        offset: u64,
        out: &mut Vec<Effect>,
    ) -> EditResult {
        let now = at.timestamp;
        let result = self.edit_result(collection, change, offset, now);
        if result != EditResult::Changed {
            return result;
        }
        match (collection, change) {
            (Collection::Delayed(id), Change::Cancel) => {
                self.end_delayed(*id, offset, Cause::Cancelled)
            }
            (Collection::Delayed(id), Change::Reschedule(due)) => {
                self.move_delay(*id, offset, now.max(*due))
            }
            (Collection::Delayed(id), Change::RunNow) => self.move_delay(*id, offset, now),
            (Collection::Subscription(id), Change::Cancel) => {
                self.skip_message(*id, offset, Cause::Cancelled)
            }
            (Collection::Subscription(id), Change::CancelRunning) => {
                self.interrupt(*id, offset, out);
                self.skip_message(*id, offset, Cause::Cancelled);
            }
            (Collection::Subscription(id), Change::RunAgain) => self.run_again(at, *id, offset),
            (Collection::Subscription(id), Change::Reschedule(_))
                if planted::is(Bug::RescheduleIgnored) =>
            {
                self.set_due(*id, offset, now)
            }
            (Collection::Subscription(id), Change::Reschedule(due)) => {
                self.set_due(*id, offset, now.max(*due))
            }
            (Collection::Subscription(id), Change::RunNow) => self.set_due(*id, offset, now),
            (
                Collection::Subscription(id),
                Change::DeadLetter { operator } | Change::DeadLetterRunning { operator },
            ) => {
                self.reject_by_operator(at, *id, offset, operator, out);
            }
            (Collection::DeadLetters { topic, .. }, Change::Redrive(target))
                if self.has_level(Level::Causes) =>
            {
                self.return_letter(at, *topic, offset, *target, out);
                self.stats.counters.redriven += 1;
            }
            (Collection::DeadLetters { topic, .. }, Change::Redrive(target)) => {
                self.stats.counters.redriven +=
                    u64::from(self.redrive_one(at, *topic, offset, *target, out));
            }
            (Collection::DeadLetters { topic, .. }, Change::Purge) => {
                self.withdraw(*topic, offset, Cause::Purged, out);
                self.stats.counters.purged += 1;
            }
            // `Queue::resolve_change` allows no other pair.
            _ => return EditResult::NotFound,
        }
        result
    }

    /// Finishes a delayed message for every queue subscription, present and future.
    pub(in crate::apply) fn end_delayed(&mut self, id: TopicId, offset: u64, cause: Cause) {
        self.replace_delay(id, offset, None);
        self.edits.cancel(id, offset, &mut self.dirty);
        self.book(id, offset..offset + 1, cause);
        for sub in self.waiting_in(id, offset) {
            if self.subscriptions.get(&sub).is_some_and(|sub| sub.is_queue()) {
                self.skip_message(sub, offset, cause);
            }
        }
    }

    /// Moves a message's delay, and with it any due time that a single subscription has for the message.
    pub(in crate::apply) fn move_delay(&mut self, id: TopicId, offset: u64, due: Timestamp) {
        self.replace_delay(id, offset, Some(due));
        self.scheduler.timers.arm(Timer::Topic(id), due);
        for sub in self.waiting_in(id, offset) {
            if self.subscriptions.get(&sub).is_some_and(|sub| sub.retries.contains(offset)) {
                self.set_due(sub, offset, due);
            }
        }
    }

    fn replace_delay(&mut self, id: TopicId, offset: u64, due: Option<Timestamp>) {
        let Some(topic) = self.topics.get_mut(&id) else {
            return;
        };
        if let Some(head) = topic.delays.head() {
            self.delay_heads.remove(&(head, id));
        }
        topic.delays.remove(offset);
        if let Some(due) = due {
            topic.delays.insert(offset, due);
        }
        self.delay_heads.extend(topic.delays.head().map(|head| (head, id)));
    }

    /// Returns the subscriptions of a topic that have not finished this message.
    pub(in crate::apply) fn waiting_in(&self, id: TopicId, offset: u64) -> Vec<SubscriptionId> {
        let topic = self.topics.get(&id).into_iter();
        let subs = topic.flat_map(|topic| self.subscriptions_of(topic));
        subs.filter(|sub| !sub.is_finished(offset)).map(|sub| sub.id).collect()
    }

    /// Finishes a message that is neither finished nor leased.
    pub(in crate::apply) fn skip_message(&mut self, id: SubscriptionId, offset: u64, cause: Cause) {
        self.forget_retries(id, offset, offset + 1);
        self.finish(id, offset..offset + 1, cause);
        self.wake(id);
    }

    /// Revokes the lease, if there is one, of a message that is about to be finished. This is not a
    /// failure, so the circuit breaker does not count it.
    fn interrupt(&mut self, id: SubscriptionId, offset: u64, out: &mut Vec<Effect>) {
        let is_left_to_revoke = self.has_level(Level::Failures);
        if let Some(sub) = self.subscriptions.get_mut(&id)
            && let Some(lease) = sub.leases.get(offset).map(|run| run.name_of(offset))
        {
            sub.cancelled_leases.insert(lease);
            if !is_left_to_revoke {
                sub.await_handlers(offset..offset + 1, self.last);
            }
        }
        // Clients of earlier releases cannot decode a new `LostReason`, so use `Purged`, for which
        // they stop their handlers at once.
        self.revoke(id, offset, offset + 1, LostReason::Purged, out);
    }

    /// Makes a finished message unfinished again in one subscription. Its topic must still have the
    /// message.
    fn run_again(&mut self, at: RecordMeta, id: SubscriptionId, offset: u64) {
        let Some(sub) = self.subscriptions.get(&id) else {
            return;
        };
        let overrides = self.overrides(sub, offset, &Retry::default()).lasting();
        let mut retry = Retry::redriven(1, Some(overrides));
        // The message's last delivery number is no longer known. Continue from the highest one in
        // the subscription, so that a new lease cannot have the same name as an old one.
        retry.delivery = sub.delivery_top;
        let body = self.body_of(sub.topic, Offset(offset));
        let size = self.reference_size(sub.topic, offset).exact;
        self.pins.pin_body(body);
        self.return_message(at, id, offset, body, size, retry);
    }

    /// Applies an operator's due time for a waiting message.
    fn set_due(&mut self, id: SubscriptionId, offset: u64, due: Timestamp) {
        if let Some(sub) = self.subscriptions.get_mut(&id) {
            sub.siblings.note_rescheduling(offset);
        }
        self.move_due(id, offset, due);
        self.note_sibling_waiting(id, offset);
    }

    /// Gives a waiting message a retry entry with this due time. The entry takes precedence over the topic's delay, and
    /// hides the message from the cursor.
    pub(in crate::apply) fn move_due(&mut self, id: SubscriptionId, offset: u64, due: Timestamp) {
        self.move_due_with(id, offset, due, |_| {});
    }

    /// Like [`move_due`](Self::move_due), but also changes the message's retry entry.
    pub(in crate::apply) fn move_due_with(
        &mut self,
        id: SubscriptionId,
        offset: u64,
        due: Timestamp,
        change: impl FnOnce(&mut Retry),
    ) {
        let stores_waits = self.has_level(Level::Failures);
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        let mut retry = sub.retries.take(offset).unwrap_or_default();
        change(&mut retry);
        if stores_waits {
            retry.keep_wait();
        }
        if sub.ready_set.remove(offset) {
            self.dirty.mark_sets(id, offset, offset + 1);
        }
        retry.set_due(Some(due));
        let max_attempts = self.max_attempts(&self.subscriptions[&id], offset, &retry);
        if let Some(sub) = self.subscriptions.get_mut(&id) {
            sub.schedule_retry(offset, retry, max_attempts, self.last);
        }
        self.scheduler.timers.arm(Timer::Subscription(id), due);
        self.wake(id);
    }

    /// Dead-letters an unfinished message. The rejection ends its history, but is not counted as a failed attempt.
    fn reject_by_operator(
        &mut self,
        at: RecordMeta,
        id: SubscriptionId,
        offset: u64,
        operator: &str,
        out: &mut Vec<Effect>,
    ) {
        let run = self.subscriptions.get(&id).and_then(|sub| sub.leases.get(offset));
        // A first delivery has no retry entry.
        let first = run.map_or_else(Retry::default, |run| Retry::first(run.session, run.delivery));
        self.interrupt(id, offset, out);
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        let mut retry = sub.retries.take(offset).map_or(first, |retry| *retry);
        self.pins.unpin_record(retry.record_id());
        retry.remember(operator_failure(Some(&retry), &Arc::from(operator), at.timestamp));
        retry.set_record_id(Some(at.record_id));
        self.dead_letter_message(at, id, offset, retry, DeadReason::Rejected);
        self.wake(id);
    }

    /// Addresses a topic's next message to this subscription alone, by marking its offset as
    /// `foreign` in all the others.
    fn address_next(&mut self, id: SubscriptionId) -> Applied {
        let sub = self.subscriptions.get(&id);
        let Some(topic) = sub.and_then(|sub| self.topics.get(&sub.topic)) else {
            return unknown_subscription();
        };
        for other in topic.subscriptions.values().filter(|other| **other != id) {
            if let Some(other) = self.subscriptions.get_mut(other) {
                other.foreign.insert_range(topic.next..topic.next + 1);
            }
        }
        Applied::Done
    }

    /// Removes a dead letter whose edited copy has just been appended, and hides the copy from the
    /// subscriptions that should not receive it. If the dead letter or its subscription is gone by
    /// now, no subscription receives the copy.
    fn resent(
        &mut self,
        id: TopicId,
        (dead, letter): (TopicId, Offset),
        target: RedriveTarget,
        out: &mut Vec<Effect>,
    ) -> Applied {
        let destination = self.resend_destination(dead, letter, target);
        let Some(copy) = self.last_if_unread(id) else {
            return unknown_topic();
        };
        // The filter may have changed since the copy was checked.
        let destination = destination.and_then(|(topic, failed_in)| {
            if target == RedriveTarget::Topic || self.waiting_in(id, copy).contains(&failed_in) {
                Ok((topic, failed_in))
            } else {
                Err(filtered_copy())
            }
        });
        if destination.is_err()
            && let Some(topic) = self.topics.get_mut(&id)
        {
            topic.book(copy..copy + 1, Cause::NotAddressed);
            topic.reclaim(copy, copy + 1, &mut self.dirty);
        }
        for sub in self.waiting_in(id, copy) {
            let is_recipient =
                |(_, failed_in): &(_, _)| target == RedriveTarget::Topic || *failed_in == sub;
            if !destination.as_ref().is_ok_and(is_recipient) {
                self.skip_message(sub, copy, Cause::NotAddressed);
            }
        }
        if target == RedriveTarget::Subscription
            && self.has_level(Level::Causes)
            && let Some(topic) = self.topics.get(&id)
        {
            // If no `AddressNext` record came first, the filters of other subscriptions may have
            // excluded the copy. A seek must not replay it in those subscriptions either.
            for id in topic.subscriptions.values() {
                if let Some(sub) =
                    self.subscriptions.get_mut(id).filter(|sub| sub.is_finished(copy))
                {
                    sub.foreign.insert_range(copy..copy + 1);
                }
            }
        }
        if let Err(error) = destination {
            return Applied::Error(error);
        }
        if let Some(original) = self.dead_letter_at(dead, letter).map(|it| it.into_owned()) {
            let lineage = self.lineage_of_letter(dead, letter.0, &original);
            self.pass_on_lineage(id, lineage);
            if let Some(group) = self.note_letter_copied(&original, copy) {
                self.start_cascade(group, CascadeKind::Redrive);
            }
        }
        self.withdraw(dead, letter.0, Cause::Skipped, out);
        self.stats.counters.redriven += 1;
        Applied::Resent(Offset(copy))
    }

    /// Returns the offset of a topic's last message, if the previous record can have appended that
    /// message: it has a body of its own, and is not leased.
    fn last_if_unread(&self, id: TopicId) -> Option<u64> {
        let topic = self.topics.get(&id)?;
        let last = topic.next.checked_sub(1).filter(|last| *last >= topic.first)?;
        let is_leased = self.subscriptions_of(topic).any(|sub| sub.leases.get(last).is_some());
        (!is_leased && self.body_of(id, Offset(last)) == (id, Offset(last))).then_some(last)
    }

    /// Returns the range of offsets in which a collection has its messages now.
    #[must_use]
    pub fn offsets_of(&self, collection: &Collection) -> Range<u64> {
        let of_topic = |id| self.topics.get(id).map(|topic| topic.first..topic.next);
        let range = match collection {
            Collection::Delayed(topic) | Collection::DeadLetters { topic, .. } => of_topic(topic),
            Collection::Subscription(id) => self.subscriptions.get(id).and_then(|sub| {
                let end = self.topics.get(&sub.topic)?.next;
                Some(sub.next_unfinished(0).min(end)..end)
            }),
        };
        range.unwrap_or_default()
    }
}
