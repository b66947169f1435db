//! Faults that corrupt a member's files. The member is then made the leader, and everything is read from it.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use memchr::memmem;

use super::members::log;
use super::world::ClusterWorld;
use crate::machine::clients::message_payload;

/// The key of a persistent producer whose topic retains everything.
const PRODUCER: u64 = 1;
/// Every payload has at least this many bytes.
const PAYLOAD_BYTES_MIN: u64 = 16;

/// A file, and the position of a byte in it.
type Place = (PathBuf, u64);

#[derive(Copy, Clone, Debug)]
pub enum Damage {
    FlipBit,
    Truncate,
}

pub fn corrupt_segment(world: &mut ClusterWorld, damage: Damage) {
    let number = world.any_member();
    let sequence = old_sequence(world);
    world.cluster.kill(number);
    let places = places_of_message(world, number, sequence);
    corrupt(world, number, &places, damage);
    restart_and_read(world, &[number]);
}

pub fn corrupt_snapshot(world: &mut ClusterWorld, damage: Damage) {
    let number = world.any_member();
    // After a kill, the newest file could be an unfinished snapshot.
    world.cluster.terminate(number);
    let newest = files(world, number, "snapshot-")
        .into_iter()
        .filter(|path| path.extension().is_none())
        .max();
    let newest = newest.expect("a snapshot");
    // No checksum covers the padding, which is zeros.
    let bytes = fs::read(&newest).expect("the snapshot");
    let positions: Vec<_> = (0..).zip(bytes).filter(|(_, byte)| *byte != 0).collect();
    let (position, _) = positions[world.rng.below(positions.len() as u64) as usize];
    corrupt(world, number, &[(newest, position)], damage);
    restart_and_read(world, &[number]);
}

/// Corrupts a different message on each follower, so that only the leader has a whole log.
pub fn corrupt_two_members(world: &mut ClusterWorld, leader: usize) {
    let followers = world.others(leader);
    let first = old_sequence(world);
    for number in followers {
        world.cluster.kill(number);
    }
    // Messages that are this far apart are in different entries, unless the leader has stalled.
    for (number, sequence) in followers.into_iter().zip([first, first / 2]) {
        let places = places_of_message(world, number, sequence);
        corrupt(world, number, &places, Damage::FlipBit);
    }
    restart_and_read(world, &followers);
}

/// Returns the sequence number of a message that every member has long had.
fn old_sequence(world: &mut ClusterWorld) -> u64 {
    let accepted = world.load.recorder.progress(PRODUCER).accepted;
    world.wait_for_progress();
    world.cluster.wait_until_healthy();
    2 + world.rng.below((accepted / 2).max(1))
}

/// Finds a byte of a message's payload. A reused file may hold a stale copy too, so there can be several places.
fn places_of_message(world: &mut ClusterWorld, number: usize, sequence: u64) -> Vec<Place> {
    let payload = message_payload(PRODUCER << 32 | sequence);
    let within = world.rng.below(PAYLOAD_BYTES_MIN);
    let place = |path: PathBuf| {
        let position = memmem::find(&fs::read(&path).expect("a segment"), &payload)?;
        Some((path, position as u64 + within))
    };
    files(world, number, "seg-").into_iter().filter_map(place).collect()
}

fn corrupt(world: &mut ClusterWorld, number: usize, places: &[Place], damage: Damage) {
    for (path, position) in places {
        log(&format!("member {number}: {damage:?} at {position} of {}", path.display()));
        let file = File::options().read(true).write(true).open(path).expect("the file");
        match damage {
            Damage::Truncate => file.set_len(*position).expect("a shorter file"),
            Damage::FlipBit => {
                let mut byte = [0];
                file.read_exact_at(&mut byte, *position).expect("a byte");
                byte[0] ^= 1 << world.rng.below(8);
                file.write_all_at(&byte, *position).expect("a write");
            }
        }
        file.sync_all().expect("a sync");
    }
    let verified = world.cluster.verify(number);
    assert!(verified.is_err(), "`log verify` finds nothing after {damage:?} at {places:?}");
}

fn restart_and_read(world: &mut ClusterWorld, numbers: &[usize]) {
    for &number in numbers {
        world.cluster.start(number);
    }
    for &number in numbers {
        world.read_everything_from(number);
    }
}

fn files(world: &ClusterWorld, number: usize, prefix: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(world.cluster.members[number].launch.flags.data.join("log"));
    let entries = entries.expect("the log").map(|entry| entry.expect("a file"));
    let matching = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix));
    matching.map(|entry| entry.path()).collect()
}
