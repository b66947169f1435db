//! Sends appends to a follower on one QUIC stream, without waiting for the replies to the earlier ones.
//!
//! After each commit, Raft tells the followers about it in an append without entries. If the next entry had to wait for
//! that reply, a busy cluster would need two round trips for a commit. A slow follower also gets the entries for its next
//! write while it syncs.
//!
//! The stream keeps the appends and their replies in order. Dropping a [`Pipeline`] ends it, so no reply reaches a later
//! one.

use std::io;
use std::sync::Arc;

use futures_util::{Stream, StreamExt, stream};
use openraft::raft::{AppendEntriesRequest, AppendResult};
use quinn::{Connection, RecvStream, SendStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::task::AbortOnDropHandle;

use super::{Peer, SentAppend, payloads_of};
use crate::cluster::peer::messages::{APPENDS_IN_FLIGHT_MAX, Request};
use crate::cluster::peer::transport::{self, MESSAGE_BYTES_MAX};
use crate::cluster::raft::Types;

/// The maximum size of the entries in flight, unless there is only one append. The follower holds them in memory.
const WINDOW_BYTES: usize = 8 << 20;
/// Every append counts as at least this large, so that the window also limits their number.
const APPEND_BYTES_MIN: usize = WINDOW_BYTES / APPENDS_IN_FLIGHT_MAX;

/// The end of a stream of appends that reads the replies.
pub(super) struct Pipeline {
    peer: Peer,
    connection: Connection,
    recv: RecvStream,
    in_flight: mpsc::Receiver<InFlight>,
    _sending: AbortOnDropHandle<()>,
}

/// An append that has no reply yet, with its part of the window.
type InFlight = (SentAppend, OwnedSemaphorePermit);

impl Pipeline {
    /// Opens a stream, and starts a task that sends `requests` on it.
    pub async fn open(
        peer: Peer,
        connection: Connection,
        requests: impl Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    ) -> io::Result<Self> {
        let (send, recv) = connection.open_bi().await?;
        let (sent, in_flight) = mpsc::channel(APPENDS_IN_FLIGHT_MAX);
        let sending = tokio::spawn(send_all(peer.clone(), requests, send, sent));
        Ok(Self { peer, connection, recv, in_flight, _sending: AbortOnDropHandle::new(sending) })
    }

    /// Returns the results in order. They end after an error, or once the task has ended and no append is in flight.
    pub fn into_results(self) -> impl Stream<Item = io::Result<AppendResult<Types>>> + Send {
        stream::try_unfold(self, Self::next_result)
    }

    async fn next_result(mut self) -> io::Result<Option<(AppendResult<Types>, Self)>> {
        let Some((sent, _permit)) = self.in_flight.recv().await else {
            return Ok(None);
        };
        let reading = transport::read_message(&mut self.recv, MESSAGE_BYTES_MAX);
        let reply = transport::while_sending(&self.connection, &self.peer.address, reading).await;
        self.peer.note_outcome(&reply);
        let result = self.peer.take_reply(&sent, reply?)?;
        Ok(Some((result, self)))
    }
}

/// Sends requests until they end or the stream breaks. It reports no error, because reading the reply finds the cause.
async fn send_all(
    peer: Peer,
    mut requests: impl Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    mut send: SendStream,
    in_flight: mpsc::Sender<InFlight>,
) {
    let window = Arc::new(Semaphore::new(WINDOW_BYTES));
    loop {
        let request = tokio::select! {
            biased;
            request = requests.next() => request,
            // Raft then opens another stream for the next entry, without the backoff that follows an error.
            _ = send.stopped() => None,
        };
        let Some(request) = request else { return };
        let (sent, entries) = SentAppend::split(request);
        let payloads = payloads_of(&entries);
        let bytes: usize = payloads.iter().map(bytes::Bytes::len).sum();
        let share = bytes.clamp(APPEND_BYTES_MIN, WINDOW_BYTES);
        let Ok(permit) = window.clone().acquire_many_owned(share as u32).await else { return };
        let mut append = peer.describe(&sent, &entries);
        if window.available_permits() + share < WINDOW_BYTES {
            // It may wait behind the others for long, and would then set the follower's clock back.
            append.now = None;
        }
        let request = Request::Append(append);
        if in_flight.send((sent, permit)).await.is_err()
            || transport::write_message(&mut send, &request, &payloads).await.is_err()
        {
            return;
        }
    }
}
