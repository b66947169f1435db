//! The simulated network's connections and packets.
//!
//! A connection has two streams: 0 is the main stream and 1 carries settlements. Packets on one stream arrive in order,
//! but the streams can overtake each other. One side can close a connection before the other notices. As with QUIC, a
//! packet is lost only if its connection is.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use millpond_broker::shard::io::{Output, StreamId};
use millpond_protocol::control::{OpenConsumer, OpenProducer, SettleItem};
use millpond_protocol::hot::{AckRun, ConsumerCredit};
use millpond_protocol::{Epoch, Offset, ProducerHandle, ProducerKey, Sequence, SessionId, TopicId};

use crate::history::{ProducerIdentity, Sent, Settlement, TopicNo};
use crate::operations::Call;
use crate::requests::Request;
use crate::tasks::TaskCall;
use crate::visitor::VisitorCall;

#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnId(pub u64);

/// An index into the world's clients.
pub type ClientNo = usize;
/// An index into the world's machines. A cluster member has the number of its machine.
pub type MachineNo = usize;
/// The number of a stream within its connection.
pub type StreamNo = usize;

/// The handle of every producer. One is enough, because each simulated producer has its own stream.
pub const HANDLE: ProducerHandle = ProducerHandle(1);
/// Number of streams per connection.
pub const STREAMS_PER_CONN: usize = 2;

impl ConnId {
    pub fn stream(self, stream_no: StreamNo) -> StreamId {
        StreamId(self.0 * STREAMS_PER_CONN as u64 + stream_no as u64)
    }

    pub fn of(stream: StreamId) -> (Self, StreamNo) {
        let streams = STREAMS_PER_CONN as u64;
        (Self(stream.0 / streams), (stream.0 % streams) as usize)
    }
}

/// A packet from a client to the broker. The `summary` fields repeat its contents in the history's types.
#[derive(Debug)]
pub enum ToBroker {
    OpenProducer(OpenProducer),
    Publish {
        topic: TopicId,
        producer: ProducerKey,
        epoch: Epoch,
        previous: Sequence,
        count: u32,
        messages: Bytes,
        summary: Vec<Sent>,
    },
    CloseProducer {
        producer: ProducerKey,
        epoch: Epoch,
    },
    OpenConsumer(Box<OpenConsumer>),
    OpenSettlements {
        session: SessionId,
        token: u64,
    },
    Credit {
        session: SessionId,
        credit: ConsumerCredit,
    },
    Renew(SessionId),
    Settle {
        id: u64,
        session: SessionId,
        acks: Vec<AckRun>,
        items: Vec<SettleItem>,
        summary: Vec<Settlement>,
    },
    Commit {
        id: u64,
        session: SessionId,
        next: Offset,
    },
    CloseSession(SessionId),
    Request {
        id: u64,
        request: Box<Request>,
    },
    Call(Call),
    Tasks(TaskCall),
    Visitor(VisitorCall),
    /// Asks for the next step of a running job.
    StepJob,
}

/// A packet from the broker to a client.
#[derive(Debug)]
pub enum ToClient {
    Output(Output),
    Messages(Vec<DeliveredMessage>),
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct DeliveredMessage {
    pub offset: u64,
    pub delivery: u32,
}

/// A request that the shard has received but not yet responded to. Responses on a stream come in request order.
#[derive(Clone, Debug)]
pub enum PendingRequest {
    Publish { producer: ProducerIdentity, topic: TopicNo, messages: Vec<Sent> },
    Settle(u64),
    Commit(u64),
}

#[derive(Debug)]
pub struct Conn {
    pub client: ClientNo,
    pub machine: MachineNo,
    /// The client's side is open.
    pub client_open: bool,
    /// The broker's side is open.
    pub broker_open: bool,
    /// The consumer session opened on this connection.
    pub session: Option<SessionId>,
    /// A take on this connection has no result yet.
    pub is_taking: bool,
    pub pending: [VecDeque<PendingRequest>; STREAMS_PER_CONN],
    /// Arrival time of the last packet on each stream, per direction. Later packets cannot arrive earlier.
    pub up_until: [u64; STREAMS_PER_CONN],
    pub down_until: [u64; STREAMS_PER_CONN],
}

impl Conn {
    pub fn new(client: ClientNo, machine: MachineNo) -> Self {
        Self {
            client,
            machine,
            client_open: true,
            broker_open: true,
            session: None,
            is_taking: false,
            pending: Default::default(),
            up_until: [0; STREAMS_PER_CONN],
            down_until: [0; STREAMS_PER_CONN],
        }
    }
}

pub type Conns = BTreeMap<ConnId, Conn>;
