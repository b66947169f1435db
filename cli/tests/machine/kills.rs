//! Kills the broker with SIGKILL at random times under load.

use crate::machine::world::World;
use crate::machine::{repeat, scaled};

/// The number of kills in each world of a soak run.
const KILLS: u64 = 50;

#[test]
#[ignore = "needs root and a dedicated machine; .ci/machine runs it"]
fn repeated_kills_lose_and_duplicate_nothing_acknowledged() {
    let mut kills = 0;
    repeat(1, |seed| {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut world = World::new(dir.path().join("data"), seed);
        for _ in 0..scaled(KILLS) {
            world.load_for_a_while();
            world.kill();
            kills += 1;
            world.start_without_faults();
        }
        world.load_for_a_while();
        world.finish_and_check();
    });
    println!("durability: sigkills {kills}");
}
