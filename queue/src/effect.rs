//! The outputs of the state machine: outcomes, effects and proposals. All are plain data that can be compared and
//! printed.

use millpond_protocol::ack_and_publish::AckAndPublishResult;
use millpond_protocol::call::{BulkActionStatus, EditedMessage};
use millpond_protocol::control::{LeaseName, LostReason, MessageState, RedriveView};
use millpond_protocol::hot::AckRow;
use millpond_protocol::limits::{CONSUMER_NAME_BYTES_MAX, HISTORY_MAX, MAX_IN_FLIGHT_MAX};
use millpond_protocol::policy::SubscriptionMode;
use millpond_protocol::{
    Delivery, Epoch, ErrorCode, Offset, ProducerKey, Sequence, SessionId, SubscriptionId,
    Timestamp, TopicId, WireError,
};

use crate::limits::{EXPIRE_MAX, TIMED_BYTES_TARGET};
use crate::record::{BulkRecord, EditRecord, Expired, Overdue, Record, SqsQueueRecord};
use crate::state::subscription::sqs_queue::MoveView;
use crate::state::subscription::takers::Taker;

/// The result of applying one record, for the caller that requested it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Applied {
    Done,
    /// The request was invalid, or impossible in the current state. Nothing changed.
    Error(WireError),
    TopicCreated(TopicId),
    SubscriptionCreated(SubscriptionId),
    ProducerOpened {
        topic: TopicId,
        producer: ProducerKey,
        epoch: Epoch,
        /// The last accepted sequence; 0 if there is none.
        last_sequence: Sequence,
    },
    Published {
        /// Acks in batch order, which together cover every message of the batch.
        rows: Vec<AckRow>,
        /// The appended messages; `None` if all were duplicates.
        appended: Option<AppendedRun>,
        last_accepted: Sequence,
    },
    /// The result of a publish with idempotency keys.
    Keyed {
        topic: TopicId,
        /// Acks in batch order, which together cover every message of the batch.
        rows: Vec<AckRow>,
        /// The appended messages, which repeats may split into several runs.
        appended: Vec<AppendedRun>,
    },
    AckAndPublish {
        result: AckAndPublishResult,
        appended: Vec<AppendedRun>,
    },
    /// Nothing of the batch was appended.
    PublishRefused {
        last_accepted: Sequence,
        error: WireError,
    },
    SessionOpened {
        session: SessionId,
        topic: TopicId,
        subscription: SubscriptionId,
        mode: SubscriptionMode,
        lease_ms: u64,
        /// In stream mode, the committed consumer offset, which is the next one to read.
        position: Offset,
        /// Always true in queue mode. In stream mode, whether this session is the reader rather than a standby.
        active: bool,
    },
    SessionEnded,
    Settled {
        /// The number of acked offsets and other items processed, including refused ones.
        count: u64,
        refused: Vec<Refusal>,
    },
    Committed {
        /// The committed offset after this record.
        next: Offset,
    },
    Redrive(RedriveView),
    Purged {
        count: u64,
    },
    /// The messages that a take has leased. It may have none, if the state changed after it was proposed.
    Taken(Vec<TakenMessage>),
    Move(MoveView),
    Edited(Vec<EditedMessage>),
    BulkAction(Box<BulkActionStatus>),
    /// The offset of a dead letter's edited copy.
    Resent(Offset),
    /// The operation with this ID has more steps to take. See [`BulkRecord`](crate::BulkRecord).
    Continues(Timestamp),
    /// The operation with this ID has ended, with the outcome that its own record would have had.
    Completed(Timestamp, Box<Self>),
}

impl Applied {
    /// Creates an [`Applied::Error`].
    #[must_use]
    pub fn error(code: ErrorCode, message: impl Into<String>) -> Self {
        Self::Error(WireError::new(code, message))
    }

    /// Returns the messages that the record appended from its own bytes, in the record's order.
    #[must_use]
    pub fn appended(&self) -> &[AppendedRun] {
        match self {
            Self::Published { appended, .. } => appended.as_slice(),
            Self::Keyed { appended, .. } | Self::AckAndPublish { appended, .. } => appended,
            _ => &[],
        }
    }
}

/// Consecutive messages that one publish record appended.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct AppendedRun {
    pub topic: TopicId,
    /// The offset of the first appended message.
    pub base: Offset,
    pub count: u32,
    /// The number of messages that precede these in the record.
    pub skip: u32,
}

/// A message under a new timed lease.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct TakenMessage {
    pub lease: LeaseName,
    /// The number of failures so far, plus one.
    pub attempt: u32,
    /// The number of deliveries, including this one. A redrive resets it.
    pub receives: u32,
    pub first_received_at: Timestamp,
}

/// A settlement that changed nothing.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The settlement's index in the record, counting every acked offset in order and then the items.
    pub ordinal: u64,
    pub code: ErrorCode,
    pub state: MessageState,
}

/// A consequence of a record that parties other than the requester must be notified of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    LeasesLost {
        session: SessionId,
        leases: Vec<LeaseName>,
        reason: LostReason,
    },
    /// The session has ended, and its streams must be closed with this code.
    SessionEnded {
        session: SessionId,
        code: ErrorCode,
    },
    /// This session has become the reader of a stream subscription, starting at `from`.
    Active {
        session: SessionId,
        from: Offset,
    },
    /// Clients that hold an older epoch of this producer are fenced.
    ProducerFenced {
        producer: ProducerKey,
        /// The current epoch.
        epoch: Epoch,
    },
    TopicGone {
        topic: TopicId,
    },
    /// The subscription for which this take was waiting has been deleted.
    TakerEnded {
        taker: u64,
    },
    SubscriptionExpired(Box<ExpiredSubscription>),
}

/// A subscription that is being deleted because of its `expire_after`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpiredSubscription {
    pub topic: String,
    pub name: String,
    pub after_ms: u64,
    /// The number of its unfinished messages.
    pub backlog: u64,
    /// The number of those that the topic drops, because no other subscription has handled them or awaits them.
    pub dropped: u64,
}

/// An action that dispatch asks the owner of the log to take.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Proposal {
    /// Log the record and send the deliveries, in the order of `ranges`.
    Lease {
        record: Record<'static>,
        session: SessionId,
        subscription: SubscriptionId,
        topic: TopicId,
        ranges: Vec<DeliveryRange>,
    },
    /// Log the record.
    Log(Record<'static>),
    /// Log the record, and respond to the take with its outcome. If that is empty, the take may wait again.
    Take { record: Record<'static>, taker: Taker },
    /// Tell this take that no message became ready in time. Nothing is logged.
    NothingToTake { taker: u64 },
    /// Send these messages to the active session of a stream subscription. Nothing is logged.
    Stream {
        session: SessionId,
        subscription: SubscriptionId,
        topic: TopicId,
        offset: Offset,
        count: u32,
    },
}

/// Upper bound on the size of the records that one `dispatch` call proposes. The last term covers its lease records.
pub const PROPOSED_BYTES_MAX: usize = TIMED_BYTES_TARGET + TIMED_BYTES_MAX + (512 << 10);
/// The size of the largest record that a timer can propose: either a session end with as many runs as a subscription
/// can have, or a batch of processing timeouts with full failure histories.
pub(crate) const TIMED_BYTES_MAX: usize = {
    let started = RUN_BYTES * MAX_IN_FLIGHT_MAX as usize / 2;
    let item = ITEM_BYTES + HISTORY_MAX * (FAILURE_BYTES + CONSUMER_NAME_BYTES_MAX);
    let overdue = EXPIRE_MAX as usize * item;
    let history = FIXED_BYTES + item;
    history + if started > overdue { started } else { overdue }
};
/// Upper bound on a record's fields other than its lists.
const FIXED_BYTES: usize = 64;
/// Upper bound on a lease and its start time.
const ITEM_BYTES: usize = 64;
/// Upper bound on one history item, excluding the consumer name.
const FAILURE_BYTES: usize = 40;
/// Upper bound on an offset and a count.
const RUN_BYTES: usize = 20;

impl Proposal {
    /// Returns the record that it logs, if any.
    pub(crate) fn record(&self) -> Option<&Record<'static>> {
        match self {
            Self::Lease { record, .. } | Self::Log(record) | Self::Take { record, .. } => {
                Some(record)
            }
            Self::NothingToTake { .. } | Self::Stream { .. } => None,
        }
    }

    /// Returns the number of separate ranges that it delivers to a session.
    pub(crate) fn lease_ranges(&self) -> usize {
        match self {
            Self::Lease { ranges, .. } => ranges.len(),
            _ => 0,
        }
    }

    /// Returns an upper bound on the size of a record proposed by a timer. Deliveries count as 0.
    pub(crate) fn bytes(&self) -> usize {
        let Self::Log(record) = self else { return 0 };
        FIXED_BYTES
            + match record {
                Record::Expire(Expired::Processing { items, .. }) => overdue_bytes(items),
                Record::TimedOut(record) => {
                    overdue_bytes(&record.failed) + ITEM_BYTES * record.released.len()
                }
                Record::SettleTaken(record) => ITEM_BYTES * record.items.len(),
                Record::SqsQueue(record) => match &**record {
                    SqsQueueRecord::MoveStep { offsets, .. } => RUN_BYTES * offsets.len(),
                    _ => 0,
                },
                Record::Expire(Expired::Held { ranges, .. } | Expired::Recalled { ranges, .. }) => {
                    ITEM_BYTES * ranges.len()
                }
                Record::Expire(Expired::Ttl { offsets, .. }) => RUN_BYTES * offsets.len(),
                Record::Bulk(BulkRecord::EndLeases(leases)) => {
                    ITEM_BYTES * (leases.released.len() + leases.suspects.len())
                }
                Record::SessionEnd { begun, .. } => RUN_BYTES * begun.len(),
                Record::RedriveStep { letters, .. } => RUN_BYTES * letters.len(),
                Record::Edit(step) => step_bytes(step),
                Record::Reclaim { ranges, .. } => RUN_BYTES * ranges.len(),
                _ => 0,
            }
    }
}

fn step_bytes(step: &EditRecord) -> usize {
    let skipped = match step {
        EditRecord::BulkActionStepSkipping { expiring, .. } => expiring.len(),
        _ => 0,
    };
    let failures = step.items().iter().flat_map(|item| &item.history);
    let names = failures.map(|failure| FAILURE_BYTES + failure.consumer.len());
    RUN_BYTES * (step.items().len() + skipped) + names.sum::<usize>()
}

fn overdue_bytes(items: &[Overdue]) -> usize {
    let failures = items.iter().flat_map(|item| &item.story.history);
    let names = failures.map(|failure| FAILURE_BYTES + failure.consumer.len());
    ITEM_BYTES * items.len() + names.sum::<usize>()
}

/// Consecutive offsets that are delivered with the same delivery number.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct DeliveryRange {
    pub offset: Offset,
    pub count: u32,
    pub delivery: Delivery,
    /// The number of failures so far, plus one.
    pub attempt: u32,
}

/// The state of a session that has been resumed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attached {
    pub topic: TopicId,
    pub subscription: SubscriptionId,
    pub mode: SubscriptionMode,
    pub lease_ms: u64,
    pub processing_timeout_ms: u64,
    /// The leases that are still valid.
    pub leases: Vec<LeaseName>,
    /// In stream mode, the committed consumer offset.
    pub position: Offset,
    /// As in `Applied::SessionOpened`.
    pub active: bool,
}
