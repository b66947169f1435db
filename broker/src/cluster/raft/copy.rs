//! Sends Raft's snapshot, which is a copy of the leader's log, to another member.
//!
//! After a failure Raft tries again with the newest snapshot, and the receiver keeps the files that both have.

use std::io;
use std::time::Duration;

use openraft::type_config::alias::{SnapshotOf, VoteOf};
use quinn::{Connection, RecvStream};
use tokio::time::{Instant, sleep};

use super::{Context, LogCopy, Types, convert};
use crate::cluster::peer::copy::{Activity, Rate, Source, room_after};
use crate::cluster::peer::messages::{CopyStep, Reply, Request};
use crate::cluster::peer::transport::{self, Lane, MESSAGE_BYTES_MAX};
use crate::runner::replica::ReplicaRequest;
use crate::shard::member::{MemberId, Vote};
use crate::status::copy_state::CopyState;

/// The delay before a copy is offered again.
const COPY_RETRY: Duration = Duration::from_secs(1);
/// How long the receiver of a whole copy may be unreachable before a newer copy takes its place.
const OUTCOME_PATIENCE: Duration = Duration::from_secs(30);

/// One attempt to bring a member up to date with a copy.
pub(super) struct Push<'a> {
    pub context: &'a Context,
    pub rate: &'a Rate,
    pub id: MemberId,
    pub address: &'a str,
}

impl Push<'_> {
    /// Sends a copy, and returns the receiver's vote once it has installed it.
    pub async fn run(
        self,
        vote: VoteOf<Types>,
        snapshot: SnapshotOf<Types, LogCopy>,
    ) -> io::Result<VoteOf<Types>> {
        let member = self.id;
        let error = match self.send(convert::vote(vote), snapshot).await {
            Ok(Reply::Installed(vote)) => {
                self.report(None);
                return Ok(convert::raft_vote(vote));
            }
            Ok(Reply::Copying(CopyStep::NoSpace { needed_bytes, free_bytes })) => {
                let state = CopyState::NoSpace { needed_bytes, free_bytes };
                if !matches!(self.report(Some(state)), Some(CopyState::NoSpace { .. })) {
                    tracing::warn!(%member, "a member {state}");
                }
                sleep(COPY_RETRY).await;
                return Err(io::ErrorKind::StorageFull.into());
            }
            Ok(Reply::CorruptCopy(cause)) => {
                // The fault may be in the receiver's disk, so this member checks its own before it believes that.
                self.context.scrub_now.notify_one();
                io::Error::other(cause)
            }
            Ok(other) => other.into_error(),
            Err(error) => error,
        };
        tracing::warn!(%member, %error, "a copy of the log could not be sent");
        sleep(COPY_RETRY).await;
        Err(error)
    }

    async fn send(&self, vote: Vote, snapshot: SnapshotOf<Types, LogCopy>) -> io::Result<Reply> {
        let (header, export) = convert::outgoing_copy(snapshot)?;
        let index = header.last.index.0;
        let source = Source::new(export, self.rate);
        self.context.update_peer(self.id, |peer| peer.copy_index = Some(index));
        let connection = self.connect().await?;
        let lengths = header.file_bytes.clone();
        let request = Request::OfferCopy(vote, source.offer(header, Activity::default()).await?);
        let (mut send, mut recv) = connection.open_bi().await?;
        transport::write_message(&mut send, &request, &[]).await?;
        let report = |state| {
            self.report(Some(state));
        };
        if let Some(reply) = source.send_wanted(&mut send, &mut recv, report).await? {
            if let Some(room) = room_after(&reply, lengths.iter().sum()) {
                self.context.send(ReplicaRequest::CopyRefused(room)).await;
            }
            return Ok(reply);
        }
        // The receiver verifies and installs the copy even if the connection breaks. Offering a newer copy then would
        // make it start from nothing, so this asks for the outcome by offering the same one again.
        let mut outcome = read_outcome(&mut recv, &lengths).await;
        let failed_at = Instant::now();
        while outcome.is_err() && failed_at.elapsed() < OUTCOME_PATIENCE {
            sleep(COPY_RETRY).await;
            outcome = self.offer_again(&request, &lengths).await;
        }
        outcome
    }

    async fn offer_again(&self, request: &Request, lengths: &[u64]) -> io::Result<Reply> {
        let (mut send, mut recv) = self.connect().await?.open_bi().await?;
        transport::write_message(&mut send, request, &[]).await?;
        read_outcome(&mut recv, lengths).await
    }

    async fn connect(&self) -> io::Result<Connection> {
        let transport = &self.context.transport;
        transport.connect(self.id, self.address, Lane::Copy).await
    }

    /// Records the state of the receiver's copy, and returns the previous one.
    fn report(&self, mut state: Option<CopyState>) -> Option<CopyState> {
        self.context.update_peer(self.id, |peer| std::mem::swap(&mut peer.copy, &mut state));
        state
    }
}

/// Waits for the reply to a copy that has arrived whole. The files are closed, so the wait costs nothing, and it lasts
/// as long as the connection.
async fn read_outcome(recv: &mut RecvStream, lengths: &[u64]) -> io::Result<Reply> {
    loop {
        match transport::read_message(recv, MESSAGE_BYTES_MAX).await? {
            Reply::Copying(CopyStep::Working) => {}
            Reply::Copying(CopyStep::Wanted(starts)) if starts == lengths => {}
            Reply::Copying(CopyStep::Wanted(_)) => {
                let text = "the receiver has lost the end of the copy";
                return Ok(Reply::Refused(text.to_owned()));
            }
            reply => return Ok(reply),
        }
    }
}
