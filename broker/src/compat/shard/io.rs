//! The shard's inputs and outputs as they were released. The public path of this module is `shard::io`.

use bytes::Bytes;
use millpond_protocol::control::{
    ConsumerNotice, ConsumerOpened, OpenConsumer, OpenProducer, SettleItem,
};
use millpond_protocol::hot::{AckRow, AckRun, Behind, ConsumerCredit};
use millpond_protocol::{
    Epoch, ErrorCode, Offset, ProducerHandle, ProducerKey, Sequence, SessionId, TopicId, WireError,
};
use millpond_queue::internal::{LeaseRange, StartPosition};

use super::operation::{Done, Operation};
#[doc(hidden)]
pub use crate::compat::shard_io_aliases::*;
pub use crate::shard::internal::{
    AppendedBatch, BodyRef, DeliveryRun, PeekPage, ShardResponse, StreamId,
};

/// A request or event for the shard.
///
/// `K` is a value that stays alive until the input has been added to the open group or refused. The broker uses it for
/// memory permits.
#[derive(Debug)]
pub enum Input<K> {
    OpenProducer {
        stream: StreamId,
        open: OpenProducer,
    },
    Publish {
        stream: StreamId,
        handle: ProducerHandle,
        topic: TopicId,
        producer: ProducerKey,
        epoch: Epoch,
        previous: Sequence,
        count: u32,
        /// Whether much more data follows, in which case the commit may be delayed.
        behind: Behind,
        /// The concatenated messages, already verified.
        messages: Bytes,
        keep: K,
    },
    /// An anonymous producer has finished, so its deduplication state can be dropped.
    CloseProducer {
        producer: ProducerKey,
        epoch: Epoch,
    },
    OpenConsumer {
        stream: StreamId,
        open: OpenConsumer,
        /// The secret for the session, if a new one is opened.
        token: u64,
        /// The start position, if the subscription has to be created. A time has already been resolved to an offset.
        start: StartPosition,
    },
    OpenSettlements {
        stream: StreamId,
        session: SessionId,
        token: u64,
    },
    /// Grants delivery credit. Credit is cumulative per stream, so it is ignored unless `stream` is the session's
    /// current delivery stream.
    Credit {
        stream: StreamId,
        session: SessionId,
        credit: ConsumerCredit,
    },
    Renew {
        session: SessionId,
    },
    /// Reports how many of the dispatched deliveries were actually sent.
    Sent {
        stream: StreamId,
        session: SessionId,
        messages: u64,
        bytes: u64,
    },
    /// Reports dispatched deliveries that will never be sent, because a seek invalidated them or their bodies are
    /// corrupt or gone.
    Dropped {
        stream: StreamId,
        session: SessionId,
        ranges: Vec<LeaseRange>,
    },
    Settle {
        stream: StreamId,
        session: SessionId,
        acks: Vec<AckRun>,
        items: Vec<SettleItem>,
        /// Whether the client is waiting for the response.
        awaited: bool,
    },
    Commit {
        stream: StreamId,
        session: SessionId,
        next: Offset,
    },
    /// The delivery stream ended without a clean close. This starts the session's grace period.
    Detach {
        session: SessionId,
        stream: StreamId,
    },
    CloseSession {
        stream: StreamId,
        session: SessionId,
    },
    /// Remains for programs that drive a shard. It runs as a command.
    Request {
        stream: StreamId,
        id: u64,
        request: ResolvedRequest,
    },
    /// Looks a token up. In a cluster, its response also proves that this member still leads.
    Authenticate {
        stream: StreamId,
        hash: Option<[u8; 32]>,
    },
    /// Reports that the bodies at offsets `first..next` are corrupt on disk.
    Damaged {
        topic: TopicId,
        first: Offset,
        next: Offset,
    },
    /// A publish without a producer. Its result is `Done::Appended`.
    Append {
        stream: StreamId,
        topic: String,
        count: u32,
        /// The concatenated messages, already verified, with sequences from 1.
        messages: Bytes,
        keep: K,
    },
    /// A stream may have only one operation at a time.
    Operation {
        stream: StreamId,
        operation: Box<Operation>,
    },
    /// Ends the wait of the stream's take, which still gets its one result.
    CancelTake {
        stream: StreamId,
    },
}

/// A message from the shard to one stream.
#[derive(Debug)]
pub enum Output {
    ProducerOpened {
        handle: ProducerHandle,
        topic: TopicId,
        producer: ProducerKey,
        epoch: Epoch,
        last_sequence: Sequence,
    },
    /// The batch is durable.
    Published {
        handle: ProducerHandle,
        rows: Vec<AckRow>,
        messages: u64,
        bytes: u64,
    },
    PublishRefused {
        handle: ProducerHandle,
        previous: Sequence,
        count: u32,
        bytes: u64,
        last_accepted: Sequence,
        error: WireError,
    },
    /// One producer on the stream has ended. `error` is `None` if its client closed it.
    ProducerEnded {
        handle: ProducerHandle,
        error: Option<WireError>,
    },
    ConsumerOpened(Box<ConsumerOpened>),
    SettlementsOpened,
    Deliver(DeliveryRun),
    Notice(ConsumerNotice),
    Settled {
        count: u64,
        /// For each refused item: its position in the input, the error code and the message's state.
        refused: Vec<(u64, ErrorCode, millpond_protocol::control::MessageState)>,
    },
    SessionClosed,
    /// The response to an `Input::Request`, or the announcement of a command's reply.
    Response {
        id: u64,
        answer: Box<ShardResponse>,
    },
    Authenticated {
        /// The token's name, or `None` if no such token exists.
        name: Option<String>,
    },
    /// A token was revoked or has expired. Connections that authenticated with it must close.
    Revoked {
        token: String,
    },
    /// The stream must end with this error.
    End(WireError),
    /// The result of an append or an operation.
    Done(Box<Result<Done, WireError>>),
}
