//! Operations: the inputs of clients that make one request at a time and keep no session, and their results.
//!
//! Each [`Operation`] gets exactly one [`Output::Done`](super::Output::Done), unless the shard stops or loses the
//! lead first.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use millpond_protocol::ack_and_publish::AckAndPublishResult;
use millpond_protocol::call::{GroupRole, PartCounts, PartOf};
use millpond_protocol::control::{LeaseName, MessageState, SessionResume};
use millpond_protocol::hot::{AckKind, AckRow};
use millpond_protocol::message_id::MessageId;
use millpond_protocol::{Offset, SubscriptionId, Timestamp, TopicId};
use millpond_queue::{
    AttemptFlags, Identity, LeaseKind, Report, Requester, SavedSize, Settlement, SortStep,
    TakenMessage,
};

use super::BodyRef;

/// A subscription, by name.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Target {
    pub topic: String,
    pub subscription: String,
}

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "an input boxes it whole")]
pub enum Operation {
    /// Settles timed leases, each named with the id of the subscription that granted it. The result is
    /// [`Done::Settled`].
    Settle(Requester, Target, Vec<(SubscriptionId, LeaseName, Settlement)>),
    /// Ends the leases of a take whose response never reached its client. There is at most one such operation for each
    /// take, so a full disk does not refuse it. The result is [`Done::Settled`].
    GiveBack(Target, SubscriptionId, Vec<LeaseName>),
    /// Waits until a bulk action needs messages to be read. Only one stream may wait at a time.
    AwaitBulkAction,
    /// Changes a bulk action's next matches, and makes it continue at `next`.
    BulkActionStep { bulk_action: u64, offsets: Vec<Offset>, next: Offset },
    /// Waits until a subscription has unsorted messages. Only one stream may wait at a time.
    AwaitUnsorted,
    /// Logs the messages that the sorter has read and added to this step.
    Sort(SortStep),
}

/// Acknowledges a message and publishes others. The result is [`Done::Step`].
#[derive(Debug)]
pub struct AckAndPublish {
    pub target: Target,
    pub holder: Holder,
    pub lease: LeaseName,
    /// The distinct topics of the messages, in order, each with its number of messages.
    pub topics: Vec<(String, u32)>,
    /// The concatenated messages, already verified.
    pub messages: Bytes,
    /// The handler's result, which is stored with the ack.
    pub report: Option<Report>,
    /// One for each message that is a follow-up or a part.
    pub roles: Vec<GroupRole>,
}

/// The holder of the lease of an [`AckAndPublish`].
#[derive(Copy, Clone, Debug)]
pub enum Holder {
    Session(SessionResume),
    /// A native take from the subscription with this id.
    Take(SubscriptionId),
}

#[derive(Copy, Clone, Debug)]
pub struct TakeOptions {
    pub count: u32,
    /// The approximate maximum size of the messages.
    pub bytes: u64,
    pub wait_ms: u64,
    /// `None` stands for the subscription's lease duration.
    pub lease_ms: Option<u64>,
    pub kind: LeaseKind,
}

/// The result of an operation or of an append.
#[derive(Debug)]
pub enum Done {
    Nothing,
    Appended {
        topic: TopicId,
        /// One entry for each message of the batch.
        messages: Vec<Stored>,
        /// The ID of each message. A repeat has the ID of the message that it repeats.
        ids: Vec<MessageId>,
        at: Timestamp,
    },
    /// `None` if no message became ready in time, or the take was cancelled.
    Taken(Option<Leased>),
    Settled(Vec<Result<(), NotSettled>>),
    Step(AckAndPublishResult),
}

/// The result of publishing one message.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Stored {
    pub offset: Offset,
    /// The message was not stored, because the one at `offset` had claimed its idempotency key or unique key.
    pub is_repeat: bool,
}

impl Stored {
    /// Returns the result of each message that these acks cover.
    pub(crate) fn all(rows: &[AckRow]) -> impl Iterator<Item = Self> {
        rows.iter().flat_map(|row| {
            (row.offset.0..).take(row.count as usize).map(|offset| Self {
                offset: Offset(offset),
                is_repeat: row.kind == AckKind::Repeat,
            })
        })
    }
}

/// The messages of a take, whose leases are durable. Their bodies have yet to be read.
#[derive(Debug)]
pub struct Leased {
    pub topic: TopicId,
    pub subscription: SubscriptionId,
    /// Each message, with the location of its body if that is stored at another offset.
    pub messages: Vec<(TakenMessage, Option<Box<BodyRef>>)>,
    /// One entry for each message.
    pub flags: Vec<AttemptFlags>,
    /// Each message's ID, and the identity under which it got its offset in this topic.
    pub ids: Vec<(MessageId, Identity)>,
    /// The sizes of the saved values of those messages that have some.
    pub saved: Vec<(Offset, SavedSize)>,
    /// The group membership of each message that is a follow-up or a part.
    pub groups: BTreeMap<Offset, Arc<Membership>>,
    pub lease_ms: u64,
    pub processing_timeout_ms: u64,
}

/// The roles of a leased job in groups. The parts of one follow-up share one value.
#[derive(Debug, PartialEq, Eq)]
pub struct Membership {
    pub parts: Option<PartCounts>,
    pub part_of: Option<PartOf>,
}

/// Why one settlement changed nothing.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum NotSettled {
    /// The receipt is malformed, or belongs to another subscription.
    InvalidReceipt,
    /// The lease has ended. The message is in this state.
    LeaseLost(MessageState),
    /// The lease would end more than 12 hours after the take.
    TooLong,
}
