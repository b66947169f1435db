//! The inputs by which earlier releases administered a shard. They were public, so each still works, as a command.

use bytes::Bytes;
use millpond_protocol::call::{BulkEdit, Call, CancelBulkAction, EditMessages, TokenLimits, Value};
use millpond_protocol::control::{RedriveTarget, Request, Response};
use millpond_protocol::{Offset, StartAt, TopicId, WireError};
use millpond_queue::internal::{DeadPage, Queue, QueueRules, StartPosition};
use millpond_wal::storage::Storage;

use super::shard::operation::Operation;
use crate::host::clock::Clock;
use crate::service::admin::wire::{WireRequest, WireResponse};
use crate::shard::Shard;
use crate::shard::admin::command::*;
use crate::shard::admin::{Operator, Respond, Submission, dead_letters, messages};
use crate::shard::internal::{Done, Outbox, Output, ShardResponse, StreamId};

/// A control request, after the session has done the work that the shard cannot do itself.
#[derive(Debug)]
pub enum ResolvedRequest {
    Plain(Request),
    /// A `SubscriptionCreate` or `SubscriptionSeek` whose time has been resolved to an offset.
    At(Request, StartPosition),
    /// A call of protocol version 2, with the resolved target of the seek that it carries, if any.
    Call(Box<Call>, Option<StartPosition>),
    /// The session found the request invalid. The error passes through the shard to keep responses in order.
    Refused(WireError),
    /// A request that this version does not know.
    Unknown,
    /// Adds a token without limits. The session generates the secret, and the shard sees only its hash.
    TokenAdd {
        name: String,
        hash: [u8; 32],
    },
    /// A call that was carried out before it reached the shard, with its encoded reply.
    Replied(Bytes),
    /// Like `TokenAdd`, for a token that may have limits.
    TokenAddLimited {
        name: String,
        hash: [u8; 32],
        limits: TokenLimits,
    },
    /// A listing of topics or redrives, or the status, with only the rows that these limits allow.
    Within(Box<Self>, TokenLimits),
    /// An operator's change to messages, dead letters or bulk actions. Its response is a call's reply.
    Steer(Box<EditRequest>),
}

/// A change that an operator has asked for. `operator` is the name that its dead letters get.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a released type cannot change")]
pub enum EditRequest {
    Edit {
        call: EditMessages,
        operator: String,
    },
    StartJob {
        call: BulkEdit,
        operator: String,
    },
    CancelJob(u64),
    Resend {
        letter: (TopicId, Offset),
        target: RedriveTarget,
        /// The edited message, already verified, with sequence 1.
        message: Bytes,
    },
}

impl<S: Storage, C: Clock> Shard<S, C> {
    pub(super) fn released_request(
        &mut self,
        stream: StreamId,
        id: u64,
        request: ResolvedRequest,
        out: &mut Outbox<S>,
    ) {
        if self.is_follower() {
            return;
        }
        let mut operator = Operator::default();
        let WireRequest { command, encode } = convert(request, &mut operator);
        let output = move |answer| Output::Response { id, answer: Box::new(answer) };
        if let Some(page) = unread_page(self.engine(), &command) {
            let page = page.unwrap_or_else(|error| response(encode(Err(error))));
            let responses = out.replies.len();
            out.replies.push((stream, output(page)));
            return self.note_local_responses(responses, out);
        }
        let respond: Respond = Box::new(move |result| output(response(encode(result))));
        let command = *command;
        self.command(Submission { command, operator, stream, respond }, out);
    }

    pub(super) fn released_operation(
        &mut self,
        stream: StreamId,
        operation: Operation,
        out: &mut Outbox<S>,
    ) {
        let (command, respond) = convert_operation(operation);
        let operator = Operator::default();
        self.command(Submission { command, operator, stream, respond }, out);
    }
}

#[rustfmt::skip]
fn convert(request: ResolvedRequest, operator: &mut Operator) -> WireRequest {
    let (mut converted, start) = match request {
        ResolvedRequest::Plain(request) => (WireRequest::of_request(request), None),
        ResolvedRequest::At(request, start) => (WireRequest::of_request(request), Some(start)),
        ResolvedRequest::Call(call, start) => (WireRequest::of_call(*call), start),
        ResolvedRequest::Unknown => return WireRequest::unknown_request(),
        ResolvedRequest::Refused(error) => return custom(Ping {}, |_| WireResponse::Response(Err(error))),
        ResolvedRequest::Replied(fields) => return custom(Ping {}, |_| WireResponse::Reply(Ok(fields))),
        ResolvedRequest::TokenAdd { name, hash } => return store_token(name, hash, TokenLimits::default()),
        ResolvedRequest::TokenAddLimited { name, hash, limits } => return store_token(name, hash, limits),
        ResolvedRequest::Within(listing, limits) => {
            operator.limits = limits;
            return convert(*listing, operator);
        }
        ResolvedRequest::Steer(edit) => {
            let call;
            (call, operator.name) = match *edit {
                EditRequest::Edit { call, operator } => (Call::EditMessages(call), operator),
                EditRequest::StartJob { call, operator } => (Call::BulkEdit(call), operator),
                EditRequest::CancelJob(job) => (Call::CancelJob(CancelBulkAction { job }), String::new()),
                EditRequest::Resend { letter, target, message } => {
                    let store = StoreCopy { letter, target, message };
                    return custom(store, |result| WireResponse::Reply(result.map(|resent| resent.encode().into())));
                }
            };
            return WireRequest::of_call(call);
        }
    };
    if let (Some((_, position)), Some(start)) = (converted.command.position_mut(), start) {
        *position = match start {
            StartPosition::Earliest => StartAt::Earliest,
            StartPosition::Latest => StartAt::Latest,
            StartPosition::At(offset) => StartAt::Offset(offset),
        };
    }
    converted
}

fn store_token(name: String, hash: [u8; 32], limits: TokenLimits) -> WireRequest {
    custom(StoreToken { name, hash, limits }, |result| {
        WireResponse::Response(result.map(|()| Response::Done))
    })
}

fn custom<C: Typed>(
    command: C,
    encode: impl FnOnce(Result<C::Reply, WireError>) -> WireResponse + Send + Sync + 'static,
) -> WireRequest {
    WireRequest {
        command: Box::new(command.into_command()),
        encode: Box::new(|result| encode(result.map(AnyReply::into_value::<C>))),
    }
}

/// Selects the page of a command that reads bodies. The caller of a shard has always read those itself.
fn unread_page(queue: &Queue, command: &Command) -> Option<Result<ShardResponse, WireError>> {
    let letters =
        |DeadPage { letters, next, more }| ShardResponse::DeadLetters { letters, next, more };
    Some(match &command.kind {
        Kind::Task(Task::Peek(peek)) => {
            messages::peek(queue, &peek.topic, peek.from, peek.limit).map(ShardResponse::Peek)
        }
        Kind::Task(Task::ReadMessages(read)) => {
            messages::peek_redriven(queue, read).map(ShardResponse::Peek)
        }
        Kind::Task(Task::ListDeadLetters(list)) => dead_letters::page(queue, list).map(letters),
        _ => return None,
    })
}

fn response(response: WireResponse) -> ShardResponse {
    match response {
        WireResponse::Response(result) => ShardResponse::Ready(Box::new(result)),
        WireResponse::Reply(result) => ShardResponse::Reply(result),
    }
}

#[rustfmt::skip]
fn convert_operation(operation: Operation) -> (Command, Respond) {
    fn with<C: Typed>(command: C, done: fn(C::Reply) -> Done) -> (Command, Respond) {
        let done = move |reply: AnyReply| done(reply.into_value::<C>());
        (command.into_command(), Box::new(move |result| Output::Done(Box::new(result.map(done)))))
    }
    let nothing = |()| Done::Nothing;
    let one_move = |view| Done::Moves(vec![view]);
    match operation {
        Operation::CreateQueue(at, change) => with(CreateQueue { at, change, rules: QueueRules::default() }, nothing),
        Operation::CreateQueueWithRules(at, change, rules) => with(CreateQueue { at, change, rules: *rules }, nothing),
        Operation::UpdateQueue(at, change) => with(UpdateQueue { at, change }, nothing),
        Operation::ShareFairly(at, change) => with(ShareFairly { at, change }, nothing),
        Operation::DeleteQueue(at) => with(DeleteQueue { at }, nothing),
        Operation::ClearClaims(topic) => with(ClearClaims { topic }, nothing),
        Operation::DescribeQueue(at) => with(DescribeQueue { at, audited_as: "queue.show" }, |(info, _)| Done::Queue(info)),
        Operation::ListQueues { prefix: Target { topic: prefix, subscription }, after, limit } => {
            with(ListQueues { subscription, prefix, after, limit }, Done::Names)
        }
        Operation::StartMove { target, destination, rate_per_s } => with(StartMove { at: target, destination, rate_per_s }, one_move),
        Operation::CancelMove(at, task) => with(CancelMove { at, task }, one_move),
        Operation::ListMoves(at) => with(ListMoves { at }, Done::Moves),
        other => unreachable!("{other:?} administers no queue"),
    }
}
