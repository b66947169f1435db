//! Checks and previews operators' edits, and builds their records.
//!
//! `rules/admin/edits.rs` decides their results, and `plan/bulk_actions.rs` plans the edits of many messages.

mod delayed;
mod expiry;
mod run_again;
mod select;

use std::sync::Arc;

use millpond_protocol::call::{Edit, EditAction, EditResult, EditedMessage};
use millpond_protocol::control::RedriveTarget;
use millpond_protocol::limits::{EDIT_OFFSETS_MAX, LONG_DELAY_MS_MAX};
use millpond_protocol::{ErrorCode, Offset, Timestamp, TopicId, WireError};

pub use self::select::{Candidate, CandidateRow, Search, Selected};
use crate::queue::Queue;
use crate::record::{Change, Collection, EditItem, EditRecord, Record, views};
use crate::rules::admin::edits::filtered_copy;
use crate::rules::errors::operator_failure;
use crate::state::subscription::redelivery::history_with;

/// Maximum number of delayed messages in one edit or step, multiplied by the subscriptions in which each is looked up.
/// A single message is always allowed.
const LOOKUPS_MAX: usize = 10_000;

impl Queue {
    /// Checks that an edit suits a collection, and resolves its due time. `operator` is named in dead letters.
    ///
    /// # Errors
    /// Returns the refusal for the client.
    pub fn resolve_change(
        &self,
        collection: &Collection,
        edit: &Edit,
        operator: &str,
        now: Timestamp,
    ) -> Result<Change, WireError> {
        let malformed = |text| Err(WireError::new(ErrorCode::Malformed, text));
        let change = match (edit.action, edit.at, edit.delay_ms) {
            (action, ..)
                if edit.running
                    && !matches!(action, EditAction::Cancel | EditAction::DeadLetter) =>
            {
                return malformed("only cancel and dead-letter can include running messages");
            }
            (EditAction::Reschedule, Some(at), None) => Change::Reschedule(at),
            (EditAction::Reschedule, None, Some(ms)) => {
                Change::Reschedule(now.plus_ms(ms.min(LONG_DELAY_MS_MAX + 1)))
            }
            (EditAction::Reschedule, ..) => {
                return malformed("reschedule needs either a time or a delay");
            }
            (_, Some(_), _) | (_, _, Some(_)) => {
                return malformed("only reschedule takes a time or a delay");
            }
            (EditAction::Cancel, ..) if edit.running => Change::CancelRunning,
            (EditAction::Cancel, ..) => Change::Cancel,
            (EditAction::RunAgain, ..) => Change::RunAgain,
            (EditAction::RunNow, ..) => Change::RunNow,
            (EditAction::DeadLetter, ..) if edit.running => {
                Change::DeadLetterRunning { operator: operator.to_owned() }
            }
            (EditAction::DeadLetter, ..) => Change::DeadLetter { operator: operator.to_owned() },
            (EditAction::Redrive, ..) => Change::Redrive(RedriveTarget::Subscription),
            (EditAction::RedriveToTopic, ..) => Change::Redrive(RedriveTarget::Topic),
            (EditAction::Purge, ..) => Change::Purge,
            _ => return malformed("the edit has no action"),
        };
        let is_dead = matches!(collection, Collection::DeadLetters { .. });
        match (collection, &change) {
            _ if is_dead != edit.action.is_for_dead_letters() => malformed(
                "redrive and purge apply to the dead letters of a subscription, and run only as bulk actions",
            ),
            (Collection::Delayed(_), _) if change.rejecter().is_some() => {
                malformed("a message is dead-lettered in one subscription; name the subscription")
            }
            (Collection::Delayed(_), Change::CancelRunning | Change::RunAgain) => {
                malformed("a message runs in one subscription; name the subscription")
            }
            (_, Change::Reschedule(at)) if *at > now.plus_ms(LONG_DELAY_MS_MAX) => {
                let text = "the new due time is more than 366 days ahead; choose an earlier one";
                Err(WireError::new(ErrorCode::InvalidPolicy, text))
            }
            _ => Ok(change),
        }
    }

    /// Returns the record that changes these messages, each once.
    ///
    /// # Errors
    /// Fails unless there are 1 to 1,000 offsets, or if there are too many for the topic's number of subscriptions.
    pub fn edit_record(
        &self,
        collection: Collection,
        change: Change,
        offsets: &[Offset],
        now: Timestamp,
    ) -> Result<Record<'static>, WireError> {
        let offsets = self.checked_offsets(&collection, offsets)?;
        let items = self.edit_items(&collection, &change, &offsets, now);
        Ok(EditRecord::Edit { collection, change, items }.into())
    }

    /// Returns the results that an edit would have now.
    ///
    /// # Errors
    /// As [`edit_record`](Self::edit_record).
    pub fn preview_edit(
        &self,
        collection: &Collection,
        change: &Change,
        offsets: &[Offset],
        now: Timestamp,
    ) -> Result<Vec<EditedMessage>, WireError> {
        let preview = |offset: Offset| {
            let mut edited = EditedMessage::default();
            let result = self.edit_result(collection, change, offset.0, now);
            let cascade = self.cascade_from(collection, change, offset.0);
            (edited.offset, edited.result) = if cascade
                .is_some_and(|(group, kind)| self.changes_only_parts(group, kind, result))
            {
                (offset, EditResult::Changed)
            } else {
                (offset, result)
            };
            edited
        };
        let offsets = self.checked_offsets(collection, offsets)?;
        let mut results: Vec<_> = offsets.into_iter().map(preview).collect();
        if let (Collection::Subscription(id), Change::RunAgain) = (collection, change) {
            self.share_room(*id, &mut results);
        }
        // Each of these dead letters fits into its topic by itself, but together they may not.
        if let (Collection::DeadLetters { topic, .. }, Change::Redrive(target)) =
            (collection, change)
        {
            let is_changed = |one: &&mut EditedMessage| one.result == EditResult::Changed;
            let changed: Vec<_> = results.iter_mut().filter(is_changed).collect();
            let offsets: Vec<_> = changed.iter().map(|one| one.offset).collect();
            let room = self.redrive_room(*topic, &offsets, *target);
            for (_, one) in
                (0..).zip(changed).filter(|(nth, _)| room.is_some_and(|room| *nth >= room))
            {
                one.result = EditResult::NoRoom;
            }
        }
        Ok(results)
    }

    /// Returns the distinct offsets of an edit in order, unless they are too much work for one record.
    fn checked_offsets(
        &self,
        collection: &Collection,
        offsets: &[Offset],
    ) -> Result<Vec<Offset>, WireError> {
        let offsets = distinct(offsets)?;
        let count = offsets.len();
        let max = self.affordable_offsets(collection);
        if count > max {
            let text = format!(
                "the edit names {count} offsets, but offsets times the topic's subscriptions may not exceed {LOOKUPS_MAX}; name at most {max} at a time, or select the messages by conditions"
            );
            return Err(WireError::new(ErrorCode::TooLarge, text));
        }
        Ok(offsets)
    }

    /// Returns the number of messages that one record can change within `LOOKUPS_MAX`.
    pub(super) fn affordable_offsets(&self, collection: &Collection) -> usize {
        let lookups = match collection {
            Collection::Delayed(id) => {
                self.topics.get(id).map_or(0, |topic| topic.subscriptions.len())
            }
            _ => 1,
        };
        (LOOKUPS_MAX / lookups.max(1)).max(1)
    }

    /// Like [`Self::resend_destination`], but also checks the edited copy, which is one encoded message.
    ///
    /// # Errors
    /// Also fails if the filters of all its recipients would discard the copy, or if it would evict another message.
    pub fn check_resend(
        &self,
        (dead, offset): (TopicId, Offset),
        target: RedriveTarget,
        copy: &[u8],
    ) -> Result<TopicId, WireError> {
        let (topic, id) = self.resend_destination(dead, offset, target)?;
        self.check_evicts_nothing(topic, copy.len() as u64)?;
        self.check_keeps_returns(topic)?;
        let subs = self.topics.get(&topic).into_iter();
        let recipients = subs
            .flat_map(|topic| self.subscriptions_of(topic))
            .filter(|sub| target == RedriveTarget::Topic || sub.id == id);
        let is_discarded = all_of_some(recipients, |sub| {
            let filter = sub.rules.filter.as_ref();
            filter.is_some_and(|filter| !views(copy).all(|message| filter.matches(&message)))
        });
        if is_discarded { Err(filtered_copy()) } else { Ok(topic) }
    }

    /// Checks that dead letters may return to a topic.
    ///
    /// # Errors
    /// Fails if it would drop them at once.
    pub fn check_keeps_returns(&self, topic: TopicId) -> Result<(), WireError> {
        let Some(topic) = self.topics.get(&topic).filter(|topic| topic.drops_all()) else {
            return Ok(());
        };
        let text = format!(
            "the topic {:?} drops its messages while it has no subscription, so the dead letters were kept; \
             create a subscription first",
            topic.name
        );
        Err(WireError::new(ErrorCode::UnknownSubscription, text))
    }

    /// Returns the record that must precede the edited copy of a dead letter, if it needs one.
    #[must_use]
    pub fn address_record(
        &self,
        (dead, offset): (TopicId, Offset),
        target: RedriveTarget,
    ) -> Option<Record<'static>> {
        let id = self.dead_letter_at(dead, offset)?.subscription_id;
        (target == RedriveTarget::Subscription).then(|| EditRecord::AddressNext(id).into())
    }

    /// Adds the history to each message that is to be dead-lettered, so that the record alone describes its death.
    pub(super) fn edit_items(
        &self,
        collection: &Collection,
        change: &Change,
        offsets: &[Offset],
        now: Timestamp,
    ) -> Vec<EditItem> {
        let rejection = match (collection, change.rejecter()) {
            (Collection::Subscription(id), Some(operator)) => {
                self.subscriptions.get(id).zip(Some(Arc::from(operator)))
            }
            _ => None,
        };
        let item = |&offset: &Offset| {
            let history = rejection.as_ref().map(|(sub, operator)| {
                let retry = sub.retries.get(offset.0);
                let retry = retry.as_deref();
                history_with(retry, &operator_failure(retry, operator, now))
            });
            let history = history.unwrap_or_default();
            EditItem { offset, history }
        };
        offsets.iter().map(item).collect()
    }
}

fn distinct(offsets: &[Offset]) -> Result<Vec<Offset>, WireError> {
    let count = offsets.len();
    if count == 0 {
        return Err(WireError::new(ErrorCode::Malformed, "the edit names no offsets"));
    }
    if count > EDIT_OFFSETS_MAX {
        let text = format!(
            "the edit names {count} offsets, but the limit is {EDIT_OFFSETS_MAX}; split it, or select the messages by conditions"
        );
        return Err(WireError::new(ErrorCode::TooLarge, text));
    }
    let mut offsets = offsets.to_vec();
    offsets.sort_unstable();
    offsets.dedup();
    Ok(offsets)
}

/// Like `Iterator::all`, but false if there are no items.
fn all_of_some<T>(items: impl Iterator<Item = T>, holds: impl FnMut(T) -> bool) -> bool {
    let mut items = items.peekable();
    items.peek().is_some() && items.all(holds)
}
