//! Selects, redrives, purges and resends dead letters. `service::admin::dead_letters` reads their bodies.

use millpond_protocol::call::{BulkActionStatus, BulkEdit, EditAction, Resent, Selection};
use millpond_protocol::control::{DeadFilter, RedriveTarget};
use millpond_protocol::limits::PAGE_ROWS_MAX;
use millpond_protocol::{ErrorCode, Timestamp, TopicId, WireError};
use millpond_queue::{Applied, Collection, DeadPage, EditRecord, PublishRecord, Queue, Record};
use millpond_wal::storage::Storage;

use super::command::{ListDeadLetters, PurgeDeadLetters, StoreCopy, Target};
use super::properties::properties;
use super::{Plan, Planned, bulk_actions, purged, subscriptions, unexpected};
use crate::host::clock::Clock;
use crate::shard::Shard;
use crate::shard::respond::Origin;

properties! {
    Redrive(c) => bulk_edit(&c.bulk_action);
    PurgeMatches(c) => bulk_edit(&c.bulk_action);
    PurgeDeadLetters(c) => action("dead_letters.purge", &path(&c.at), DeadLetters(Admin, &c.at.topic, &c.at.subscription))
        .with(json!({"filter": c.filter})).previews();
    // No API sends this command directly, because that would skip the checks of `ResendDeadLetter`.
    StoreCopy(_) => action("dead_letters.resend", &[], Unlimited);
}

/// Selects one page of dead letters.
pub fn page(queue: &Queue, list: &ListDeadLetters) -> Result<DeadPage, WireError> {
    let Target { topic, subscription } = &list.at;
    // Dead letters outlive their subscription, so look for them first.
    let Some(dead) = queue.dead_topic(topic, subscription) else {
        return subscriptions::id(queue, &list.at)
            .map(|_| DeadPage { next: list.from, ..DeadPage::default() });
    };
    let limit = list.limit.clamp(1, PAGE_ROWS_MAX) as usize;
    Ok(queue.dead_letters(dead, topic, subscription, list.from, limit))
}

pub(super) fn redrive<'a>(
    queue: &Queue,
    bulk_action: &BulkEdit,
    now: Timestamp,
) -> Planned<'a, BulkActionStatus> {
    // Protocol 1 allows a limit of 0, which other bulk actions refuse.
    let mut checked = bulk_action.clone();
    checked.limit = bulk_action.limit.map(|limit| limit.max(1));
    let mut plan = bulk_actions::plan_bulk_action(queue, checked, "", now)?;
    if bulk_action.limit == Some(0) {
        plan.limit = Some(0);
    }
    Ok(bulk_actions::start_planned(plan))
}

/// Refuses a redrive, and its count, if its dead letters have nowhere to return to.
pub(super) fn check_destination(queue: &Queue, bulk_action: &BulkEdit) -> Result<(), WireError> {
    let topic = &*bulk_action.topic;
    let subscription = bulk_action.subscription.as_deref().unwrap_or_default();
    let filter = &DeadFilter {
        offsets: bulk_action.selection.offsets.clone(),
        reason: bulk_action.selection.reason,
        limit: None,
    };
    let dead = dead_topic(queue, topic, subscription)?;
    let are_orphans = |of| queue.are_orphans(dead, topic, subscription, filter, of);
    if are_orphans(RedriveTarget::Topic) {
        let text = format!(
            "the topic {topic:?} that these dead letters came from was deleted; read them with `millpond dead-letters list {topic} {subscription} --output json`, publish them again, and purge them"
        );
        return Err(WireError::new(ErrorCode::UnknownTopic, text));
    }
    queue.topic_id(topic).map_or(Ok(()), |id| queue.check_keeps_returns(id))?;
    if bulk_action.edit.action == EditAction::Redrive && are_orphans(RedriveTarget::Subscription) {
        let text = format!(
            "the subscription {subscription:?} that these dead letters came from was deleted; redrive them to the topic instead (`--to-topic`)"
        );
        return Err(WireError::new(ErrorCode::UnknownSubscription, text));
    }
    Ok(())
}

pub(super) fn purge<'a>(queue: &Queue, purge: &'a PurgeDeadLetters) -> Planned<'a, u64> {
    let Target { topic, subscription } = &purge.at;
    Selection::of_dead_filter(&purge.filter).check()?;
    let record = Record::DeadPurge {
        topic: dead_topic(queue, topic, subscription)?,
        source_topic: topic,
        subscription,
        filter: purge.filter.clone(),
    };
    Ok(Plan::new(record, purged))
}

impl<S: Storage, C: Clock> Shard<S, C> {
    /// Checks that a dead letter's edited copy may be published, and returns the topic for it.
    pub(super) fn check_copy(&self, copy: &StoreCopy) -> Result<TopicId, WireError> {
        self.refuse_writes().map_or(Ok(()), Err)?;
        self.queue.check_resend(copy.letter, copy.target, &copy.message)
    }

    /// Logs the copy, and plans the record that puts it in the dead letter's place.
    pub(super) fn store_copy<'a>(&mut self, copy: &StoreCopy) -> Planned<'a, Resent> {
        let topic = self.check_copy(copy)?;
        let publish = PublishRecord::without_producer(topic, 1, &copy.message);
        let append = self.queue.admit_append(publish)?;
        if let Some(address) = self.queue.address_record(copy.letter, copy.target) {
            self.push(&address, Origin::Own);
        }
        self.push(&append, Origin::Own);
        let record = EditRecord::Resent { topic, letter: copy.letter, target: copy.target };
        Ok(Plan::new(record.into(), |_, _, outcome| match outcome {
            Applied::Resent(offset) => Ok(Resent { offset }),
            other => Err(unexpected(&other)),
        }))
    }
}

/// Resolves the dead letters of a subscription, even if it has been deleted.
pub fn collection(queue: &Queue, topic: &str, subscription: &str) -> Result<Collection, WireError> {
    Ok(Collection::DeadLetters {
        topic: dead_topic(queue, topic, subscription)?,
        source_topic: topic.to_owned(),
        subscription: subscription.to_owned(),
    })
}

fn dead_topic(queue: &Queue, topic: &str, subscription: &str) -> Result<TopicId, WireError> {
    if let Some(dead) = queue.dead_topic(topic, subscription) {
        return Ok(dead);
    }
    subscriptions::find(queue, topic, subscription)?;
    let text = format!(
        "subscription {subscription:?} of topic {topic:?} has no dead-letter topic: dead messages stay in the topic; seek back to receive them again (`millpond subscription seek {topic} {subscription} earliest`)"
    );
    Err(WireError::new(ErrorCode::WrongMode, text))
}
