//! The state that the adapters share with each other and with the member's tasks.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use millpond_wal::storage::DirStorage;
use millpond_wal::{LogIndex, LogReader, ReadError};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::lag::Lag;
use super::tail::Tail;
use super::terms;
use super::witnesses::Witnesses;
use crate::cluster::peer::lineage::Lineage;
use crate::cluster::peer::messages::{Append, Progress};
use crate::cluster::peer::transport::Transport;
use crate::host::clock::Clock;
use crate::runner::replica::{ReplicaRequest, SharedStatus};
use crate::runner::thread::{ControlMessage, ShardHandle, Stopped};
use crate::shard::Shard;
use crate::shard::member::{
    Addresses, ClusterId, Corruption, EntryId, MemberId, MemberState, Membership, Vote,
};
use crate::status::cluster_state::Arrival;
use crate::status::copy_state::CopyState;

/// The state of a member's log after recovery, read before the shard moves to its thread.
pub struct Recovered {
    pub state: MemberState,
    last: Option<EntryId>,
    applied: Option<EntryId>,
    reader: LogReader<DirStorage>,
}

/// See the module.
pub struct Context {
    pub cluster: ClusterId,
    pub id: MemberId,
    pub addresses: Addresses,
    pub status: SharedStatus,
    pub transport: Transport,
    /// See `MemberState::forgotten`.
    pub forgotten: Mutex<Option<EntryId>>,
    /// See `MemberState::corruption`.
    pub corruption: Mutex<Option<Corruption>>,
    /// The entry at which a majority had another state, and since when this process knows that. See `divergence`.
    pub diverged: Mutex<Option<(u64, Instant)>>,
    pub progress: Mutex<Progress>,
    pub witnesses: Mutex<Witnesses>,
    pub lineage: Mutex<Lineage>,
    pub reader: LogReader<DirStorage>,
    /// Asks the scrub for a pass at once, because a peer has found a copy of this log corrupt, or read errors have ended.
    pub scrub_now: Notify,
    /// Takes the requests to the shard, in a test that decides when they arrive.
    #[cfg(test)]
    pub detour: std::sync::OnceLock<tokio::sync::mpsc::UnboundedSender<ReplicaRequest<DirStorage>>>,
    pub(super) tail: Mutex<Tail>,
    pub(super) vote: Mutex<Option<Vote>>,
    /// The last applied entry and the membership at startup.
    pub(super) recovered: (Option<EntryId>, Option<(EntryId, Membership)>),
    shard: ShardHandle<DirStorage>,
    peers: Mutex<HashMap<MemberId, PeerStatus>>,
    leader: Mutex<LeaderStatus>,
    arrival: Mutex<Arrival>,
}

/// The state of another member, from its replies to this one as the leader.
#[derive(Clone, Default)]
pub struct PeerStatus {
    pub replied_at: Option<Instant>,
    /// The leader's term, and the last entry that the member confirmed in it.
    pub confirmed: (u64, u64),
    pub lag: Lag,
    pub is_disk_low: bool,
    pub needs_repair: bool,
    /// The last entry of the copy that the member was sent, until it has caught up from there.
    pub copy_index: Option<u64>,
    /// How far the member is with that copy, until it has installed it.
    pub copy: Option<CopyState>,
    /// Why the last request to the member failed.
    pub error: Option<String>,
    pub version: String,
    pub level_max: u32,
}

/// The state of the leader, from its requests.
#[derive(Default)]
struct LeaderStatus {
    heard_at: Option<Instant>,
    committed: u64,
    slowest_confirmed: u64,
}

impl Recovered {
    /// Reads the state of a shard. Returns `None` if it is a single broker's. Fails if an entry that Raft needs at
    /// startup is corrupt, so that the log can be repaired first.
    pub fn of(shard: &Shard<DirStorage, impl Clock>) -> Result<Option<Self>, ReadError> {
        let Some(state) = shard.member_state().cloned() else {
            return Ok(None);
        };
        let log = shard.log();
        let reader = shard.log().reader();
        let read = |index| read_id(&reader, state.purged, index);
        let last = read(log.durable())?;
        let applied = read(log.applied())?;
        let purged = state.purged.map_or(LogIndex::NONE, |id| id.index);
        if let Some(last) = last.filter(|last| last.index > purged) {
            let first = read(purged.next())?.unwrap_or(last);
            terms::last_entries(first, last, |index| Ok(reader.entry(index)?.0))?;
        }
        // Raft also asks for the snapshot's ID, and searches the unapplied entries for memberships.
        let unapplied = (log.applied().0 + 1..log.durable().0).map(LogIndex);
        for index in log.snapshot_index().into_iter().chain(unapplied) {
            if index > purged {
                read(index)?;
            }
        }
        Ok(Some(Self { last, applied, state, reader }))
    }
}

impl Context {
    pub fn new(
        recovered: Recovered,
        shard: ShardHandle<DirStorage>,
        status: SharedStatus,
        transport: Transport,
    ) -> Arc<Self> {
        let Recovered { mut state, last, applied, reader } = recovered;
        Arc::new(Self {
            cluster: state.cluster,
            id: state.id,
            addresses: state.addresses,
            status,
            transport,
            reader,
            tail: Mutex::new(Tail::new(state.purged, last)),
            vote: Mutex::new(state.vote),
            forgotten: Mutex::new(state.forgotten),
            corruption: Mutex::new(state.corruption),
            scrub_now: Notify::new(),
            #[cfg(test)]
            detour: std::sync::OnceLock::new(),
            diverged: Mutex::default(),
            progress: Mutex::default(),
            witnesses: Mutex::default(),
            lineage: Mutex::default(),
            recovered: (applied, state.memberships.pop()),
            shard,
            peers: Mutex::default(),
            leader: Mutex::default(),
            arrival: Mutex::default(),
        })
    }

    /// Sends a request to the shard. If the shard has stopped, the broker is stopping too, so nothing is reported.
    pub async fn send(&self, request: ReplicaRequest<DirStorage>) {
        #[cfg(test)]
        if let Some(detour) = self.detour.get() {
            return drop(detour.send(request));
        }
        let _ = self.shard.control(ControlMessage::Replica(Box::new(request))).await;
    }

    /// Sends a request to the shard and waits for its reply.
    pub async fn ask<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> ReplicaRequest<DirStorage>,
    ) -> io::Result<T> {
        let (reply, replied) = oneshot::channel();
        self.send(request(reply)).await;
        replied.await.map_err(|_| io::Error::other(Stopped))
    }

    /// Saves whether this member's log needs to be replaced.
    pub async fn set_corrupt(&self, is_corrupt: bool) {
        {
            let mut corruption = self.corruption.lock();
            if corruption.is_some() == is_corrupt {
                return;
            }
            *corruption = is_corrupt.then_some(Corruption::Other);
        }
        self.send(ReplicaRequest::SetCorrupt(is_corrupt)).await;
    }

    /// Returns whether this member is corrupt, or has not caught up since its repair.
    pub fn needs_repair(&self) -> bool {
        self.corruption.lock().is_some() || self.forgotten.lock().is_some()
    }

    /// Returns whether this member must neither serve nor send copies, because a majority had another state.
    pub fn has_diverged(&self) -> bool {
        self.diverged.lock().is_some()
    }

    pub fn last_entry(&self) -> Option<EntryId> {
        self.tail.lock().last
    }

    /// Returns whether an entry waits for this member's disk.
    pub fn is_storing(&self) -> bool {
        self.tail.lock().has_unwritten()
    }

    pub fn applied_at_startup(&self) -> Option<EntryId> {
        self.recovered.0
    }

    pub fn vote(&self) -> Option<Vote> {
        *self.vote.lock()
    }

    pub fn peer(&self, id: MemberId) -> PeerStatus {
        self.peers.lock().get(&id).cloned().unwrap_or_default()
    }

    pub fn update_peer(&self, id: MemberId, change: impl FnOnce(&mut PeerStatus)) {
        change(self.peers.lock().entry(id).or_default());
    }

    /// Takes note of an append or a heartbeat from the current leader.
    pub fn heard_from_leader(&self, append: &Append, received_at: Instant) {
        *self.leader.lock() = LeaderStatus {
            heard_at: Some(Instant::now()),
            committed: append.committed.map_or(0, |id| id.index.0),
            slowest_confirmed: append.slowest_confirmed,
        };
        self.merge_progress(&append.progress);
        if let Some(now) = append.now {
            self.status.lock().clock = Some((now, received_at.into_std()));
        }
    }

    /// Raises the known progress of these members, and forgets all others. An empty argument changes nothing.
    pub fn merge_progress(&self, members: &Progress) {
        if !members.is_empty() {
            let mut known = self.progress.lock();
            let higher = |(&id, &index): (&MemberId, &u64)| {
                (id, index.max(known.get(&id).copied().unwrap_or(0)))
            };
            *known = members.iter().map(higher).collect();
        }
    }

    /// Fails if a candidate's log, which ends at `last`, lacks an entry that is known to be committed. Only the vote of
    /// a member that has forgotten the entry could elect it.
    pub fn check_has_committed(&self, last: Option<EntryId>) -> io::Result<()> {
        let committed = self.progress.lock().values().copied().max();
        match committed.filter(|&index| index > last.map_or(0, |id| id.index.0)) {
            Some(index) => Err(io::Error::other(format!(
                "the candidate lacks entry {index}, which is committed"
            ))),
            None => Ok(()),
        }
    }

    /// Returns whether this member, as a candidate, may count the vote of `voter`, whose log ends at `last`.
    pub fn may_count_vote(&self, voter: MemberId, last: Option<EntryId>) -> bool {
        let confirmed = self.progress.lock().get(&voter).copied().unwrap_or(0);
        last.map_or(0, |id| id.index.0) >= confirmed
            && self.check_has_committed(self.last_entry()).is_ok()
            && self.may_elect_with(voter, last)
    }

    /// Returns whether this member may exchange votes with `other`, whose log ends at `last`. See `witnesses`.
    pub fn may_elect_with(&self, other: MemberId, last: Option<EntryId>) -> bool {
        let own = (self.id, self.last_entry());
        self.witnesses.lock().may_elect(own, (other, last))
    }

    /// Takes note that a part of an append has arrived. A large one may take longer than an election timeout.
    pub fn hearing_from(&self, leader: Vote, arrival: Arrival) {
        if self.vote() == Some(leader) {
            self.leader.lock().heard_at = Some(Instant::now());
            let mut furthest = self.arrival.lock();
            *furthest = arrival.max(*furthest);
        }
    }

    pub fn arrival(&self) -> Arrival {
        *self.arrival.lock()
    }

    pub fn leader_heard_at(&self) -> Option<Instant> {
        self.leader.lock().heard_at
    }

    /// Returns the last entry that another member, as the leader, has reported to be committed.
    pub fn leader_committed(&self) -> u64 {
        self.leader.lock().committed
    }

    /// Returns the last entry that every member is known to have.
    pub fn slowest_confirmed(&self) -> u64 {
        self.leader.lock().slowest_confirmed
    }

    pub fn set_slowest_confirmed(&self, index: u64) {
        self.leader.lock().slowest_confirmed = index;
    }
}

impl PeerStatus {
    pub fn silence(&self) -> Option<Duration> {
        self.replied_at.map(|at| at.elapsed())
    }

    /// Returns the last entry that the member has confirmed in `term`, or 0.
    pub fn confirmed_in(&self, term: u64) -> u64 {
        match self.confirmed {
            (confirmed_term, index) if confirmed_term == term => index,
            _ => 0,
        }
    }
}

/// Returns the ID of an entry that is on disk or is the last purged one. Blocks on the disk.
pub(super) fn read_id(
    reader: &LogReader<DirStorage>,
    purged: Option<EntryId>,
    index: LogIndex,
) -> Result<Option<EntryId>, ReadError> {
    if index == purged.map_or(LogIndex::NONE, |id| id.index) {
        return Ok(purged);
    }
    let (term, _) = reader.entry(index)?;
    Ok(Some(EntryId { term, index }))
}
