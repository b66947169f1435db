//! The state that a cluster member keeps beside its log: its identity, its vote, and the cluster's membership.
//!
//! These types are stored in postcard, in the log's manifest and in membership entries, and some are also sent to
//! peers. The order of their fields must never change. They are independent of the Raft library on purpose.

pub(in crate::shard) mod found;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use millpond_wal::LogIndex;
use serde::{Deserialize, Serialize};

/// The first byte of an encoded [`MemberState`] or [`Membership`].
const FORMAT: u8 = 1;

/// Identifies a cluster. It is random, and a recovered cluster gets a new one.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterId(pub u64);

/// Identifies a member. It is random and never reused, so a broker that has lost its data rejoins under a new one.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct MemberId(pub u64);

/// Identifies a log entry across the cluster. Two entries with the same ID have the same payload. The log whose last
/// entry has the greater ID is the newer one.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EntryId {
    pub term: u64,
    pub index: LogIndex,
}

/// The candidate that a member supports in a term.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vote {
    pub term: u64,
    pub candidate: MemberId,
    /// Whether the candidate is known to have won.
    pub is_elected: bool,
}

/// The advertised addresses of a member, each as `HOST:PORT`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Addresses {
    pub client: String,
    pub peer: String,
}

/// The members of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// One set of voters, or two while the set is being changed. A decision then needs a majority of both.
    pub voters: Vec<BTreeSet<MemberId>>,
    /// All members. Those that are not voters are learners.
    pub members: BTreeMap<MemberId, Addresses>,
}

/// The kind of corrupt data that a member has found.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Corruption {
    /// Any stored data that no client has asked for.
    Other,
    /// Message bodies, identified by the checksum of the record that would have reported their loss.
    Bodies(u32),
}

/// Everything that a member must remember apart from its log entries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberState {
    pub cluster: ClusterId,
    pub id: MemberId,
    pub addresses: Addresses,
    pub vote: Option<Vote>,
    /// The last entry that this member can no longer send to others individually, but only as part
    /// of a copy of the log. `None` for a member that has just joined and has an empty log.
    pub purged: Option<EntryId>,
    /// The applied membership changes, oldest first, starting with the one that was in force at `purged`.
    pub memberships: Vec<(EntryId, Membership)>,
    /// Whether this member has left the cluster and must never take part in it again.
    pub is_retired: bool,
    /// Corruption that was found in this member's log, which must therefore be replaced by a copy.
    pub corruption: Option<Corruption>,
    /// If the log was replaced by a shorter copy, the last entry that it had before. It is cleared
    /// once this member has caught up again.
    pub forgotten: Option<EntryId>,
}

impl MemberState {
    /// Returns the state of a member that has just joined.
    pub fn new(cluster: ClusterId, id: MemberId, addresses: Addresses) -> Self {
        Self {
            cluster,
            id,
            addresses,
            vote: None,
            purged: None,
            memberships: Vec::new(),
            is_retired: false,
            corruption: None,
            forgotten: None,
        }
    }

    /// Returns whether the other voters are a majority. Only then can this member's log be replaced safely.
    pub fn is_replaceable(&self) -> bool {
        let can_decide = |voters: &BTreeSet<MemberId>| {
            voters.iter().filter(|&&id| id != self.id).count() > voters.len() / 2
        };
        let newest = self.memberships.last();
        newest.is_some_and(|(_, membership)| membership.voters.iter().all(can_decide))
    }

    /// Returns the membership that was in force at an applied entry.
    pub fn membership_at(&self, index: LogIndex) -> Option<&(EntryId, Membership)> {
        self.memberships.iter().rfind(|(id, _)| id.index <= index)
    }

    /// Updates this state for a log that is replaced by a copy which ends at `last`.
    ///
    /// The copy may contain entries of a term that this member has not seen. The member then enters
    /// that term as if it were a candidate that has lost, so that it refuses the leaders of earlier
    /// terms.
    pub fn adopt_copy(&mut self, last: EntryId, membership: (EntryId, Membership)) {
        self.purged = Some(last);
        self.memberships = vec![membership];
        self.corruption = None;
        if self.vote.map_or(0, |vote| vote.term) < last.term {
            self.vote = Some(Vote { term: last.term, candidate: self.id, is_elected: false });
        }
    }

    /// Advances `purged`, and forgets the memberships that were replaced before it.
    pub(in crate::shard) fn purge(&mut self, upto: EntryId) {
        self.purged = Some(upto);
        let older = self.memberships.partition_point(|(id, _)| id.index <= upto.index);
        self.memberships.drain(..older.saturating_sub(1));
    }

    pub(in crate::shard) fn purged_index(&self) -> LogIndex {
        self.purged.map_or(LogIndex::NONE, |id| id.index)
    }
}

/// Encodes a [`MemberState`] or a [`Membership`] for the log.
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    postcard::to_vec(&(FORMAT, value)).expect("encoding into memory cannot fail")
}

/// Decodes the result of [`encode`]. The log has verified the bytes, so a failure means that a newer version wrote them.
pub fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, MemberError> {
    match postcard::take_from_bytes(bytes) {
        Ok(((FORMAT, value), [])) => Ok(value),
        _ => Err(MemberError::NewerFormat),
    }
}

/// The reason a member must stop.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MemberError {
    #[error("the cluster's data was written by a newer Millpond; run that version")]
    NewerFormat,
    #[error(
        "this broker was removed from its cluster, its data directory is an old copy, or `millpond cluster recover` has \
         replaced its cluster; if that command was interrupted on this directory, repeat it; if the member is running \
         elsewhere, this broker is a clone, so leave it stopped and do not remove the member; otherwise, to add this \
         broker again, run `millpond cluster remove` if the cluster still lists it, move the directory aside, and start \
         it with `--join` and a new invitation"
    )]
    Retired,
    #[error(
        "this member's data is corrupt ({0}); at its next start it fetches a copy from another member"
    )]
    Corrupt(String),
    #[error(
        "this member's log ends at entry {found}, but it had confirmed entry {confirmed}, so its data directory is an \
         old copy; if the member is running elsewhere, this broker is a clone, so leave it stopped and do not remove \
         the member; otherwise run `millpond cluster remove` for it, empty the directory, and start it with `--join` \
         and a new invitation"
    )]
    Reverted { found: u64, confirmed: u64 },
    #[error(
        "the cluster was upgraded to feature level {level}, but this version supports only level {level_max}; run the \
         version of the other members"
    )]
    OldVersion { level: u32, level_max: u32 },
    #[error("the copy of the leader's log could not be installed: {0}")]
    Install(String),
    #[error("replication has stopped: {0}")]
    Raft(String),
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(index: u64) -> EntryId {
        let index = LogIndex(index);
        EntryId { term: 2, index }
    }

    fn state() -> MemberState {
        let addresses = Addresses { client: "c".into(), peer: "p".into() };
        let membership = Membership {
            voters: vec![[MemberId(4)].into()],
            members: [(MemberId(4), addresses.clone())].into(),
        };
        MemberState {
            vote: Some(Vote { term: 5, candidate: MemberId(6), is_elected: true }),
            memberships: [10, 20, 30].map(|index| (at(index), membership.clone())).into(),
            ..MemberState::new(ClusterId(3), MemberId(4), addresses)
        }
    }

    #[test]
    fn only_a_copy_from_a_later_term_changes_the_vote() {
        let vote_after = |term| {
            let mut state = state();
            state.adopt_copy(EntryId { term, ..at(40) }, state.memberships[0].clone());
            state.vote
        };
        assert_eq!([4, 5].map(vote_after), [state().vote; 2]);
        let lost = Vote { term: 6, candidate: state().id, is_elected: false };
        assert_eq!(vote_after(6), Some(lost));
    }

    #[test]
    fn purging_keeps_the_membership_that_was_in_force() {
        let mut state = state();
        state.purge(at(29));
        let in_force = |index| state.membership_at(LogIndex(index)).map(|(id, _)| *id);
        assert_eq!([19, 29, 30].map(in_force), [None, Some(at(20)), Some(at(30))]);
    }

    #[test]
    fn a_member_is_replaceable_only_if_the_other_voters_are_a_majority() {
        let with_voters = |voters: &[&[u64]]| {
            let mut state = state();
            let set = |ids: &&[u64]| ids.iter().copied().map(MemberId).collect();
            state.memberships[2].1.voters = voters.iter().map(set).collect();
            state.is_replaceable()
        };
        assert!(with_voters(&[&[4, 5, 6]]) && with_voters(&[&[5]]));
        assert!(!with_voters(&[&[4]]) && !with_voters(&[&[4, 5]]));
        assert!(!with_voters(&[&[4], &[4, 5, 6]]));
    }

    #[test]
    fn the_stored_bytes_never_change() {
        let mut state = state();
        state.purge(at(31));
        let identity = [1, 3, 4, 1, b'c', 1, b'p'];
        let vote_and_purged = [1, 5, 6, 1, 1, 2, 31];
        let memberships = [1, 2, 30, 1, 1, 4, 1, 4, 1, b'c', 1, b'p'];
        let mut bytes = [&identity[..], &vote_and_purged, &memberships, &[0, 0, 0]].concat();
        assert_eq!(encode(&state), bytes);
        assert_eq!(decode(&bytes), Ok(state));
        bytes[0] = FORMAT + 1;
        assert_eq!(decode::<MemberState>(&bytes), Err(MemberError::NewerFormat));
    }
}
