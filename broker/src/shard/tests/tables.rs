//! Tests of table pages that become corrupt while the shard runs.

use millpond_wal::snapshot::{Snapshot, number_of};
use millpond_wal::storage::BLOCK_BYTES;

use super::maintenance::run_maintenance_for;
use super::*;

/// Returns a shard that keeps no page in memory, with one dead letter in its last `snapshots` snapshots.
fn rig_with_dead_letter(snapshots: usize) -> Rig {
    let mut rig = Rig::new();
    restart(&mut rig);
    let (stream, ConsumerOpened { session, .. }) = rig.consume(None);
    rig.publish();
    snapshot(&mut rig);
    rig.grant(session, stream);
    rig.ask(reject(stream, session, 0));
    (0..snapshots).for_each(|_| snapshot(&mut rig));
    rig
}

fn restart(rig: &mut Rig) {
    rig.storage.restart_process();
    let opened = Shard::open_within(rig.storage.clone(), rig.clock.clone(), None, options(0), 0);
    rig.shard = opened.unwrap().0;
}

fn snapshot(rig: &mut Rig) {
    rig.shard.begin_snapshot().unwrap();
    assert_eq!(run_maintenance_for(rig, 3), 1);
}

/// Flips a bit in every chunk of the newest snapshot file.
fn corrupt_newest_snapshot(rig: &Rig) {
    let names = rig.storage.list().unwrap();
    let (name, number) =
        names.iter().rev().find_map(|name| Some((name, number_of(name)?))).unwrap();
    let snapshot = Snapshot::open(rig.storage.clone(), rig.shard.log().store_id(), number).unwrap();
    let bytes: usize = snapshot.chunks().map(|chunk| chunk.unwrap().1.len()).sum();
    assert!(bytes < BLOCK_BYTES);
    for at in BLOCK_BYTES..BLOCK_BYTES + bytes {
        rig.storage.corrupt(name, at as u64, 1).unwrap();
    }
}

fn has_dead_letter(rig: &Rig) -> bool {
    let queue = rig.shard.queue();
    let dead = queue.dead_topic("orders", "billing").unwrap();
    queue.dead_letter_at(dead, Offset(0)).is_some()
}

#[test]
fn a_corrupt_page_is_read_from_the_older_generation() {
    let mut rig = rig_with_dead_letter(2);
    corrupt_newest_snapshot(&rig);
    let reads = rig.shard.queue().table_usage().page_reads;
    assert!(has_dead_letter(&rig));
    assert!(rig.shard.queue().table_usage().page_reads > reads);
    rig.round();
}

#[test]
fn a_corrupt_page_without_a_copy_stops_the_shard_and_a_restart_recovers_its_rows() {
    let mut rig = rig_with_dead_letter(1);
    corrupt_newest_snapshot(&rig);
    let mut out = Outbox::default();
    rig.submit(redrive(RedriveTarget::Subscription), &mut out);
    let failed =
        rig.shard.commit_group(&mut out).and_then(|()| rig.shard.plan_maintenance(&mut out));
    let error = failed.unwrap_err().to_string();
    assert!(error.contains("fails its checksum") && error.contains("restart"), "{error}");
    restart(&mut rig);
    assert!(has_dead_letter(&rig));
}
