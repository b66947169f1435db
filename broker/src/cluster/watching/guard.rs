//! Keeps a member that has forgotten entries from creating a second history, and keeps two histories apart.
//!
//! Raft assumes that nothing durable is ever lost or duplicated, which a disk snapshot breaks. These checks come before Raft:
//!
//! | finding | consequence |
//! |---|---|
//! | a caller is not the process at its member's address | it is refused, and reported as a clone |
//! | a voter's log is shorter than its `progress` | the candidate does not count its vote |
//! | a candidate's log lacks an entry that is known to be committed | it gets no vote, and counts none |
//! | a member *disputes* this one's history: it contradicts its `lineage`, or expects more of its log | it gets no vote, is not followed, and nothing is learned from it |
//! | a majority of the voters disputes it | this member stops for good |
//! | one member expects more of its log, before this process has had a leader | this member stops for good |
//! | a process expects more of its log, has agreed with it before, and disputes no other voter | this member stops for good |
//! | any other member expects more of its log | it elects a leader only with those of which that member expects more too, unless an agreeing member contradicts that one |
//!
//! Any caller may be a clone, so a request can only be refused. What this member learns, and what stops it, comes from
//! the replies of members that it has dialled.
//!
//! No history is disputed in a cluster whose members have forgotten nothing.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Duration;

use millpond_wal::LogIndex;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::cluster::node::{Node, is_majority};
use crate::cluster::peer::caller::{Caller, resident};
use crate::cluster::peer::credentials;
use crate::cluster::peer::messages::{Append, Ballot, CopyOffer, Reply, Request, Standing};
use crate::cluster::raft::Context;
use crate::cluster::state::clones::Suspicion;
use crate::cluster::state::guard::Dispute;
use crate::host::small_file::{Readers, read_if_exists, remove_if_exists, replace};
use crate::runner::replica::ReplicaRequest;
use crate::shard::member::{EntryId, MemberError, MemberId, Vote};

/// How long a leader's request waits for the comparison of the lineages. The leader then repeats it.
const COMPARISON_WAIT: Duration = Duration::from_secs(2);

/// Fails if the data directory is that of a member which has stopped over a second history.
pub fn check_startup(data: &Path) -> io::Result<()> {
    match read_if_exists(&diverged_path(data))? {
        Some(reason) => Err(io::Error::other(String::from_utf8_lossy(&reason))),
        None => Ok(()),
    }
}

/// Lets a data directory start again, as the member of another cluster.
pub fn reset(data: &Path) -> io::Result<()> {
    remove_if_exists(&diverged_path(data))
}

/// Checks another member's request. Returns the reply if the request must not reach Raft.
pub async fn check(node: &Node, caller: &Caller, request: &Request) -> Option<Reply> {
    let members = || {
        let members = node.metrics().membership_config;
        members.nodes().map(|(&id, _)| id).collect()
    };
    let guard = &node.guard;
    let id = caller.id(members);
    let transport = &node.context.transport;
    if let Some(suspicion) =
        id.and_then(|id| guard.clones.judge(caller, id, resident(transport, id)))
    {
        // At first it may read. From this member's standing, a clone with another history learns to stop. And a member
        // that has just crashed fetches a copy while the connection to its last process is still open.
        let only_reads = matches!(request, Request::Compare(_) | Request::AskForCopy(_));
        let is_refused = suspicion == Suspicion::Certain || !only_reads;
        let reason =
            "another broker responds at the caller's address, so the caller is a clone; stop it";
        return is_refused.then(|| Reply::Refused(reason.to_owned()));
    }
    let checked = match request {
        _ if guard.has_diverged.load(Ordering::Relaxed) => Err(io::Error::other(
            "this member has committed entries of another history, and is stopping",
        )),
        Request::Append(append) => check_append(node, append).await,
        Request::OfferCopy(vote, CopyOffer { header, .. }) => {
            check_copy(node, *vote, header.last).await
        }
        Request::Compare(other) => {
            // A removal in another history says nothing about the caller's.
            let is_removed =
                compare(node, other).is_ok() && was_removed(node, other.id, other.last);
            return is_removed.then_some(Reply::Removed);
        }
        Request::Vote(ballot) => match guard.check_undisputed(ballot.vote.candidate) {
            Ok(()) if was_removed(node, ballot.vote.candidate, ballot.last) => {
                return Some(Reply::Removed);
            }
            undisputed => undisputed.and_then(|()| check_candidate(node, ballot)),
        },
        Request::Removed | Request::Reclaim(_) | Request::Transfer { .. } => {
            id.map_or(Ok(()), |id| guard.check_undisputed(id))
        }
        _ => Ok(()),
    };
    checked.err().map(|error| Reply::Refused(error.to_string()))
}

/// Learns from the standing with which a member has replied. Fails if it disputes this one's history, which may stop
/// this member.
pub async fn take_reply(node: &Node, other: &Standing) -> io::Result<()> {
    let members = node.metrics().membership_config;
    let process = resident(&node.context.transport, other.id);
    let compared = compare(node, other);
    let witnesses = &node.context.witnesses;
    match compared {
        Ok(()) => witnesses.lock().note_agreement(other, process),
        Err(Dispute::ExpectsMore { .. }) => witnesses.lock().note_claim(other),
        Err(Dispute::Contradicts(_)) => witnesses.lock().forget_claim(other.id),
    }
    if let Err(dispute) = compared {
        let is_outvoted = {
            let mut disputes = node.guard.disputes.lock();
            disputes.insert(other.id, dispute);
            is_majority(&members, |id| disputes.contains_key(&id))
        };
        // An old copy is put back while a member is down. So one member's word is enough at startup, where waiting for
        // more could let a second old copy elect a leader with this one.
        let is_starting = node.health.borrow().elections == 0;
        // A member that was resumed from a snapshot of its memory is not starting.
        let other_voters = members.voter_ids().filter(|&id| id != node.context.id);
        let is_proven = witnesses.lock().is_proven(other.id, process, other_voters);
        let is_believed = is_outvoted || is_starting || is_proven;
        match dispute {
            Dispute::Contradicts(entry) if is_outvoted => stop_diverged(node, entry),
            Dispute::ExpectsMore { found, confirmed } if is_believed => {
                stop_reverted(node, found, confirmed).await;
            }
            _ => {}
        }
        return Err(io::Error::other(dispute));
    }
    let confirmed = {
        let mut known = node.context.progress.lock();
        for (id, &index) in &other.progress {
            if members.get_node(id).is_some() {
                let known = known.entry(*id).or_default();
                *known = index.max(*known);
            }
        }
        known.get(&node.context.id).copied().unwrap_or(0)
    };
    // This member's own record shows it if only its log was put back.
    if let Err(Dispute::ExpectsMore { found, confirmed }) = check_length(&node.context, confirmed) {
        stop_reverted(node, found, confirmed).await;
    }
    Ok(())
}

/// Compares another member's standing with this one's, and remembers the result.
fn compare(node: &Node, other: &Standing) -> Result<(), Dispute> {
    let conflict = node.context.lineage.lock().conflict_with(&other.lineage);
    let confirmed = other.progress.get(&node.context.id).copied().unwrap_or(0);
    let result = match conflict {
        Some(entry) => Err(Dispute::Contradicts(entry)),
        None => check_length(&node.context, confirmed),
    };
    let mut before = None;
    node.guard.compared.send_modify(|compared| {
        before = compared.insert(other.id, result.map(|()| other.term));
    });
    if let Err(dispute) = result
        && before.is_none_or(|before| before.is_ok())
    {
        tracing::error!(member = %other.id, %dispute, "refusing a member that disputes this one's history");
    }
    result
}

async fn check_append(node: &Node, append: &Append) -> io::Result<()> {
    let leader = append.vote;
    let is_accepted = *node.guard.accepted.lock() == Some(leader);
    // Even a leader of an earlier term is refused here, because Raft's reply would depose it in its own history.
    if !is_accepted {
        node.guard.check_undisputed(leader.candidate)?;
    }
    // The findings are read before the vote, which is saved before the log is truncated or a later leader's entries apply.
    let length = check_length(&node.context, append.confirmed);
    let (conflict, own_term) = {
        let own = node.context.lineage.lock();
        check_conflict(append.committed.and_then(|id| own.conflict_with_entry(id)))?;
        let first = append.previous.map_or(0, |id| id.index.0) + 1;
        let entries = (first..).zip(&append.entries);
        let entries = entries.map(|(index, &(term, _))| EntryId { term, index: LogIndex(index) });
        let mut named = entries.chain(append.previous);
        let conflict = named.find_map(|id| own.conflict_with_entry(id));
        let lacking = own.conflict_with_leader(leader.term, append.last);
        (conflict.or(lacking), own.last().map(|id| id.term))
    };
    if is_deposed(node, leader) {
        return Ok(());
    }
    check_conflict(conflict)?;
    length.map_err(io::Error::other)?;
    // Entry IDs do not show that a term had two leaders. A comparison made in this member's last term or later does.
    if let Some(term) = own_term.filter(|_| !is_accepted) {
        // Nor do they show where a later term began, so the comparison must also cover the leader's last commit.
        let term = term.max(append.committed.map_or(0, |id| id.term));
        wait_for_comparison(node, leader.candidate, term).await?;
    }
    *node.guard.accepted.lock() = Some(leader);
    Ok(())
}

/// Checks a copy of the leader's log that ends at `last`. It would replace all of this member's data.
async fn check_copy(node: &Node, leader: Vote, last: EntryId) -> io::Result<()> {
    let (conflict, has_entries) = {
        let own = node.context.lineage.lock();
        (own.conflict_with_entry(last), own.last().is_some())
    };
    if !has_entries || is_deposed(node, leader) {
        return Ok(());
    }
    check_conflict(conflict)?;
    wait_for_comparison(node, leader.candidate, leader.term).await
}

/// Waits until a lineage that `leader` had in `term` or later has agreed with this member's.
async fn wait_for_comparison(node: &Node, leader: MemberId, term: u64) -> io::Result<()> {
    let mut compared = node.guard.compared.subscribe();
    let agreed = compared.wait_for(|all| matches!(all.get(&leader), Some(&Ok(at)) if at >= term));
    timeout(COMPARISON_WAIT, agreed).await.map(drop).map_err(|_| {
        io::Error::other("this member has not yet found the leader's history to agree with its own")
    })
}

/// Fails if a candidate must not win, however its log compares with this member's current one.
fn check_candidate(node: &Node, ballot: &Ballot) -> io::Result<()> {
    if ballot.last < *node.context.forgotten.lock() {
        return Err(io::Error::other("this member's log was newer before it was repaired"));
    }
    let candidate = ballot.vote.candidate;
    if !node.context.may_elect_with(candidate, ballot.last) {
        return Err(io::Error::other("another member says that this one has forgotten entries"));
    }
    node.context.check_has_committed(ballot.last)
}

/// Fails if a leader lacks or contradicts this member's committed `entry`.
fn check_conflict(entry: Option<EntryId>) -> io::Result<()> {
    entry.map_or(Ok(()), |entry| Err(io::Error::other(Dispute::Contradicts(entry))))
}

/// Fails if the log lacks an entry that this member is said to have `confirmed`. No leader asks a member to remove such
/// an entry. So either a clone has confirmed it, or an old copy of the data directory was put back, with an old vote.
fn check_length(context: &Context, confirmed: u64) -> Result<(), Dispute> {
    // The order matters: the log grows before a repair ends.
    let is_being_repaired = context.forgotten.lock().is_some();
    let found = context.last_entry().map_or(0, |id| id.index.0);
    if is_being_repaired || found >= confirmed {
        Ok(())
    } else {
        Err(Dispute::ExpectsMore { found, confirmed })
    }
}

/// Returns whether `member` is missing from a committed membership that is newer than its whole log, which ends at
/// `last`. A member that was added after that membership has a longer log, once it has the entry that added it.
fn was_removed(node: &Node, member: MemberId, last: Option<EntryId>) -> bool {
    let committed = node.raft.server_metrics().borrow_watched().committed_membership_config.clone();
    committed.get_node(&member).is_none()
        && committed.log_id().map(|id| id.index) > last.map(|id| id.index.0)
}

/// Returns whether this member has seen a later term than `leader`'s. Raft then refuses the request, and tells it so.
fn is_deposed(node: &Node, leader: Vote) -> bool {
    node.context.vote().is_some_and(|own| own.term > leader.term)
}

async fn stop_reverted(node: &Node, found: u64, confirmed: u64) {
    let error = MemberError::Reverted { found, confirmed };
    node.context.send(ReplicaRequest::Fail(error)).await;
}

/// Stops this member, because a majority contradicts its committed `entry`. The reason is saved for later starts.
fn stop_diverged(node: &Node, EntryId { term, index }: EntryId) {
    if node.guard.has_diverged.swap(true, Ordering::Relaxed) {
        return;
    }
    let reason = format!(
        "this member has committed entry {index} of term {term}, but a majority of the voters has another history, \
         because this is a clone or because a member was restored from an old copy; keep this data directory, which may \
         have the only copy of acknowledged messages, and see \"The cluster has two histories\" in docs/operate/cluster.md"
    );
    let context = node.context.clone();
    let path = diverged_path(&node.data);
    // The exchange that led here may be cancelled at any moment.
    tokio::spawn(async move {
        let line = reason.clone();
        let saved = spawn_blocking(move || replace(&path, line.as_bytes(), Readers::Everyone));
        if let Ok(Err(error)) = saved.await {
            tracing::warn!(%error, "the reason for stopping was not saved");
        }
        let error = MemberError::Raft(reason);
        context.send(ReplicaRequest::Fail(error)).await;
    });
}

fn diverged_path(data: &Path) -> PathBuf {
    credentials::directory(data).join("diverged")
}
