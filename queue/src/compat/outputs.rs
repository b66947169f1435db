//! The outcomes, effects, proposals and plans of version 0.2.0.

use millpond_protocol::ack_and_publish::AckAndPublishResult;
use millpond_protocol::call::{BulkActionStatus, EditedMessage};
use millpond_protocol::control::{LeaseName, LostReason, RedriveView};
use millpond_protocol::hot::AckRow;
use millpond_protocol::policy::SubscriptionMode;
use millpond_protocol::{
    Epoch, ErrorCode, Offset, ProducerKey, Sequence, SessionId, SubscriptionId, Timestamp, TopicId,
    WireError,
};

use super::convert::{Convert, convert, released};
use crate::{
    AppendedRun, DeliveryRange, LeaseKind, MoveView, Record, Refusal, SortStep, TakenMessage,
    internal,
};

released! {
    /// The result of applying one record. A success that is newer than this type is `Done`.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum Outcome {
        Done,
        Error(value: WireError),
        TopicCreated(value: TopicId),
        SubscriptionCreated(value: SubscriptionId),
        ProducerOpened { topic: TopicId, producer: ProducerKey, epoch: Epoch, last_sequence: Sequence },
        Published { rows: Vec<AckRow>, appended: Option<AppendedRun>, last_accepted: Sequence },
        Keyed { topic: TopicId, rows: Vec<AckRow>, appended: Vec<AppendedRun> },
        Step { result: AckAndPublishResult, appended: Vec<AppendedRun> },
        PublishRefused { last_accepted: Sequence, error: WireError },
        SessionOpened {
            session: SessionId, topic: TopicId, subscription: SubscriptionId, mode: SubscriptionMode, lease_ms: u64,
            position: Offset, active: bool,
        },
        SessionEnded,
        Settled { count: u64, refused: Vec<Refusal> },
        Committed { next: Offset },
        Redrive(value: RedriveView),
        Purged { count: u64 },
        Taken(value: Vec<TakenMessage>),
        Move(value: MoveView),
        Edited(value: Vec<EditedMessage>),
        Job(value: Box<BulkActionStatus>) => BulkAction,
        Resent(value: Offset),
        Continues(value: Timestamp),
        Completed(first: Timestamp, second: Box<Self>),
    }
    else { from_engine: |_| Some(Outcome::Done) }
}

impl Outcome {
    /// Creates an [`Outcome::Error`].
    #[must_use]
    pub fn error(code: ErrorCode, message: impl Into<String>) -> Self {
        Self::Error(WireError::new(code, message))
    }

    /// Returns the messages that the record appended from its own bytes, in the record's order.
    #[must_use]
    pub fn appended(&self) -> &[AppendedRun] {
        match self {
            Self::Published { appended, .. } => appended.as_slice(),
            Self::Keyed { appended, .. } | Self::Step { appended, .. } => appended,
            _ => &[],
        }
    }
}

released! {
    /// A consequence of a record for parties other than the requester.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum Effect {
        LeasesLost { session: SessionId, leases: Vec<LeaseName>, reason: LostReason },
        SessionEnded { session: SessionId, code: ErrorCode },
        Active { session: SessionId, from: Offset },
        ProducerFenced { producer: ProducerKey, epoch: Epoch },
        TopicGone { topic: TopicId },
        TakerEnded { taker: u64 },
    }
}

released! {
    /// An action that dispatch asks the owner of the log to take.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum Proposal {
        Lease {
            record: Record<'static>, session: SessionId, subscription: SubscriptionId, topic: TopicId,
            ranges: Vec<DeliveryRange>,
        },
        Log(value: Record<'static>),
        Take { record: Record<'static>, taker: Taker },
        NothingToTake { taker: u64 },
        Stream { session: SessionId, subscription: SubscriptionId, topic: TopicId, offset: Offset, count: u32 },
    }
    else { from_engine: |newer: &Self| Some(Proposal::Log(convert(newer.record()?))) }
}

released! {
    /// A request for messages under timed leases.
    #[derive(Copy, Clone, Debug, PartialEq, Eq)]
    pub struct Taker {
        pub id: u64,
        pub count: u32,
        pub bytes: u64,
        pub kind: LeaseKind,
        pub lease_ms: u64,
        pub until: Timestamp,
    }
}

/// The records of one change to a schedule. They must be logged in this order, in the same entry.
#[derive(Debug)]
#[must_use]
pub struct SchedulePlan {
    plan: internal::SchedulePlan,
    record: Record<'static>,
}

impl SchedulePlan {
    pub(super) fn new(plan: internal::SchedulePlan) -> Self {
        let record = convert(plan.record());
        Self { plan, record }
    }

    /// Returns the record that publishes the schedule's message, if the plan has one.
    #[must_use]
    pub fn append(&self) -> Option<Record<'_>> {
        self.plan.append()?.convert()
    }

    /// Returns the record that changes the schedule.
    #[must_use]
    pub fn record(&self) -> &Record<'static> {
        &self.record
    }
}

/// The progress of reading the rows for the counts of one record.
#[derive(Debug)]
pub struct Survey(pub(super) internal::Survey);

impl Survey {
    /// Returns whether every row has been read.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.0.is_complete()
    }

    /// Returns whether both surveys read the same rows.
    #[must_use]
    pub fn is_like(&self, other: &Self) -> bool {
        self.0.is_like(&other.0)
    }

    /// Returns a redrive record that carries the survey's counts.
    #[must_use]
    pub fn counted_redrive(&self, record: &Record<'_>) -> Option<Record<'static>> {
        self.0.counted_redrive(&convert(record))?.convert()
    }
}

impl SortStep {
    /// Returns a record for each subscription, with the messages pushed so far.
    pub fn into_records(self) -> impl Iterator<Item = Record<'static>> {
        self.finish().map(|record| convert(&record))
    }

    /// Returns the first of [`Self::into_records`].
    #[must_use]
    pub fn into_record(self) -> Record<'static> {
        convert(&self.finish_first())
    }
}
