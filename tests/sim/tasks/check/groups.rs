//! Checks groups: what a request stores, a follow-up's counts, when it starts or dies, and what a command for it does to
//! its parts.
//!
//! A group's members come from the requests, and their states from each part's own explanation. Neither comes from the
//! broker's record of the group.

use std::collections::{BTreeMap, BTreeSet};

use millpond_protocol::call::{PartCounts, PartState};

use super::{Checked, Checker, Fault, Promise};
use crate::tasks::event::{GroupRequest, JobNo, PartFacts, Place, Wait};

#[derive(Default)]
pub struct Groups {
    /// By follow-up. A group leaves when the broker forgets it.
    pub all: BTreeMap<JobNo, Group>,
    parts: BTreeMap<Place, Part>,
    /// The follow-ups that have died in the current record without a reason that was known before it.
    unexplained_deaths: Vec<JobNo>,
    /// The jobs that have ended or returned in the current record.
    moved: Vec<JobNo>,
    /// The requests that have been stored.
    requests: BTreeSet<usize>,
}

#[derive(Debug)]
pub struct Group {
    wait: Wait,
    pub deadline: u64,
    /// In the order in which they were added.
    pub parts: Vec<Place>,
    keys: BTreeSet<u8>,
    /// The counts that the broker shows.
    shown: PartCounts,
    /// A seek, a purge or a deletion has come since those last agreed with its parts.
    is_lagging: bool,
    /// Its parts have allowed it to start at some time since it began to wait.
    may_start: bool,
    was_cancelled: bool,
    was_redriven: bool,
    /// The parts that the last cancel or redrive of the follow-up has yet to change.
    pub owed: BTreeSet<Place>,
}

struct Part {
    follow_up: JobNo,
    facts: PartFacts,
    /// A retry of its follow-up has gone on without it.
    is_left_out: bool,
}

impl Groups {
    pub fn is_part(&self, job: JobNo) -> bool {
        self.above(job).next().is_some()
    }

    pub fn has_stored(&self, request: usize) -> bool {
        self.requests.contains(&request)
    }

    pub fn facts(&self, part: Place) -> &PartFacts {
        &self.parts[&part].facts
    }

    /// Returns whether a command for a follow-up above this job may have cancelled it.
    pub(super) fn may_cancel(&self, job: JobNo) -> bool {
        self.above(job).any(|group| group.was_cancelled)
    }

    /// Returns whether a command for a follow-up above this job may have redriven it.
    pub(super) fn may_redrive(&self, job: JobNo) -> bool {
        self.above(job).any(|group| group.was_redriven)
    }

    /// Returns whether counts are those of parts in these states.
    pub fn agree(counts: &PartCounts, states: impl Iterator<Item = PartState> + Clone) -> bool {
        let count = |state| states.clone().filter(|it| *it == state).count() as u64;
        counts.total == states.clone().count() as u64
            && counts.succeeded == count(PartState::Succeeded)
            && counts.dead == count(PartState::Dead)
            && counts.removed == count(PartState::Removed)
            && counts.unfinished == count(PartState::Unfinished)
    }

    pub(super) fn explained(&mut self, place: Place, facts: PartFacts) {
        if let Some(part) = self.parts.get_mut(&place) {
            part.is_left_out &= facts.is_lost();
            part.facts = facts;
        }
        self.repay(place);
    }

    /// Notes a follow-up's counts, and checks that it lists every part that can still succeed.
    pub(super) fn counted(&mut self, job: JobNo, counts: PartCounts, listed: &[u64]) -> Checked {
        let may_leave_out = self.may_redrive(job);
        let Some(group) = self.all.get_mut(&job) else {
            return Ok(());
        };
        group.shown = counts;
        for (index, place) in (0..).zip(&group.parts) {
            let part = self.parts.get_mut(place).expect("a group has its parts");
            let is_allowed = part.facts.is_lost() && (group.was_redriven || may_leave_out);
            require!(
                Counts,
                listed.contains(&index) || is_allowed || group.is_lagging,
                "follow-up {job} has lost its part {place:?}: {:?}",
                part.facts
            );
            part.is_left_out = is_allowed && !listed.contains(&index);
        }
        Ok(())
    }

    /// Gives the roles of a dead letter to its copy. A follow-up is retried by that.
    pub(super) fn copied(&mut self, from: JobNo, to: JobNo, now: u64) {
        let old = Place::Job(from);
        let new = Place::Job(to);
        self.repay(old);
        if let Some(part) = self.parts.remove(&old) {
            let places = self.all.get_mut(&part.follow_up).into_iter().flat_map(|it| &mut it.parts);
            places.filter(|it| **it == old).for_each(|it| *it = new);
            self.parts.insert(new, part);
        }
        if let Some(group) = self.all.remove(&from) {
            for place in &group.parts {
                self.parts.entry(*place).and_modify(|it| it.follow_up = to);
            }
            self.all.insert(to, group);
            self.wait_again(to, now);
            self.redriven(to);
        }
    }

    /// Notes a cancel or a retry that is only for the parts of a follow-up.
    pub(super) fn edited(&mut self, job: JobNo, is_cancel: bool, is_accepted: bool) {
        if is_cancel {
            self.cancelled(job)
        } else {
            self.redriven(job)
        }
        if let Some(group) = self.all.get_mut(&job).filter(|_| !is_accepted) {
            group.owed.clear();
        }
    }

    pub(super) fn reset(&mut self) {
        self.all.values_mut().for_each(|it| it.is_lagging = true);
    }

    /// Notes that a job has ended or returned, which replaces any earlier command for it.
    pub(super) fn moved(&mut self, job: JobNo) {
        self.repay(Place::Job(job));
        self.moved.push(job);
        if let Some(group) = self.all.get_mut(&job) {
            group.owed.clear();
        }
    }

    /// Notes that a part has changed.
    fn repay(&mut self, place: Place) {
        let part = self.parts.get(&place);
        if let Some(group) = part.and_then(|it| self.all.get_mut(&it.follow_up)) {
            group.owed.remove(&place);
        }
    }

    pub(super) fn cancelled(&mut self, job: JobNo) {
        if let Some(group) = self.owe(job, |part| part.facts.is_open) {
            group.was_cancelled = true;
        }
    }

    pub(super) fn redriven(&mut self, job: JobNo) {
        if let Some(group) = self.owe(job, |part| part.facts.has_letter) {
            group.was_redriven = true;
        }
    }

    pub(super) fn wait_again(&mut self, job: JobNo, now: u64) {
        if let Some(group) = self.all.get_mut(&job) {
            group.deadline = now + group.wait.timeout_ms * 1_000;
            group.may_start = false;
        }
    }

    /// Notes that these parts of a follow-up must change.
    fn owe(&mut self, job: JobNo, is_owed: fn(&Part) -> bool) -> Option<&mut Group> {
        let group = self.all.get_mut(&job)?;
        let parts = group.parts.iter().copied();
        group.owed = parts.filter(|it| is_owed(&self.parts[it])).collect();
        Some(group)
    }

    /// Returns the group of which a job is a part, and then the groups around that.
    fn above(&self, job: JobNo) -> impl Iterator<Item = &Group> {
        let parent = |job: &JobNo| Some(self.parts.get(&Place::Job(*job))?.follow_up);
        std::iter::successors(parent(&job), parent).map_while(|job| self.all.get(&job))
    }

    fn states(&self, group: &Group) -> impl Iterator<Item = PartState> + Clone {
        let parts = group.parts.iter().map(|part| &self.parts[part]);
        parts.filter(|it| !it.is_left_out).map(|it| it.facts.state)
    }

    fn has_succeeded(&self, group: &Group) -> bool {
        self.states(group).all(|it| it == PartState::Succeeded)
    }

    fn has_ended(&self, group: &Group) -> bool {
        group.parts.iter().all(|it| !self.facts(*it).is_open)
    }

    /// Returns whether a follow-up has no more to wait for.
    fn is_due(&self, group: &Group, now: u64) -> bool {
        self.has_ended(group) && group.owed.is_empty() || now >= group.deadline
    }

    fn may_start(&self, group: &Group, now: u64) -> bool {
        (self.has_succeeded(group) || group.wait.partial) && self.is_due(group, now)
    }

    fn may_die(&self, job: JobNo, now: u64) -> bool {
        let group = &self.all[&job];
        !group.wait.partial && !self.has_succeeded(group) && self.is_due(group, now)
    }

    fn describe(&self, job: JobNo) -> String {
        let group = &self.all[&job];
        let states = Vec::from_iter(self.states(group));
        format!("its parts are {states:?} in {group:?}")
    }
}

impl Checker {
    /// Checks that a request has stored all of its messages but the repeats, and adds them to their groups.
    pub(super) fn grouped(&mut self, request: &GroupRequest) -> Checked {
        let groups = &mut self.groups;
        let is_repeat = !groups.requests.insert(request.first);
        self.counts.groups_repeated += u64::from(is_repeat);
        let joined = request.acked.map(Place::Job);
        let joined = joined.and_then(|job| Some(groups.parts.get(&job)?.follow_up));
        for (nth, (role, place)) in request.members.iter().enumerate() {
            let follow_up = match role.part_of {
                Some(above) => request.members[above].1.and_then(Place::job),
                None => joined.filter(|_| role.joins),
            };
            let group = follow_up.and_then(|job| groups.all.get_mut(&job));
            let is_new = match (&group, role.part_key) {
                (Some(group), Some(key)) => !group.keys.contains(&key),
                (Some(_), None) => true,
                (None, _) => role.part_of.is_none() && !role.joins,
            };
            require!(
                WholeGroup,
                place.is_some() == (is_new && !is_repeat),
                "message {nth} is stored at {place:?}, for {request:?} and {group:?}"
            );
            self.counts.part_keys_repeated += u64::from(group.is_some() && !is_new);
            let Some(place) = *place else { continue };
            if let Some((follow_up, group)) = follow_up.zip(group) {
                self.counts.parts_joined += u64::from(role.joins);
                group.parts.push(place);
                group.keys.extend(role.part_key);
                groups
                    .parts
                    .insert(place, Part { follow_up, facts: PartFacts::NEW, is_left_out: false });
            }
            if let Some((job, wait)) = place.job().zip(role.wait) {
                self.counts.groups_nested += u64::from(follow_up.is_some());
                self.jobs[job].is_follow_up = true;
                groups.all.insert(job, Group::new(wait, self.now));
            }
        }
        Ok(())
    }

    /// Checks that a group was no longer needed when the broker forgot it.
    pub(super) fn forgotten(&mut self, job: JobNo, is_follow_up_kept: bool) -> Checked {
        let group = &self.groups.all[&job];
        let mut parts = group.parts.iter().map(|it| self.groups.facts(*it));
        require!(
            Counts,
            !is_follow_up_kept && parts.all(|it| !it.is_open && !it.has_letter),
            "follow-up {job} has lost its counts: {}",
            self.groups.describe(job)
        );
        if let Some(group) = self.groups.all.remove(&job)
            && !group.may_start
            && !group.wait.partial
        {
            self.never_to_start.insert(job);
        }
        Ok(())
    }

    /// Checks every group at the end of a record.
    pub(super) fn check_groups(&mut self) -> Checked {
        let groups = &mut self.groups;
        let now = self.now;
        // A step that returns a nested follow-up may also change its parts, and their events can come first.
        for job in std::mem::take(&mut groups.moved) {
            groups.repay(Place::Job(job));
        }
        for job in std::mem::take(&mut groups.unexplained_deaths) {
            require!(
                AfterParts,
                groups.may_die(job, now),
                "follow-up {job} died too soon: {}",
                groups.describe(job)
            );
        }
        for job in Vec::from_iter(groups.all.keys().copied()) {
            let group = &groups.all[&job];
            let agrees = Groups::agree(&group.shown, groups.states(group));
            // Excuse: recount.
            require!(
                Counts,
                agrees || group.is_lagging,
                "follow-up {job} shows other counts than its parts: {}",
                groups.describe(job)
            );
            // Excuse: late part.
            let may_start = groups.may_start(group, now);
            groups.all.entry(job).and_modify(|group| {
                group.may_start |= may_start;
                group.is_lagging &= !agrees;
            });
        }
        Ok(())
    }

    pub(super) fn start_after_parts(&mut self, job: JobNo) -> Checked {
        require!(
            AfterParts,
            !self.never_to_start.contains(&job),
            "follow-up {job} started after its group was forgotten"
        );
        let Some(group) = self.groups.all.get(&job) else {
            return Ok(());
        };
        let has_succeeded = self.groups.has_succeeded(group);
        require!(
            AfterParts,
            group.may_start || self.groups.may_start(group, self.now),
            "follow-up {job} started early: {}",
            self.groups.describe(job)
        );
        self.counts.follow_ups_run += u64::from(has_succeeded);
        self.counts.follow_ups_run_partially += u64::from(!has_succeeded);
        Ok(())
    }

    /// Notes that a job has died without a failure of its own, and returns whether it is a follow-up.
    pub(super) fn die_of_parts(&mut self, job: JobNo) -> bool {
        let groups = &mut self.groups;
        let is_follow_up = groups.all.contains_key(&job);
        // A nested follow-up may have died in the same record, whose changes to parts are reported last.
        if is_follow_up && !groups.may_die(job, self.now) {
            groups.unexplained_deaths.push(job);
        }
        self.counts.follow_ups_dead += u64::from(is_follow_up);
        is_follow_up
    }
}

impl Group {
    fn new(wait: Wait, now: u64) -> Self {
        Self {
            wait,
            deadline: now + wait.timeout_ms * 1_000,
            parts: Vec::new(),
            keys: BTreeSet::new(),
            shown: PartCounts::default(),
            is_lagging: false,
            may_start: false,
            was_cancelled: false,
            was_redriven: false,
            owed: BTreeSet::new(),
        }
    }
}
