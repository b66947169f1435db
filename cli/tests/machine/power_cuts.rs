//! Cuts the power of an ext4 file system under load.

use crate::machine::disk::LoopDisk;
use crate::machine::world::World;
use crate::machine::{repeat, scaled};

/// The number of power cuts in each world of a soak run.
const CUTS: u64 = 100;
/// After one in this many cuts the broker is not killed, and must notice the failure itself.
const NOTICED_EVERY: u64 = 10;
/// Twice the data that one world writes.
const DISK_MIB: u64 = 512;

#[test]
#[ignore = "needs root and a dedicated machine; .ci/machine runs it"]
fn power_cuts_lose_and_duplicate_nothing_acknowledged() {
    let mut cuts = 0;
    repeat(1, |seed| {
        let mut disk = LoopDisk::new(DISK_MIB);
        let mut world = World::new(disk.path().join("data"), seed);
        for cut in 0..scaled(CUTS) {
            world.load_for_a_while();
            disk.cut();
            if cut % NOTICED_EVERY == 0 {
                let ended = world.ended();
                assert_eq!(ended.code, Some(1), "{ended:?}");
                let output = ended.stderr.lines().last().unwrap_or_default();
                assert!(output.contains("the broker has stopped"), "{ended:?}");
            } else {
                world.kill();
            }
            disk.remount();
            cuts += 1;
            world.start_without_faults();
        }
        world.load_for_a_while();
        world.finish_and_check();
    });
    println!("durability: power_cuts {cuts}");
}
