//! The shard's operations and their results as they were released. The public path of this module is `shard::operation`.

use bytes::Bytes;
use millpond_protocol::ack_and_publish::AckAndPublishResult;
use millpond_protocol::control::LeaseName;
use millpond_protocol::{Offset, SubscriptionId, Timestamp, TopicId};
use millpond_queue::Settlement;
use millpond_queue::internal::{
    AttemptFlags, MoveView, QueueChange, QueueInfo, QueueRules, Requester, SortStep, TakenMessage,
};

use super::io::BodyRef;
#[doc(hidden)]
pub use crate::compat::shard_operation_aliases::*;
pub use crate::shard::internal::{Holder, NotSettled, Stored, TakeOptions, Target};

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "an input boxes it whole")]
pub enum Operation {
    /// Waits for messages and leases them. The result is [`Done::Taken`].
    Take(Target, TakeOptions),
    /// Settles timed leases, each named with the id of the subscription that granted it. The result is
    /// [`Done::Settled`].
    Settle(Target, Vec<(SubscriptionId, LeaseName, Settlement)>),
    /// Like `Take`, for a client whose name or token may be known.
    TakeAs(Requester, Target, TakeOptions),
    /// Like `Settle`, for such a client.
    SettleAs(Requester, Target, Vec<(SubscriptionId, LeaseName, Settlement)>),
    /// Acknowledges a message and publishes others. The result is [`Done::Step`].
    Step(Box<AckAndPublish>),
    /// This and the others up to `ListMoves` remain for programs that drive a shard. They run as commands.
    CreateQueue(Target, QueueChange),
    CreateQueueWithRules(Target, QueueChange, Box<QueueRules>),
    UpdateQueue(Target, QueueChange),
    /// Updates a queue, and switches on fair sharing if its rules allow that.
    ShareFairly(Target, QueueChange),
    DeleteQueue(Target),
    /// Ends all claims of the named topic.
    ClearClaims(String),
    /// The result is [`Done::Queue`].
    DescribeQueue(Target),
    /// Lists the topics that have the target's subscription, and whose names start with the target's topic. The result
    /// is [`Done::Names`].
    ListQueues {
        prefix: Target,
        after: Option<String>,
        limit: usize,
    },
    /// The result of this and the next two is [`Done::Moves`].
    StartMove {
        target: Target,
        destination: Option<String>,
        rate_per_s: Option<u32>,
    },
    CancelMove(Target, u64),
    ListMoves(Target),
    /// Waits until a bulk action needs messages to be read. Only one stream may wait at a time.
    AwaitJob,
    /// Changes a bulk action's next matches, and makes it continue at `next`.
    JobStep {
        job: u64,
        offsets: Vec<Offset>,
        next: Offset,
    },
    /// Waits until a subscription has unsorted messages. Only one stream may wait at a time.
    AwaitUnsorted,
    /// Logs the messages that have been pushed to the step.
    Sort(SortStep),
}

#[derive(Debug)]
pub struct AckAndPublish {
    pub target: Target,
    pub holder: Holder,
    pub lease: LeaseName,
    /// The different topics of the messages, in their order, each with its number of them.
    pub topics: Vec<(String, u32)>,
    /// The concatenated messages, already verified.
    pub messages: Bytes,
}

/// The result of an operation or of an append.
#[derive(Debug)]
pub enum Done {
    Nothing,
    Appended {
        topic: TopicId,
        /// One entry for each message of the batch.
        messages: Vec<Stored>,
        at: Timestamp,
    },
    /// `None` if no message became ready in time, or the take was cancelled.
    Taken(Option<Leased>),
    Settled(Vec<Result<(), NotSettled>>),
    Step(AckAndPublishResult),
    Queue(QueueInfo),
    Names(Vec<String>),
    Moves(Vec<MoveView>),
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
    pub lease_ms: u64,
    pub processing_timeout_ms: u64,
}
