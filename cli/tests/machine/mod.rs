//! Crash tests of an optimized binary on a real kernel: SIGKILL, power cuts during writes, faults in single system
//! calls, full disks and long pauses. After each, the simulator's oracle compares everything that the broker
//! acknowledged with what it has stored.
//!
//! ```text
//! clients (they outlive the broker) ──▶ recorder ──▶ history ──▶ oracle ──▶ violations, by invariant
//!    └─ QUIC ─▶ millpond serve ─ system calls (strace) ─▶ ext4 on a loop device, tmpfs, or a directory
//! ```
//!
//! The tests need root, loop devices, strace and e2fsprogs, and fail without them, so they are ignored by default:
//!
//! ```text
//! MILLPOND_BINARY=$PWD/target/release/millpond unshare --mount --pid --fork --mount-proc --kill-child \
//!     cargo test --test cli machine:: -- --ignored --nocapture --test-threads 2
//! ```
//!
//! The namespaces ensure that no mount or broker outlives the run, however it ends. Without `MILLPOND_BINARY` the debug
//! build is tested. `MILLPOND_MACHINE_SECONDS` makes each test repeat for that long, with a new [`world::World`] each
//! time. `MILLPOND_MACHINE_SEED` is the seed of the first. [`cluster`] puts three brokers under the same load and oracle.

mod broker;
mod cluster;
mod disk;
mod faults;
mod full_disk;
mod kills;
mod pauses;
mod power_cuts;
mod strace;
mod sync_order;
mod verdict;
mod world;

use std::time::{Duration, Instant};

use millpond_drill::{clients, history, load, oracle, port, recorder};

/// Prints a progress line.
#[expect(clippy::print_stdout, reason = "progress belongs in the test log")]
fn report(what: &str) {
    println!("{what}");
}

/// Returns how long each test repeats its worlds, or `None` for a single pass.
fn soak_seconds() -> Option<u64> {
    number_from("MILLPOND_MACHINE_SECONDS")
}

/// Returns how often a world has a fault that it has `in_soak` times in a soak run.
fn scaled(in_soak: u64) -> u64 {
    soak_seconds().map_or(in_soak / 3, |_| in_soak)
}

fn number_from(variable: &str) -> Option<u64> {
    let number = std::env::var(variable).ok()?.parse();
    Some(number.unwrap_or_else(|error| panic!("{variable} must be a number: {error}")))
}

/// Calls `world` with increasing seeds: `worlds` times, or for `MILLPOND_MACHINE_SECONDS` if that is set.
fn repeat(worlds: u64, mut world: impl FnMut(u64)) {
    let first = number_from("MILLPOND_MACHINE_SEED").unwrap_or(0);
    let until = soak_seconds().map(|s| Instant::now() + Duration::from_secs(s));
    for seed in first.. {
        let is_done = match until {
            Some(until) => Instant::now() >= until,
            None => seed >= first + worlds,
        };
        if is_done {
            return;
        }
        let began = Instant::now();
        world(seed);
        report(&format!("world {seed}: {:.1?}", began.elapsed()));
    }
}
