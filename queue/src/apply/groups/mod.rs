//! The rules of groups, after `publish/groups.rs` has stored their messages.
//!
//! A group consists of *parts*, which are jobs, and a *follow-up*, which is a job that waits until
//! the parts have ended. Both are *members* of the group.
//!
//! Rules outside this module only update a group's counts of parts, through the hooks in `members`
//! and `returns`. Everything else happens when a `Step` record *visits* a group: `judge` releases
//! or dead-letters the follow-up, and `cascade` cancels, redrives or removes the parts.
//!
//! A step counts its cost in rows and not with `Queue::work`, so that every broker in a cluster
//! stops at the same point.

mod cascade;
mod judge;
mod members;
mod returns;
mod rights;

use millpond_protocol::{ErrorCode, Timestamp};

use crate::effect::{Applied, Effect};
use crate::level::Level;
use crate::limits::{GROUP_RECHECK_MS, GROUP_STEP_COST_MAX};
use crate::queue::{Queue, RecordMeta};
use crate::record::{GroupId, GroupsRecord};
use crate::state::groups::{Cascade, Group, Part, parts_from};
use crate::state::history::Task;
use crate::state::volatile::timers::Timer;

/// The cost of visiting a group, or of editing one part. Reading a row costs 1.
const EDIT_COST: u64 = 12;
/// The cost of reviewing or removing the rows of one member.
const MEMBER_COST: u64 = 4;

/// The cost that a step may still incur.
struct Budget(u64);

impl Budget {
    fn spend(&mut self, cost: u64) {
        self.0 = self.0.saturating_sub(cost);
    }

    fn is_spent(&self) -> bool {
        self.0 == 0
    }

    /// Returns the number of members that the remaining budget covers, which is at least 1.
    fn members(&self) -> usize {
        self.0.div_ceil(MEMBER_COST).max(1) as usize
    }
}

impl Queue {
    pub(super) fn apply_groups(
        &mut self,
        at: RecordMeta,
        record: &GroupsRecord,
        out: &mut Vec<Effect>,
    ) -> Applied {
        if let Err(error) = self.legacy_require(Level::Outages, ErrorCode::InvalidPolicy) {
            return Applied::Error(error);
        }
        match record {
            GroupsRecord::Step => self.step_groups(at, out),
            GroupsRecord::Rights(rights) => {
                (self.groups.rights).insert(Task::NextRecord.key(), rights.clone());
            }
        }
        Applied::Done
    }

    /// Marks the existing groups that have dead parts, so that they are kept for as long as those
    /// dead letters exist. New groups get this mark when a part dies.
    pub(super) fn upgrade_groups(&mut self) {
        let rows = self.groups.rows.range(..);
        let with_dead = rows.filter_map(|(id, it)| (it.counts.dead > 0).then_some(id));
        for id in Vec::from_iter(with_dead) {
            (self.groups.rows).edit(id, |group| group.first_dead = Some(0));
        }
    }

    /// Makes dispatch propose a step at this time.
    pub(super) fn arm_group_timer(&mut self, at: Timestamp) {
        self.scheduler.timers.arm(Timer::Groups, at);
    }

    fn step_groups(&mut self, at: RecordMeta, out: &mut Vec<Effect>) {
        let mut budget = Budget(GROUP_STEP_COST_MAX);
        // Reviews come first, because the counts may be out of date until they are complete.
        while !budget.is_spent() {
            if let Some(id) = self.groups.reviews.first_in(..) {
                self.continue_review(id, &mut budget);
                continue;
            }
            let due = self.groups.agenda.range(..=(self.last, u64::MAX)).next();
            let Some(id) = due.map(|(_, id)| *id) else {
                break;
            };
            self.visit(at, id, &mut budget, out);
            budget.spend(EDIT_COST);
        }
        if let Some(due) = self.groups.next_due() {
            self.arm_group_timer(due.max(self.last));
        }
    }

    /// Does the work that is due in a group, and schedules its next visit.
    fn visit(&mut self, at: RecordMeta, id: GroupId, budget: &mut Budget, out: &mut Vec<Effect>) {
        let Some(group) = self.groups.get(id).map(|group| group.into_owned()) else {
            return;
        };
        let next = match &group.cascade {
            Some(Cascade::Remove) => self.remove_parts(id, &group, budget),
            Some(Cascade::Edit { .. }) => self.edit_parts(at, id, &group, budget, out),
            None if self.is_waiting(id, &group) => self.judge(at, id, &group),
            None if self.is_in_use(id, &group) => self.next_recheck(),
            None if group.first_dead.is_some() => self.find_dead_part(id, &group, budget),
            None => {
                (self.groups.rows).edit(id, |group| group.cascade = Some(Cascade::Remove));
                self.last
            }
        };
        self.schedule_visit(id, next);
    }

    /// Advances `first_dead` towards the first part that still has a dead letter. Returns the time of the next visit.
    fn find_dead_part(&mut self, id: GroupId, group: &Group, budget: &mut Budget) -> Timestamp {
        let mut first_dead = None;
        let mut next = self.last;
        let from = group.first_dead.unwrap_or_default();
        for (key, part) in self.groups.parts.range(parts_from(id, from)) {
            if self.has_dead_letter(group, &part) {
                next = self.next_recheck();
            }
            if next > self.last || budget.is_spent() {
                first_dead = Some(key.index);
                break;
            }
            budget.spend(MEMBER_COST);
        }
        (self.groups.rows).edit(id, |group| group.first_dead = first_dead);
        next
    }

    fn has_dead_letter(&self, group: &Group, part: &Part) -> bool {
        match self.subscriptions.get(&part.subscription) {
            Some(sub) => sub.dead.contains(part.offset),
            // The dead letters of a deleted subscription have no index, but they pin their bodies.
            None => (group.queue(part.subscription))
                .is_some_and(|queue| self.pins.has_body((queue.topic_id, part.body()))),
        }
    }

    /// Returns when to check a kept group again. It is a whole second, so that many groups share one step.
    fn next_recheck(&self) -> Timestamp {
        let at = self.last.plus_ms(GROUP_RECHECK_MS).0;
        Timestamp(at - at % 1_000_000)
    }

    fn schedule_visit(&mut self, id: GroupId, at: Timestamp) {
        self.groups.schedule(id, at);
        self.arm_group_timer(at);
    }
}
