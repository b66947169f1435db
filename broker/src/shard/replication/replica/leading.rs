//! The shard as the leader of a cluster.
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

use millpond_queue::Record;
use millpond_wal::storage::Storage;
use millpond_wal::{Appended, Payload};

use super::{Entry, ReclaimRequest};
use crate::host::clock::{BootTime, Clock};
use crate::shard::io::{Outbox, Output, StreamId};
use crate::shard::planted::{self, Bug};
use crate::shard::respond::Origin;
use crate::shard::rounds::group::Pending;
use crate::shard::{CommitStats, Fatal, Shard, tables};
use crate::status::cluster_state::LEVEL_MIN;

/// The next step that a leader's shard needs from the cluster. It takes no input until that is done.
#[derive(Debug)]
pub enum Proposal {
    /// Append this payload in the leader's term, and apply it once it is committed.
    Commit(Payload),
    /// Check that this member still leads, then call [`Shard::finish_confirmation`].
    Confirm,
}

/// One unbroken period as the leader.
pub(in crate::shard) struct LeaderEpoch {
    pub(super) term: u64,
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

    /// Sets whether publishes are refused because of the followers' disks.
    pub fn set_majority_disk_low(&mut self, is_low: bool) {
        self.replica_mut().is_majority_disk_low = is_low;
    }

    /// Returns the recovery epoch of this leader epoch, once its `Start` record is applied.
    pub fn serving_epoch(&self) -> Option<u32> {
        let epoch = self.epoch()?.recovery_epoch;
        (self.queue.recovery_epoch() == epoch).then_some(epoch)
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

    /// Applies the group in flight and sends its responses. Only this member proposes entries in
    /// its term, one group at a time, so a committed entry with records must be that group.
    pub(super) fn apply_own_group(
        &mut self,
        entry: &Entry,
        out: &mut Outbox<S>,
    ) -> Result<(), Fatal> {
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

    pub(super) fn epoch(&self) -> Option<&LeaderEpoch> {
        self.replica.as_ref()?.epoch.as_ref()
    }

    pub(in crate::shard) fn epoch_mut(&mut self) -> Option<&mut LeaderEpoch> {
        self.replica.as_mut()?.epoch.as_mut()
    }
}
