//! Tests that disk space follows the live bytes, and that nothing grows with the age of a broker.

use millpond_protocol::message_id::MessageId;
use millpond_queue::{LeaseKind, Report, Settlement};

use super::*;
use crate::bodies::read_log;
use crate::shard::io::{Done, TakeOptions};
use crate::shard::requests::direct;

const DAY_US: u64 = 86_400 * SECOND_US;
const DAY_MS: u64 = DAY_US / 1_000;
const JOB_BYTES: usize = 200;

/// A consumer of one topic, which gets its jobs one at a time.
struct Worker {
    topic: &'static str,
    stream: StreamId,
    session: SessionId,
    jobs: u64,
}

impl Rig {
    fn create_retained(&mut self, name: &str, retention_ms: u64) {
        let config = TopicConfig { retention_ms, ..TopicConfig::default() };
        self.command(new_topic(name, config));
    }

    fn worker(&mut self, topic: &'static str) -> Worker {
        self.streams += 1;
        let stream = StreamId(self.streams);
        let open = OpenConsumer {
            topic: topic.to_owned(),
            subscription: "billing".to_owned(),
            create: Some(CreateSubscription::default()),
            resume: None,
            consumer_name: "c".to_owned(),
        };
        let replies = self.ask(Input::OpenConsumer {
            stream,
            open,
            token: 7,
            start: StartPosition::Earliest,
        });
        let session = replies.into_iter().find_map(|(_, output)| match output {
            Output::ConsumerOpened(opened) => Some(opened.session),
            _ => None,
        });
        Worker { topic, stream, session: session.unwrap(), jobs: 0 }
    }

    /// Publishes, delivers and settles one job, each in a commit of its own. Returns its offset.
    fn run_job(&mut self, worker: &mut Worker, bytes: usize, settle: Settle) -> u64 {
        self.publish_bodies(worker.topic, 1, vec![b'x'; bytes]);
        worker.jobs += 1;
        let session = worker.session;
        let stream = worker.stream;
        let mut replies = self.ask(cumulative_credit(session, stream, worker.jobs, worker.jobs));
        let mut out = Outbox::default();
        self.shard.dispatch_due(&mut out);
        self.shard.commit_group(&mut out).unwrap();
        replies.append(&mut out.replies);
        let offset = replies.into_iter().find_map(|(_, output)| match output {
            Output::Deliver(run) => Some(run.offset.0),
            _ => None,
        });
        self.ask(settle(stream, session, offset.unwrap()));
        offset.unwrap()
    }

    /// Publishes a job, takes it, and acks it with a result. Returns its ID.
    fn run_with_result(&mut self, topic: &str, result: String) -> MessageId {
        self.publish_bodies(topic, 1, vec![b'x'; JOB_BYTES]);
        let topic = topic.to_owned();
        let subscription = "billing".to_owned();
        let target = Target { topic, subscription };
        let stream = StreamId(0);
        let options = TakeOptions {
            count: 1,
            bytes: u64::MAX,
            wait_ms: 1_000,
            lease_ms: None,
            kind: LeaseKind::Native,
        };
        let mut out = Outbox::default();
        direct::take(&mut self.shard, stream, target.clone(), options, &mut out);
        self.shard.dispatch_due(&mut out);
        let taken = |(_, output)| match output {
            Output::Done(result) => match *result {
                Ok(Done::Taken(leased)) => leased,
                _ => None,
            },
            _ => None,
        };
        let leased = self.commit_twice(out).into_iter().find_map(taken).unwrap();
        let ack = (leased.subscription, leased.messages[0].0.lease, Settlement::Ack);
        let report = Report::Result(result);
        let mut out = Outbox::default();
        direct::settle_with_report(&mut self.shard, stream, target, ack, report, &mut out);
        self.commit_twice(out);
        leased.ids[0].0
    }

    fn result_of(&self, id: MessageId) -> Option<String> {
        let queue = self.shard.queue();
        let (topic, offset) = queue.place_of(id)?;
        let now = queue.last_timestamp();
        let sub = queue.subscription_id(topic, "billing")?;
        let mut explanation = queue.explain(sub, offset, now)?;
        queue.explain_reports(sub, offset, now, &mut explanation);
        explanation.result
    }

    fn id_of(&self, topic: &str, offset: u64) -> MessageId {
        let queue = self.shard.queue();
        queue.message_id((queue.topic_id(topic).unwrap(), Offset(offset)))
    }

    /// Runs rounds and their work items until three seconds pass without a work item.
    fn catch_up(&mut self) {
        let mut idle_rounds = 0;
        for _ in 0..500 {
            let mut out = Outbox::default();
            self.shard.dispatch_due(&mut out);
            self.shard.commit_group(&mut out).unwrap();
            self.shard.plan_maintenance(&mut out).unwrap();
            self.shard.commit_group(&mut out).unwrap();
            let is_idle = out.jobs.is_empty() && !self.shard.is_snapshot_progressing();
            idle_rounds = if is_idle { idle_rounds + 1 } else { 0 };
            for work in out.jobs {
                self.shard.work_done(work.run()).unwrap();
            }
            self.clock.advance_us(SECOND_US);
            if idle_rounds == 3 {
                return;
            }
        }
        panic!("maintenance never ends");
    }

    /// Makes the snapshots cover the whole log, and reclaims what that allows.
    fn cover(&mut self) {
        for _ in 0..2 {
            self.shard.begin_snapshot().unwrap();
            self.catch_up();
        }
    }

    fn restart_and_report(&mut self) -> Recovered {
        self.storage.restart_process();
        let storage = self.storage.clone();
        let clock = self.clock.clone();
        let opened = Shard::open(storage, clock, None, options(0));
        let recovered;
        (self.shard, recovered) = opened.unwrap();
        recovered
    }

    fn expect_body(&self, topic: &str, offset: u64, bytes: usize) {
        let topic = self.shard.queue().topic_id(topic).unwrap();
        let reader = self.shard.log().reader();
        let runs = read_log(&reader, topic, Offset(offset), 1, usize::MAX).unwrap();
        assert!(runs[0].messages.ends_with(&vec![b'x'; bytes]));
    }

    /// Returns the size of the log without the part that recovery needs.
    fn covered_bytes(&self) -> u64 {
        let segments = self.shard.log().segments();
        let covered = segments.iter().filter(|segment| segment.covered);
        covered.map(|segment| segment.bytes).sum()
    }
}

type Settle = fn(StreamId, SessionId, u64) -> Input<()>;

const ACK: Settle = |stream, session, offset| ack(stream, session, offset, true);

/// A preview and its command, or two listings, would otherwise differ by the luck of the real time between them.
#[test]
fn under_a_manual_clock_finished_messages_are_reclaimed_only_when_it_is_moved() {
    use crate::shard::time::manual_time::{Handlers, TimeStep};

    let mut rig = Rig::new();
    rig.shard.timestamper.stop();
    let mut worker = rig.worker("orders");
    let keep: Settle = |stream, session, offset| ack(stream, session, offset + 9, true);
    rig.run_job(&mut worker, JOB_BYTES, keep);
    let finished = Offset(rig.run_job(&mut worker, 500_000, ACK));
    let is_reclaimed = |rig: &Rig| {
        let queue = rig.shard.queue();
        let topic = queue.topic_id("orders").unwrap();
        queue.is_reclaimed(topic, finished, Offset(finished.0 + 1))
    };
    rig.cover();
    assert!(!is_reclaimed(&rig));

    let now = rig.shard.now();
    while rig.shard.step_time(now, Handlers::Ignore) != TimeStep::Reached {
        rig.round();
    }
    assert!(is_reclaimed(&rig));
}

/// The highest figures of a period.
#[derive(Clone, Copy, Debug, Default)]
struct Peaks {
    disk_bytes: u64,
    files: u64,
    /// The whole state of the queue, serialized, and the part of the segment indexes that stays in memory.
    memory_bytes: u64,
    replayed_bytes: u64,
}

impl Peaks {
    fn add(&mut self, rig: &Rig, recovered: &Recovered) {
        use millpond_wal::storage::StorageFile as _;
        let names = rig.storage.list().unwrap();
        let size = |name: &String| rig.storage.open_read(name).unwrap().len().unwrap();
        let state = rig.shard.queue().chunks();
        let segments = rig.shard.log().segments();
        let state = state.iter().map(|(_, chunk)| chunk.len());
        let spans = segments.iter().map(|it| size_of_val(&*it.topics));
        let memory_bytes = state.chain(spans).sum::<usize>() as u64;
        self.disk_bytes = self.disk_bytes.max(names.iter().map(size).sum());
        self.files = self.files.max(names.len() as u64);
        self.memory_bytes = self.memory_bytes.max(memory_bytes);
        self.replayed_bytes = self.replayed_bytes.max(recovered.replayed_bytes);
    }
}

/// The service is deployed every day, and nobody looks at the job that dies every ninth day.
#[test]
fn disk_files_memory_and_restart_work_level_off_within_a_year() {
    let mut rig = Rig::new();
    rig.create_retained("invoices", 30 * DAY_MS);
    rig.create_retained("mail", DAY_MS);
    rig.create_retained("reports", 7 * DAY_MS);
    rig.worker("reports");
    let mut reports = Vec::new();
    let report_of = |day: usize| format!("\"{day:0500}\"");
    let mut quarters = [Peaks::default(); 4];
    let mut dead = Vec::new();
    let mut appended = 0;
    let mut compacted = 0;
    for day in 0..364 {
        let recovered = rig.restart_and_report();
        for (topic, bytes) in [("invoices", 10_000), ("mail", JOB_BYTES), ("orders", 60_000)] {
            let mut worker = rig.worker(topic);
            rig.run_job(&mut worker, bytes, ACK);
            if topic == "mail" && day % 9 == 0 {
                let offset = rig.run_job(&mut worker, bytes, reject);
                dead.push((offset, rig.id_of(topic, offset)));
            }
            rig.run_job(&mut worker, bytes, ACK);
        }
        reports.push(rig.run_with_result("reports", report_of(day)));
        let earlier = day.saturating_sub(6);
        assert_eq!(rig.result_of(reports[earlier]), Some(report_of(earlier)));
        rig.clock.advance_us(DAY_US);
        rig.catch_up();
        quarters[day / 91].add(&rig, &recovered);
        let space = rig.shard.log_space();
        appended += space.appended_bytes;
        compacted += space.compacted_bytes;
    }
    let [_, second, _, last] = quarters;
    let is_level = |of: fn(Peaks) -> u64, slack| of(last) <= of(second) + slack;
    assert!(is_level(|it| it.disk_bytes, 512 << 10), "{quarters:?}");
    assert!(is_level(|it| it.files, 6), "{quarters:?}");
    assert!(is_level(|it| it.replayed_bytes, 150_000), "{quarters:?}");
    // Each dead letter has its rows, and twenty have been added.
    assert!(is_level(|it| it.memory_bytes, 20 * 600), "{quarters:?}");
    assert!(0 < compacted && compacted < appended, "{compacted} of {appended}");

    rig.clock.advance_us(31 * DAY_US);
    rig.catch_up();
    rig.cover();
    for (offset, id) in dead {
        rig.expect_body("mail", offset, JOB_BYTES);
        assert_eq!(rig.id_of("mail", offset), id);
    }
    assert!(reports.iter().all(|id| rig.result_of(*id).is_none()));
    let space = rig.shard.log_space();
    assert!(rig.covered_bytes() < 256 << 10, "{space:?}");
    assert!(space.failed_bytes > 0 && space.retained_bytes == 0, "{space:?}");
    assert_eq!(millpond_wal::verify(&rig.storage).unwrap().findings, []);
}

#[test]
fn finished_jobs_take_600_bytes_each_once_they_are_packed() {
    const JOBS: u64 = 300;
    let topics = ["a", "b", "c"];
    let mut rig = Rig::new();
    let mut workers = topics.map(|topic| {
        rig.create_retained(topic, 7 * DAY_MS);
        rig.worker(topic)
    });
    for _ in 0..JOBS {
        for worker in &mut workers {
            rig.run_job(worker, JOB_BYTES, ACK);
            rig.clock.advance_us(SECOND_US / 10);
        }
    }
    rig.cover();
    let jobs = JOBS * topics.len() as u64;
    rig.catch_up();
    let bytes = rig.covered_bytes();
    let space = rig.shard.log_space();
    assert!(bytes <= 600 * jobs, "{} for each job", bytes / jobs);
    assert!(space.retained_bytes > bytes * 3 / 4, "{space:?}");
    let older = space.unfinished_bytes + space.retained_bytes + space.failed_bytes;
    let total = space.recent_bytes + older + space.unused_bytes;
    assert_eq!(total, rig.shard.status().log_bytes);
    for topic in topics {
        (0..JOBS).for_each(|at| rig.expect_body(topic, at, JOB_BYTES));
    }
}

/// By their number, and by their average size, most of these messages are live.
#[test]
fn one_large_message_that_dies_among_small_ones_frees_its_space() {
    let mut rig = Rig::new();
    let mut worker = rig.worker("orders");
    let dead: Vec<_> = (0..9).map(|_| rig.run_job(&mut worker, 10, reject)).collect();
    rig.run_job(&mut worker, 600_000, ACK);
    rig.cover();
    rig.clock.advance_us(3_600 * SECOND_US);
    rig.catch_up();
    assert!(rig.covered_bytes() < 100_000, "{:?}", rig.shard.log_space());
    dead.iter().for_each(|at| rig.expect_body("orders", *at, 10));
}

/// A record is kept whole, so the estimate for the one message that is left of this batch is far too low.
#[test]
fn a_segment_that_cannot_be_halved_is_measured_once_and_never_rewritten() {
    let mut rig = Rig::new();
    rig.publish_bodies("orders", 10, vec![b'x'; 60_000]);
    let (stream, ConsumerOpened { session, .. }) = rig.consume(None);
    rig.ask(cumulative_credit(session, stream, 10, 10));
    rig.round();
    (0..9).for_each(|offset| drop(rig.ask(ACK(stream, session, offset))));
    rig.ask(reject(stream, session, 9));
    rig.cover();
    rig.clock.advance_us(DAY_US);
    rig.catch_up();
    let space = rig.shard.log_space();
    assert!(space.failed_bytes > 600_000, "{space:?}");
    assert_eq!(space.compacted_bytes, 0);
    rig.expect_body("orders", 9, 60_000);
}
