//! Selections by task: they equal a plain scan, and cost only that task's jobs.

use std::collections::BTreeSet;

use millpond_protocol::call::MessageOutcome::{self, Acked, Cancelled, Skipped};
use millpond_protocol::call::{PendingState, PurgeFinished, Selection};
use millpond_protocol::filter::Filter;
use millpond_protocol::policy::TopicPatch;
use millpond_protocol::rules::TopicRules;

use super::*;
use crate::policy::mix;
use crate::tests::snapshot::tables::Disk;
use crate::{Change, Collection, FinishedWindow, Search};

const MINUTE_MS: u64 = 60_000;
const STATES: [PendingState; 4] =
    [PendingState::Ready, PendingState::Leased, PendingState::Delayed, PendingState::Retrying];

/// A list of a queue's messages.
#[derive(Copy, Clone, Debug)]
enum List {
    Unfinished(Option<PendingState>),
    Delayed,
    Dead,
    Finished(Option<MessageOutcome>),
    /// The finished messages that a count or a removal selects.
    Erasable(MessageOutcome),
    Stored,
}

/// The offset of a listed message, and that of its body.
type Listed = (u64, u64);

fn lists() -> impl Iterator<Item = List> {
    let outcomes = [Acked, Cancelled, Skipped];
    let others =
        [List::Unfinished(None), List::Delayed, List::Dead, List::Finished(None), List::Stored];
    (others.into_iter())
        .chain(STATES.map(|state| List::Unfinished(Some(state))))
        .chain(outcomes.map(|outcome| List::Finished(Some(outcome))))
        .chain(outcomes.map(List::Erasable))
}

impl Shop {
    fn keep_history(&mut self, history_ms: u64, retention_ms: u64) {
        let patch = TopicPatch { retention_ms: Some(retention_ms), ..TopicPatch::default() };
        let rules = Rules::Topic(TopicRules::new().history_ms(history_ms));
        let topic = self.topic;
        let update = Record::TopicUpdate { topic, patch }.with_rules(rules);
        assert_eq!(self.rig.apply(&update.unwrap()), Applied::Done);
    }

    fn dead_letters(&self) -> Collection {
        Collection::DeadLetters {
            topic: self.rig.queue.dead_topic("t", "s").unwrap(),
            source_topic: "t".into(),
            subscription: "s".into(),
        }
    }

    /// Returns all candidates of a list by rising offset, read in pages of three.
    fn candidates(&self, queue: &Queue, list: List, task: Option<&str>) -> Vec<Listed> {
        let tasks = task.map(|task| vec![task.to_owned()]);
        let with_body = |at: Offset| (at.0, queue.body_of(self.topic, at).1.0);
        let filter = Filter::new(task.map(|task| format!("millpond-task={task}"))).unwrap();
        let mut found = Vec::new();
        let mut selection = Selection::all().filter(filter);
        let collection = match list {
            List::Unfinished(state) => {
                selection.state = state;
                Collection::Subscription(self.sub)
            }
            List::Delayed => Collection::Delayed(self.topic),
            List::Dead => self.dead_letters(),
            List::Finished(outcome) => {
                let mut next = Some(Offset(u64::MAX));
                while let Some(before) = next {
                    let window =
                        FinishedWindow { outcome, before, messages_max: 3, bytes_max: 1 << 20 };
                    let task = tasks.as_ref().map(|tasks| &tasks[0]);
                    let (page, unread) = queue.finished_jobs(self.sub, window, task, ..).unwrap();
                    for listed in page.messages.iter().map(|it| with_body(it.offset)) {
                        self.check_certainty(listed, task, unread.contains(&Offset(listed.0)));
                        found.push(listed);
                    }
                    next = page.next;
                }
                found.reverse();
                return found;
            }
            List::Erasable(outcome) => {
                let mut call = PurgeFinished::new("t", "s", &[outcome]);
                let mut next = Some(Offset(0));
                call.tasks = tasks.clone();
                // With a period, a count names its messages.
                call.finished_since = Some(Timestamp(0));
                while let Some(from) = next {
                    call.from = from;
                    let slice = queue.finished_to_count(self.sub, &call).unwrap();
                    for at in slice.offsets {
                        let task = tasks.as_ref().map(|tasks| &tasks[0]);
                        self.check_certainty(with_body(at), task, slice.unread.contains(&at));
                        found.push(with_body(at));
                    }
                    next = slice.next;
                }
                assert_eq!(self.count_finished(queue, outcome, task), found.len() as u64);
                return found;
            }
            List::Stored => {
                let mut next = Some(Offset(u64::MAX));
                while let Some(last) = next {
                    let slice = match &tasks {
                        Some(tasks) => queue.stored_jobs(self.topic, last, 3, tasks),
                        None => queue.stored_slice(self.topic, last, 3),
                    };
                    let messages = slice.messages.iter().rev();
                    found.extend(messages.map(|it| (it.offset.0, it.body.1.0)));
                    next = slice.rest.map(|rest| rest.last);
                }
                found.reverse();
                return found;
            }
        };
        let offsets = queue.offsets_of(&collection);
        let mut search = Search { collection, selection, change: None, offsets };
        while !search.offsets.is_empty() {
            let slice = queue.select(&search, 3, self.rig.now);
            found.extend(slice.candidates.iter().map(|it| (it.offset.0, it.body.1.0)));
            search.offsets.start = slice.next.0;
        }
        found
    }

    /// Counts the candidates that have an outcome, with the index if that can.
    fn count_finished(&self, queue: &Queue, outcome: MessageOutcome, task: Option<&str>) -> u64 {
        let mut call = PurgeFinished::new("t", "s", &[outcome]);
        let mut count = 0;
        call.tasks = task.map(|task| vec![task.to_owned()]);
        loop {
            let slice = queue.finished_to_count(self.sub, &call).unwrap();
            count += slice.counted + slice.offsets.len() as u64;
            let Some(next) = slice.next else {
                return count;
            };
            call.from = next;
        }
    }

    fn names_in(&self, (_, body): Listed) -> BTreeSet<&[u8]> {
        let headers = self.published[body as usize].headers.iter();
        let names = headers.filter(|(name, _)| name == "millpond-task");
        names.map(|(_, value)| &value[..]).collect()
    }

    /// Nobody reads the body of a finished job that the queue is certain of.
    fn check_certainty(&self, listed: Listed, task: Option<&String>, is_unread: bool) {
        if let Some(task) = task.filter(|_| !is_unread) {
            assert_eq!(self.names_in(listed), [task.as_bytes()].into());
        }
    }

    /// Checks each list of each task against a plain scan, and returns the number of other jobs among the candidates.
    fn check_selections(&self, queue: &Queue) -> usize {
        let mut others = 0;
        for list in lists() {
            let all = self.candidates(queue, list, None);
            for task in ["a", "b", "rare"] {
                let is_own = |it: &Listed| self.names_in(*it).contains(task.as_bytes());
                let mut found = self.candidates(queue, list, Some(task));
                assert!(found.iter().all(|it| all.contains(it)), "{list:?} {task}");
                others +=
                    found.iter().filter(|it| !is_own(it) && self.names_in(**it).len() == 1).count();
                found.retain(is_own);
                let scanned = Vec::from_iter(all.iter().copied().filter(is_own));
                assert_eq!(found, scanned, "{list:?} {task}");
            }
            if let List::Erasable(outcome) = list {
                let listed = self.candidates(queue, List::Finished(Some(outcome)), None);
                assert_eq!(all, listed, "a count equals its list");
            }
        }
        others
    }

    /// Checks the kept counts against the lists, and returns whether there are any.
    fn check_counts(&self) -> bool {
        let kept = self.rig.queue.kept_task_counts(self.sub, self.rig.now);
        for count in kept.iter().flatten() {
            let task = count.task.as_deref().unwrap();
            let listed = STATES.map(|state| {
                let all = self.candidates(&self.rig.queue, List::Unfinished(Some(state)), None);
                let is_own = |it: &&Listed| {
                    let headers = &self.published[it.1 as usize].headers;
                    headers.iter().rfind(|it| it.0 == "millpond-task").unwrap().1 == task
                };
                all.iter().filter(is_own).count() as u64
            });
            assert_eq!([count.ready, count.leased, count.delayed, count.retrying], listed);
            assert_eq!(self.counts(task)[..4], listed);
        }
        kept.is_some()
    }

    /// Applies an edit if the queue accepts it.
    fn try_edit(&mut self, collection: Collection, change: Change, offset: u64) {
        let queue = &self.rig.queue;
        let now = self.rig.now;
        if let Ok(record) = queue.edit_record(collection, change, &[Offset(offset)], now) {
            self.rig.apply(&record);
        }
    }

    fn send_one(&mut self, message: Message) {
        let offset = self.rig.publish_messages(self.topic, std::slice::from_ref(&message));
        // A message that was redriven to the topic has an offset, but no body of its own.
        self.published.resize(offset as usize, Message::default());
        self.published.push(message);
    }

    /// Does one step of the sorter, which stops after three messages.
    fn sort_a_little(&mut self) {
        if let Some(mut step) = self.rig.queue.sort_step() {
            for (_, offset) in Vec::from_iter(step.bodies().take(3)) {
                let bytes = batch(&self.published[offset.0 as usize..][..1], 1..);
                step.push(Some(&MessageView::split(&bytes).unwrap().0));
            }
            self.rig.apply(&step.finish_first());
        }
    }

    fn act_at_random(&mut self, draw: &mut impl FnMut(u64) -> u64) {
        let own = Collection::Subscription(self.sub);
        let next = self.published.len() as u64;
        let recent = next.saturating_sub(1 + draw(20));
        let now = self.rig.now;
        let dead = self.candidates(&self.rig.queue, List::Dead, None);
        let dead = dead.get(draw(dead.len().max(1) as u64) as usize).map_or(0, |it| it.0);
        match draw(40) {
            0..12 => {
                let name = ["a", "b"][draw(2) as usize];
                let mut message = job(&format!("{name}:{}", draw(3)));
                match draw(24) {
                    0 => message = job("rare"),
                    1 => message.headers.clear(),
                    2 => message = message.header("millpond-task", "rare"),
                    3..6 => message.delay_ms = MINUTE_MS,
                    _ => {}
                }
                self.send_one(message);
            }
            12..24 => {
                self.take(1 + draw(2) as u32);
                let leased = List::Unfinished(Some(PendingState::Leased));
                for (offset, _) in self.candidates(&self.rig.queue, leased, None) {
                    let kind = RejectKind::Rejected;
                    let reason = String::new();
                    match draw(8) {
                        0..3 => self.ack(offset),
                        3 => self.fail(offset, [0, DOWN][draw(2) as usize]),
                        4 | 5 => self.settle(offset, Action::Reject { kind, code: 0, reason }),
                        6 => self.settle(offset, Action::Release { delay_ms: Some(MINUTE_MS) }),
                        _ => {}
                    }
                }
            }
            24 => self.try_edit(own, Change::Cancel, recent),
            25 | 26 => self.try_edit(own, Change::Reschedule(now.plus_ms(MINUTE_MS)), recent),
            27 => self.try_edit(own, Change::RunNow, recent),
            28 => self.try_edit(own, Change::RunAgain, recent),
            29 => self.try_edit(
                self.dead_letters(),
                Change::Redrive(RedriveTarget::Subscription),
                dead,
            ),
            30 => self.try_edit(self.dead_letters(), Change::Redrive(RedriveTarget::Topic), dead),
            31 => self.try_edit(self.dead_letters(), Change::Purge, dead),
            32 => {
                let subscription = self.sub;
                let to = StartPosition::At(Offset(recent));
                self.rig.apply(&Record::SubscriptionSeek { subscription, to });
            }
            33 if draw(4) == 0 => _ = self.rig.apply(&Record::TopicPurge { topic: self.topic }),
            34 => {
                let subscription = self.sub;
                let offsets = vec![Offset(recent)];
                self.rig.apply(&Record::EraseFinished { subscription, offsets, before: now });
            }
            35 if !self.rig.queue.subscriptions[&self.sub].is_ordered() => {
                let subscription = self.sub;
                let patch = SubscriptionPatch::default();
                let update = Record::SubscriptionUpdate { subscription, patch };
                let rules = Rules::Subscription(rules().priorities(draw(2) == 0));
                self.rig.apply(&update.with_rules(rules).unwrap());
            }
            _ => {
                self.rig.wait(draw(2 * MINUTE_MS));
                // The lanes have yet to learn what has come due.
                self.check_counts();
                self.rig.queue.refresh_worker(self.sub, "w", self.rig.now);
            }
        }
        self.rig.run();
        self.sort_a_little();
    }

    fn index_rows(&self) -> u64 {
        let of_topics = self.rig.queue.topics.values().flat_map(|topic| topic.tables());
        let mut rows = 0;
        for blocks in of_topics.filter(|table| table.id().1 == 30) {
            blocks.visit_rows(0, &mut |_, _| {
                rows += 1;
                true
            });
        }
        rows
    }
}

/// The rig also checks that a replay, and a snapshot with the rest of the log, give the same rows and digests.
#[test]
fn selections_equal_a_plain_scan_through_random_changes_a_snapshot_and_an_upgrade() {
    let mut counted = 0;
    for (seed, layout) in (0..10).zip(layouts().into_iter().cycle()) {
        let mut draws = (0..).map(|nth| mix(mix(seed) + nth));
        let mut draw = |end: u64| draws.next().unwrap() % end;
        let is_upgraded = seed % 2 == 1;
        let level = if is_upgraded { Level::Tasks } else { Level::NEWEST };
        let mut shop = Shop::on(Rig::at(level), layout);
        shop.keep_history(10 * MINUTE_MS, seed % 3 * 2 * MINUTE_MS);
        let policy = attempts(2).breaker_codes(vec![DOWN]);
        shop.register("w", 16, &["a", "b", "rare"].map(|name| (name, policy.clone())));
        for step in 0..240 {
            if is_upgraded && step == 120 {
                shop.rig.apply(&Record::Level(Level::NEWEST.number()));
            }
            shop.act_at_random(&mut draw);
            counted += u32::from(shop.check_counts());
            if step % 4 == 0 {
                let others = shop.check_selections(&shop.rig.queue);
                assert!(is_upgraded || others == 0, "no other task's job is read");
            }
        }
        let chunks = shop.rig.queue.chunks().into_iter();
        let restored = Queue::restore(Options::default(), chunks).unwrap();
        shop.check_selections(&restored);

        // Once everything is gone, only the block at the end of each topic is left.
        shop.sort();
        let dead = shop.rig.queue.dead_topic("t", "s").unwrap();
        for topic in [shop.topic, dead] {
            shop.rig.apply(&Record::TopicPurge { topic });
        }
        shop.rig.wait(60 * MINUTE_MS);
        shop.rig.run();
        assert!(shop.index_rows() <= 2, "{seed}: {}", shop.index_rows());
    }
    assert!(counted > 500, "{counted}");
}

#[test]
fn an_upgrade_indexes_earlier_jobs_in_steps_and_recounts_the_postponed_ones() {
    let mut shop = Shop::on(Rig::at(Level::Tasks), rules());
    shop.keep_history(10 * MINUTE_MS, 0);
    shop.register("w", 16, &["a", "b"].map(|name| (name, attempts(1))));
    shop.send(&"a b ".repeat(10));
    for (nth, offset) in shop.take(14).into_iter().enumerate() {
        match nth / 2 % 3 {
            0 => shop.settle(offset, Action::Release { delay_ms: Some(MINUTE_MS) }),
            1 => shop.fail(offset, 0),
            _ => shop.ack(offset),
        }
    }
    shop.rig.run();
    assert!(shop.check_selections(&shop.rig.queue) > 0 && !shop.check_counts());
    assert_eq!(shop.index_rows(), 0, "level 4 has the rows of its release");

    shop.rig.apply(&Record::Level(Level::NEWEST.number()));
    shop.send_one(job("a"));
    assert_eq!(shop.take(1).len(), 1, "no delivery waits for the index");
    while shop.rig.queue.has_unsorted() {
        assert!(shop.check_selections(&shop.rig.queue) > 0);
        shop.sort_a_little();
    }
    let disk = Disk::default();
    disk.write(&mut shop.rig.queue);
    assert_eq!(shop.check_selections(&disk.restore()), 0);
    assert!(shop.check_counts());
    let [.., delayed, retrying, _] = shop.counts("a");
    assert!(delayed > 0 && retrying == 0);
}

#[test]
fn the_work_of_a_selection_does_not_grow_with_the_jobs_of_other_tasks() {
    let work = |others: usize| {
        let mut shop = Shop::on(Rig::large(), rules());
        shop.keep_history(10 * MINUTE_MS, 0);
        shop.register("w", 16, &["a", "rare"].map(|name| (name, attempts(1))));
        // A third of the jobs succeed, a third die, and a third wait.
        for part in 0..3 {
            shop.send(&format!("{0} rare {0}", "a ".repeat(others)));
            while part < 2
                && let taken @ [_, ..] = &shop.take(500)[..]
            {
                for offset in taken {
                    match part {
                        0 => shop.ack(*offset),
                        _ => shop.fail(*offset, 0),
                    }
                }
            }
        }
        let cost = |list| {
            let before = shop.rig.queue.work();
            let found = shop.candidates(&shop.rig.queue, list, Some("rare")).len();
            (found, shop.rig.queue.work() - before)
        };
        Vec::from_iter(lists().map(cost))
    };
    for ((list, few), many) in lists().zip(work(10)).zip(work(2_000)) {
        assert!(few.0 == many.0 && many.1 < few.1 + 100, "{list:?}: {few:?}, then {many:?}");
    }
}

#[test]
fn a_page_of_a_tasks_history_skips_its_backlog() {
    let mut shop = Shop::on(Rig::large(), rules());
    shop.keep_history(10 * MINUTE_MS, 0);
    shop.register("w", 16, &[("a", attempts(1))]);
    shop.send("a");
    assert_eq!(shop.take(1), [0]);
    shop.ack(0);
    for _ in 0..2 {
        shop.send(&"a ".repeat(crate::limits::FINISHED_SCAN_MAX / 2 + 1));
    }
    let window = FinishedWindow {
        outcome: None,
        before: Offset(u64::MAX),
        messages_max: 3,
        bytes_max: 1 << 20,
    };
    let task = "a".to_owned();
    let listed = shop.rig.queue.finished_jobs(shop.sub, window, Some(&task), ..);
    let (page, _) = listed.unwrap();
    assert_eq!((page.messages.len(), page.next), (1, None));
}

#[test]
fn a_page_or_a_count_of_one_outcome_does_not_read_the_others() {
    let work = |succeeded: u64| {
        let mut shop = Shop::on(Rig::large(), rules());
        shop.keep_history(10 * MINUTE_MS, 0);
        shop.register("w", 16, &[("a", attempts(1))]);
        shop.send("a");
        shop.try_edit(Collection::Subscription(shop.sub), Change::Cancel, 0);
        shop.send(&"a ".repeat(succeeded as usize));
        shop.drain();
        let queue = &shop.rig.queue;
        let before = queue.work();
        for task in [Some("a"), None] {
            let page = shop.candidates(queue, List::Finished(Some(Cancelled)), task);
            assert_eq!(page, [(0, 0)]);
            assert_eq!(shop.count_finished(queue, Cancelled, task), 1);
        }
        let rare = queue.work() - before;

        let mut call = PurgeFinished::new("t", "s", &[Acked]);
        call.tasks = Some(vec!["a".to_owned()]);
        let slice = queue.finished_to_count(shop.sub, &call).unwrap();
        assert_eq!((slice.counted, slice.next), (succeeded, None));
        call.limit = Some(9);
        let slice = queue.finished_to_count(shop.sub, &call).unwrap();
        assert_eq!((slice.counted, slice.next), (7, Some(Offset(8))));

        // More blocks expire at once than one step drops.
        shop.rig.wait(30 * MINUTE_MS);
        shop.rig.run();
        assert!(!shop.rig.queue.subscriptions[&shop.sub].history.has_retained());
        rare
    };
    let few = work(10);
    let many = work(1_000);
    assert!(many < few + 50, "{few}, then {many}");
}
