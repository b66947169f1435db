//! Begins and ends leader epochs and passes on the shard's proposals, as `cluster/leading/leadership.rs` does. Also keeps each
//! epoch's events together in the history.

use millpond_broker::shard::member::{self, Addresses, Membership};
use millpond_broker::shard::replica::Proposal;
use millpond_wal::Payload;

use super::{Step, member_id};
use crate::history::Event;
use crate::network::MachineNo;
use crate::observe::SimShard;
use crate::world::crash::Abort;
use crate::world::{Scheduled, World};

/// The typical time that a member takes to close its connections once it knows that it must, in microseconds.
const END_DELAY_US: u64 = 2_000;

/// One unbroken period in which the model accepts a shard's proposals.
#[derive(Default)]
pub(super) struct Epoch {
    /// Unique in the world.
    pub number: u64,
    pub term: u64,
    /// Clients may connect.
    pub is_serving: bool,
    /// A majority has confirmed the leader, and the shard has not been told yet.
    pub is_confirmed: bool,
    /// The last applied entry when the shard last took input.
    pub input_after: u64,
    /// The shard has taken input after a later leader committed an entry.
    pub has_stale_input: bool,
    /// The shard's time in its first round after a later leader had committed an entry.
    pub superseded_at: Option<u64>,
    /// A publish has passed the admission check or an append has arrived, so the queue may hold reservations.
    pub has_admitted: bool,
    /// Once a later epoch serves: the position of this epoch's `Stopped` event in the history.
    stopped_at: Option<usize>,
}

impl World {
    /// Passes the model's decisions to the shard: to step down, that it is confirmed, or to lead.
    pub(super) fn follow_leadership(&mut self, shard: &mut SimShard) {
        if self.process().must_step_down {
            // The request may arrive a few rounds after the connections were closed.
            if self.rng.percent(30) {
                return self.schedule_round();
            }
            self.process().must_step_down = false;
            self.stats.cluster.step_downs_in_flight += u64::from(shard.is_waiting());
            shard.step_down();
        }
        if let Some(epoch) = &mut self.process().epoch {
            if std::mem::take(&mut epoch.is_confirmed) {
                self.stats.cluster.confirmations += 1;
                shard.finish_confirmation(&mut self.machine.out);
            }
            return;
        }
        let Some(leadership) = self.leadership() else {
            return;
        };
        if leadership.blank.take_if(|blank| *blank <= shard.log().applied().0).is_some() {
            self.begin_epoch(shard);
        } else if leadership.blank.is_none() {
            if self.rng.percent(20) {
                self.append(self.membership());
            }
            let blank = self.append(Payload::blank());
            if let Some(leadership) = self.leadership() {
                leadership.blank = Some(blank);
            }
        }
    }

    fn begin_epoch(&mut self, shard: &mut SimShard) {
        let term = self.member().term;
        let is_inherited = self.process().clock.is_some();
        shard.lead(term);
        self.record(Event::LeaderClock { at: shard.now().0, real_us: self.now, is_inherited });
        self.cluster.epochs += 1;
        self.process().epoch =
            Some(Epoch { number: self.cluster.epochs, term, ..Epoch::default() });
    }

    /// Returns an entry that names all members as voters.
    fn membership(&self) -> Payload {
        let ids = self.all_members().map(member_id);
        Payload::membership(&member::encode(&Membership {
            voters: vec![ids.clone().collect()],
            members: ids.map(|id| (id, Addresses::default())).collect(),
        }))
    }

    /// Takes the shard's proposal, and notices the beginning and the end of serving.
    pub(super) fn report_to_cluster(&mut self, shard: &mut SimShard) -> Result<(), Abort> {
        let proposal = shard.take_proposal();
        if !shard.is_leading() {
            self.end_epoch();
        }
        let Some(epoch) = self.epoch() else {
            return Ok(());
        };
        let term = epoch.term;
        let is_serving = epoch.is_serving;
        if !is_serving && shard.serving_epoch().is_some() && !self.is_superseded() {
            self.begin_serving(shard);
        }
        // A deposed member has its epoch's end scheduled already.
        let Some(proposal) =
            proposal.filter(|_| self.leadership().is_some() && self.member().term == term)
        else {
            return Ok(());
        };
        match proposal {
            Proposal::Commit(_)
                if !self.is_draining && self.rng.permille(self.cluster_plan().refuse_permille) =>
            {
                self.trace_line(|| "a write is refused".to_owned());
                self.stats.cluster.refused_writes += 1;
                self.end_epoch_soon();
            }
            Proposal::Commit(payload) => {
                self.check_timestamps(shard, &payload)?;
                self.append(payload);
            }
            Proposal::Confirm => {
                if let Some(leadership) = self.leadership() {
                    leadership.confirming = Some([].into());
                }
                self.schedule_replication();
            }
        }
        Ok(())
    }

    fn begin_serving(&mut self, shard: &mut SimShard) {
        if let Some(deposed) = self.cluster.newest_serving.replace(self.machine.selected) {
            self.stats.cluster.overlapping_epochs += 1;
            if let Some(epoch) = &mut self.cluster.members[deposed].process.epoch {
                epoch.stopped_at = Some(self.history.events.len());
            }
            self.record(Event::Stopped);
        }
        if let Some(epoch) = &mut self.process().epoch {
            epoch.is_serving = true;
        }
        self.stats.cluster.leader_epochs += 1;
        self.started(shard);
    }

    pub(super) fn end_epoch_soon(&mut self) {
        if let Some(number) = self.epoch().map(|epoch| epoch.number) {
            let wait = self.rng.wait(END_DELAY_US);
            self.after(wait, Scheduled::Cluster(Step::EndEpoch(number)));
        }
    }

    /// Ends the selected member's epoch, if it has one, and closes its connections.
    pub(super) fn end_epoch(&mut self) {
        if self.process().epoch.take().is_none() {
            return;
        }
        self.trace_line(|| "the leader epoch ends".to_owned());
        let no = self.machine.selected;
        if self.cluster.newest_serving.take_if(|newest| *newest == no).is_some() {
            self.record(Event::Stopped);
        }
        if let Some(leadership) = self.leadership() {
            leadership.confirming = None;
        }
        self.process().must_step_down = true;
        self.interrupt_admin();
        self.machine.calls.clear();
        self.machine.edits.clear();
        self.close_connections();
        self.schedule_round();
    }

    pub(super) fn epoch(&self) -> Option<&Epoch> {
        self.member().process.epoch.as_ref()
    }

    /// Returns whether a later leader than that of the selected member's epoch has committed an entry.
    pub(super) fn is_superseded(&self) -> bool {
        self.epoch().is_some_and(|epoch| self.cluster.committed.last() > Some(&epoch.term))
    }

    pub(in crate::world) fn is_serving(&self, shard: &SimShard) -> bool {
        shard.is_leading() && self.epoch().is_some_and(|epoch| epoch.is_serving)
    }

    /// Returns the members that accept connections. All but one of them are deposed.
    pub(in crate::world) fn serving_members(&self) -> impl Iterator<Item = MachineNo> {
        self.all_members().filter(|&no| {
            let epoch = self.cluster.members[no].process.epoch.as_ref();
            epoch.is_some_and(|epoch| epoch.is_serving)
        })
    }

    /// Keeps the event for [`Self::merge_late_events`] if the selected member's epoch has ended in the history.
    /// Otherwise returns it.
    pub(in crate::world) fn keep_if_late(&mut self, event: Event) -> Option<Event> {
        let epoch = self.is_cluster().then(|| self.epoch()).flatten();
        let Some(position) = epoch.and_then(|epoch| epoch.stopped_at) else {
            return Some(event);
        };
        self.stats.cluster.deposed_deliveries += u64::from(matches!(event, Event::Delivered(_)));
        self.cluster.late_events.push((position, event));
        None
    }

    /// Inserts the events of each deposed leader before the end of its epoch.
    pub(in crate::world) fn merge_late_events(&mut self) {
        let mut late = std::mem::take(&mut self.cluster.late_events);
        late.sort_by_key(|(position, _)| *position);
        for (position, event) in late.into_iter().rev() {
            self.history.events.insert(position, event);
        }
    }
}
