//! What the shard has done beside its rounds.

use super::*;

const QUARTER_US: u64 = SECOND_US / 4;

#[test]
fn spares_are_made_one_after_the_other_until_there_are_enough() {
    let mut shard = open_with_spares(&SimStorage::new(1), &ManualClock::new(1), 2);
    let mut made = 0;
    loop {
        let mut out = Outbox::default();
        shard.upkeep(&mut out).unwrap();
        let Some(Job::Spare(job)) = out.jobs.pop() else {
            break;
        };
        shard.job_done(Done::Spare(job.run())).unwrap();
        made += 1;
    }
    assert_eq!(made, 2, "within the same microsecond");
}

/// A nack is short in the log and long to replay.
#[test]
fn a_snapshot_follows_many_nacks_although_they_are_few_bytes() {
    let mut rig = Rig::new();
    let nacks = nacks_until_a_snapshot(&mut rig, usize::MAX, QUARTER_US);
    assert!(
        nacks <= 1_024,
        "{nacks}, a mebibyte by what they take to replay"
    );
}

/// A message that comes alone fills little of the blocks that it takes.
#[test]
fn a_snapshot_follows_what_the_log_takes_on_disk_also_before_a_start() {
    let mut rig = Rig::new();
    for nth in 1.. {
        if keep_up(&mut rig) > 0 {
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
fn nacks_that_a_start_had_to_replay_count_for_the_next_snapshot() {
    let mut rig = Rig::new();
    let before = nacks_until_a_snapshot(&mut rig, 750, QUARTER_US);
    rig.storage.restart_process();
    rig.shard = open(&rig.storage, &rig.clock);
    let nacks = before + nacks_until_a_snapshot(&mut rig, usize::MAX, QUARTER_US);
    assert!(nacks <= 1_024, "{nacks} since the last snapshot");
}

#[test]
fn a_snapshot_that_is_due_for_a_burst_of_nacks_comes_a_quarter_of_a_second_later() {
    let mut rig = Rig::new();
    keep_up_for(&mut rig, 5);
    assert_eq!(nacks_until_a_snapshot(&mut rig, 2_048, 0), 2_048);
    let clock_us = rig.clock.boottime_us();
    assert_eq!(rig.shard.maintenance.wait_us(clock_us), QUARTER_US);
    rig.clock.advance_us(QUARTER_US);
    let wait_us = rig.shard.maintenance.wait_us(clock_us + QUARTER_US);
    assert_eq!(wait_us, 1, "its time has come since the last upkeep");
    assert_eq!(keep_up(&mut rig) + keep_up(&mut rig), 1);
}

#[test]
fn nacks_alone_end_no_segment_once_the_reserve_is_used_up() {
    let mut rig = Rig::new();
    rig.shard.set_gates(true, true);
    assert_eq!(nacks_until_a_snapshot(&mut rig, 2_048, QUARTER_US), 2_048);
    rig.shard.set_gates(false, false);
    assert_eq!(keep_up_for(&mut rig, 3), 1, "it follows when there is room");
}

#[test]
fn between_the_parts_of_a_snapshot_the_shard_rests_for_a_moment() {
    let mut rig = Rig::new();
    keep_up_for(&mut rig, 5);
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
            keep_up(&mut rig);
        }
        let segments = rig.shard.log().segments().len();
        assert!(segments < 150, "{segments}");
    }
}

/// Nacks, 64 and a rest at a time, with upkeep and its jobs beside them, until there is a snapshot, or so many were sent; how many.
fn nacks_until_a_snapshot(rig: &mut Rig, most: usize, rest_us: u64) -> usize {
    let (stream, ConsumerOpened { session, .. }) = rig.consume(None);
    let nack = |offset| SettleItem {
        lease: LeaseName {
            offset: Offset(offset),
            delivery: Delivery(1),
        },
        outcome: Verdict::Nack {
            delay_ms: None,
            code: 0,
            reason: String::new(),
        },
    };
    let (mut nacks, mut snapshots) = (0, 0);
    while snapshots == 0 && nacks < most && nacks < 10_000 {
        let items = (0..64).map(nack).collect();
        rig.ask(Input::Settle {
            stream,
            session,
            acks: Vec::new(),
            items,
            awaited: true,
        });
        nacks += 64;
        snapshots += keep_up(rig);
        rig.clock.advance_us(rest_us);
        snapshots += keep_up(rig);
    }
    nacks
}

#[test]
fn looks_that_stop_behind_so_many_topics_come_to_every_segment() {
    let mut rig = Rig::new();
    for number in 2..7 {
        assert!(creates(&mut rig, number));
        rig.publish_to("orders", 1);
        rig.publish_to(&format!("topic-{number}"), 1);
        rig.shard.log.roll().unwrap();
    }
    let segments = rig.shard.log().segments();
    let (first, last) = (&segments[..2], &segments[4..]);
    let looks = [first, &segments[2..4], last, first];
    for look in looks {
        assert_eq!(rig.shard.maintenance.look(&segments, 3), look);
    }
    // What it would go on from is gone.
    assert_eq!(
        rig.shard.maintenance.look(&segments[3..], 3),
        &segments[3..]
    );
}

/// Upkeep with its jobs; how many of them wrote a snapshot, or tried to.
fn keep_up(rig: &mut Rig) -> usize {
    let mut out = Outbox::default();
    rig.shard.upkeep(&mut out).unwrap();
    let mut snapshots = 0;
    for job in out.jobs {
        snapshots += usize::from(matches!(job, Job::Snapshot(_)));
        rig.shard.job_done(job.run()).unwrap();
    }
    snapshots
}

/// The same once a second; how many snapshots there were.
fn keep_up_for(rig: &mut Rig, seconds: u64) -> usize {
    let each = (0..seconds).map(|_| {
        rig.clock.advance_us(SECOND_US);
        keep_up(rig)
    });
    each.sum()
}

#[test]
fn a_snapshot_that_a_full_disk_refuses_is_tried_again_after_a_minute() {
    let mut rig = Rig::new();
    rig.publish_bodies("orders", 1, vec![1; 1 << 20]);
    assert_eq!(keep_up_for(&mut rig, 5), 1);
    let full = millpond_wal::snapshot::SnapshotError::Io {
        what: "write",
        file: "a snapshot".to_owned(),
        source: std::io::ErrorKind::StorageFull.into(),
    };
    rig.shard.job_done(Done::Snapshot(Err(full))).unwrap();
    assert_eq!(keep_up_for(&mut rig, 59), 0);
    // Nor before there is room: commits go on in what is reserved.
    rig.shard.set_gates(true, true);
    assert_eq!(keep_up_for(&mut rig, 60), 0);
    rig.shard.set_gates(false, false);
    assert_eq!(keep_up_for(&mut rig, 60), 1);
}

/// The newest snapshot alone has what changed before it and not since.
#[test]
fn a_snapshot_that_cannot_be_read_does_not_cost_the_one_before_it() {
    for rounds_more in [0, 3] {
        let mut rig = Rig::new();
        let publish_until_a_snapshot = |rig: &mut Rig| {
            rig.publish_bodies("orders", 1, vec![1; 1 << 20]);
            while keep_up(rig) == 0 {}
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
        // Without anything new.
        let written: usize = (0..rounds_more).map(|_| keep_up(&mut rig)).sum();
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
        shard.upkeep(&mut out).unwrap();
        out.jobs.iter().any(|job| matches!(job, Job::Seal(_)))
    };
    rig.shard.log.roll().unwrap();
    assert!(sealing(&mut rig.shard));
    for full in [ErrorKind::StorageFull, ErrorKind::QuotaExceeded] {
        let full = millpond_wal::JobError {
            what: "seal",
            file: "a segment".to_owned(),
            source: full.into(),
        };
        rig.shard.job_done(Done::Seal(Err(full))).unwrap();
        assert!(!sealing(&mut rig.shard));
        rig.clock.advance_us(SECOND_US);
        assert!(sealing(&mut rig.shard));
    }
}

#[test]
fn whoever_meets_a_failing_disk_first_tells_its_error_and_what_to_do() {
    let source = || std::io::Error::other("the cable is pulled");
    let (what, file) = ("write", || "a file".to_owned());
    let job = || millpond_wal::JobError {
        what,
        file: file(),
        source: source(),
    };
    let snapshot = millpond_wal::snapshot::SnapshotError::Io {
        what,
        file: file(),
        source: source(),
    };
    let commit = millpond_wal::LogError::Disk {
        what,
        file: file(),
        source: source(),
    };
    let jobs = [
        Done::Seal(Err(job())),
        Done::Spare(Err(job())),
        Done::Clean(Err(job())),
        Done::Snapshot(Err(snapshot)),
    ];
    let failed = jobs.map(|done| Rig::new().shard.job_done(done).unwrap_err());
    for fatal in failed.into_iter().chain([commit.into()]) {
        let said = crate::BrokerError::Fatal(Arc::new(fatal)).to_string();
        let end = "cannot write a file: the cable is pulled; \
                   the broker has stopped: mend the cause, then start it again";
        assert!(said.ends_with(end), "{said}");
    }
}

#[test]
fn what_a_full_disk_refuses_every_second_is_told_once() {
    let mut rig = Rig::new();
    let lines = told(|| {
        for _ in 0..3 {
            let full = millpond_wal::JobError {
                what: "reserve",
                file: "a spare".to_owned(),
                source: std::io::ErrorKind::StorageFull.into(),
            };
            rig.shard.job_done(Done::Spare(Err(full))).unwrap();
        }
    });
    assert_eq!(lines.len(), 1, "{lines:?}");
}

#[test]
fn between_the_steps_of_deleting_a_file_the_disk_is_left_to_others() {
    const STEP_US: u64 = 3_000;
    let mut rig = Rig::new();
    rig.publish_bodies("orders", 1, vec![1; 9 << 20]);
    let (name, force) = ("orders".to_owned(), true);
    rig.ask(Input::Request {
        stream: StreamId(0),
        id: 2,
        request: ResolvedRequest::Plain(Request::TopicDelete { name, force }),
    });
    rig.ask(create(3));
    let mut ended = Vec::new();
    for _ in 0..100 {
        if ended.len() == 3 {
            return;
        }
        if ended.is_empty() {
            // The file is there until two snapshots cover it, and each needs a mebibyte.
            rig.publish_bodies("topic-3", 1, vec![1; 1 << 20]);
            rig.clock.advance_us(SECOND_US);
        }
        let mut out = Outbox::default();
        rig.shard.upkeep(&mut out).unwrap();
        for job in out.jobs {
            let is_step = matches!(job, Job::Unlink(_));
            if is_step && let Some(before) = ended.last() {
                assert_eq!(rig.clock.boottime_us() - before, 4 * STEP_US);
            }
            let done = job.run();
            if is_step {
                rig.clock.advance_us(STEP_US);
                ended.push(rig.clock.boottime_us());
            }
            rig.shard.job_done(done).unwrap();
        }
        if !ended.is_empty() {
            let clock_us = rig.clock.boottime_us();
            let wait = rig.shard.maintenance.wait_us(clock_us);
            rig.clock.advance_us(wait);
        }
    }
    panic!("the file was not deleted in steps: {ended:?}");
}
