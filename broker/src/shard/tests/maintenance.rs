//! Tests of background maintenance.

use super::*;

const QUARTER_US: u64 = SECOND_US / 4;

#[test]
fn spare_segments_are_preallocated_back_to_back() {
    let mut shard = open_with_spares(&SimStorage::new(1), &ManualClock::new(1), 2);
    let mut made = 0;
    loop {
        let mut out = Outbox::default();
        shard.plan_maintenance(&mut out).unwrap();
        let Some(WorkItem::Spare(work)) = out.jobs.pop() else {
            break;
        };
        shard.work_done(WorkResult::Spare(work.run())).unwrap();
        made += 1;
    }
    assert_eq!(made, 2, "within the same microsecond");
}

#[test]
fn the_durable_index_is_written_a_second_after_a_commit_and_never_while_idle() {
    let mut rig = Rig::new();
    let mut writes_at = Vec::new();
    for quarter in 0..60 {
        if quarter < 8 {
            rig.publish();
        }
        let mut out = Outbox::default();
        rig.shard.confirm_if_due().unwrap();
        rig.shard.plan_maintenance(&mut out).unwrap();
        for work in out.jobs {
            writes_at.extend(matches!(work, WorkItem::DurableIndex(_)).then_some(quarter));
            rig.shard.work_done(work.run()).unwrap();
        }
        rig.clock.advance_us(QUARTER_US);
    }
    assert_eq!(writes_at, [4, 9]);
}

#[test]
fn a_lack_of_descriptors_for_the_durable_index_does_not_stop_the_broker() {
    let source = rustix::io::Errno::MFILE.into();
    let error = millpond_wal::JobError { what: "write", file: "durable".to_owned(), source };
    Rig::new().shard.work_done(WorkResult::DurableIndex(Err(error))).unwrap();
}

/// A nack takes little space in the log but is slow to replay.
#[test]
fn a_snapshot_follows_many_nacks_although_they_are_few_bytes() {
    let mut rig = Rig::new();
    let nacks = nacks_until_a_snapshot(&mut rig, usize::MAX, QUARTER_US);
    assert!(nacks <= 16_384, "{nacks}, but 16,384 nacks cost as much to replay as 1 MiB");
}

/// A message committed on its own fills only a small part of its disk block.
#[test]
fn snapshots_are_triggered_by_disk_usage_across_restarts() {
    let mut rig = Rig::new();
    for nth in 1.. {
        if run_maintenance(&mut rig) > 0 {
            return;
        }
        rig.publish();
        if nth % 50 == 0 {
            rig.storage.restart_process();
            rig.shard = open(&rig.storage, &rig.clock);
        }
        assert!(rig.shard.log().stats().log_bytes < 3 << 20);
    }
}

#[test]
fn replayed_nacks_count_towards_the_next_snapshot() {
    let mut rig = Rig::new();
    let before = nacks_until_a_snapshot(&mut rig, 12_000, QUARTER_US);
    rig.storage.restart_process();
    rig.shard = open(&rig.storage, &rig.clock);
    let nacks = before + nacks_until_a_snapshot(&mut rig, usize::MAX, QUARTER_US);
    assert!(nacks <= 16_384, "{nacks} since the last snapshot");
}

#[test]
fn a_snapshot_that_is_due_for_a_burst_of_nacks_comes_a_quarter_of_a_second_later() {
    let mut rig = Rig::new();
    run_maintenance_for(&mut rig, 5);
    assert_eq!(nacks_until_a_snapshot(&mut rig, 32_768, 0), 32_768);
    let clock_us = rig.clock.boottime_us();
    assert_eq!(rig.shard.maintenance.wait_us(clock_us), QUARTER_US);
    rig.clock.advance_us(QUARTER_US);
    let wait_us = rig.shard.maintenance.wait_us(clock_us + QUARTER_US);
    assert_eq!(wait_us, 1, "the snapshot became due after the last check");
    assert_eq!(run_maintenance(&mut rig) + run_maintenance(&mut rig), 1);
}

#[test]
fn nacks_alone_end_no_segment_once_the_reserve_is_used_up() {
    let mut rig = Rig::new();
    rig.shard.set_admission(true, true);
    assert_eq!(nacks_until_a_snapshot(&mut rig, 32_768, QUARTER_US), 32_768);
    rig.shard.set_admission(false, false);
    assert_eq!(run_maintenance_for(&mut rig, 3), 1, "it follows when there is room");
}

#[test]
fn the_shard_sleeps_briefly_between_snapshot_steps() {
    let mut rig = Rig::new();
    run_maintenance_for(&mut rig, 5);
    rig.shard.begin_snapshot().unwrap();
    let clock_us = rig.clock.boottime_us();
    assert_eq!(rig.shard.maintenance.wait_us(clock_us), 1_000);
}

#[test]
fn a_broker_that_starts_again_and_again_keeps_few_segments() {
    let mut rig = Rig::new();
    for _ in 0..300 {
        rig.storage.restart_process();
        rig.shard = open(&rig.storage, &rig.clock);
        for _ in 0..3 {
            run_maintenance(&mut rig);
        }
        let segments = rig.shard.log().segments().len();
        assert!(segments < 150, "{segments}");
    }
}

/// Sends nacks in batches of 1,024, with maintenance and a pause after each, until a snapshot is taken or `max` were sent.
/// Returns the number sent.
fn nacks_until_a_snapshot(rig: &mut Rig, max: usize, pause_us: u64) -> usize {
    let (stream, ConsumerOpened { session, .. }) = rig.consume(None);
    let nack = |offset| SettleItem {
        lease: LeaseName { offset: Offset(offset), delivery: Delivery(1) },
        outcome: Verdict::Nack { delay_ms: None, code: 0, reason: String::new() },
    };
    let mut nacks = 0;
    let mut snapshots = 0;
    while snapshots == 0 && nacks < max && nacks < 100_000 {
        let items = (0..1_024).map(nack).collect();
        rig.ask(Input::Settle { stream, session, acks: Vec::new(), items, awaited: true });
        nacks += 1_024;
        snapshots += run_maintenance(rig);
        rig.clock.advance_us(pause_us);
        snapshots += run_maintenance(rig);
    }
    nacks
}

#[test]
fn paused_scans_reach_every_segment() {
    let mut rig = Rig::new();
    for number in 2..7 {
        assert!(creates(&mut rig, number));
        rig.publish_to("orders", 1);
        rig.publish_to(&format!("topic-{number}"), 1);
        rig.shard.log.roll().unwrap();
    }
    let segments = rig.shard.log().segments();
    let first = &segments[..2];
    let last = &segments[4..];
    let scans = [first, &segments[2..4], last, first];
    for scan in scans {
        assert_eq!(rig.shard.maintenance.next_scan(&segments, 3), scan);
    }
    // The segment at which the scan paused has been removed.
    assert_eq!(rig.shard.maintenance.next_scan(&segments[3..], 3), &segments[3..]);
}

/// Runs maintenance and its work items. Returns the number of snapshot work items.
fn run_maintenance(rig: &mut Rig) -> usize {
    let mut out = Outbox::default();
    rig.shard.plan_maintenance(&mut out).unwrap();
    let mut snapshots = 0;
    for work in out.jobs {
        snapshots += usize::from(matches!(work, WorkItem::Snapshot(_)));
        rig.shard.work_done(work.run()).unwrap();
    }
    snapshots
}

/// Runs maintenance once a second. Returns the number of snapshot work items.
pub(super) fn run_maintenance_for(rig: &mut Rig, seconds: u64) -> usize {
    let each = (0..seconds).map(|_| {
        rig.clock.advance_us(SECOND_US);
        run_maintenance(rig)
    });
    each.sum()
}

#[test]
fn a_snapshot_that_a_full_disk_refuses_is_tried_again_after_a_minute() {
    let mut rig = Rig::new();
    rig.publish_bodies("orders", 1, vec![1; 1 << 20]);
    assert_eq!(run_maintenance_for(&mut rig, 5), 1);
    let full = millpond_wal::snapshot::SnapshotError::Io {
        what: "write",
        file: "a snapshot".to_owned(),
        source: std::io::ErrorKind::StorageFull.into(),
    };
    rig.shard.work_done(WorkResult::Snapshot(Err(full))).unwrap();
    assert_eq!(run_maintenance_for(&mut rig, 59), 0);
    // The retry also waits for free space, because commits need the current segment's preallocated space.
    rig.shard.set_admission(true, true);
    assert_eq!(run_maintenance_for(&mut rig, 60), 0);
    rig.shard.set_admission(false, false);
    assert_eq!(run_maintenance_for(&mut rig, 60), 1);
}

/// Only the newest snapshot holds the chunks that changed just before it and not since.
#[test]
fn an_unreadable_snapshot_does_not_invalidate_the_previous_one() {
    for rounds_more in [0, 3] {
        let mut rig = Rig::new();
        let publish_until_a_snapshot = |rig: &mut Rig| {
            rig.publish_bodies("orders", 1, vec![1; 1 << 20]);
            while run_maintenance(rig) == 0 {}
            rig.clock.advance_us(SECOND_US);
        };
        while rig.shard.log().segments()[0].first == millpond_wal::LogIndex(1) {
            publish_until_a_snapshot(&mut rig);
        }
        assert!(creates(&mut rig, 9));
        publish_until_a_snapshot(&mut rig);
        let names = rig.storage.list().unwrap().into_iter();
        let newest = names.filter(|name| name.starts_with("snapshot-")).max();
        rig.storage.remove(&newest.unwrap()).unwrap();
        publish_until_a_snapshot(&mut rig);
        // Run more rounds without new records.
        let written: usize = (0..rounds_more).map(|_| run_maintenance(&mut rig)).sum();
        assert_eq!(written, rounds_more / 3);

        rig.storage.restart_process();
        rig.shard = open(&rig.storage, &rig.clock);
        assert!(rig.shard.queue().topic_id("topic-9").is_some());
        let lost = &rig.shard.log().report().snapshots_lost;
        assert_eq!(lost.is_empty(), written > 0, "{lost:?}");
    }
}

#[test]
fn a_segment_that_a_full_disk_keeps_from_being_sealed_is_tried_again_after_a_second() {
    use std::io::ErrorKind;
    let mut rig = Rig::new();
    let sealing = |shard: &mut Shard<_, _>| {
        let mut out = Outbox::default();
        shard.plan_maintenance(&mut out).unwrap();
        out.jobs.iter().any(|work| matches!(work, WorkItem::Seal(_)))
    };
    rig.shard.log.roll().unwrap();
    assert!(sealing(&mut rig.shard));
    for full in [ErrorKind::StorageFull, ErrorKind::QuotaExceeded] {
        let full = millpond_wal::JobError {
            what: "seal",
            file: "a segment".to_owned(),
            source: full.into(),
        };
        rig.shard.work_done(WorkResult::Seal(Err(full))).unwrap();
        assert!(!sealing(&mut rig.shard));
        rig.clock.advance_us(SECOND_US);
        assert!(sealing(&mut rig.shard));
    }
}

#[test]
fn every_work_item_reports_a_disk_failure_with_its_cause_and_remedy() {
    let source = || std::io::Error::other("the cable is pulled");
    let what = "write";
    let file = || "a file".to_owned();
    let error = || millpond_wal::JobError { what, file: file(), source: source() };
    let snapshot =
        millpond_wal::snapshot::SnapshotError::Io { what, file: file(), source: source() };
    let commit = millpond_wal::LogError::Disk { what, file: file(), source: source() };
    let results = [
        WorkResult::Seal(Err(error())),
        WorkResult::Spare(Err(error())),
        WorkResult::Clean(Err(error())),
        WorkResult::DurableIndex(Err(error())),
        WorkResult::Snapshot(Err(snapshot)),
    ];
    let failed = results.map(|done| Rig::new().shard.work_done(done).unwrap_err());
    for fatal in failed.into_iter().chain([commit.into()]) {
        let text = crate::BrokerError::Fatal(Arc::new(fatal)).to_string();
        let end = "cannot write a file: the cable is pulled; \
                   the broker has stopped: fix the cause, then start it again";
        assert!(text.ends_with(end), "{text}");
    }
}

#[test]
fn a_work_item_that_keeps_failing_on_a_full_disk_is_logged_once() {
    let mut rig = Rig::new();
    let lines = capture_log(|| {
        for _ in 0..3 {
            let full = millpond_wal::JobError {
                what: "reserve",
                file: "a spare".to_owned(),
                source: std::io::ErrorKind::StorageFull.into(),
            };
            rig.shard.work_done(WorkResult::Spare(Err(full))).unwrap();
        }
    });
    assert_eq!(lines.len(), 1, "{lines:?}");
}

#[test]
fn file_deletion_pauses_between_steps() {
    const STEP_US: u64 = 3_000;
    let mut rig = Rig::new();
    rig.publish_bodies("orders", 1, vec![1; 9 << 20]);
    let name = "orders".to_owned();
    let force = true;
    rig.command(command::DeleteTopic { name, force });
    rig.command(create(3));
    let mut ended = Vec::new();
    for _ in 0..100 {
        if ended.len() == 3 {
            return;
        }
        if ended.is_empty() {
            // The file remains until two snapshots cover it, and each snapshot needs 1 MiB of log.
            rig.publish_bodies("topic-3", 1, vec![1; 1 << 20]);
            rig.clock.advance_us(SECOND_US);
        }
        let mut out = Outbox::default();
        rig.shard.plan_maintenance(&mut out).unwrap();
        for work in out.jobs {
            let is_step = matches!(work, WorkItem::Unlink(_));
            if is_step && let Some(before) = ended.last() {
                assert_eq!(rig.clock.boottime_us() - before, 4 * STEP_US);
            }
            let done = work.run();
            if is_step {
                rig.clock.advance_us(STEP_US);
                ended.push(rig.clock.boottime_us());
            }
            rig.shard.work_done(done).unwrap();
        }
        if !ended.is_empty() {
            let clock_us = rig.clock.boottime_us();
            let wait = rig.shard.maintenance.wait_us(clock_us);
            rig.clock.advance_us(wait);
        }
    }
    panic!("the file was not deleted in steps: {ended:?}");
}
