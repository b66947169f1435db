//! State whose pages have left memory.

use std::sync::{Arc, Mutex};

use super::*;
use crate::{BulkActionPlan, BulkActionRate, Change, Collection, EditRecord, PageSource};

/// The chunks of the installed snapshot.
#[derive(Clone, Default)]
pub struct Disk(pub Arc<Mutex<BTreeMap<u64, Bytes>>>);

impl PageSource for Disk {
    fn read(&self, chunk: u64) -> Result<Bytes, String> {
        let chunks = self.0.lock().unwrap();
        chunks.get(&chunk).cloned().ok_or("unreadable".to_owned())
    }
}

impl Disk {
    pub fn write(&self, queue: &mut Queue) {
        // A snapshot may read pages, so it must not run under the lock.
        let delta = queue.snapshot();
        apply_delta(&mut self.0.lock().unwrap(), delta);
        queue.snapshot_installed(Box::new(self.clone()));
    }

    pub fn restore(&self) -> Queue {
        let mut chunks = self.0.lock().unwrap().clone();
        chunks.retain(|id, _| !crate::is_page(*id));
        Queue::restore_lazily(Options::default(), chunks.into_iter(), Box::new(self.clone()))
            .unwrap()
    }
}

#[test]
fn a_restore_reads_no_page_and_gives_the_same_views() {
    let mut rig = Rig::large();
    let sub = waits(&mut rig, 10 * PAGE, |offset| 1_000 + offset * 7_919 % 3_600_000);
    let disk = Disk::default();
    disk.write(&mut rig.queue);
    let restored = disk.restore();
    assert_eq!(restored.table_usage().page_reads, 0);
    for ms in [0, 1_000, 100_000, 3_599_000, 4_000_000] {
        let view = |queue: &Queue| queue.subscription_view(sub, rig.now.plus_ms(ms));
        assert_eq!(view(&restored), view(&rig.queue), "after {ms} ms");
    }
    assert_eq!(restored.table_usage().page_reads, 1, "only the due times");
    assert_eq!(restored.chunks(), rig.queue.chunks());
}

#[test]
fn an_unreadable_page_is_reported_and_applying_records_still_ends() {
    let mut rig = Rig::large();
    let sub = waits(&mut rig, PAGE, |_| 1_000);
    let topic = rig.queue.topic_id("t").unwrap();
    let mut delayed = Message::new("m");
    delayed.delay_ms = 1_000;
    rig.publish_messages(topic, &vec![delayed; 10]);
    let disk = Disk::default();
    disk.write(&mut rig.queue);
    let mut queue = disk.restore();
    disk.0.lock().unwrap().clear();
    let records = [
        Record::SubscriptionPause { subscription: sub },
        Record::TopicPurge { topic },
        Record::TopicDelete { topic },
    ];
    for (nth, record) in (1..).zip(records) {
        queue.apply(Default::default(), rig.now.plus_ms(nth * 2_000), &record, &mut Vec::new());
    }
    assert_eq!(queue.table_fault(), Some("unreadable"));
}

/// Returns a subscription with one ready message and a consumer, in a queue whose tables are full.
fn with_full_tables(config: SubscriptionConfig) -> (Rig, SubscriptionId) {
    let mut rig = Rig::large();
    rig.queue = Queue::new(Options { retry_bytes_max: 0, ..Options::default() });
    let other = rig.topic("other");
    let topic = rig.topic("t");
    let sub = rig.sub_with(topic, "s", config);
    let mut delayed = Message::new("m");
    delayed.delay_ms = 3_600_000;
    while !rig.queue.are_tables_full() {
        rig.publish_messages(other, &vec![delayed.clone(); 100]);
    }
    rig.publish(topic, 1);
    rig.consumer(sub, 1, 10);
    assert!(rig.run().is_empty());
    (rig, sub)
}

#[test]
fn first_deliveries_wait_while_unwritten_pages_fill_their_memory() {
    let (mut rig, sub) = with_full_tables(plain());
    assert!(rig.queue.wants_snapshot());
    assert!(rig.view(sub).stalled.unwrap().contains("snapshot"));
    Disk::default().write(&mut rig.queue);
    assert_eq!((rig.run().len(), rig.queue.table_usage().memory_bytes), (1, 0));
}

#[test]
fn first_deliveries_go_on_after_a_failed_snapshot() {
    let (mut rig, _) = with_full_tables(plain());
    let ids: Vec<_> = rig.queue.snapshot().dirty.iter().map(|(id, _)| *id).collect();
    rig.queue.snapshot_lost(&ids);
    assert!(rig.queue.are_tables_full());
    assert_eq!(rig.run().len(), 1);
}

#[test]
fn expiry_waits_while_the_tables_are_full() {
    let max_age_ms = Some(2_000);
    let (mut rig, sub) = with_full_tables(SubscriptionConfig { max_age_ms, ..plain() });
    rig.run_for(5_000);
    assert_eq!(rig.view(sub).dead, 0);
    Disk::default().write(&mut rig.queue);
    rig.run_for(100);
    assert_eq!(rig.view(sub).dead, 1);
}

#[test]
fn bulk_actions_wait_while_the_tables_are_full() {
    let (mut rig, sub) = with_full_tables(plain());
    let dead = Collection::DeadLetters {
        topic: rig.queue.topic_id("other").unwrap(),
        source_topic: "t".into(),
        subscription: "s".into(),
    };
    for (collection, change) in [
        (dead, Change::Purge),
        (Collection::Subscription(sub), Change::Cancel),
        (Collection::Subscription(sub), Change::RunNow),
    ] {
        let plan = BulkActionPlan {
            topic: "t".into(),
            subscription: Some("s".into()),
            collection,
            change,
            selection: Default::default(),
            limit: None,
            rate: BulkActionRate::Unlimited,
        };
        rig.apply(&EditRecord::StartBulkAction(plan).into());
    }
    let refusals = |rig: &Rig| {
        let step = |bulk_action| rig.queue.step_record(bulk_action, &[], Offset(0), rig.now);
        [1, 2, 3].map(|bulk_action| step(bulk_action).err().map(|error| error.code))
    };
    assert_eq!(refusals(&rig), [Some(ErrorCode::Memory); 3]);

    // After a failed snapshot, those that free space go on.
    let ids = Vec::from_iter(rig.queue.snapshot().dirty.iter().map(|(id, _)| *id));
    rig.queue.snapshot_lost(&ids);
    assert_eq!(refusals(&rig), [None, None, Some(ErrorCode::Memory)]);
}

#[test]
fn an_unreadable_descriptor_is_replaced_from_memory() {
    let mut rig = Rig::new();
    waits(&mut rig, PAGE, |_| 1_000);
    let disk = Disk::default();
    disk.write(&mut rig.queue);
    let mut queue = disk.restore();
    let ids = disk.0.lock().unwrap().clone().into_keys();
    let lost: Vec<_> = ids.filter(|id| crate::table::is_descriptor(*id)).collect();
    for id in &lost {
        disk.0.lock().unwrap().insert(*id, Bytes::new());
    }
    queue.snapshot_lost(&lost);
    disk.write(&mut queue);
    assert_eq!(disk.restore().chunks(), rig.queue.chunks());
}

#[test]
fn a_snapshot_with_a_missing_surplus_or_invalid_page_is_refused() {
    let mut rig = Rig::new();
    waits(&mut rig, PAGE, |_| 1_000);
    let chunks = BTreeMap::from_iter(rig.queue.chunks());
    let page = *chunks.keys().find(|id| crate::is_page(**id)).unwrap();
    for case in 0..3 {
        let mut chunks = chunks.clone();
        match case {
            0 => chunks.remove(&page),
            1 => chunks.insert(page + 1_000, chunks[&page].clone()),
            _ => chunks.insert(page, chunks[&page].slice(1..)),
        };
        let restored = Queue::restore(Options::default(), chunks.into_iter());
        assert_eq!(restored.map(drop), Err(RestoreError::Contradiction("a table is invalid")));
    }
}

#[test]
fn each_attempts_error_is_kept_and_cut_at_a_character() {
    let mut rig = Rig::new();
    let topic = rig.topic("t");
    let config = SubscriptionConfig { max_attempts: 3, ..plain() };
    let sub = rig.sub_with(topic, "s", config);
    rig.publish(topic, 1);
    rig.consumer(sub, 1, 10);
    for (delivery, reason) in (1..).zip(["refused".to_owned(), String::new(), "€".repeat(100)]) {
        assert_eq!(rig.offsets(), [0]);
        let delay_ms = Some(0);
        let code = delivery;
        rig.settle(sub, 1, 0, delivery, Settlement::Nack { delay_ms, code, reason });
        rig.wait(100);
    }
    let dead = rig.queue.dead_topic("t", "s").unwrap();
    let queue = restarted(&rig.queue);
    let letter = queue.dead_letter_at(dead, Offset(0)).unwrap();
    let errors: Vec<_> = letter.errors.iter().map(|error| &**error).collect();
    assert_eq!(errors, ["refused", "", &"€".repeat(85)]);
    assert_eq!(letter.code, Some(3));
}

#[test]
fn restored_retries_are_delivered_on_time_and_in_order() {
    let mut rig = Rig::new();
    let count = 4 * PAGE;
    // Every page has entries due in every second.
    let delay = |offset: u64| 1_000 * (1 + offset * 7 % 20);
    let sub = waits(&mut rig, count, delay);
    start(&mut rig);
    rig.consumer(sub, 2, count);
    let mut got = 0;
    for second in 1..=20 {
        rig.wait(1_000);
        let all = (0..count).step_by(STEP as usize);
        let due: Vec<_> = all.filter(|at| delay(*at) == 1_000 * second).collect();
        assert_eq!(rig.offsets(), due, "in second {second}");
        got += due.len() as u64;
    }
    assert_eq!(got, count / STEP);
    rig.queue.check_invariants();
}

#[test]
fn expired_retries_do_not_hide_restored_ones() {
    let mut rig = Rig::new();
    let config = TopicConfig { ttl_ms: Some(10_000), ..TopicConfig::default() };
    let topic = rig.topic_with("t", config);
    let sub = rig.sub(topic, "s");
    rig.publish(topic, PAGE);
    rig.wait(8_000);
    rig.publish(topic, PAGE);
    fail_every_eighth(&mut rig, sub, 2 * PAGE, |offset| 1 + offset);
    start(&mut rig);
    rig.wait(5_000);
    rig.consumer(sub, 2, 10);
    let first = PAGE..PAGE + 10 * STEP;
    assert_eq!(rig.offsets(), Vec::from_iter(first.step_by(STEP as usize)));
}

#[test]
fn a_snapshot_counts_each_change_as_work_and_spreads_it_over_steps() {
    let mut rig = Rig::large();
    let retries = 8 * PAGE;
    waits(&mut rig, 8 * retries, |offset| 1_000 + offset);
    rig.queue.begin_snapshot();
    let before = rig.queue.work();
    let mut steps = 1;
    while rig.queue.continue_snapshot(1).is_none() {
        steps += 1;
    }
    let work = rig.queue.work() - before;
    assert!(work >= retries && steps >= 4, "{work} in {steps} steps");
}
