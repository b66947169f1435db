//! Decides the result of an operator's edit for each message, both for `apply` and for its preview.
//!
//! Replay depends on this file, so a change to a result needs a new [`Level`](crate::level::Level).

use millpond_protocol::call::EditResult;
use millpond_protocol::control::RedriveTarget;
use millpond_protocol::{ErrorCode, Offset, SubscriptionId, Timestamp, TopicId, WireError};

use crate::level::Level;
use crate::queue::Queue;
use crate::record::{Change, Collection};
use crate::state::topic::Topic;
use crate::state::topic::usage::Usage;

impl Queue {
    /// Returns the topic and the subscription in which a dead letter failed.
    ///
    /// # Errors
    /// Fails if the dead letter does not exist or has been handled, or its edited copy could not reach `target`.
    pub fn resend_destination(
        &self,
        dead: TopicId,
        offset: Offset,
        target: RedriveTarget,
    ) -> Result<(TopicId, SubscriptionId), WireError> {
        let Some(letter) = self.dead_letter_at(dead, offset) else {
            let text = format!(
                "there is no dead letter at offset {offset}; it may have been redriven or purged"
            );
            return Err(WireError::new(ErrorCode::OffsetOutOfRange, text));
        };
        if self.topics.get(&dead).is_some_and(|topic| !self.is_redrivable(topic, offset.0)) {
            let text = format!(
                "the dead letter at offset {offset} has been handled by the subscriptions of its dead-letter topic; to send it anyway, export it and publish it again"
            );
            return Err(WireError::new(ErrorCode::OffsetOutOfRange, text));
        }
        if !self.topics.contains_key(&letter.source) {
            let text = "the topic that this dead letter came from was deleted; export it and publish it again";
            return Err(WireError::new(ErrorCode::UnknownTopic, text));
        }
        if target == RedriveTarget::Subscription
            && !self.subscriptions.contains_key(&letter.subscription_id)
        {
            let text = "the subscription that this dead letter came from was deleted; send it to the topic instead";
            return Err(WireError::new(ErrorCode::UnknownSubscription, text));
        }
        if self.blocks_key(&letter) {
            let text = "this dead letter blocks its key, and an edited copy would follow the key's later messages; \
                        redrive it unchanged, or purge it and publish the copy";
            return Err(WireError::new(ErrorCode::WrongMode, text));
        }
        if self.must_return_in_place(&letter) {
            let text = "this dead letter belongs to a group whose follow-up has yet to run, and the group would not know \
                        an edited copy below feature level 6";
            return Err(WireError::new(ErrorCode::WrongMode, text));
        }
        if self.would_not_wait(&letter) {
            let text = "this dead letter is a follow-up that has lost its place in its group, so a copy would not wait for \
                        the parts; retry the job that has taken its place, or purge this dead letter";
            return Err(WireError::new(ErrorCode::WrongMode, text));
        }
        Ok((letter.source, letter.subscription_id))
    }

    /// Returns the result that a change to one message would have. `apply` decides by this too.
    pub(crate) fn edit_result(
        &self,
        collection: &Collection,
        change: &Change,
        offset: u64,
        now: Timestamp,
    ) -> EditResult {
        let result = match collection {
            Collection::Delayed(id) => self.delayed_result(*id, offset, now),
            Collection::Subscription(id) if *change == Change::RunAgain => {
                self.run_again_result(*id, offset)
            }
            Collection::Subscription(id) => self.waiting_result(*id, change, offset, now),
            Collection::DeadLetters { topic, source_topic, subscription } => {
                self.dead_result(*topic, source_topic, subscription, change, offset)
            }
        };
        result.unwrap_or(EditResult::NotFound)
    }

    fn delayed_result(&self, id: TopicId, offset: u64, now: Timestamp) -> Option<EditResult> {
        let topic = self.topics.get(&id).filter(|topic| offset < topic.next)?;
        let is_cancelled = self.edits.cancelled(id).is_some_and(|set| set.contains(offset));
        let has_run = self.has_level(Level::Causes) && self.is_finished_everywhere(topic, offset);
        Some(
            if offset < topic.first || is_cancelled || has_run || topic.reclaimed.contains(offset) {
                EditResult::Finished
            } else if topic.delays.get(offset).is_none_or(|due| due <= now) {
                EditResult::NotDelayed
            } else if self.subscriptions_of(topic).any(|sub| sub.leases.get(offset).is_some()) {
                EditResult::Leased
            } else {
                EditResult::Changed
            },
        )
    }

    fn waiting_result(
        &self,
        id: SubscriptionId,
        change: &Change,
        offset: u64,
        now: Timestamp,
    ) -> Option<EditResult> {
        let sub = self.subscriptions.get(&id).filter(|sub| sub.is_queue())?;
        let topic = self.topics.get(&sub.topic)?;
        if !(sub.start..topic.next).contains(&offset) {
            return None;
        }
        let is_due = || {
            let retry = sub.retries.get(offset);
            let due = retry.map_or_else(|| topic.delays.get(offset), |retry| retry.due());
            due.is_none_or(|due| due <= now)
        };
        Some(if sub.is_finished(offset) {
            EditResult::Finished
        } else if sub.leases.get(offset).is_some() && !change.ends_leases() {
            EditResult::Leased
        } else if change.rejecter().is_some() && sub.is_unsorted(offset) {
            EditResult::Unsorted
        } else if matches!(change, Change::RunNow | Change::Reschedule(_))
            && sub.groups.is_unreleased(offset)
        {
            EditResult::WaitsForParts
        } else if *change == Change::RunNow && is_due() {
            EditResult::NotDelayed
        } else {
            EditResult::Changed
        })
    }

    /// Returns `None` if the dead letter has nowhere to go back to.
    fn dead_result(
        &self,
        id: TopicId,
        source_topic: &str,
        subscription: &str,
        change: &Change,
        offset: u64,
    ) -> Option<EditResult> {
        let letter = self.dead_letter_at(id, Offset(offset));
        let Some(letter) = letter.filter(|letter| letter.belongs_to(source_topic, subscription))
        else {
            return Some(EditResult::Finished);
        };
        let has_destination = match change {
            Change::Redrive(_) if !self.is_redrivable(self.topics.get(&id)?, offset) => {
                return Some(if self.has_level(Level::Accounting) {
                    EditResult::Handled
                } else {
                    EditResult::Finished
                });
            }
            Change::Redrive(RedriveTarget::Topic) if self.must_return_in_place(&letter) => {
                return Some(EditResult::WaitsForParts);
            }
            Change::Redrive(_) if self.would_not_wait(&letter) => {
                return Some(EditResult::WaitsForParts);
            }
            Change::Redrive(target) if self.can_return(id, offset, &letter, *target) => true,
            Change::Redrive(target) if !self.can_arrive(id, offset, *target) => {
                return Some(EditResult::NoRoom);
            }
            Change::Redrive(_) if self.has_level(Level::Causes) => false,
            Change::Redrive(RedriveTarget::Subscription) => {
                self.subscriptions.contains_key(&letter.subscription_id)
            }
            Change::Redrive(RedriveTarget::Topic) => self.topics.contains_key(&letter.source),
            _ => true,
        };
        has_destination.then_some(EditResult::Changed)
    }

    /// Returns whether a message has been handled, and no queue subscription waits for it.
    pub(crate) fn is_finished_everywhere(&self, topic: &Topic, offset: u64) -> bool {
        let queues = || self.subscriptions_of(topic).filter(|sub| sub.is_queue());
        queues().all(|sub| sub.is_finished(offset))
            && match &topic.ledger {
                Some(ledger) => ledger.is_handled(offset),
                None => queues().any(|sub| sub.start <= offset),
            }
    }

    /// Returns the result of running one message again, or `None` if it has never entered the subscription.
    fn run_again_result(&self, id: SubscriptionId, offset: u64) -> Option<EditResult> {
        let sub = self.subscriptions.get(&id).filter(|sub| sub.is_queue())?;
        let topic = self.topics.get(&sub.topic)?;
        if !(sub.start..topic.next).contains(&offset) {
            return None;
        }
        // A dead letter can be purged or redriven at any time, and its body would then be gone from under the message.
        let is_dead = sub.dead.contains(offset)
            || sub.parked.contains(offset)
            || topic.dead_letters.get(offset).is_some();
        // A follow-up would not wait in another subscription, nor at an offset that it has left.
        let would_not_wait = || {
            self.has_level(Level::Failures)
                && self.is_unreleased((topic.id, Offset(offset)))
                && !sub.groups.is_unreleased(offset)
        };
        Some(if !sub.is_finished(offset) {
            EditResult::Unfinished
        } else if is_dead {
            EditResult::Dead
        } else if !topic.remembers(offset) || sub.history.erased_at(offset).is_some() {
            EditResult::NotRetained
        } else if would_not_wait() {
            EditResult::WaitsForParts
        } else if !self.has_room_to_return(topic, offset, &mut Usage::default()) {
            EditResult::NoRoom
        } else {
            EditResult::Changed
        })
    }
}

pub(crate) fn filtered_copy() -> WireError {
    let text = "the edited copy does not match the subscription's filter, so the dead letter was kept; change the copy or the filter";
    WireError::new(ErrorCode::InvalidPolicy, text)
}
