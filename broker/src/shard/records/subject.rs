//! Names a record for an operator: its kind, and the topic and subscription that it concerns.

use std::fmt::Write;

use millpond_protocol::{SessionId, SubscriptionId, TopicId};
use millpond_queue::{
    BulkActionPlan, BulkOperation, BulkRecord, ClaimRecord, Collection, EditRecord, Expired,
    LaneRecord, Queue, Record, SqsQueueRecord, kind_name,
};
use serde::{Deserialize, Serialize};

/// The kind of a record, and what it concerns.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Subject {
    /// Empty if the record concerns no single topic. `#ID` stands for a topic that the queue does not know.
    pub topic: String,
    /// The subscription, schedule or token, or empty. `#ID` stands for a subscription that the queue does not know.
    pub name: String,
    pub kind: String,
}

enum Target<'a> {
    Topic(TopicId),
    InTopic(TopicId, &'a str),
    Subscription(SubscriptionId),
    Session(SessionId),
    Named(&'a str, &'a str),
}

impl Subject {
    /// Describes `record`. This runs for every record that is applied, so it reuses its strings.
    pub(in crate::shard) fn set(&mut self, queue: &Queue, record: &Record<'_>) {
        let record = record.unnamed().without_rules();
        self.kind.clear();
        self.kind.push_str(match record.as_publish() {
            Some(_) => "Publish",
            None => kind_name(record.kind()),
        });
        self.topic.clear();
        self.name.clear();
        match target(record) {
            Some(Target::Topic(id)) => push_topic(&mut self.topic, queue, id),
            Some(Target::InTopic(id, name)) => {
                push_topic(&mut self.topic, queue, id);
                self.name.push_str(name);
            }
            Some(Target::Subscription(id)) => match queue.names_of_subscription(id) {
                Some((topic, name)) => self.push_names(&topic, &name),
                None => _ = write!(self.name, "#{}", id.0),
            },
            Some(Target::Session(id)) => {
                let (topic, name) = queue.consumed_by(id).unwrap_or_default();
                self.push_names(topic, name);
            }
            Some(Target::Named(topic, name)) => self.push_names(topic, name),
            None => {}
        }
    }

    fn push_names(&mut self, topic: &str, name: &str) {
        self.topic.push_str(topic);
        self.name.push_str(name);
    }
}

/// Appends the name of a topic to `out`, or `#ID` if the queue does not know it.
pub(in crate::shard) fn push_topic(out: &mut String, queue: &Queue, id: TopicId) {
    match queue.name_of_topic(id) {
        Some(name) => out.push_str(name),
        None => _ = write!(out, "#{}", id.0),
    }
}

fn target<'a>(record: &'a Record<'_>) -> Option<Target<'a>> {
    use Target::{InTopic, Named, Session, Subscription, Topic};
    Some(match record {
        Record::Publish { .. } | Record::Admitted(_) | Record::Append(_) | Record::Keyed(_) => {
            Topic(record.as_publish()?.topic)
        }
        Record::TopicCreate { name, .. } => Named(name, ""),
        Record::TopicUpdate { topic, .. }
        | Record::TopicPurge { topic }
        | Record::TopicDelete { topic }
        | Record::OpenProducer { topic, .. }
        | Record::Trim { topic, .. }
        | Record::Damaged { topic, .. }
        | Record::Reclaim { topic, .. }
        | Record::ForgetFinished { topic, .. }
        | Record::Expire(Expired::Ttl { topic, .. } | Expired::TopicTtl { topic, .. }) => {
            Topic(*topic)
        }
        Record::SubscriptionCreate { topic, name, .. } => InTopic(*topic, name),
        Record::SubscriptionUpdate { subscription, .. }
        | Record::SubscriptionPause { subscription }
        | Record::SubscriptionResume { subscription }
        | Record::SubscriptionSeek { subscription, .. }
        | Record::SubscriptionRewind { subscription, .. }
        | Record::EraseFinished { subscription, .. }
        | Record::SubscriptionDelete { subscription }
        | Record::SessionOpen { subscription, .. }
        | Record::Lease { subscription, .. }
        | Record::Settle { subscription, .. }
        | Record::Commit { subscription, .. }
        | Record::Expire(
            Expired::Processing { subscription, .. }
            | Expired::Held { subscription, .. }
            | Expired::MaxAge { subscription, .. }
            | Expired::Subscription { subscription, .. }
            | Expired::Recalled { subscription, .. },
        ) => Subscription(*subscription),
        Record::SettleGroups(record) => Subscription(record.subscription),
        Record::Take(record) | Record::WorkerTake(record) => Subscription(record.subscription),
        Record::SettleTaken(record) => Subscription(record.subscription),
        Record::Reports(record) => Subscription(record.subscription),
        Record::Save(record) => Subscription(record.subscription),
        Record::TimedOut(record) => Subscription(record.subscription),
        Record::AckAndPublish(record) => Subscription(record.ack.subscription),
        Record::Group(record) => match record.ack {
            Some(ack) => Subscription(ack.subscription),
            None => Topic(record.outputs.first()?.topic),
        },
        Record::SessionEnd { session, .. } => Session(*session),
        Record::Redrive { source_topic, subscription, .. }
        | Record::DeadPurge { source_topic, subscription, .. } => Named(source_topic, subscription),
        Record::TokenAdd { name, .. }
        | Record::TokenAddLimited { name, .. }
        | Record::TokenRevoke { name } => Named("", name),
        Record::Schedule(record) => InTopic(record.topic, &record.name),
        Record::Claims(record) => match **record {
            ClaimRecord::Sweep { topic, .. } | ClaimRecord::Clear { topic } => Topic(topic),
        },
        Record::Lanes(record) => match **record {
            LaneRecord::Sort { subscription, .. } | LaneRecord::Wake { subscription } => {
                Subscription(subscription)
            }
        },
        Record::Tasks(record) => Subscription(record.subscription),
        Record::SqsQueue(record) => sqs_target(record),
        Record::Edit(record) => edit_target(record)?,
        Record::Bulk(record) => bulk_target(record)?,
        _ => return None,
    })
}

fn sqs_target(record: &SqsQueueRecord) -> Target<'_> {
    match record {
        SqsQueueRecord::Create { topic, subscription, .. }
        | SqsQueueRecord::CreateWithRules { topic, subscription, .. } => {
            Target::Named(topic, subscription)
        }
        SqsQueueRecord::Update { subscription, .. }
        | SqsQueueRecord::Delete { subscription }
        | SqsQueueRecord::StartMove { subscription, .. }
        | SqsQueueRecord::MoveStep { subscription, .. }
        | SqsQueueRecord::CancelMove { subscription, .. }
        | SqsQueueRecord::ShareFairly { subscription, .. } => Target::Subscription(*subscription),
    }
}

fn edit_target(record: &EditRecord) -> Option<Target<'_>> {
    let collection = match record {
        EditRecord::Edit { collection, .. }
        | EditRecord::StartBulkAction(BulkActionPlan { collection, .. }) => collection,
        EditRecord::Resent { topic, .. } => return Some(Target::Topic(*topic)),
        EditRecord::AddressNext(id) => return Some(Target::Subscription(*id)),
        _ => return None,
    };
    Some(match collection {
        Collection::Delayed(topic) => Target::Topic(*topic),
        Collection::Subscription(subscription) => Target::Subscription(*subscription),
        Collection::DeadLetters { source_topic, subscription, .. } => {
            Target::Named(source_topic, subscription)
        }
    })
}

fn bulk_target(record: &BulkRecord) -> Option<Target<'_>> {
    Some(match record {
        BulkRecord::Begin(operation) | BulkRecord::Confirmed { operation, .. } => match operation {
            BulkOperation::Purge(topic) | BulkOperation::DeleteTopic(topic) => {
                Target::Topic(*topic)
            }
            BulkOperation::Seek(subscription, _)
            | BulkOperation::Rewind(subscription, ..)
            | BulkOperation::DeleteSubscription(subscription)
            | BulkOperation::DeleteSqsQueue(subscription) => Target::Subscription(*subscription),
        },
        BulkRecord::EndDelays { topic }
        | BulkRecord::Trim { topic }
        | BulkRecord::RestoreExpirations { topic } => Target::Topic(*topic),
        BulkRecord::EndLeases(leases) => Target::Session(leases.session),
        BulkRecord::Redrive(redrive) => Target::Named(&redrive.source_topic, &redrive.subscription),
        BulkRecord::Step { .. } => return None,
    })
}
