//! The shard as a member of a cluster. Like the rest of the shard, this is synchronous and knows no consensus
//! protocol: the caller says which entries to append, which are committed, and when to lead.
//!
//! On a single broker, `commit_group` writes the open group and applies it. On a leader it only hands the group out as a
//! [`Proposal`]. The shard then takes no input until that entry comes back through [`Shard::apply_committed`], exactly as
//! a single broker takes none during its sync. So at most one group is in flight, and every rule about the open group
//! holds unchanged. A follower applies the same entries without responding to anyone.
//!
//! A *leader epoch* is one unbroken period of serving. It begins with a `Start` record, so to the queue and to clients
//! a failover looks like a restart. When it ends, the open group is dropped without a response, because the group in
//! flight may still commit.
//!
//! A leader may have been replaced without knowing it. It cannot commit then, but it could answer a query from stale
//! state. So a response that needs no commit is held back until a majority has confirmed the leader again.

use millpond_protocol::Timestamp;
use millpond_queue::Record;
use millpond_wal::storage::Storage;
use millpond_wal::{Appended, EntryKind, Import, LogError, LogIndex, Payload, RecordId};

use super::digest::Passes;
use super::member::{self, Corruption, EntryId, MemberError, MemberState, Membership, Vote};
use crate::host::clock::{BootTime, Clock};
use crate::shard::io::{Outbox, Output, StreamId};
pub use crate::shard::maintain::ReclaimRequest;
use crate::shard::maintain::{RECLAIM_RUNS_MAX, place_of};
use crate::shard::planted::{self, Bug};
use crate::shard::respond::{Origin, rows_of};
use crate::shard::rounds::group::{OpenGroup, Pending};
use crate::shard::{CommitStats, Fatal, Shard, tables};
use crate::status::cluster_state::{LEVEL_MAX, LEVEL_MIN};

/// A log entry on its way to or from other members.
#[derive(Clone, Debug)]
pub struct Entry {
    pub id: EntryId,
    pub payload: Payload,
}

/// The next step that a leader's shard needs from the cluster. It takes no input until that is done.
#[derive(Debug)]
pub enum Proposal {
    /// Append this payload in the leader's term, and apply it once it is committed.
    Commit(Payload),
    /// Check that this member still leads, then call [`Shard::finish_confirmation`].
    Confirm,
}

/// The part of a shard that exists only in a cluster.
pub(in crate::shard) struct Replica {
    pub state: MemberState,
    pub epoch: Option<LeaderEpoch>,
    /// The entry after which a snapshot is to begin. It is the last entry of a segment, and had not
    /// been applied yet when that segment was closed.
    pub snapshot_at: Option<LogIndex>,
    pub reclaim_requests: Vec<ReclaimRequest>,
    /// Whether the last append found the disk full.
    pub is_disk_full: bool,
    /// Whether so many followers are short of space that a majority could soon stop writing.
    pub is_majority_disk_low: bool,
    /// `None` if `cluster.compare_state` is off.
    pub passes: Option<Passes>,
    corruption: Option<FoundCorruption>,
    /// Corruption that every other voter has too, so that no copy can repair it.
    accepted: Option<Corruption>,
    level_max: u32,
    /// The feature level that this leader is to log.
    wanted_level: u32,
}

/// Corruption that makes this member stop.
struct FoundCorruption {
    corruption: Corruption,
    /// Its description, for the operator.
    cause: String,
}

/// One unbroken period as the leader.
pub(in crate::shard) struct LeaderEpoch {
    term: u64,
    recovery_epoch: u32,
    /// Whether responses were produced from local state since leadership was last confirmed.
    pub has_unconfirmed_responses: bool,
    waiting: Option<Waiting>,
    proposal: Option<Proposal>,
}

/// The proposal in flight.
struct Waiting {
    /// `None` if only leadership is being confirmed.
    group: Option<ProposedGroup>,
    /// Responses that may be sent once the proposal has succeeded.
    held: Vec<(StreamId, Output)>,
}

/// The part of a proposed group that its leader keeps until the entry is committed.
struct ProposedGroup {
    pending: Vec<Pending>,
    stats: CommitStats,
    begun: BootTime,
}

impl Replica {
    pub fn new(state: MemberState) -> Self {
        Self {
            state,
            epoch: None,
            snapshot_at: None,
            reclaim_requests: Vec::new(),
            is_disk_full: false,
            is_majority_disk_low: false,
            passes: Some(Passes::default()),
            corruption: None,
            accepted: None,
            level_max: LEVEL_MAX,
            wanted_level: 0,
        }
    }

    /// Keeps a request until it can be logged or sent to the leader. A request beyond the limit is
    /// dropped, because the next scan repeats it.
    pub fn request_reclaim(&mut self, request: ReclaimRequest) {
        let size = |(_, runs): &ReclaimRequest| runs.len().max(1);
        let kept: usize = self.reclaim_requests.iter().map(size).sum();
        if kept + size(&request) <= RECLAIM_RUNS_MAX {
            self.reclaim_requests.push(request);
        }
    }
}

/// Leading.
impl<S: Storage, C: Clock> Shard<S, C> {
    /// Begins a leader epoch. Every entry of earlier epochs must have been applied, or be certain never to commit.
    /// The first proposal is the `Start` record; clients may connect once it is applied. The same entry raises a
    /// feature level below [`LEVEL_MIN`], so nothing is served or proposed at such a level.
    pub fn lead(&mut self, term: u64) {
        // The previous leader's clock may have been ahead, and timestamps must keep rising.
        let now = self.timestamper.now().max(self.queue.last_timestamp());
        if !planted::is(Bug::LeaderClockNotAdvanced) {
            self.timestamper.set(now);
        }
        self.expected_at = self.timestamper.boot_time();
        let recovery_epoch = self.queue.recovery_epoch() + 1;
        self.replica_mut().epoch = Some(LeaderEpoch {
            term,
            recovery_epoch,
            has_unconfirmed_responses: false,
            waiting: None,
            proposal: None,
        });
        self.repeat_digests();
        self.push(&Record::Start { recovery_epoch }, Origin::Own);
        self.push_level_and_identity(LEVEL_MIN);
        self.propose_group(&mut Outbox::default());
    }

    /// Ends the leader epoch, if there is one. The caller must close all client connections, because their requests
    /// get no response. The next `Start` record resets the queue's own volatile state.
    pub fn step_down(&mut self) {
        let dropped = self.close_group();
        if planted::is(Bug::StepDownKeepsGroup) {
            self.group.buffer = dropped.buffer;
            self.group.pending = dropped.pending;
        }
        self.replica_mut().epoch = None;
        self.replica_mut().wanted_level = 0;
        self.refused.clear();
        self.attached.clear();
        self.resumes = Default::default();
        self.pending_seeks.clear();
        self.takes = Default::default();
        self.deferred_acks.clear();
        self.bulk_action_waiters = Default::default();
        self.reset_waiters.clear();
        self.counting.clear();
        self.closing.clear();
        self.idle_sorter = None;
        self.limit_history_for_members(None);
    }

    /// Removes and returns the pending proposal, if there is one.
    pub fn take_proposal(&mut self) -> Option<Proposal> {
        // The group may be based on rows that could not be read, so it must not be proposed. That
        // error stops the shard in this round.
        tables::check(&self.queue).ok()?;
        self.epoch_mut()?.proposal.take()
    }

    /// Holds back the responses in `out` if they came from local state, and asks for leadership to be confirmed.
    /// A commit confirms it too, so an open group is proposed instead.
    pub fn request_confirmation_if_needed(&mut self, out: &mut Outbox<S>) {
        let has_empty_takes = !self.takes.unconfirmed.is_empty() && !self.is_waiting();
        if !self.has_unconfirmed_responses() && !has_empty_takes {
            return;
        }
        if self.group.is_empty() {
            self.wait_for(Proposal::Confirm, None, out)
        } else {
            self.propose_group(out)
        }
    }

    /// Completes a [`Proposal::Confirm`].
    pub fn finish_confirmation(&mut self, out: &mut Outbox<S>) {
        let confirming = |waiting: &mut Waiting| waiting.group.is_none();
        if let Some(waiting) = self.epoch_mut().and_then(|epoch| epoch.waiting.take_if(confirming))
        {
            out.replies.extend(waiting.held);
        }
    }

    /// Keeps requests of followers to delete bodies, for maintenance to log. `Queue::apply` checks again that the
    /// bodies are not needed. A request past the limit is dropped, and its follower repeats it.
    pub fn reclaim_for_followers(&mut self, requests: Vec<ReclaimRequest>) {
        for request in requests {
            self.replica_mut().request_reclaim(request);
        }
    }

    /// Makes a leader raise the feature level. The request is forgotten when the leader epoch ends.
    pub fn raise_level(&mut self, level: u32) {
        if self.is_leading() {
            self.replica_mut().wanted_level = level;
        }
    }

    /// Sets the highest feature level that this member supports, and fails if the cluster is above it.
    pub fn set_level_max(&mut self, level_max: u32) -> Result<(), MemberError> {
        self.replica_mut().level_max = level_max;
        self.check_level()
    }

    fn check_level(&mut self) -> Result<(), MemberError> {
        let level = self.queue.level();
        let level_max = self.replica_mut().level_max;
        if level > level_max {
            return Err(MemberError::OldVersion { level, level_max });
        }
        Ok(())
    }

    /// Logs the requests that [`Self::reclaim_for_followers`] and [`Self::raise_level`] have
    /// queued, and a digest if one is due. Does nothing while a group is in flight.
    pub fn log_reclaim_requests(&mut self) {
        if self.is_leading() && !self.is_waiting() {
            let level = std::mem::take(&mut self.replica_mut().wanted_level);
            if level > self.queue.level() {
                self.push_level_and_identity(level);
            }
            for (topic, ranges) in std::mem::take(&mut self.replica_mut().reclaim_requests) {
                if self.is_group_full_of_inputs() {
                    self.replica_mut().request_reclaim((topic, ranges))
                } else {
                    self.push_unawaited(&Record::Reclaim { topic, ranges })
                }
            }
            self.log_digest_alone();
        }
    }

    /// Returns the recovery epoch of this leader epoch, once its `Start` record is applied.
    pub fn serving_epoch(&self) -> Option<u32> {
        let epoch = self.epoch()?.recovery_epoch;
        (self.queue.recovery_epoch() == epoch).then_some(epoch)
    }

    /// Logs a record that reports corrupt bodies, unless another member may have an intact copy of
    /// them. The record would make every member dead-letter the messages, so in that case this
    /// member stops to be repaired instead.
    pub(in crate::shard) fn log_corruption(&mut self, record: &Record<'_>) {
        let mut bytes = Vec::new();
        record.encode(&mut bytes);
        let corruption = Corruption::Bodies(crc32fast::hash(&bytes));
        if !self.note_corruption(corruption, "a message body fails its checksum") {
            self.push_unawaited(record);
        }
    }

    /// Makes [`Self::check_intact`] fail, and returns true, if another member may have an intact copy of the data.
    pub fn note_corruption(&mut self, corruption: Corruption, cause: &str) -> bool {
        let may_repair = |replica: &&mut Box<Replica>| {
            replica.state.is_replaceable() && replica.accepted != Some(corruption)
        };
        let Some(replica) = self.replica.as_mut().filter(may_repair) else {
            return false;
        };
        replica.corruption.get_or_insert(FoundCorruption { corruption, cause: cause.to_owned() });
        true
    }

    /// Fails if this member must stop because its data is corrupt. It saves that fact for its next startup.
    pub fn check_intact(&mut self) -> Result<(), Fatal> {
        let Some(FoundCorruption { corruption, cause }) = self.replica_mut().corruption.take()
        else {
            return Ok(());
        };
        self.update_member_state(|state| state.corruption = Some(corruption))?;
        Err(MemberError::Corrupt(cause).into())
    }

    /// Saves whether this member's log needs to be replaced, without stopping it.
    pub fn set_corrupt(&mut self, is_corrupt: bool) -> Result<(), Fatal> {
        self.update_member_state(|state| {
            state.corruption = is_corrupt.then(|| state.corruption.unwrap_or(Corruption::Other));
        })
    }

    /// Accepts the corruption that last made this member stop, because every voter has the same
    /// corruption and no repair is possible. Those bodies are then reported as they would be on a
    /// single broker.
    pub fn accept_corruption(&mut self) {
        let replica = self.replica_mut();
        replica.accepted = replica.state.corruption;
    }

    /// Records that this member again has every entry that it may have confirmed before it was repaired.
    pub fn finish_repair(&mut self) -> Result<(), Fatal> {
        self.update_member_state(|state| state.forgotten = None)
    }

    /// Sets whether publishes are refused because of the followers' disks.
    pub fn set_majority_disk_low(&mut self, is_low: bool) {
        self.replica_mut().is_majority_disk_low = is_low;
    }

    pub fn is_leading(&self) -> bool {
        self.epoch().is_some()
    }

    /// Returns whether this is a cluster member that does not lead.
    pub fn is_follower(&self) -> bool {
        self.replica.is_some() && !self.is_leading()
    }

    /// Returns whether a proposal is in flight.
    pub fn is_waiting(&self) -> bool {
        self.epoch().is_some_and(|epoch| epoch.waiting.is_some())
    }

    /// Returns whether the outbox has responses that must not be sent before leadership is confirmed.
    pub fn has_unconfirmed_responses(&self) -> bool {
        self.epoch().is_some_and(|epoch| epoch.has_unconfirmed_responses)
    }

    /// Closes the open group and proposes it.
    ///
    /// The group gets no recovery hint, which only salvage needs. A member never salvages its log, and gets a new copy
    /// instead.
    pub(in crate::shard) fn propose_group(&mut self, out: &mut Outbox<S>) {
        self.add_digest_to_group();
        let group = self.close_group();
        let stats = group.stats();
        let begun = self.timestamper.boot_time();
        let proposed = ProposedGroup { pending: group.pending, stats, begun };
        self.wait_for(Proposal::Commit(Payload::from_group(group.buffer)), Some(proposed), out);
    }

    fn wait_for(&mut self, proposal: Proposal, group: Option<ProposedGroup>, out: &mut Outbox<S>) {
        let empty_takes = std::mem::take(&mut self.takes.unconfirmed);
        let epoch = self.epoch_mut().expect("only a leader takes input");
        assert!(epoch.waiting.is_none(), "one proposal at a time");
        let mut held = if std::mem::take(&mut epoch.has_unconfirmed_responses)
            && !planted::is(Bug::ResponsesNotHeld)
        {
            std::mem::take(&mut out.replies)
        } else {
            Vec::new()
        };
        held.extend(empty_takes);
        epoch.waiting = Some(Waiting { group, held });
        epoch.proposal = Some(proposal);
    }

    fn epoch(&self) -> Option<&LeaderEpoch> {
        self.replica.as_ref()?.epoch.as_ref()
    }

    pub(in crate::shard) fn epoch_mut(&mut self) -> Option<&mut LeaderEpoch> {
        self.replica.as_mut()?.epoch.as_mut()
    }

    fn replica_mut(&mut self) -> &mut Replica {
        self.replica.as_mut().expect("the shard is a cluster member")
    }
}

/// Storing and applying entries, in any role.
impl<S: Storage, C: Clock> Shard<S, C> {
    /// Returns the saved state if this shard is a cluster member.
    pub fn member_state(&self) -> Option<&MemberState> {
        self.replica.as_ref().map(|replica| &replica.state)
    }

    /// Appends the next entry durably. Returns false, having written nothing, if the disk is full.
    pub fn append_entry(&mut self, entry: &Entry) -> Result<bool, Fatal> {
        Ok(self.append_entries([entry])? > 0)
    }

    /// Appends as many of the next entries as fit into one durable write, and returns their number. There must be at
    /// least one. Returns 0 if the disk is full.
    pub fn append_entries<'a>(
        &mut self,
        entries: impl IntoIterator<Item = &'a Entry>,
    ) -> Result<usize, Fatal> {
        let payloads = (self.log.durable().next().0..).zip(entries).map(|(index, entry)| {
            assert_eq!(entry.id.index.0, index, "the log has no gaps");
            (entry.id.term, &entry.payload)
        });
        let count = match self.log.append_payloads(payloads) {
            Ok(count) => count,
            Err(LogError::DiskFull) => 0,
            Err(error) => return Err(error.into()),
        };
        let is_full = count == 0;
        if std::mem::replace(&mut self.replica_mut().is_disk_full, is_full) != is_full {
            if is_full {
                tracing::warn!("the disk is full: this member stores nothing until space is freed")
            } else {
                tracing::warn!("the disk has space again: this member is catching up")
            }
        }
        if !is_full {
            self.unconfirmed_since = Some(self.timestamper.boot_time());
        }
        Ok(count)
    }

    /// Removes the entries from `from` on, which must not be committed.
    pub fn truncate_entries(&mut self, from: LogIndex) -> Result<(), Fatal> {
        self.replica_mut().snapshot_at.take_if(|at| *at >= from);
        Ok(self.log.truncate_uncommitted(from)?)
    }

    /// Applies the next entry, which must be both committed and durable here.
    pub fn apply_committed(&mut self, entry: &Entry, out: &mut Outbox<S>) -> Result<(), Fatal> {
        let EntryId { term, index } = entry.id;
        assert_eq!(index, self.log.applied().next(), "entries are applied in order");
        if self.epoch().is_some_and(|epoch| epoch.term != term) {
            self.step_down();
        }
        match entry.payload.kind() {
            EntryKind::Normal if self.is_leading() => self.apply_own_group(entry, out)?,
            EntryKind::Normal => self.apply_records(entry)?,
            EntryKind::Blank | EntryKind::Membership => {}
        }
        self.check_level()?;
        self.log.set_applied(index);
        if entry.payload.kind() == EntryKind::Membership {
            // Snapshots do not contain the membership, so it is saved before any snapshot can cover its entry.
            let membership = membership_of(&entry.payload)?;
            self.update_member_state(|state| state.memberships.push((entry.id, membership)))?;
        }
        if self.replica_mut().snapshot_at.take_if(|at| *at == index).is_some() {
            self.begin_snapshot_at(index);
        }
        Ok(())
    }

    pub fn save_vote(&mut self, vote: Vote) -> Result<(), Fatal> {
        self.update_member_state(|state| state.vote = Some(vote))
    }

    /// Records that the entries up to `upto` will no longer be sent to other members individually,
    /// so that their space can be reclaimed.
    pub fn purge_entries(&mut self, upto: EntryId) -> Result<(), Fatal> {
        self.update_member_state(|state| state.purge(upto))
    }

    /// Returns whether `upto` is not purged yet, and is covered by the snapshots that a restart may need.
    pub fn may_purge(&self, upto: LogIndex) -> bool {
        let purged = self.member_state().map(MemberState::purged_index);
        purged < Some(upto) && upto <= self.log.purgeable()
    }

    /// Purges everything that recovery does not need, to get space on a full disk.
    pub fn purge_for_space(&mut self) -> Result<(), Fatal> {
        let index = self.log.purgeable();
        if self.may_purge(index)
            && let Ok((term, _)) = self.log.reader().entry(index)
        {
            self.purge_entries(EntryId { term, index })?;
        }
        Ok(())
    }

    /// Records that this member must never take part in its cluster again.
    pub fn retire(&mut self) -> Result<(), Fatal> {
        self.update_member_state(|state| state.is_retired = true)
    }

    /// Adopts the leader's time, so that this member's own clock cannot make retries early if it takes over.
    pub fn follow_clock(&mut self, now: Timestamp) {
        if self.is_follower() && !planted::is(Bug::LeaderClockIgnored) {
            self.timestamper.set(now);
        }
    }

    /// Sets the amount by which the members' median wall clock is ahead of this machine's.
    pub(crate) fn correct_wall_clock(&mut self, offset_us: i64) {
        self.timestamper.correct_wall_clock(offset_us);
    }

    /// Returns the requests that a follower's scans for reclaimable space have produced. A leader logs its own.
    pub fn take_reclaim_requests(&mut self) -> Vec<ReclaimRequest> {
        if self.is_leading() {
            Vec::new()
        } else {
            std::mem::take(&mut self.replica_mut().reclaim_requests)
        }
    }

    /// Replaces the log and the queue with a copy from the leader that ends at `last`. No work item may be running.
    pub fn install_copy(
        &mut self,
        import: Import<S>,
        last: EntryId,
        membership: (EntryId, Membership),
    ) -> Result<(), Fatal> {
        assert!(!self.has_running_work(), "maintenance would use the old log");
        self.step_down();
        let mut state = self.replica_mut().state.clone();
        state.adopt_copy(last, membership);
        let failed = |error: &dyn std::error::Error| MemberError::Install(error.to_string());
        let table_bytes = self.table_bytes;
        let restore = |snapshot, source| tables::restore(snapshot, source, table_bytes);
        let restored = self.log.install(import, member::encode(&state), tables::is_page, restore);
        self.queue = restored.map_err(|error| failed(&error))?.map_err(|error| failed(&error))?;
        let level_max = self.replica_mut().level_max;
        let passes = self.replica_mut().passes.take().map(|_| Passes::default());
        self.replica = Some(Box::new(Replica::new(state)));
        self.replica_mut().passes = passes;
        self.set_level_max(level_max)?;
        self.group = OpenGroup::new(self.log.new_group());
        self.maintenance.restart_at(last.index);
        self.restart_erasure();
        self.set_admission(self.admission.disk_low, self.admission.no_leases);
        Ok(())
    }

    pub(in crate::shard) fn update_member_state(
        &mut self,
        change: impl FnOnce(&mut MemberState),
    ) -> Result<(), Fatal> {
        let state = &mut self.replica_mut().state;
        change(state);
        let purged = state.purged_index();
        let data = member::encode(state);
        Ok(self.log.save_replica(purged, data)?)
    }

    /// Applies the group in flight and sends its responses. Only this member proposes entries in
    /// its term, one group at a time, so a committed entry with records must be that group.
    fn apply_own_group(&mut self, entry: &Entry, out: &mut Outbox<S>) -> Result<(), Fatal> {
        let waiting = self.epoch_mut().and_then(|epoch| epoch.waiting.take());
        let Waiting { group, held } = waiting.expect("a proposal is in flight");
        let ProposedGroup { pending, stats, begun } = group.expect("the proposal is a group");
        let first = entry.payload.records().next().map(|record| record.stamp);
        let expected = pending.first().map(|pending| pending.stamp.0);
        assert_eq!(first, expected, "the entry is the group in flight");
        self.committed_at = self.timestamper.boot_time();
        let sync_us = self.committed_at.us_since(begun);
        self.group_scale.record_commit(stats.bytes, sync_us);
        out.commits.push(CommitStats { sync_us, ..stats });
        out.replies.extend(held);
        let appended = Appended { index: entry.id.index, bytes: entry.payload.bytes().clone() };
        self.apply_group(pending, &appended, out)
    }

    /// Applies the records of another leader epoch. Their effects concern clients that are not connected here.
    fn apply_records(&mut self, entry: &Entry) -> Result<(), Fatal> {
        for stored in entry.payload.records() {
            let record = Record::decode(stored.kind, stored.body)?;
            let id = RecordId { index: entry.id.index, record: stored.number };
            let timestamp = Timestamp(stored.stamp);
            let outcome = self.apply(place_of(id), timestamp, &record);
            tables::check(&self.queue)?;
            self.effects.clear();
            for row in rows_of(id, timestamp, &outcome) {
                self.log.add_row(row);
            }
        }
        Ok(())
    }
}

/// Decodes the payload of a membership entry.
pub fn membership_of(payload: &Payload) -> Result<Membership, MemberError> {
    let record = payload.records().next();
    member::decode(record.map_or(&[], |record| record.body))
}
