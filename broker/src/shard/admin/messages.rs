//! Shows, selects and edits messages without delivering them. `service::admin::messages` reads their bodies.

use std::borrow::Cow;
use std::ops::Range;

use millpond_api::timestamp::rfc3339;
use millpond_protocol::call::{
    Edit, EditMessages, Edited, FinishedPurged, ListReady, MessageIdShown, MessageStatus,
    ReadMessages, ReadyList, ShowMessage, ShowMessageId,
};
use millpond_protocol::limits::PAGE_ROWS_MAX;
use millpond_protocol::{ErrorCode, Offset, SubscriptionMode, Timestamp, TopicId, WireError};
use millpond_queue::{Applied, Change, Collection, Erasure, Queue, Record};

use super::properties::properties;
use super::{Plan, Planned, dead_letters, purged, subscriptions, topics, unexpected};
use crate::shard::io::{BodyRef, PeekPage};

properties! {
    EditMessages(c) => {
        let detail = json!({"offsets": c.offsets, "at": c.edit.at.map(rfc3339), "delay_ms": c.edit.delay_ms});
        Properties { is_action: !c.dry_run, ..edit(&c.edit, &c.topic, &c.subscription, &c.offsets).with(detail) }
    };
    EraseFinished(_) => action("message.purge_finished", &[], Unlimited);
    ListReady(c) => query("subscription.browse", &[&c.topic, &c.subscription], Messages(&c.topic));
    ShowMessage(c) => query("subscription.browse", &[&c.topic, &c.subscription], Messages(&c.topic));
    ShowMessageId(c) => query("topic.show", &[&c.topic], See(&c.topic));
}

/// Maximum number of empty offsets that one page of a peek skips. Checking an empty offset costs as much as reading a
/// message.
pub const PEEK_HOLES_MAX: u32 = 1_000;

pub(super) fn list_ready(
    queue: &Queue,
    list: &ListReady,
    now: Timestamp,
) -> Result<ReadyList, WireError> {
    let id = subscriptions::find(queue, &list.topic, &list.subscription)?;
    queue.ready_messages(id, list.from, now).ok_or_else(not_a_queue)
}

pub(super) fn show_id(queue: &Queue, show: &ShowMessageId) -> Result<MessageIdShown, WireError> {
    let topic = topics::id(queue, &show.topic)?;
    let id = queue.message_id(queue.body_of(topic, show.offset));
    Ok(MessageIdShown { id: id.to_string() })
}

pub(super) fn show(
    queue: &Queue,
    show: &ShowMessage,
    now: Timestamp,
) -> Result<MessageStatus, WireError> {
    let id = subscriptions::find(queue, &show.topic, &show.subscription)?;
    queue.message_status(id, show.offset, now).ok_or_else(not_a_queue)
}

pub(super) fn erase<'a>(erasure: &Erasure) -> Plan<'a, FinishedPurged> {
    let record = Record::EraseFinished {
        subscription: erasure.subscription,
        offsets: erasure.offsets.clone(),
        before: erasure.before,
    };
    let next = erasure.next;
    Plan::new(record, move |queue, now, outcome| {
        let mut reply = FinishedPurged::default();
        reply.count = purged(queue, now, outcome)?;
        reply.next = next;
        Ok(reply)
    })
}

/// Selects the offsets of one page of a peek.
pub fn peek(queue: &Queue, topic: &str, from: Offset, limit: u32) -> Result<PeekPage, WireError> {
    let view = topics::view(queue, topic)?;
    let limit = limit.clamp(1, PAGE_ROWS_MAX);
    let first = from.max(view.first);
    let removed = queue.removed_runs(view.id, first.0..view.next.0, 1).pop();
    let removed = removed.filter(|run| run.start == first.0);
    let first = removed.map_or(first, |run| Offset(run.end));
    let mut elsewhere = Vec::new();
    let mut end = view.next;
    if queue.has_references(view.id) {
        // A page never spans more offsets than this.
        let span_max = u64::from(limit + PEEK_HOLES_MAX);
        end = end.min(Offset(first.0.saturating_add(span_max)));
        elsewhere.extend(body_refs(queue, view.id, first, end).take(limit as usize));
    }
    Ok(PeekPage { topic: view.id, first, end, next: view.next, elsewhere, limit })
}

/// Selects a page like [`peek`]. If it starts with redriven messages, the page has only those.
pub fn peek_redriven(queue: &Queue, read: &ReadMessages) -> Result<PeekPage, WireError> {
    let first = read.from;
    let limit = read.limit.clamp(1, PAGE_ROWS_MAX);
    let view = topics::view(queue, &read.topic)?;
    let redriven = (first < view.first).then(|| queue.redriven_run(view.id, first, limit));
    let Some(count @ 1..) = redriven else {
        return peek(queue, &read.topic, first, limit);
    };
    let end = Offset(first.0 + count);
    Ok(PeekPage {
        topic: view.id,
        first,
        end,
        next: view.next,
        elsewhere: body_refs(queue, view.id, first, end).collect(),
        limit,
    })
}

/// Returns a page together with the runs of removed messages that it must leave out. If there would
/// be too many runs, the page is cut short.
pub fn with_gaps(queue: &Queue, mut page: PeekPage) -> (PeekPage, Vec<Range<u64>>) {
    let max = page.limit as usize + 1;
    let gaps = queue.removed_runs(page.topic, page.first.0..page.end.0, max);
    if let Some(last) = gaps.get(max - 1) {
        page.end = Offset(last.end);
    }
    (page, gaps)
}

fn body_refs(
    queue: &Queue,
    topic: TopicId,
    first: Offset,
    end: Offset,
) -> impl Iterator<Item = (Offset, BodyRef)> {
    let offsets = (first.0..end.0).map(Offset);
    offsets.filter_map(move |at| Some((at, body_ref(queue, topic, at)?)))
}

/// Returns a reference if the message is a dead letter or its body is stored at another offset.
pub(in crate::shard) fn body_ref(queue: &Queue, topic: TopicId, offset: Offset) -> Option<BodyRef> {
    let letter = queue.dead_letter_at(topic, offset).map(Cow::into_owned);
    let body = queue.body_of(topic, offset);
    (letter.is_some() || body != (topic, offset)).then_some(BodyRef {
        topic: body.0,
        offset: body.1,
        letter,
    })
}

pub(super) fn edit<'a>(
    queue: &Queue,
    edit: &EditMessages,
    operator: &str,
    now: Timestamp,
) -> Planned<'a, Edited> {
    // Only a bulk action changes dead letters.
    let collection = collection(queue, &edit.topic, edit.subscription.as_deref())?;
    let change = resolve(queue, &collection, edit, operator, now)?;
    let record = queue.edit_record(collection, change, &edit.offsets, now)?;
    Ok(Plan::new(record, |_, _, outcome| match outcome {
        Applied::Edited(messages) => Ok(Edited { messages }),
        other => Err(unexpected(&other)),
    }))
}

/// Returns the results that an edit would have now.
pub(super) fn preview_edit(
    queue: &Queue,
    edit: &EditMessages,
    now: Timestamp,
) -> Result<Edited, WireError> {
    let collection = edited_by(queue, &edit.topic, edit.subscription.as_deref(), &edit.edit)?;
    let change = resolve(queue, &collection, edit, "", now)?;
    let messages = queue.preview_edit(&collection, &change, &edit.offsets, now)?;
    Ok(Edited { messages })
}

fn resolve(
    queue: &Queue,
    collection: &Collection,
    edit: &EditMessages,
    operator: &str,
    now: Timestamp,
) -> Result<Change, WireError> {
    let change = queue.resolve_change(collection, &edit.edit, operator, now)?;
    queue.check_reschedule(collection, &change, &edit.offsets, now)?;
    Ok(change)
}

/// Resolves the messages or the dead letters to which an edit applies.
pub fn edited_by(
    queue: &Queue,
    topic: &str,
    subscription: Option<&str>,
    edit: &Edit,
) -> Result<Collection, WireError> {
    match subscription {
        Some(name) if edit.action.is_for_dead_letters() => {
            dead_letters::collection(queue, topic, name)
        }
        name => collection(queue, topic, name),
    }
}

/// Resolves the unfinished messages of a subscription, or without one the topic's delayed messages.
pub fn collection(
    queue: &Queue,
    topic: &str,
    subscription: Option<&str>,
) -> Result<Collection, WireError> {
    let Some(name) = subscription else {
        return topics::id(queue, topic).map(Collection::Delayed);
    };
    let id = subscriptions::find(queue, topic, name)?;
    match queue.subscription_config(id).map(|config| config.mode) {
        Some(SubscriptionMode::Queue) => Ok(Collection::Subscription(id)),
        _ => Err(not_a_queue()),
    }
}

fn not_a_queue() -> WireError {
    let text = "the subscription is in stream mode and has no state per message; peek from its position instead";
    WireError::new(ErrorCode::WrongMode, text)
}
