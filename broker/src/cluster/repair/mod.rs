//! Repairs a member whose data is corrupt, with a copy of another member's log.
//!
//! 1. A member that needs corrupt data saves that fact and stops, so that it never reports the loss of a message that
//!    the others still have. If only its `scrub` finds corruption, its disk keeps failing a read, or its state has diverged,
//!    it keeps running until the leader allows the stop.
//! 2. At its next startup it fetches a copy and verifies it. Only then does it replace its own log. The sender must be
//!    a voter whose log is at least as new, or a leader that a majority confirms without this member, and its entries
//!    after the copy must be intact. So every committed entry that this member discards is still in the sender's log.
//!    Without such a copy, the member starts with its old log if it can, and otherwise waits.
//! 3. The copy ends earlier than the old log did, so the member has forgotten entries that it may have confirmed.
//!    Until it has caught up again it does not campaign, and votes only for candidates whose log is at least as new as
//!    its old one was. It keeps its ID, and its vote unless the copy is from a later term.
//!
//! Its ID, its vote and the end of its log are known without a snapshot, so it is repaired even if none is readable.
//! A member whose manifest is lost has lost its vote, and cannot be repaired. It must join as a new member.

pub mod announcement;
pub mod divergence;
pub mod install;
pub mod scrub;

use std::io;
use std::net::{IpAddr, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use millpond_wal::storage::DirStorage;
use millpond_wal::{Log, LogIndex, Options, ReadError};
use openraft::ReadPolicy;
use quinn::{RecvStream, SendStream};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::leading::catch_up::is_caught_up;
use super::leading::leadership::ready_successor;
use super::node::Node;
use super::peer::copy::{self, Activity, ReceiveError, Received, Receiver, Source};
use super::peer::credentials::Authority;
use super::peer::messages::{CopyHeader, CopyStep, Reply, Request};
use super::peer::transport::{self, Lane, Transport};
use super::raft::convert;
use crate::bodies::failures::ReadFailures;
use crate::bodies::retries::with_retries;
use crate::runner::replica::ReplicaRequest;
use crate::shard::member::{self, Corruption, EntryId, MemberError, MemberId, MemberState};
use crate::status::copy_state::CopyState;
/// How many times all peers are asked without progress, and the pause between. They may be electing a leader.
const FETCH_ROUNDS: u32 = 3;
const FETCH_PAUSE: Duration = Duration::from_millis(700);
/// How often a corrupt member asks for permission to stop.
const ASK_INTERVAL: Duration = Duration::from_secs(2);
/// A member that has diverged runs at least this long, so that the others see its digests and keep the evidence.
const REPORT_TIME: Duration = Duration::from_secs(3);
/// After allowing one member to stop, a leader allows none for this long.
const PERMIT_INTERVAL: Duration = Duration::from_secs(30);

/// The result of an attempt to repair a log.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Repair {
    Done,
    /// Every other voter has stopped over the same corrupt bodies.
    SameEverywhere,
    /// The other voters are not a majority, so the cluster cannot do without this member's log.
    TooFewVoters,
    /// No peer sent an intact copy.
    Postponed,
}

/// A peer's answer to a request for a copy.
enum Fetched {
    Copy(Box<(CopyHeader, Received)>),
    Corrupt(Corruption),
    NoSpace,
}

/// Which copies a member accepts while it has part of one.
#[derive(Copy, Clone, PartialEq, Eq)]
enum Accept {
    /// Only one that keeps most of that part.
    Continuation,
    Any,
}

/// Replaces a member's log with a peer's copy. `local_ip` is the address from which it reaches its peers.
pub async fn repair(
    data: &Path,
    storage: DirStorage,
    options: Options,
    local_ip: IpAddr,
    copies: &Receiver,
) -> io::Result<Repair> {
    let log = spawn_blocking(move || Log::open_for_repair(storage, options)).await?;
    let mut log = log.map_err(io::Error::other)?;
    let replica =
        log.replica().ok_or_else(|| io::Error::other("only a cluster member can be repaired"))?;
    let mut state: MemberState = member::decode(&replica.data).map_err(io::Error::other)?;
    if !state.is_replaceable() {
        return Ok(Repair::TooFewVoters);
    }
    tracing::warn!("this member's data is corrupt; fetching a copy");
    let socket = UdpSocket::bind((local_ip, 0))?;
    let transport = Transport::new(socket, &Authority::load(data)?, state.id)?;
    let last = last_entry(&log, &state);
    let last = state.forgotten.map_or(last, |forgotten| forgotten.max(last));
    let fetched = Box::pin(fetch_from_any(&transport, &state, last, copies)).await;
    transport.close().await;
    let (header, mut received) = match fetched {
        Ok(copy) => copy,
        Err(result) => {
            // The member may go on with its old log. Only a lack of space needs the operator.
            let is_waiting = |state: &mut CopyState| matches!(state, CopyState::Receiving { .. });
            copies.state.send_modify(|state| {
                state.take_if(is_waiting);
            });
            return Ok(result);
        }
    };
    let data = data.to_owned();
    let install = move || {
        announcement::save_members(&data, &state);
        state.forgotten = Some(last);
        state.adopt_copy(header.last, header.membership);
        log.install(received.take(), member::encode(&state), |_| true, |_, _| ())
            .map_err(io::Error::other)
    };
    spawn_blocking(install).await??;
    copies.state.send_replace(None);
    tracing::warn!("this member's log was replaced with an intact copy");
    Ok(Repair::Done)
}

/// Marks the member as corrupt while its disk keeps failing to read messages. They wait for a leader that can read them.
pub async fn on_read_failure(node: Arc<Node>, failures: ReadFailures) {
    loop {
        failures.wait_for_lasting().await;
        node.context.set_corrupt(true).await;
        sleep(ASK_INTERVAL).await;
        if !failures.has_lasting() {
            // The mark may have other causes too, so it is the scrub that clears it.
            node.context.scrub_now.notify_one();
        }
    }
}

/// Stops a running member whose data is corrupt, once it has space for a copy and the leader allows it. A corrupt
/// leader hands over first.
pub async fn stop_when_allowed(node: Arc<Node>) {
    loop {
        sleep(ASK_INTERVAL).await;
        let diverged_at = node.context.diverged.lock().map(|(_, at)| at);
        let is_unreported = diverged_at.is_some_and(|at| at.elapsed() < REPORT_TIME);
        if node.context.corruption.lock().is_none() || is_unreported {
            continue;
        }
        if node.leading_term().is_some() {
            hand_over_to_intact_voter(&node);
        } else if node.copies.has_room().await && is_allowed_to_stop(&node).await {
            let cause = match diverged_at {
                Some(_) => "its state differs from the majority's",
                None => "it was found earlier",
            };
            let error = MemberError::Corrupt(cause.to_owned());
            return node.context.send(ReplicaRequest::Fail(error)).await;
        }
    }
}

/// Decides, as the leader, whether a member may stop now to fetch a copy.
pub(super) fn permit(node: &Node, member: MemberId) -> Reply {
    let voters: Vec<_> = node.metrics().membership_config.voter_ids().collect();
    let remaining =
        voters.iter().filter(|&&id| id != member && node.is_alive(id) && is_caught_up(node, id));
    let can_spare = remaining.count() > voters.len() / 2;
    let can_send = node.leading_term().is_some() && node.context.corruption.lock().is_none();
    let mut permitted_at = node.repair_permitted_at.lock();
    if !(can_spare && can_send && permitted_at.is_none_or(|at| at.elapsed() > PERMIT_INTERVAL)) {
        return Reply::Refused("the cluster cannot spare a member now".to_owned());
    }
    *permitted_at = Some(Instant::now());
    Reply::Done
}

/// Answers a stopped member's request for a copy.
pub(super) async fn send_copy(
    node: &Node,
    replaced: EntryId,
    mut send: SendStream,
    mut recv: RecvStream,
) -> io::Result<()> {
    let corruption = *node.context.corruption.lock();
    if let Some(corruption) = corruption {
        return transport::write_message(&mut send, &Reply::Corrupt(corruption), &[]).await;
    }
    let activity = Activity::default();
    let checked_copy = async {
        let is_voter = node.metrics().membership_config.voter_ids().any(|id| id == node.context.id);
        if !is_voter || node.context.last_entry() < Some(replaced) {
            let confirming = node.raft.ensure_linearizable(ReadPolicy::ReadIndex);
            let confirmed = timeout(node.silence_max(), confirming).await;
            let behind = "its log is older, and it is not a confirmed leader";
            confirmed.ok().and_then(Result::ok).ok_or_else(|| io::Error::other(behind))?;
        }
        let snapshot = node.raft.get_snapshot().await.map_err(io::Error::other)?;
        let (header, export) = convert::outgoing_copy(snapshot.ok_or(io::ErrorKind::NotFound)?)?;
        check_after(node, header.last.index, activity.clone()).await?;
        let source = Source::new(export, &node.copy_rate);
        io::Result::Ok((source.offer(header, activity.clone()).await?, source))
    };
    match activity.report(&mut send, Box::pin(checked_copy)).await {
        Ok((offer, source)) => {
            copy::write_step(&mut send, CopyStep::Offer(offer)).await?;
            let bytes = source.bytes();
            let reply = source.send_wanted(&mut send, &mut recv, |_| ()).await?;
            if let Some(room) = reply.and_then(|reply| copy::room_after(&reply, bytes)) {
                node.context.send(ReplicaRequest::CopyRefused(room)).await;
            }
            Ok(())
        }
        Err(error) => {
            let refusal = Reply::Refused(error.to_string());
            transport::write_message(&mut send, &refusal, &[]).await
        }
    }
}

/// Reads the entries after `after` back from the disk. If one is corrupt, this member stops to be repaired.
async fn check_after(node: &Node, after: LogIndex, activity: Activity) -> io::Result<()> {
    let reader = node.context.reader.clone();
    let last = node.context.last_entry();
    let read = move || {
        let indexes = after.0 + 1..=last.map_or(0, |id| id.index.0);
        indexes.inspect(|_| activity.note()).try_for_each(|index| {
            match reader.entry(LogIndex(index)) {
                // It is still being written, or a newer snapshot has let it be reclaimed.
                Ok(_) | Err(ReadError::NotFound(_)) => Ok(()),
                Err(error) => Err(error),
            }
        })
    };
    let Err(error) = with_retries(|| spawn_blocking(read.clone())).await? else {
        return Ok(());
    };
    let found = ReplicaRequest::FoundCorruption(error.to_string());
    node.context.send(found).await;
    Err(io::Error::other(error))
}

fn hand_over_to_intact_voter(node: &Node) {
    let is_intact = |&id: &MemberId| !node.context.peer(id).needs_repair;
    if let Some(successor) = ready_successor(node).filter(is_intact) {
        node.successor.send_replace(Some(successor));
    }
}

async fn is_allowed_to_stop(node: &Node) -> bool {
    let metrics = node.metrics();
    let leader = metrics.current_leader;
    let Some((id, at)) =
        leader.and_then(|id| Some(id).zip(metrics.membership_config.get_node(&id)))
    else {
        return false;
    };
    let request = Request::MayRepair(node.context.id);
    let call = node.context.transport.call(id, &at.peer, Lane::Control, &request, &[]);
    matches!(timeout(ASK_INTERVAL, call).await, Ok(Ok(Reply::Done)))
}

/// Asks every other member for a copy, to replace a log that ends at `last`.
async fn fetch_from_any(
    transport: &Transport,
    state: &MemberState,
    last: EntryId,
    copies: &Receiver,
) -> Result<(CopyHeader, Received), Repair> {
    let (_, membership) = state.memberships.last().ok_or(Repair::TooFewVoters)?;
    let others = membership.members.iter().filter(|(id, _)| **id != state.id);
    let mut round = 1;
    let mut most_bytes = 0;
    while round <= FETCH_ROUNDS {
        // The sender of an interrupted copy gets time to return, because another's files may all differ.
        let accept = match round {
            FETCH_ROUNDS => Accept::Any,
            _ => Accept::Continuation,
        };
        let mut is_same_everywhere = matches!(state.corruption, Some(Corruption::Bodies(_)));
        let mut lacks_space = false;
        for (&id, addresses) in others.clone() {
            let fetching = fetch(transport, id, &addresses.peer, last, copies, accept);
            let corruption = match fetching.await {
                Ok(Fetched::Copy(copy)) => return Ok(*copy),
                Ok(Fetched::Corrupt(corruption)) => Some(corruption),
                Ok(Fetched::NoSpace) => {
                    lacks_space = true;
                    None
                }
                Err(error) => {
                    if round == FETCH_ROUNDS {
                        tracing::warn!(from = addresses.peer, %error, "no copy could be fetched");
                    }
                    None
                }
            };
            let is_voter = membership.voters.iter().any(|voters| voters.contains(&id));
            is_same_everywhere &= !is_voter || corruption == state.corruption;
        }
        if is_same_everywhere {
            return Err(Repair::SameEverywhere);
        }
        if lacks_space {
            break;
        }
        round += 1;
        if let Some(CopyState::Receiving { received_bytes, .. }) = *copies.state.borrow()
            && received_bytes > most_bytes
        {
            round = 1;
            most_bytes = received_bytes;
        }
        sleep(FETCH_PAUSE).await;
    }
    Err(Repair::Postponed)
}

async fn fetch(
    transport: &Transport,
    id: MemberId,
    address: &str,
    last: EntryId,
    copies: &Receiver,
    accept: Accept,
) -> io::Result<Fetched> {
    let connection = transport.connect(id, address, Lane::Copy).await?;
    let (mut send, mut recv) = connection.open_bi().await?;
    transport::write_message(&mut send, &Request::AskForCopy(last), &[]).await?;
    let offer = match copy::next_reply(&mut recv).await? {
        Reply::Copying(CopyStep::Offer(offer)) => offer,
        Reply::Corrupt(corruption) => return Ok(Fetched::Corrupt(corruption)),
        other => return Err(other.into_error()),
    };
    let plan = copies.plan(&offer, &mut send).await?;
    if accept == Accept::Continuation && plan.is_wasteful() {
        return Err(io::Error::other("its copy has other files"));
    }
    match copies.receive(plan, &mut send, &mut recv, "another member's log").await {
        Ok(received) => Ok(Fetched::Copy(Box::new((offer.header, received)))),
        Err(ReceiveError::NoSpace { needed_bytes, free_bytes }) => {
            // The sender may be able to make its log smaller.
            let step = CopyStep::NoSpace { needed_bytes, free_bytes };
            if copy::write_step(&mut send, step).await.is_ok() {
                let _ = send.finish();
                let _ = timeout(FETCH_PAUSE, send.stopped()).await;
            }
            Ok(Fetched::NoSpace)
        }
        Err(error @ ReceiveError::Corrupt(_)) => {
            let _ = transport.call(id, address, Lane::Control, &Request::Scrub, &[]).await;
            Err(io::Error::other(error))
        }
        Err(ReceiveError::Io(error)) => {
            tracing::warn!(from = address, %error, "the copy could not be received");
            Err(error)
        }
    }
}

/// Returns the ID of the log's last entry, or a later one if that entry cannot be read.
fn last_entry(log: &Log<DirStorage>, state: &MemberState) -> EntryId {
    let index = log.durable();
    let term = match log.reader().entry(index) {
        Ok((term, _)) => term,
        // No entry is newer than the vote under which it was accepted.
        Err(_) => state.vote.map_or(0, |vote| vote.term),
    };
    EntryId { term, index }
}
