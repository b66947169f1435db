//! Log records: one kind for each change of state.
//!
//! `record/encoding/codec.rs` has their kind numbers and their encoding. A record's timestamp and position are stored by the log
//! entry, not in the record.

mod admin;
mod consuming;
mod encoding;
mod jobs;
mod publishing;
mod system;

pub use admin::declared::{Declared, DeclaredObject, DeclaredRecord, DeclaredSetting};
pub(crate) use admin::edits::tagged_fields;
pub use admin::edits::{BulkActionPlan, BulkActionRate, Change, Collection, EditItem, EditRecord};
pub use admin::rules::{Rules, WithRules};
pub use admin::sqs_queue::{DeadLetterLink, QueueChange, QueueRules, SqsQueueRecord};
pub use admin::steps::{BulkOperation, BulkRecord, CountedRedrive, EndedLeases, LetterCounts};
pub use consuming::expired::{Expired, Overdue};
pub(crate) use consuming::failure::{AWAITED_ROOM, MISFIT};
pub use consuming::failure::{FailureHistory, FailureKind, HistoryItem, SettleEntry};
pub use consuming::lanes::{KeyHash, LaneId, LaneRecord, PRIORITIES, SortedMessage, Verdict};
pub(crate) use consuming::lanes::{PRIORITY_DEFAULT, priority_of};
pub use consuming::named::NamedRecord;
pub use consuming::settle_groups::{SettleGroup, SettleGroupsRecord};
pub use consuming::settlement::{Excuse, Settlement};
pub use consuming::timed::{
    LeaseKind, LoggedSettlement, SettleTakenRecord, TakeRecord, TakenSettlement, TimedOutRecord,
};
pub use encoding::blank::{blank_errors, blank_messages};
pub use encoding::codec::{RecordError, kind, kind_name};
pub use encoding::hot::{LEASE_FIXED_BYTES, PUBLISH_FIXED_BYTES, publish_count, publish_header};
pub use jobs::groups::{
    GroupId, GroupRecord, GroupsRecord, Member, NOT_STORED, Parent, Rights, Wait,
};
pub use jobs::reports::{Report, ReportsRecord};
pub use jobs::saved_values::{NamedValue, SaveRecord};
pub use jobs::tasks::{
    HeldJobs, Hold, IndexedJobs, OutageWaits, StoredRules, TaskChange, TaskLimits, TaskNames,
    TaskPolicy, TaskRate, TaskRecord,
};
pub(crate) use publishing::ack_and_publish::publishes_of;
pub use publishing::ack_and_publish::{AckAndPublishRecord, AckOutput, PublishingAck};
pub use publishing::claims::{ClaimRecord, KeyCheck, KeyedPublish};
pub use publishing::publish::PublishRecord;
pub(crate) use publishing::publish::views;
pub use publishing::schedule::{
    Schedule, ScheduleChange, ScheduleProgress, ScheduleRecord, SlotCounts, Timing,
};
pub use system::digest::{DigestItem, DigestOwner, DigestPosition, DigestRecord};
pub use system::hint::{ProducerHint, RecoveryHint, TopicHint};
pub use system::identity::{Identity, IdentityRecord};

use millpond_protocol::call::TokenLimits;
use millpond_protocol::control::{DeadFilter, ProducerResume, RedriveTarget};
use millpond_protocol::hot::AckRun;
use millpond_protocol::policy::{SubscriptionConfig, SubscriptionPatch, TopicConfig, TopicPatch};
use millpond_protocol::{
    Delivery, Epoch, LogIndex, Offset, ProducerKey, Sequence, SessionId, SubscriptionId, Timestamp,
    TopicId,
};
use serde::{Deserialize, Serialize};

use encoding::codec::{get, put};

/// One change of state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record<'a> {
    /// The first record after each startup of the broker.
    Start {
        recovery_epoch: u32,
    },
    TopicCreate {
        name: &'a str,
        config: TopicConfig,
    },
    TopicUpdate {
        topic: TopicId,
        patch: TopicPatch,
    },
    /// Removes every message. Offsets are not reset.
    TopicPurge {
        topic: TopicId,
    },
    TopicDelete {
        topic: TopicId,
    },
    SubscriptionCreate {
        topic: TopicId,
        name: &'a str,
        config: SubscriptionConfig,
        start: StartPosition,
    },
    SubscriptionUpdate {
        subscription: SubscriptionId,
        patch: SubscriptionPatch,
    },
    SubscriptionPause {
        subscription: SubscriptionId,
    },
    SubscriptionResume {
        subscription: SubscriptionId,
    },
    SubscriptionSeek {
        subscription: SubscriptionId,
        to: StartPosition,
    },
    /// A seek that skips fewer messages, or none. It needs `Level::Tasks`.
    SubscriptionRewind {
        subscription: SubscriptionId,
        to: StartPosition,
        keep: Keep,
    },
    SubscriptionDelete {
        subscription: SubscriptionId,
    },
    OpenProducer {
        topic: TopicId,
        /// `None` for an anonymous producer, whose state lasts only as long as its stream.
        producer_id: Option<&'a str>,
        resume: Option<ProducerResume>,
    },
    /// Removes the state of an anonymous producer whose stream has ended. A named producer's state is kept.
    CloseProducer {
        producer: ProducerKey,
        epoch: Epoch,
    },
    /// A publish as version 0.1.0 wrote it, which `apply` checks against the topic's limit. It is replayed, but no
    /// longer written.
    Publish {
        topic: TopicId,
        producer: ProducerKey,
        epoch: Epoch,
        /// The last sequence sent before this batch; 0 if there was none.
        previous: Sequence,
        count: u32,
        /// The messages, concatenated in the protocol's encoding.
        messages: &'a [u8],
    },
    SessionOpen {
        subscription: SubscriptionId,
        session: SessionId,
        token: u64,
        consumer_name: &'a str,
    },
    SessionEnd {
        session: SessionId,
        /// The client asked to close the session: all leases are released and no attempt is charged.
        clean: bool,
        /// The leases whose handlers had started when the session was lost. Empty if `clean`.
        begun: Vec<OffsetRun>,
        /// The failure history of the message that is charged, if one is.
        story: Option<FailureHistory>,
    },
    Lease {
        subscription: SubscriptionId,
        session: SessionId,
        ranges: Vec<LeaseRange>,
    },
    Settle {
        subscription: SubscriptionId,
        session: SessionId,
        acks: Vec<AckRun>,
        items: Vec<SettleEntry>,
    },
    /// Settlements other than acks. See `Queue::settle_record`.
    SettleGroups(SettleGroupsRecord),
    Expire(Expired),
    /// Commits a stream subscription's consumer offset, which is the next offset to read.
    Commit {
        subscription: SubscriptionId,
        session: SessionId,
        next: Offset,
    },
    /// Removes the messages below `first`, because of retention or the topic's limit.
    Trim {
        topic: TopicId,
        first: Offset,
    },
    /// Starts a bulk action that redrives the dead letters of (`source_topic`, `subscription`) stored in `topic`.
    Redrive {
        /// The dead-letter topic.
        topic: TopicId,
        source_topic: &'a str,
        subscription: &'a str,
        filter: DeadFilter,
        rate_per_s: Option<u32>,
        target: RedriveTarget,
    },
    /// Redrives a bulk action's next dead letters, and records the offset at which it continues.
    RedriveStep {
        bulk_action: u64,
        letters: Vec<Offset>,
        next: Offset,
    },
    RedriveCancel {
        bulk_action: u64,
    },
    /// Removes the dead letters of (`source_topic`, `subscription`) stored in `topic`.
    DeadPurge {
        /// The dead-letter topic.
        topic: TopicId,
        source_topic: &'a str,
        subscription: &'a str,
        filter: DeadFilter,
    },
    TokenAdd {
        name: &'a str,
        hash: [u8; 32],
    },
    TokenRevoke {
        name: &'a str,
    },
    /// Adds a token that has scopes, an expiry or a publish rate. See [`Record::add_token`].
    TokenAddLimited {
        name: &'a str,
        hash: [u8; 32],
        limits: TokenLimits,
    },
    /// Declares that the log entries `from..=to` were corrupt and have been accepted as lost. The records between those
    /// entries and this one were first applied to a state that included them.
    Skip {
        from: LogIndex,
        to: LogIndex,
        /// The maximum number of messages that a topic may have lost in the gap without a later recovery hint revealing
        /// it.
        messages_max: u64,
    },
    /// A recovery hint: the state, at the start of this commit group, of the topics and producers that the group
    /// touches. It has no effect unless earlier entries are lost. Recovery then uses it to work out what they changed.
    Hint(RecoveryHint<'a>),
    /// A recovery hint with the current identity, which takes the place of `Hint` once there is one.
    IdentifiedHint(RecoveryHint<'a>, Identity),
    /// Reports messages whose bodies are unreadable. Queue subscriptions dead-letter them.
    Damaged {
        topic: TopicId,
        ranges: Vec<OffsetRun>,
    },
    /// Reclaims messages that are no longer needed, so that the log can drop their bodies. Handled dead letters in
    /// these ranges are removed as well.
    Reclaim {
        topic: TopicId,
        ranges: Vec<OffsetRun>,
    },
    /// Forgets a topic's recently finished messages that are old enough, and then the oldest until at most `keep` are
    /// left. It needs `Level::Causes`.
    ForgetFinished {
        topic: TopicId,
        keep: u64,
    },
    /// Erases the history of those of `offsets` that were last finished before `before`. It needs `Level::Tasks`.
    EraseFinished {
        subscription: SubscriptionId,
        offsets: Vec<Offset>,
        before: Timestamp,
    },
    /// A publish that has passed admission, so that `apply` does not check the topic's limit. See `Queue::admit`.
    Admitted(PublishRecord<'a>),
    /// A create or update record together with rules. See [`Record::with_rules`].
    WithRules(Box<WithRules<'a>>),
    /// Raises the feature level. See [`Level`](crate::Level).
    Level(u32),
    /// The first record of its own in a log that was restored from a backup.
    Restored,
    /// Follows each `Start` record, and the one that raises the level. It needs `Level::Tasks`.
    Identity(IdentityRecord),
    /// An admitted publish without a producer, and so without deduplication. Its sequences start at 1.
    Append(PublishRecord<'a>),
    /// An admitted publish, with or without a producer, that has idempotency keys. See `Queue::admit_keyed`.
    Keyed(Box<KeyedPublish<'a>>),
    Claims(Box<ClaimRecord>),
    /// Acknowledges one message and publishes others, or does nothing.
    AckAndPublish(Box<AckAndPublishRecord<'a>>),
    /// Starts groups or adds parts to one, with or without an ack. It needs `Level::Outages`.
    Group(Box<GroupRecord<'a>>),
    /// It needs `Level::Outages`.
    Groups(GroupsRecord),
    Take(TakeRecord),
    /// A take by a worker that runs other messages too, so that a lease that runs out says little about its own message.
    /// It needs `Level::Causes`.
    WorkerTake(TakeRecord),
    SettleTaken(SettleTakenRecord),
    /// It needs `Level::Causes`.
    Reports(ReportsRecord),
    /// It needs `Level::Outages`.
    Save(SaveRecord),
    Named(Box<NamedRecord<'a>>),
    TimedOut(TimedOutRecord),
    SqsQueue(Box<SqsQueueRecord>),
    Lanes(Box<LaneRecord>),
    /// It needs `Level::Tasks`.
    Tasks(Box<TaskRecord>),
    Edit(Box<EditRecord>),
    Schedule(Box<ScheduleRecord>),
    Declared(Box<DeclaredRecord>),
    Bulk(BulkRecord),
    /// Changes nothing. Every member of a cluster hashes this slice of its state here. It needs `Level::Causes`.
    Digest(Box<DigestRecord>),
    /// Names the operator behind the next record, which must be in the same log entry. It needs `Level::Accounting`.
    ///
    /// It is a record of its own because the layouts of cancels, seeks and purges are fixed.
    Operator {
        name: &'a str,
    },
}

/// The position at which a subscription starts or to which it seeks. A time is resolved to an offset before it is
/// logged.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StartPosition {
    Earliest,
    Latest,
    At(Offset),
}

/// The unfinished messages before its target that a seek does not skip. Variants are only ever appended.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Keep {
    /// Only those that have returned too recently, which every seek keeps.
    Nothing,
    /// Also those that became due at or after this time, or are not due yet.
    DueFrom(Timestamp),
    All,
}

/// Consecutive offsets.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OffsetRun {
    pub offset: Offset,
    pub count: u32,
}

/// Consecutive offsets with one delivery number.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseRange {
    pub offset: Offset,
    pub count: u32,
    pub delivery: Delivery,
}

impl From<EditRecord> for Record<'_> {
    fn from(record: EditRecord) -> Self {
        Self::Edit(Box::new(record))
    }
}

#[cfg(test)]
mod tests;
