//! One iteration of a member's shard thread, with the steps of `runner/replica.rs` in the same order.

use millpond_protocol::Timestamp;

use crate::observe::SimShard;
use crate::world::crash::Abort;
use crate::world::{InboxEntry, World};

/// How long the thread sleeps while it waits for the cluster or for disk space, in microseconds.
const WAIT_US_MAX: u64 = 20_000;
/// Percentage of applied entries after which a member's state is compared with the first member's.
const COMPARE_PERCENT: u64 = 10;

impl World {
    /// Runs a round of the selected member and schedules the next.
    pub(in crate::world) fn member_round(&mut self) {
        self.machine.next_round = None;
        let paused_until = self.process().paused_until;
        if paused_until > self.now {
            return self.machine.round_by(paused_until);
        }
        self.on_member(self.machine.selected, |world, shard| {
            world.try_member_round(shard)?;
            let process = world.process();
            let is_blocked = !process.unwritten.is_empty() || process.staged.is_some();
            let wait = if shard.is_waiting() {
                WAIT_US_MAX
            } else {
                match shard.wait_us() {
                    _ if !world.machine.inbox.is_empty() => 1,
                    _ if is_blocked => WAIT_US_MAX,
                    0 => 1 + world.rng.below(world.plan.delays.round_us),
                    us => us,
                }
            };
            world.machine.round_by(world.now + wait);
            world.stats.counts.rounds += 1;
            Ok(())
        });
    }

    fn try_member_round(&mut self, shard: &mut SimShard) -> Result<(), Abort> {
        // 1. Serve the consensus layer.
        self.exchange_clock(shard);
        self.note_if_superseded(shard);
        let was_waiting = shard.is_waiting();
        self.finish_jobs(shard)?;
        self.follow_leadership(shard);
        // A write may take longer than its replication.
        if self.process().unwritten.is_empty() || self.rng.percent(80) {
            self.write_unwritten(shard)?
        } else {
            self.schedule_round()
        }
        self.apply_committed(shard)?;
        self.install_if_ready(shard)?;
        // 2. Serve clients.
        if !shard.is_waiting() {
            shard.detect_stall();
            if was_waiting {
                self.dispatch_and_flush(shard)?;
            }
            self.take_input(shard)?;
        }
        self.report_to_cluster(shard)?;
        // 3. Do the maintenance.
        if self.process().staged.is_none() {
            let segments = shard.log().stats().segments;
            shard.plan_maintenance(&mut self.machine.out)?;
            let has_removed = shard.is_follower() && shard.log().stats().segments < segments;
            self.stats.cluster.follower_removals += u64::from(has_removed);
        }
        self.flush_checked(shard)?;
        shard.confirm_if_due()?;
        if self.is_serving(shard) && self.rng.percent(5) {
            self.record_floors(shard);
            self.record_idle_lanes(shard);
            self.record_explanations(shard);
        }
        if self.is_serving(shard) {
            self.tend_lanes(shard);
        }
        Ok(())
    }

    /// Publishes the leader's time, or adopts it.
    fn exchange_clock(&mut self, shard: &mut SimShard) {
        if shard.is_leading() {
            self.process().clock = Some((shard.now().0, self.now));
        } else if let Some(time) = self.member().cluster_time(self.now) {
            shard.follow_clock(Timestamp(time));
        }
    }

    /// Installs the results of jobs. They do not wait for a proposal, as input does.
    fn finish_jobs(&mut self, shard: &mut SimShard) -> Result<(), Abort> {
        for entry in std::mem::take(&mut self.machine.inbox) {
            match entry {
                InboxEntry::JobDone(failed, done) => {
                    if failed {
                        self.machine.disk.set_sync_failed();
                    }
                    shard.work_done(*done)?;
                }
                input @ InboxEntry::Input(..) => self.machine.inbox.push_back(input),
            }
        }
        Ok(())
    }

    fn apply_committed(&mut self, shard: &mut SimShard) -> Result<(), Abort> {
        let last = self.process().committed.min(shard.log().durable().0);
        for index in shard.log().applied().0 + 1..=last {
            let entry = self.read_entry(shard, index)?;
            shard.apply_committed(&entry, &mut self.machine.out)?;
            self.follow_tasks(shard);
            if !self.cluster.states.contains_key(&entry.id.index)
                || self.rng.percent(COMPARE_PERCENT)
            {
                self.check_state(shard)?;
            }
            self.check_digests(shard, &entry)?;
            if self.leadership().is_some() {
                // The next epoch may be waiting for this entry.
                self.schedule_round();
            }
        }
        Ok(())
    }

    fn take_input(&mut self, shard: &mut SimShard) -> Result<(), Abort> {
        self.flush_checked(shard)?;
        while let Some(InboxEntry::Input(input, note)) = self.machine.inbox.pop_front() {
            if self.is_serving(shard) {
                self.note_input(shard);
                self.check_admission(shard, &input)?;
                self.record_input(note, shard);
            }
            input.pass_to(shard, &mut self.machine.out);
            if shard.is_group_full() {
                break;
            }
        }
        shard.check_intact()?;
        if !shard.has_unconfirmed_responses() {
            shard.dispatch_before_commit(&mut self.machine.out);
        }
        shard.commit_group_if_due(&mut self.machine.out)?;
        shard.request_confirmation_if_needed(&mut self.machine.out);
        if !shard.is_waiting() {
            self.dispatch_and_flush(shard)?;
        }
        Ok(())
    }

    fn dispatch_and_flush(&mut self, shard: &mut SimShard) -> Result<(), Abort> {
        self.flush_checked(shard)?;
        shard.dispatch_due(&mut self.machine.out);
        shard.raise_level(self.level());
        shard.log_reclaim_requests();
        self.flush_checked(shard)
    }

    /// Checks that the responses in the outbox may be sent, sends them, and records the effects of a commit.
    fn flush_checked(&mut self, shard: &mut SimShard) -> Result<(), Abort> {
        self.is_powered()?;
        self.check_responses()?;
        let is_committed = !self.machine.out.commits.is_empty();
        // A shard may apply its last commit and step down in one round. That commit's deliveries need their sample too.
        if self.epoch().is_some_and(|epoch| epoch.is_serving) {
            self.record_flow(shard);
            self.record_lanes(shard);
        }
        self.flush(shard);
        if is_committed {
            self.record_applied_admin(shard);
            if self.is_serving(shard) {
                self.record_initial_floors(shard);
            }
        }
        Ok(())
    }
}
