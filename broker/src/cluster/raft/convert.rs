//! Conversions between openraft's types and those that are stored and sent.

use std::io;

use millpond_wal::storage::DirStorage;
use millpond_wal::{EntryKind, Export, LogIndex, Payload};
use openraft::type_config::alias::{
    EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf,
};
use openraft::{EntryPayload, LogId, StoredMembership};

use super::{Group, LogCopy, Types};
use crate::cluster::peer::messages::CopyHeader;
use crate::shard::member::{self, Addresses, EntryId, MemberId, Membership, Vote};
use crate::shard::replica::{Entry, membership_of};

type RaftMembership = openraft::Membership<MemberId, Addresses>;

pub fn log_id(id: EntryId) -> LogIdOf<Types> {
    LogId::new(id.term.into(), id.index.0)
}

pub fn entry_id(id: LogIdOf<Types>) -> EntryId {
    EntryId { term: id.leader_id.term, index: LogIndex(id.index) }
}

pub fn raft_vote(vote: Vote) -> VoteOf<Types> {
    if vote.is_elected {
        openraft::Vote::new_committed(vote.term, vote.candidate)
    } else {
        openraft::Vote::new(vote.term, vote.candidate)
    }
}

pub fn vote(vote: VoteOf<Types>) -> Vote {
    Vote {
        term: vote.leader_id.term,
        candidate: vote.leader_id.voted_for,
        is_elected: vote.committed,
    }
}

pub fn raft_entry(entry: Entry) -> io::Result<EntryOf<Types>> {
    let payload = match entry.payload.kind() {
        EntryKind::Normal => EntryPayload::Normal(Group::Loaded(entry.payload)),
        EntryKind::Blank => EntryPayload::Blank,
        EntryKind::Membership => {
            let membership = membership_of(&entry.payload).map_err(io::Error::other)?;
            EntryPayload::Membership(raft_membership(membership)?)
        }
    };
    let log_id = log_id(entry.id);
    Ok(openraft::Entry { log_id, payload })
}

pub fn entry(entry: EntryOf<Types>) -> Entry {
    let payload = match entry.payload {
        EntryPayload::Normal(Group::Loaded(payload)) => payload,
        EntryPayload::Normal(Group::InLog) => unreachable!("Raft stores and sends loaded groups"),
        EntryPayload::Blank => Payload::blank(),
        EntryPayload::Membership(members) => {
            Payload::membership(&member::encode(&membership(&members)))
        }
    };
    let id = entry_id(entry.log_id);
    Entry { id, payload }
}

pub fn stored_membership(
    stored: Option<(EntryId, Membership)>,
) -> io::Result<StoredMembershipOf<Types>> {
    let Some((id, membership)) = stored else {
        return Ok(StoredMembership::default());
    };
    Ok(StoredMembership::new(Some(log_id(id)), raft_membership(membership)?))
}

/// Returns the entry and the membership of a snapshot. Only a member that has just joined has neither, and it has no
/// snapshot.
pub fn snapshot_meta(meta: &SnapshotMetaOf<Types>) -> io::Result<(EntryId, (EntryId, Membership))> {
    let stored = &meta.last_membership;
    let Some((last, membership_id)) = meta.last_log_id.zip(*stored.log_id()) else {
        return Err(io::Error::other("the snapshot is empty"));
    };
    Ok((entry_id(last), (entry_id(membership_id), membership(stored.membership()))))
}

/// Splits this member's snapshot into the header and the files to send.
pub fn outgoing_copy(
    snapshot: SnapshotOf<Types, LogCopy>,
) -> io::Result<(CopyHeader, Export<DirStorage>)> {
    let (last, membership) = snapshot_meta(&snapshot.meta)?;
    let LogCopy::Local(export) = snapshot.snapshot else {
        return Err(io::Error::other("only a member's own snapshot can be sent"));
    };
    if let Some(name) = export.missing.first() {
        return Err(io::Error::other(format!(
            "{name} is missing, so the log cannot be copied until no message in that file is needed"
        )));
    }
    let header = CopyHeader {
        last,
        membership,
        description: export.description.clone(),
        file_bytes: export.files.iter().map(|&(_, bytes)| bytes).collect(),
    };
    Ok((header, export))
}

fn membership(membership: &RaftMembership) -> Membership {
    Membership {
        voters: membership.get_joint_config().clone(),
        members: membership.nodes().map(|(&id, at)| (id, at.clone())).collect(),
    }
}

fn raft_membership(membership: Membership) -> io::Result<RaftMembership> {
    RaftMembership::new(membership.voters, membership.members).map_err(io::Error::other)
}
