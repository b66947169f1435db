//! Random commands on groups. The checks use only what a client has sent and can look up.

use std::collections::{BTreeMap, BTreeSet};

use millpond_protocol::call::PartCounts;

use super::*;
use crate::internal::{BulkOperation, BulkRecord};
use crate::limits::GROUP_PAUSE_MS;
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
}

struct World {
    flows: Flows,
    lines: [Line; 3],
    /// The subscription in which each job was sent. A later one of the same name does not count for its group.
    sent_to: BTreeMap<Job, SubscriptionId>,
    groups: BTreeMap<Job, Known>,
    succeeded: BTreeSet<Job>,
    leases: Vec<(usize, Line, LeaseName)>,
    dice: u64,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut flows = Flows::new();
        let rules = SubscriptionRules::new().fair(seed.is_multiple_of(2));
        let lines = [
            flows.home,
            flows.work,
            flows.line("kept", retaining(), rules),
        ];
        flows.register(lines[0]);
        if seed.is_multiple_of(3) {
            flows.set_history(lines[1], 0);
        }
        Self {
            flows,
            lines,
            sent_to: BTreeMap::new(),
            groups: BTreeMap::new(),
            succeeded: BTreeSet::new(),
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
            self.sent_to.insert(job, self.lines[job.0].sub);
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
        let (queue, now) = (&self.flows.rig.queue, self.flows.rig.now);
        let status = queue.message_status(self.sent_to[&job], Offset(job.1), now);
        let state = status.and_then(|it| it.state);
        matches!(state, Some(Ready | Scheduled | Leased))
    }

    /// Returns the number of parts that have succeeded, that are unfinished, and that have failed.
    fn expected(&self, known: &Known) -> [u64; 3] {
        let mut counts = [0; 3];
        for part in &known.parts {
            let ends = [
                self.succeeded.contains(part),
                self.is_unfinished(*part),
                true,
            ];
            counts[ends.iter().position(|it| *it).unwrap()] += 1;
        }
        counts
    }

    fn shown(&self, follow_up: Job) -> Option<PartCounts> {
        let page = (self.flows).list(self.lines[follow_up.0], follow_up.1, &ListParts::new(""));
        page.ok().map(|page| page.counts)
    }

    /// Notes the follow-ups that may run now.
    fn observe(&mut self) {
        let may_run = |(job, known): &(&Job, &Known)| {
            let [_, unfinished, failed] = self.expected(known);
            let is_late =
                || (self.shown(**job)).is_some_and(|it| it.deadline <= self.flows.rig.now);
            match known.is_partial {
                true => unfinished == 0 || is_late(),
                false => unfinished + failed == 0,
            }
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
            let Some(shown) = self.shown(*job) else {
                assert!(!self.is_unfinished(*job), "{job:?} has lost its group");
                continue;
            };
            let counts = [shown.succeeded, shown.unfinished, shown.failed()];
            assert_eq!(counts, self.expected(known), "the counts of {job:?}");
            let sub = self.sent_to[job];
            if self.is_unfinished(*job) && self.flows.rig.reasons(sub, job.1) == ["parts"] {
                assert!(shown.unfinished > 0 && shown.deadline > self.flows.rig.now);
            }
        }
    }

    fn take(&mut self, index: usize) {
        self.settle();
        let line = self.lines[index];
        for lease in self.flows.take(line) {
            let known = self.groups.get(&(index, lease.offset.0));
            assert!(
                known.is_none_or(|it| it.may_run),
                "{lease:?} has started early: {known:?}"
            );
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
        let is_part = self
            .flows
            .rig
            .queue
            .part_of(line.sub, lease.offset)
            .is_some();
        let mut groups = self.groups.iter();
        let follow_up = groups.find(|(_, known)| known.parts.contains(&job));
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
            _ => self.flows.ack_with(line, lease, "1"),
        }
        if self.sent_to.get(&job) == Some(&line.sub) {
            self.succeeded.insert(job);
        }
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
        let returns = change == Change::RunAgain;
        if self.flows.edit(line, change, offset) == EditResult::Changed && returns {
            self.note_return((index, offset));
        }
    }

    fn edit_dead(&mut self, index: usize) {
        let line = self.lines[index];
        let letters = self.flows.rig.dead_letters(line.name, "run");
        let Some((at, letter)) = letters.get(self.roll(letters.len().max(1))) else {
            return;
        };
        let change = match self.roll(6) {
            0 => Change::Purge,
            1 => Change::Redrive(RedriveTarget::Topic),
            _ => Change::Redrive(RedriveTarget::Subscription),
        };
        let (letters, job) = (
            self.flows.dead_letters(line),
            (index, letter.source_offset.0),
        );
        let result = self.flows.edit_in(letters, change.clone(), *at);
        match change {
            _ if result != EditResult::Changed => {}
            Change::Redrive(RedriveTarget::Subscription) => self.note_return(job),
            Change::Redrive(_) => assert!(self.groups.get(&job).is_none_or(|it| it.may_run)),
            _ => {}
        }
    }

    fn note_return(&mut self, job: Job) {
        if self.sent_to.get(&job) == Some(&self.lines[job.0].sub)
            && self.shown(job).is_some()
            && let Some(known) = self.groups.get_mut(&job)
        {
            known.may_run = false;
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
        self.flows.rig.apply(&record);
        self.observe();
        if operation == BulkOperation::DeleteSubscription(sub) {
            self.settle();
            self.lines[index].sub = self.flows.rig.sub(topic, "run");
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
                let (nth, how) = (self.roll(self.leases.len()), self.roll(7));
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
