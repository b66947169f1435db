//! Administers SQS queues: a topic with one subscription, which the SQS API treats as a unit.

use millpond_protocol::call::TokenLimits;
use millpond_protocol::scope::Action;
use millpond_protocol::{SubscriptionConfig, Timestamp, WireError};
use millpond_queue::{
    Applied, ClaimRecord, MoveView, Queue, QueueChange, QueueInfo, QueueRules, Record,
    SqsQueueRecord,
};
use serde_json::{Value, json};

use super::command::{
    CancelMove, CreateQueue, ListQueues, ShareFairly, StartMove, Target, UpdateQueue,
};
use super::properties::{DefaultLink, Need, given, properties};
use super::{Plan, Planned, subscriptions, topics, unexpected};
use crate::shard::refusals::{disk_full, unknown_subscription};

properties! {
    // A new queue starts with its default dead-letter topic, even if it is given another at once.
    CreateQueue(c) => {
        action("queue.create", &[&c.at.topic], queue_need(Admin, &c.at, &c.change, true)).with(queue_change(&c.change))
    };
    UpdateQueue(c) => {
        action("queue.update", &[&c.at.topic], queue_need(Admin, &c.at, &c.change, false)).with(queue_change(&c.change))
    };
    ShareFairly(c) => {
        action("queue.update", &[&c.at.topic], queue_need(Publish, &c.at, &c.change, false)).with(json!({"fair": true}))
    };
    DeleteQueue(c) => action("queue.delete", &[&c.at.topic], On(Admin, &c.at.topic));
    ClearClaims(c) => action("queue.clear_keys", &[&c.topic], On(Admin, &c.topic));
    StartMove(c) => action("queue.move", &[&c.at.topic], Need::Move(&c.at.topic, c.destination.as_deref()))
        .with(json!({"destination": c.destination, "rate_per_s": c.rate_per_s}));
    CancelMove(c) => action("queue.cancel_move", &[&c.at.topic], On(Admin, &c.at.topic)).with(json!({"task": c.task}));
    // The SQS API has reserved the memory for its whole response, and must not wait for more.
    DescribeQueue(c) => query(c.audited_as, &[&c.at.topic], See(&c.at.topic));
    ListQueues(_) => query("queue.list", &[], Nothing);
    ListMoves(c) => query("queue.show", &[&c.at.topic], See(&c.at.topic));
}

pub(super) fn describe(
    queue: &Queue,
    at: &Target,
    limits: &TokenLimits,
    now: Timestamp,
) -> Result<(QueueInfo, SubscriptionConfig), WireError> {
    let id = subscriptions::id(queue, at)?;
    let found = queue.queue_info(id, now).zip(queue.subscription_config(id));
    let (mut info, config) =
        found.ok_or_else(|| unknown_subscription(&at.topic, &at.subscription))?;
    info.sources.retain(|source| limits.covers(Some(source)));
    Ok((info, config.clone()))
}

pub(super) fn list(queue: &Queue, list: &ListQueues, limits: &TokenLimits) -> Vec<String> {
    let names = queue.topics_with(&list.subscription, &list.prefix, list.after.as_deref());
    let visible = names.filter(|name| limits.covers(Some(name)));
    visible.take(list.limit).map(str::to_owned).collect()
}

/// Plans changes to queues while the disk has space.
pub(super) struct Planner<'q>(&'q Queue);

impl<'q> Planner<'q> {
    /// Fails if the disk is full. SQS clients retry their requests, and those would pile up in the
    /// blocked group until the shard stops taking input.
    pub fn new(queue: &'q Queue, is_disk_full: bool) -> Result<Self, WireError> {
        (!is_disk_full).then_some(Self(queue)).ok_or_else(disk_full)
    }

    pub fn create<'a>(self, create: &CreateQueue) -> Plan<'a, ()> {
        let CreateQueue { at, change, rules } = create.clone();
        let Target { topic, subscription } = at;
        Plan::done(record(if rules == QueueRules::default() {
            SqsQueueRecord::Create { topic, subscription, change }
        } else {
            SqsQueueRecord::CreateWithRules { topic, subscription, change, rules: Box::new(rules) }
        }))
    }

    pub fn update<'a>(self, update: &UpdateQueue) -> Planned<'a, ()> {
        Ok(Plan::done(record(SqsQueueRecord::Update {
            subscription: subscriptions::id(self.0, &update.at)?,
            change: update.change.clone(),
        })))
    }

    pub fn share_fairly<'a>(self, share: &ShareFairly) -> Planned<'a, ()> {
        Ok(Plan::done(record(SqsQueueRecord::ShareFairly {
            subscription: subscriptions::id(self.0, &share.at)?,
            change: share.change.clone(),
        })))
    }

    pub fn delete<'a>(self, at: &Target) -> Planned<'a, ()> {
        let subscription = subscriptions::id(self.0, at)?;
        Ok(Plan::done(record(SqsQueueRecord::Delete { subscription })))
    }

    pub fn clear_claims<'a>(self, topic: &str) -> Planned<'a, ()> {
        let topic = topics::id(self.0, topic)?;
        let clear = ClaimRecord::Clear { topic };
        Ok(Plan::done(Record::Claims(Box::new(clear))))
    }

    pub fn start_move<'a>(self, start: &StartMove) -> Planned<'a, MoveView> {
        let destination = start.destination.as_deref();
        let start = SqsQueueRecord::StartMove {
            subscription: subscriptions::id(self.0, &start.at)?,
            destination: destination.map(|name| topics::id(self.0, name)).transpose()?,
            rate_per_s: start.rate_per_s,
        };
        Ok(Plan::new(record(start), move_progress))
    }

    pub fn cancel_move<'a>(self, cancel: &CancelMove) -> Planned<'a, MoveView> {
        let cancel = SqsQueueRecord::CancelMove {
            subscription: subscriptions::id(self.0, &cancel.at)?,
            task: cancel.task,
        };
        Ok(Plan::new(record(cancel), move_progress))
    }
}

fn record<'a>(record: SqsQueueRecord) -> Record<'a> {
    Record::SqsQueue(Box::new(record))
}

fn move_progress(_: &Queue, _: Timestamp, outcome: Applied) -> Result<MoveView, WireError> {
    match outcome {
        Applied::Move(view) => Ok(view),
        other => Err(unexpected(&other)),
    }
}

fn queue_need<'a>(
    action: Action,
    at: &'a Target,
    change: &'a QueueChange,
    is_new: bool,
) -> Need<'a> {
    let (chosen, link) = match &change.dead_letter {
        None => (None, Some(DefaultLink::IfUnlinked)),
        Some(None) => (None, Some(DefaultLink::Always)),
        Some(Some(chosen)) => (Some(chosen.topic.as_str()), None),
    };
    let link = is_new.then_some(DefaultLink::IfNew).or(link);
    Need::Queue { action, at, chosen, link }
}

/// Returns the given parts of a change, for the audit log. The values of labels are left out,
/// because they are the user's text.
fn queue_change(change: &QueueChange) -> Value {
    let labels = |is_set| {
        let labels = change.labels.iter().filter(|(_, value)| value.is_some() == is_set);
        Some(labels.map(|(key, _)| key).collect::<Vec<_>>()).filter(|keys| !keys.is_empty())
    };
    let mut detail = given(
        json!({"max_age_ms": change.max_age_ms, "set": labels(true), "unset": labels(false)}),
    );
    if let Some(link) = &change.dead_letter {
        detail["dead_letter"] = json!(link);
    }
    detail
}
