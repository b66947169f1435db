//! Schedules beside the other features, and at their limits. The model checks the rules for slots.

use std::time::Duration;

use millpond_protocol::WireError;
use millpond_protocol::call::{
    CreateSchedule, Overlap, ScheduleDetails, ScheduleName, ScheduleSettings,
    ScheduledJobState as State,
};
use millpond_protocol::limits::{SCHEDULE_MESSAGE_BYTES_MAX, SCHEDULES_MAX};

use super::snapshot::tables::Disk;
use super::*;
use crate::{
    Calendar, Change, Collection, Declared, DeclaredObject, DeclaredRecord, Level, Loss,
    SchedulePlan,
};

/// The calendar of tests that use only intervals.
struct NoCron;

impl Calendar for NoCron {
    fn new(_: &str, _: &str) -> Result<Self, String> {
        Ok(Self)
    }

    fn next_after(&self, _: Timestamp) -> Option<Timestamp> {
        None
    }

    fn count(&self, _: Timestamp, _: Timestamp) -> (u64, Option<Timestamp>) {
        (0, None)
    }

    fn format(slot: Timestamp) -> String {
        slot.0.to_string()
    }
}

fn each_second() -> ScheduleSettings {
    ScheduleSettings::new().every(Duration::from_secs(1))
}

impl Rig {
    fn schedule(
        &mut self,
        name: &str,
        topic: TopicId,
        settings: ScheduleSettings,
    ) -> Result<(), WireError> {
        let call = CreateSchedule { name: name.to_owned(), topic: String::new(), settings };
        let plan = self.queue.plan_schedule::<NoCron>(&call, topic, self.now)?;
        self.apply_plan(&plan);
        Ok(())
    }

    fn apply_plan(&mut self, plan: &SchedulePlan) {
        plan.append().map(|append| self.apply(&append));
        assert_eq!(self.apply(plan.record()), Applied::Done);
    }

    fn run_now(&mut self) {
        let target = ScheduleName { name: "s".to_owned(), topic: None };
        let plan = self.queue.plan_schedule_run::<NoCron>(&target, self.now);
        self.apply_plan(&plan.unwrap());
    }

    /// Lets a second pass, and fires the schedule that is due.
    fn tick(&mut self) -> ScheduleDetails {
        self.wait(1_000);
        let plan = self.queue.plan_firing::<NoCron>(self.now, None);
        plan.inspect(|plan| self.apply_plan(plan));
        details(&self.queue, self.now)
    }
}

fn details(queue: &Queue, now: Timestamp) -> ScheduleDetails {
    let target = ScheduleName { name: "s".to_owned(), topic: None };
    queue.schedule::<NoCron>(&target, now).unwrap()
}

#[test]
fn what_was_declared_is_in_the_snapshot_and_goes_with_its_object() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let subscription = rig.sub(topic, "s");
    rig.schedule("tick", topic, each_second()).unwrap();
    let objects = [
        DeclaredObject::Subscription(subscription),
        DeclaredObject::Topic(topic),
        DeclaredObject::Schedule("tick".to_owned()),
    ];
    let declare = |object: &DeclaredObject| DeclaredRecord {
        object: object.clone(),
        declared: Declared { fingerprints: vec![7], ..Declared::default() },
    };
    let count = |rig: &Rig| (rig.queue.declarations.iter().count(), rig.queue.declarations.bytes());
    rig.queue.snapshot();
    for object in &objects {
        rig.apply(&Record::Declared(Box::new(declare(object))));
    }
    let delta = rig.queue.snapshot();
    assert!(delta.dirty.iter().any(|(id, _)| *id == 7));
    rig.restart_from_snapshot();
    assert_eq!(count(&rig), (3, 9));
    rig.apply(&Record::SubscriptionDelete { subscription });
    assert_eq!(count(&rig), (2, 6));
    rig.apply(&Record::TopicDelete { topic });
    rig.apply(&Record::Declared(Box::new(declare(&objects[1]))));
    assert_eq!(count(&rig), (0, 0));
}

#[test]
fn a_slot_overlaps_until_every_subscription_has_finished_the_last_message() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let subs = [rig.sub(topic, "a"), rig.sub(topic, "b")];
    rig.schedule("s", topic, each_second().overlap(Overlap::Skip)).unwrap();
    assert_eq!(rig.tick().fired, 1);
    for (session, sub) in (1..).zip(subs) {
        assert_eq!(rig.tick().dropped_overlap, session);
        rig.consumer(sub, session, 1);
        assert_eq!(rig.run().len(), 1);
        rig.ack(sub, session, 0, 1);
    }
    let after = rig.tick();
    assert_eq!((after.fired, after.last_offset), (2, Some(Offset(1))));
}

#[test]
fn a_slot_overlaps_any_unfinished_message_of_its_schedule() {
    // One slot and two runs by hand, of which one is still running.
    for running in 0..3 {
        let mut rig = Rig::new();
        let topic = rig.topic("t");
        let sub = rig.sub(topic, "a");
        rig.schedule("s", topic, each_second().overlap(Overlap::Skip)).unwrap();
        rig.tick();
        rig.run_now();
        rig.run_now();
        rig.consumer(sub, 1, 3);
        assert_eq!(rig.offsets(), [0, 1, 2]);
        for offset in (0..3).filter(|offset| *offset != running) {
            rig.ack(sub, 1, offset, 1);
        }
        rig.restart_from_snapshot();
        assert_eq!(rig.tick().dropped_overlap, 1);
        rig.ack(sub, 1, running, 1);
        assert_eq!(rig.tick().fired, 2);
    }
}

#[test]
fn a_schedule_remembers_its_oldest_and_its_newest_unfinished_messages() {
    let mut rig = Rig::large();
    let topic = rig.topic("t");
    rig.schedule("s", topic, each_second()).unwrap();
    (0..300).for_each(|_| rig.run_now());
    let (_, row) = rig.queue.schedule_row("s").unwrap();
    assert!(row.offsets().eq((0..50).chain(249..300).map(Offset)));
}

#[test]
fn a_full_topic_blocks_a_schedule_with_a_reason_and_its_deletion_removes_the_schedule() {
    let mut rig = Rig::new();
    let config = TopicConfig { max_messages: Some(1), ..TopicConfig::default() };
    let topic = rig.topic_with("t", config);
    rig.schedule("s", topic, each_second()).unwrap();
    rig.tick();
    assert!(rig.tick().blocked.unwrap().contains("reached its limit"));
    assert_eq!(rig.queue.schedule_totals().blocked, 1);
    rig.apply(&Record::TopicDelete { topic });
    let totals = rig.queue.schedule_totals();
    assert_eq!((totals.schedules, totals.blocked, rig.queue.next_firing()), (0, 0, None));
    let other = rig.topic("u");
    rig.schedule("s", other, each_second()).unwrap();
}

#[test]
fn firings_after_lost_entries_keep_their_offsets_and_are_not_repeated() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    rig.schedule("s", topic, each_second()).unwrap();
    let mut salvaged = queue_at(Options::default(), Level::NEWEST);
    rig.log.iter().for_each(|logged| replay(&mut salvaged, logged));
    rig.tick();
    let lost = rig.log.len();
    let mut hint = Vec::new();
    rig.queue.recovery_hint(&[(topic, ProducerKey(0))]).encode(&mut hint);
    let expected = rig.tick();

    salvaged.skip_lost_entries(&Loss {
        from: LogIndex(3),
        to: LogIndex(lost as u64),
        appended: None,
        messages_max: 10,
    });
    let Ok(Record::Hint(hint)) = Record::decode(crate::kind::Hint, &hint) else {
        panic!("not a hint");
    };
    salvaged.apply_recovery_hint(rig.now, &hint);
    rig.log[lost..].iter().for_each(|logged| replay(&mut salvaged, logged));
    assert_eq!(details(&salvaged, rig.now), expected);
    assert_eq!(salvaged.next_firing(), expected.next_at);
}

#[test]
fn settings_past_their_limits_are_refused_with_the_cause() {
    let mut rig = Rig::new();
    let config = TopicConfig { max_bytes: Some(1 << 10), ..TopicConfig::default() };
    let topic = rig.topic_with("t", config);
    let many = (0..65).fold(each_second(), |settings, _| settings.header("a", "b"));
    for (settings, cause) in [
        (ScheduleSettings::new(), "needs a cron expression or an interval"),
        (each_second().cron("c"), "only one of them"),
        (each_second().time_zone("UTC"), "only to a cron expression"),
        (each_second().every(Duration::from_millis(999)), "from 1 second"),
        (ScheduleSettings::new().cron("c".repeat(257)), "limit is 256"),
        (ScheduleSettings::new().cron("never"), "matches no date"),
        (each_second().priority(10), "from 0 to 9"),
        (each_second().header("MP-unique-key", "k"), "reserved"),
        (many, "65 headers"),
        (each_second().payload(vec![0; 64 << 10]).key("k"), "65537 bytes"),
        (each_second().payload(vec![0; 1_000]), "holds at most 1024 bytes"),
    ] {
        let error = rig.schedule("s", topic, settings).unwrap_err();
        assert!(error.message.contains(cause), "{error}");
    }
    assert_eq!(rig.queue.schedule_totals().schedules, 0);
}

#[test]
fn the_most_schedules_with_the_largest_messages_stay_within_the_memory_of_the_tables() {
    const BUDGET: u64 = 8 << 20;
    let mut rig = Rig::with(Options { retry_bytes_max: BUDGET, ..Options::default() });
    rig.is_large = true;
    let topic = rig.topic("t");
    let disk = Disk::default();
    for number in 0..SCHEDULES_MAX {
        // One in twenty is large, which is four times the budget. They differ from their first byte on.
        let size = if number % 20 == 0 { SCHEDULE_MESSAGE_BYTES_MAX } else { 1 };
        let settings = each_second().payload(vec![(number / 20) as u8; size]);
        rig.schedule(&format!("s{number}"), topic, settings).unwrap();
        rig.log.clear();
        if rig.queue.wants_snapshot() {
            disk.write(&mut rig.queue);
        }
        let used = rig.queue.table_usage().memory_bytes;
        assert!(used <= BUDGET, "{used}");
    }
    let error = rig.schedule("more", topic, each_second()).unwrap_err();
    assert_eq!(error.code, ErrorCode::LimitReached);
    disk.write(&mut rig.queue);
    let largest = disk.0.lock().unwrap().values().map(Bytes::len).max();
    assert!(largest < Some(1 << 20), "{largest:?}");

    rig.queue = disk.restore();
    assert_eq!(rig.queue.schedule_totals().schedules, SCHEDULES_MAX);
    let message = rig.queue.schedule_message("s40").unwrap();
    assert_eq!(message.payload, vec![2; SCHEDULE_MESSAGE_BYTES_MAX]);
    let reads = rig.queue.table_usage().page_reads;
    rig.apply(&Record::TopicDelete { topic });
    assert_eq!(rig.queue.table_usage().page_reads, reads, "no message is read");
}

#[test]
fn the_records_of_schedules_have_these_bytes() {
    use crate::{Schedule, ScheduleChange, ScheduleProgress, ScheduleRecord, SlotCounts, Timing};
    let progress = ScheduleProgress {
        next: Some(Timestamp(9)),
        last_fired: Some(Timestamp(8)),
        counts: SlotCounts { fired: 1, missed: 2, overlap: 3, paused: 4 },
    };
    let put = |timing, message| {
        let schedule = Schedule {
            timing,
            skips_missed: true,
            skips_overlap: false,
            is_paused: true,
            message_bytes: 5,
            progress,
        };
        ScheduleChange::Put { schedule, message }
    };
    let cron = Timing::Cron { expression: "e".to_owned(), zone: "z".to_owned() };
    let golden: [(_, &[u8]); 4] = [
        (put(Timing::Every { ms: 6 }, None), &[0, 0, 6, 1, 0, 1, 5, 1, 9, 1, 8, 1, 2, 3, 4, 0]),
        (
            put(cron, Some("m".into())),
            b"\0\x01\x01e\x01z\x01\0\x01\x05\x01\x09\x01\x08\x01\x02\x03\x04\x01\x01m",
        ),
        (
            ScheduleChange::Advance { progress, has_published: true },
            &[1, 1, 9, 1, 8, 1, 2, 3, 4, 1],
        ),
        (ScheduleChange::Delete, &[2]),
    ];
    for (change, bytes) in golden {
        let record = ScheduleRecord { name: "s".to_owned(), topic: TopicId(7), change };
        let bytes = [&[1, b's', 7], bytes].concat();
        assert_eq!(Record::decode(90, &bytes), Ok(Record::Schedule(record.into())));
    }
}

impl Rig {
    fn last_job(&self) -> (State, Option<String>) {
        let job = details(&self.queue, self.now).last_job.unwrap();
        (job.state, job.error)
    }
}

#[test]
fn the_outcome_of_the_last_job_is_known_without_a_history_and_after_a_restart() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "a");
    rig.schedule("s", topic, each_second()).unwrap();
    assert_eq!(details(&rig.queue, rig.now).last_job, None);
    rig.tick();
    assert_eq!(rig.last_job(), (State::Ready, None));
    rig.restart_from_snapshot();
    rig.consumer(sub, 1, 1);
    rig.run();
    assert_eq!(rig.last_job(), (State::Running, None));
    rig.ack(sub, 1, 0, 1);
    let acked_at = rig.now;
    rig.run();
    rig.restart_from_snapshot();
    let job = details(&rig.queue, rig.now).last_job.unwrap();
    assert_eq!((job.state, job.at), (State::Succeeded, Some(acked_at)));

    rig.tick();
    rig.edit(&Collection::Subscription(sub), Change::Cancel, &[1]);
    assert_eq!(rig.last_job(), (State::Cancelled, None));
    rig.tick();
    rig.apply(&Record::TopicPurge { topic });
    assert_eq!(rig.last_job(), (State::Removed, Some("purged".to_owned())));
    rig.tick();
    rig.apply(&Record::SubscriptionDelete { subscription: sub });
    assert_ne!(rig.last_job().0, State::Succeeded);
}

#[test]
fn the_last_job_has_succeeded_only_if_no_subscription_has_failed_it() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let subs = [rig.sub(topic, "a"), rig.sub(topic, "b")];
    rig.schedule("s", topic, each_second()).unwrap();
    rig.tick();
    let operator = "on call".to_owned();
    let messages = Collection::Subscription(subs[0]);
    rig.edit(&messages, Change::DeadLetter { operator }, &[0]);
    rig.consumer(subs[1], 1, 1);
    rig.run();
    rig.ack(subs[1], 1, 0, 1);
    assert_eq!(rig.last_job().0, State::Dead);
}

#[test]
fn a_job_from_before_level_4_has_an_outcome_only_while_the_history_has_it() {
    for (retention_ms, state) in [(0, State::Forgotten), (3_600_000, State::Succeeded)] {
        let mut rig = Rig::at(Level::Causes);
        let config = TopicConfig { retention_ms, ..TopicConfig::default() };
        let topic = rig.topic_with("t", config);
        let sub = rig.sub(topic, "a");
        rig.schedule("s", topic, each_second()).unwrap();
        rig.tick();
        rig.consumer(sub, 1, 1);
        rig.run();
        rig.ack(sub, 1, 0, 1);
        rig.apply(&Record::Level(Level::NEWEST.number()));
        assert_eq!(rig.last_job(), (state, None));
    }
}

#[test]
fn the_view_says_which_job_a_slot_overlaps_and_why_it_is_unfinished() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let sub = rig.sub(topic, "a");
    rig.schedule("s", topic, each_second().overlap(Overlap::Skip)).unwrap();
    let waits = "the job at offset 0 waits in a: the subscription has no consumers";
    assert_eq!(rig.tick().overlapping.as_deref(), Some(waits));
    rig.consumer(sub, 1, 1);
    rig.run();
    let runs = "the job at offset 0 is still running in a";
    assert_eq!(rig.tick().overlapping.as_deref(), Some(runs));
    rig.ack(sub, 1, 0, 1);
    assert_eq!(details(&rig.queue, rig.now).overlapping, None);
}

#[test]
fn only_the_jobs_of_a_schedule_from_level_7_on_need_every_field() {
    let mut rig = Rig::at(Level::Failures);
    let topic = rig.topic("t");
    let settings = || {
        let mut settings = each_second();
        settings.headers = Some(vec![("millpond-task".to_owned(), Bytes::from_static(b"a"))]);
        settings
    };
    rig.schedule("old", topic, settings()).unwrap();
    rig.apply(&Record::Level(Level::Holds.number()));
    rig.restart_from_snapshot();
    rig.schedule("new", topic, settings()).unwrap();
    let is_checked = ["old", "new"].map(|name| {
        let target = ScheduleName { name: name.to_owned(), topic: None };
        let plan = rig.queue.plan_schedule_run::<NoCron>(&target, rig.now).unwrap();
        rig.apply_plan(&plan);
        let Some(Record::Append(publish)) = plan.append() else {
            panic!("the run publishes no message");
        };
        publish.messages.windows(16).any(|bytes| bytes == b"millpond-checked")
    });
    assert_eq!(is_checked, [false, true]);
}
