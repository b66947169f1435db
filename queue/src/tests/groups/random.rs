//! Random commands on groups. The checks use only what a client has sent and can look up.

use std::collections::{BTreeMap, BTreeSet};

use super::*;
use crate::limits::GROUP_PAUSE_MS;
use crate::{BulkOperation, BulkRecord};
use MessageState::{Leased, Ready, Scheduled};

/// A job, by the index of its queue and its offset.
type Job = (usize, u64);

/// The client's record of a group.
#[derive(Debug, Default)]
struct Known {
    parts: Vec<Job>,
    is_partial: bool,
    /// At some time since it last returned, its parts or its deadline have allowed it to run.
    may_run: bool,
    was_unfinished: bool,
}

struct World {
    flows: Flows,
    lines: [Line; 3],
    groups: BTreeMap<Job, Known>,
    /// The result of each job's latest success.
    succeeded: BTreeMap<Job, Option<String>>,
    /// The jobs whose dead letters have been purged, which a retry of their follow-up leaves out.
    erased: BTreeSet<Job>,
    leases: Vec<(usize, Line, LeaseName)>,
    dice: u64,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut flows = Flows::new();
        let rules = SubscriptionRules::new().fair(seed.is_multiple_of(2));
        let lines = [flows.home, flows.work, flows.line("kept", retaining(), rules)];
        flows.register(lines[0]);
        if seed.is_multiple_of(3) {
            flows.set_history(lines[1], 0);
        }
        Self {
            flows,
            lines,
            groups: BTreeMap::new(),
            succeeded: BTreeMap::new(),
            erased: BTreeSet::new(),
            leases: Vec::new(),
            dice: seed,
        }
    }

    fn roll(&mut self, sides: usize) -> usize {
        self.dice = (self.dice.wrapping_mul(6_364_136_223_846_793_005)).wrapping_add(1);
        (self.dice >> 33) as usize % sides
    }

    fn tree(&mut self, depth: usize) -> GroupMessage {
        let line = self.roll(3);
        let line = self.lines[line];
        if depth > 0 && (depth > 2 || self.roll(4) > 0) {
            return job(line);
        }
        let parts = (0..self.roll(5)).map(|_| self.part(depth + 1));
        let tree = after(line, parts.collect());
        match self.roll(6) {
            0 | 1 => partial(tree),
            2 => within(HOUR_MS, tree),
            3 => partial(within(HOUR_MS, tree)),
            _ => within(300 * DAY_MS, tree),
        }
    }

    fn part(&mut self, depth: usize) -> GroupMessage {
        let part = self.tree(depth);
        match self.roll(8) {
            key @ 0..3 => with_key(&key.to_string(), part),
            _ => part,
        }
    }

    /// Notes the messages of a tree that have been stored.
    fn learn(
        &mut self,
        tree: &GroupMessage,
        follow_up: Option<Job>,
        sent: &mut impl Iterator<Item = (u64, bool)>,
    ) {
        let (offset, is_duplicate) = sent.next().unwrap();
        let line = self.lines.iter().position(|it| it.name == tree.topic);
        let job = (line.unwrap(), offset);
        if !is_duplicate {
            if let Some(follow_up) = follow_up {
                self.groups.get_mut(&follow_up).unwrap().parts.push(job);
            }
            if let Some(after) = &tree.after {
                self.groups.entry(job).or_default().is_partial = after.partial;
            }
        }
        for part in tree.after.iter().flat_map(|after| &after.parts) {
            self.learn(part, Some(job), sent);
        }
    }

    fn is_unfinished(&self, job: Job) -> bool {
        let queue = &self.flows.rig.queue;
        let now = self.flows.rig.now;
        let status = queue.message_status(self.lines[job.0].sub, Offset(job.1), now);
        let state = status.and_then(|it| it.state);
        matches!(state, Some(Ready | Scheduled | Leased))
    }

    /// Returns the number of parts that have succeeded, that are unfinished, and that have failed.
    fn expected(&self, known: &Known) -> [u64; 3] {
        let mut counts = [0; 3];
        for part in &known.parts {
            let ends = [self.succeeded.contains_key(part), self.is_unfinished(*part), true];
            counts[ends.iter().position(|it| *it).unwrap()] += 1;
        }
        counts
    }

    fn shown(&self, (index, offset): Job) -> Option<PartPage> {
        let mut call = ListParts::new("");
        call.results = true;
        self.flows.list(self.lines[index], offset, &call).ok()
    }

    fn has_open_part(&self, known: &Known) -> bool {
        known.parts.iter().any(|part| self.is_unfinished(*part))
    }

    fn may_be_left_out(&self, part: &Job) -> bool {
        self.erased.contains(part)
            && !self.succeeded.contains_key(part)
            && !self.is_unfinished(*part)
    }

    /// Notes that a copy has taken a job's place.
    fn note_copy(&mut self, job: Job, offset: u64) {
        let copy = (job.0, offset);
        let parts = self.groups.values_mut().flat_map(|it| &mut it.parts);
        parts.filter(|it| **it == job).for_each(|it| *it = copy);
        if let Some(known) = self.groups.remove(&job) {
            self.groups.insert(copy, known);
        }
        if let Some(result) = self.succeeded.remove(&job) {
            self.succeeded.insert(copy, result);
        }
    }

    /// Notes the follow-ups that may run now.
    fn observe(&mut self) {
        for job in Vec::from_iter(self.groups.keys().copied()) {
            let is_unfinished = self.is_unfinished(job) && self.shown(job).is_some();
            let known = self.groups.get_mut(&job).unwrap();
            known.may_run &= known.was_unfinished || !is_unfinished;
            known.was_unfinished = is_unfinished;
        }
        let may_run = |(job, known): &(&Job, &Known)| {
            let is_done = |it: &Job| self.succeeded.contains_key(it) || self.may_be_left_out(it);
            let is_late =
                || (self.shown(**job)).is_some_and(|it| it.counts.deadline <= self.flows.rig.now);
            (known.is_partial || known.parts.iter().all(is_done))
                && (!self.has_open_part(known) || is_late())
        };
        let pending = self.groups.iter().filter(|(_, known)| !known.may_run);
        for job in Vec::from_iter(pending.filter(may_run).map(|(job, _)| *job)) {
            self.groups.get_mut(&job).unwrap().may_run = true;
        }
    }

    /// Does all work that is due, and checks the counts and that no follow-up waits without a reason.
    fn settle(&mut self) {
        // A seek or a purge in steps puts a follow-up off for a moment.
        for pause_ms in [0, GROUP_PAUSE_MS] {
            self.flows.rig.wait(pause_ms);
            while self.flows.round() {
                self.observe();
            }
        }
        for (job, known) in &self.groups {
            let Some(PartPage { counts: shown, parts, .. }) = self.shown(*job) else {
                assert!(!self.is_unfinished(*job), "{job:?} has lost its group");
                continue;
            };
            let mut left_out = 0;
            for (index, part) in (0..).zip(&known.parts) {
                let Some(listed) = parts.iter().find(|it| it.index == index) else {
                    assert!(self.may_be_left_out(part), "{job:?} has lost {part:?}");
                    left_out += 1;
                    continue;
                };
                let result = self.succeeded.get(part).cloned().flatten();
                assert!(listed.result == result || listed.result_error.is_some(), "{listed:?}");
            }
            let counts = [shown.succeeded, shown.unfinished, shown.failed() + left_out];
            assert_eq!(counts, self.expected(known), "the counts of {job:?}");
            let sub = self.lines[job.0].sub;
            if self.is_unfinished(*job) && self.flows.rig.reasons(sub, job.1) == ["parts"] {
                assert!(self.has_open_part(known) && shown.deadline > self.flows.rig.now);
            }
        }
    }

    fn take(&mut self, index: usize) {
        self.settle();
        let line = self.lines[index];
        for lease in self.flows.take(line) {
            let known = self.groups.get(&(index, lease.offset.0));
            assert!(known.is_none_or(|it| it.may_run), "{lease:?} has started early: {known:?}");
            self.leases.push((index, line, lease));
        }
    }

    /// Settles a lease unless it has ended: with an ack if `how` is 0, and otherwise in another way.
    fn finish(&mut self, nth: usize, how: usize) {
        let (index, line, lease) = self.leases.swap_remove(nth);
        let job = (index, lease.offset.0);
        if self.flows.rig.queue.timed_lease(line.sub, lease).is_none() {
            return;
        }
        let is_part = self.flows.rig.queue.part_of(line.sub, lease.offset).is_some();
        let mut groups = self.groups.iter();
        let follow_up = groups.find(|(_, known)| known.parts.contains(&job));
        let mut result = None;
        match (how, follow_up.map(|(job, _)| *job).filter(|_| is_part)) {
            (1, _) => return self.flows.reject(line, lease),
            (2, _) => {
                let release = Action::Release { delay_ms: None };
                return self.flows.rig.act(line.sub, lease, release).unwrap();
            }
            (3, Some(follow_up)) => {
                let trees = vec![joining(self.part(1)), joining(self.part(1))];
                let sent = self.flows.send(Some((line, lease)), trees.clone());
                let mut sent = sent.unwrap().into_iter();
                for tree in &trees {
                    self.learn(tree, Some(follow_up), &mut sent);
                }
            }
            _ => self.flows.ack_with(line, lease, result.insert(self.dice.to_string())),
        }
        self.succeeded.insert(job, result);
    }

    fn edit(&mut self, index: usize) {
        let line = self.lines[index];
        let offset = self.roll(self.flows.rig.queue.topics[&line.topic].next as usize + 1) as u64;
        let operator = "ops".to_owned();
        let change = match self.roll(7) {
            0 => Change::Cancel,
            1 => Change::CancelRunning,
            2 => Change::RunNow,
            3 => Change::Reschedule(self.flows.rig.now),
            4 => Change::DeadLetterRunning { operator },
            _ => Change::RunAgain,
        };
        self.flows.edit(line, change, offset);
    }

    fn edit_dead(&mut self, index: usize) {
        let line = self.lines[index];
        let letters = self.flows.rig.dead_letters(line.name, "run");
        let Some((at, letter)) = letters.get(self.roll(letters.len().max(1))) else {
            return;
        };
        let job = (index, letter.source_offset.0);
        let next = self.flows.rig.queue.topics[&line.topic].next;
        let change = match self.roll(7) {
            0 => Change::Purge,
            1 => Change::Redrive(RedriveTarget::Topic),
            2 => {
                self.flows.resend(line, job.1, RedriveTarget::Topic);
                return self.note_copy(job, next);
            }
            _ => Change::Redrive(RedriveTarget::Subscription),
        };
        let letters = self.flows.dead_letters(line);
        let result = self.flows.edit_in(letters, change.clone(), *at);
        match change {
            _ if result != EditResult::Changed => {}
            Change::Purge => _ = self.erased.insert(job),
            Change::Redrive(RedriveTarget::Topic) => self.note_copy(job, next),
            _ => {}
        }
    }

    /// Deletes a subscription, and creates it again. The jobs that had returned to it may have been left as copies.
    fn replace(&mut self, index: usize, deletion: &Record<'_>) {
        self.settle();
        let line = self.lines[index];
        let queue = &self.flows.rig.queue;
        let body = |queue: &Queue, at| queue.body_of(line.topic, Offset(at));
        let is_member = |queue: &Queue, sub, at| {
            queue.part_of(sub, Offset(at)).is_some() || queue.part_counts(sub, Offset(at)).is_some()
        };
        let next = queue.topics[&line.topic].next;
        let members = (0..next).filter(|at| is_member(queue, line.sub, *at));
        let members = BTreeMap::from_iter(members.map(|at| (body(queue, at), at)));
        self.flows.rig.apply(deletion);
        self.flows.settle();
        self.lines[index] = self.flows.recreate(line);
        for copy in next..self.flows.rig.queue.topics[&line.topic].next {
            let queue = &self.flows.rig.queue;
            if is_member(queue, self.lines[index].sub, copy) {
                self.note_copy((index, members[&body(queue, copy)]), copy);
            }
        }
    }

    fn reset(&mut self, index: usize) {
        let Line { topic, sub, .. } = self.lines[index];
        let at = self.roll(self.flows.rig.queue.topics[&topic].next as usize + 1);
        let operation = match self.roll(7) {
            0 => BulkOperation::Purge(topic),
            1 => BulkOperation::DeleteSubscription(sub),
            2 | 3 => BulkOperation::Seek(sub, StartPosition::Earliest),
            4 => BulkOperation::Seek(sub, StartPosition::Latest),
            _ => BulkOperation::Seek(sub, StartPosition::At(Offset(at as u64))),
        };
        let record = match self.roll(2) {
            0 => Record::Bulk(BulkRecord::Begin(operation)),
            _ => operation.record(),
        };
        match operation {
            BulkOperation::DeleteSubscription(_) => self.replace(index, &record),
            _ => drop(self.flows.rig.apply(&record)),
        }
    }

    fn act(&mut self) {
        let index = self.roll(3);
        match self.roll(32) {
            0..4 => {
                let tree = self.tree(0);
                let sent = self.flows.send(None, vec![tree.clone()]).unwrap();
                self.learn(&tree, None, &mut sent.into_iter());
            }
            4..9 => self.take(index),
            9..19 if !self.leases.is_empty() => {
                let nth = self.roll(self.leases.len());
                let how = self.roll(7);
                self.finish(nth, how);
            }
            9..22 => self.edit(index),
            22..26 => self.edit_dead(index),
            26 | 27 => self.reset(index),
            28 => self.flows.rig.restart_from_snapshot(),
            29 => {
                let ms = [1_000, HOUR_MS, DAY_MS][self.roll(3)];
                self.flows.rig.wait(ms);
            }
            _ => drop(self.flows.round()),
        }
        self.observe();
    }

    /// Lets all jobs succeed. No follow-up may be left, although some have deadlines that are far ahead.
    fn drain(&mut self) {
        for _ in 0..100 {
            (0..3).for_each(|index| self.take(index));
            if self.leases.is_empty() {
                let mut lines = self.lines.iter();
                if lines.all(|it| self.flows.rig.view(it.sub).backlog == 0) {
                    return;
                }
                self.flows.rig.wait(HOUR_MS);
            }
            while !self.leases.is_empty() {
                self.finish(0, 0);
            }
            self.observe();
        }
        panic!("some job waits for ever");
    }
}

/// `MILLPOND_GROUP_SEEDS=FIRST..END` selects other seeds.
#[test]
fn counts_are_right_and_no_follow_up_starts_early_or_waits_for_ever() {
    let seeds = std::env::var("MILLPOND_GROUP_SEEDS").unwrap_or_else(|_| "0..6".to_owned());
    let (first, end) = seeds.split_once("..").unwrap();
    for seed in first.parse().unwrap()..end.parse().unwrap() {
        println!("seed {seed}");
        let mut world = World::new(seed);
        (0..100).for_each(|_| world.act());
        world.drain();
    }
}
