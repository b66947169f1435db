//! The control stream of one connection. It writes requests and matches the responses to them by ID.
//!
//! A request that was written but got no response fails with `ControlError::Sent`. The caller decides whether it is
//! safe to retry.

use std::collections::BTreeMap;

use bytes::{Buf, Bytes};
use millpond_protocol::WireError;
use millpond_protocol::call::{CallFrame, Members, ReplyFrame, UnknownTags, Value};
use millpond_protocol::control::{GoAway, Request, RequestFrame, Response, ResponseFrame};
use millpond_protocol::frame::{Frame, FrameError, FrameType};
use quinn::SendStream;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

use crate::connection::progress::CommitProgress;
use crate::error::Error;
use crate::limits::{CONTROL_PENDING_MAX, CONTROL_QUEUE};
use crate::log;
use crate::transport::io::{self, FrameReader, StreamEnd};

/// A request and the channel for its result.
pub struct PendingRequest {
    pub request: ControlRequest,
    pub reply: oneshot::Sender<Result<ControlResponse, ControlError>>,
}

/// A request of protocol version 1, or a call of version 2.
#[derive(Clone)]
pub enum ControlRequest {
    Request(Box<Request>),
    Call { method: u32, fields: Bytes, is_idempotent: bool },
}

/// The response to a request, or the encoded reply to a call.
pub enum ControlResponse {
    Response(Box<Response>),
    Reply(Bytes),
}

impl ControlRequest {
    /// Returns true if sending the request twice has the same effect as sending it once.
    pub fn is_idempotent(&self) -> bool {
        match self {
            Self::Request(request) => is_idempotent(request),
            Self::Call { is_idempotent, .. } => *is_idempotent,
        }
    }

    pub(super) fn encode(self, id: u64) -> Result<Bytes, StreamEnd> {
        match self {
            Self::Request(request) => {
                let request = *request;
                io::encode(FrameType::Request, &RequestFrame { id, request })
            }
            Self::Call { method, fields, .. } => {
                io::encode(FrameType::Call, &CallFrame { id, method, fields })
            }
        }
    }
}

/// The reason why a request has no successful response.
#[derive(Debug)]
pub enum ControlError {
    /// It was never written.
    Unsent,
    /// It was written, but the connection broke before the response.
    Sent,
    /// The broker refused it.
    Refused(WireError),
    /// It is too large for a control frame.
    Unsendable(Error),
}

/// The stream and its pending requests.
pub struct ControlStream {
    send: SendStream,
    reader: FrameReader,
    requests: mpsc::Receiver<PendingRequest>,
    pending: BTreeMap<u64, oneshot::Sender<Result<ControlResponse, ControlError>>>,
    /// The unwritten rest of the current request. Responses are read in the meantime, because a broker that is blocked
    /// on writing them reads no more requests.
    unwritten: Bytes,
    last_id: u64,
    leaving: CancellationToken,
    shutting_down: CancellationToken,
    members: watch::Sender<Members>,
}

/// Decodes the body of a `Members` frame, skipping the fields of later versions.
pub fn decode_members(frame: &Frame) -> Result<Members, FrameError> {
    let fields: Bytes = frame.decode()?;
    Ok(Members::decode(&fields, UnknownTags::Skip)?)
}

impl ControlStream {
    pub fn new(
        send: SendStream,
        reader: FrameReader,
        leaving: CancellationToken,
        shutting_down: CancellationToken,
        members: watch::Sender<Members>,
    ) -> (mpsc::Sender<PendingRequest>, Self) {
        let (sender, requests) = mpsc::channel(CONTROL_QUEUE);
        let stream = Self {
            send,
            reader,
            requests,
            pending: BTreeMap::new(),
            unwritten: Bytes::new(),
            last_id: 0,
            leaving,
            shutting_down,
            members,
        };
        (sender, stream)
    }

    /// Serves requests until the stream ends, and then fails the pending ones.
    pub async fn run(mut self, progress: &CommitProgress) -> StreamEnd {
        let end = loop {
            let step = tokio::select! {
                frame = self.reader.next() => match frame {
                    Ok(frame) => self.received(&frame, progress),
                    Err(end) => Err(end),
                },
                written = self.send.write(&self.unwritten), if !self.unwritten.is_empty() => {
                    match written {
                        Ok(bytes) => {
                            self.unwritten.advance(bytes);
                            Ok(())
                        }
                        Err(error) => Err(error.into()),
                    }
                }
                Some(queued) = self.requests.recv(), if self.can_send() => {
                    self.start_write(queued);
                    Ok(())
                }
            };
            if let Err(end) = step {
                break end;
            }
        };
        self.requests.close();
        while let Ok(queued) = self.requests.try_recv() {
            let _ = queued.reply.send(Err(ControlError::Unsent));
        }
        for (_, reply) in std::mem::take(&mut self.pending) {
            let _ = reply.send(Err(ControlError::Sent));
        }
        end
    }

    fn can_send(&self) -> bool {
        self.unwritten.is_empty() && self.pending.len() < CONTROL_PENDING_MAX
    }

    fn start_write(&mut self, queued: PendingRequest) {
        self.pending.retain(|_, reply| !reply.is_closed());
        self.last_id += 1;
        match queued.request.encode(self.last_id) {
            Ok(bytes) => {
                self.pending.insert(self.last_id, queued.reply);
                self.unwritten = bytes;
            }
            Err(error) => {
                let _ = queued.reply.send(Err(ControlError::Unsendable(error.into())));
            }
        }
    }

    fn received(&mut self, frame: &Frame, progress: &CommitProgress) -> Result<(), StreamEnd> {
        match frame.kind {
            FrameType::Response => {
                let ResponseFrame { id, result } = frame.decode()?;
                self.complete(id, result.map(Box::new).map(ControlResponse::Response));
                Ok(())
            }
            FrameType::Reply => {
                let ReplyFrame { id, result } = frame.decode()?;
                self.complete(id, result.map(ControlResponse::Reply));
                Ok(())
            }
            FrameType::GoAway => {
                let notice: GoAway = frame.decode()?;
                if notice.reason == GoAway::SHUTDOWN {
                    self.shutting_down.cancel();
                }
                log::defer(move || {
                    tracing::info!(
                        deadline_ms = notice.deadline_ms,
                        reason = notice.reason,
                        "the broker is shutting down"
                    )
                });
                self.leaving.cancel();
                Ok(())
            }
            FrameType::Members => {
                let before = self.members.send_replace(decode_members(frame)?);
                // A leader repeats the frame while a slow commit advances.
                if before == *self.members.borrow() {
                    progress.note();
                }
                Ok(())
            }
            found => Err(FrameError::Unexpected { found }.into()),
        }
    }

    fn complete(&mut self, id: u64, result: Result<ControlResponse, WireError>) {
        // The caller may have timed out.
        if let Some(reply) = self.pending.remove(&id) {
            let _ = reply.send(result.map_err(ControlError::Refused));
        }
    }
}

fn is_idempotent(request: &Request) -> bool {
    matches!(
        request,
        Request::Ping
            | Request::TopicList { .. }
            | Request::TopicShow { .. }
            | Request::SubscriptionList { .. }
            | Request::SubscriptionShow { .. }
            | Request::SubscriptionPause { .. }
            | Request::SubscriptionResume { .. }
            | Request::DeadList { .. }
            | Request::Peek { .. }
            | Request::TokenList
            | Request::Status
            | Request::RedriveShow { .. }
            | Request::RedriveCancel { .. }
    )
}
