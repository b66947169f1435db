//! Checks the order of system calls in a real publish: write, sync, then ack. Power cuts cannot reveal a missing sync
//! on a device that keeps unsynced writes, but a trace can.
//!
//! Each durable write is delayed by 20 ms, so that an ack that does not wait for it clearly precedes it.

use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, SystemTime};

use millpond_client::{Message, TopicConfig};

use crate::machine::broker::Launch;
use crate::machine::clients::connect;
use crate::machine::disk::LoopDisk;
use crate::machine::load::runtime;
use crate::machine::strace::{Call, Strace, durable_at};
use crate::machine::world::World;

/// The number of nonexistent directories in the loader's search path. See [`without_direct_io`].
const SEARCHED: usize = 200;
/// More files than any thread opens in a test.
const OPENED_MAX: usize = 1_000;
/// The number of messages, which are published one at a time.
const MESSAGES: u32 = 24;

/// The time at which a message was acknowledged, in Unix seconds.
struct Acknowledged {
    marker: String,
    at: f64,
}

#[test]
#[ignore = "needs root and a dedicated machine; .ci/machine runs it"]
fn every_acknowledgement_follows_the_sync_of_its_write() {
    let disk = LoopDisk::new(128);
    let scratch = tempfile::tempdir().expect("a temporary directory");
    let launch = prepared(disk.path().join("data"), scratch.path());
    let plain = without_direct_io(&launch, scratch.path());
    let direct =
        Strace::new(scratch.path().join("direct")).inject("pwrite64:delay_exit=20000:when=6+");
    let synced = plain.clone().inject("fdatasync:delay_enter=20000:when=2+");
    for (name, strace) in [("direct", direct), ("write, then sync", synced)] {
        let acknowledged = publish(&launch, &strace);
        let violations = out_of_order(&strace.calls(), &acknowledged);
        assert!(violations.is_empty(), "{name}: {}", violations.join("\n"));
    }
    let skipped_sync = plain.inject("fdatasync:retval=0");
    let acknowledged = publish(&launch, &skipped_sync);
    let violations = out_of_order(&skipped_sync.calls(), &acknowledged);
    assert_eq!(
        violations.len(),
        MESSAGES as usize,
        "a missing sync is not noticed: {violations:?}"
    );
    assert!(violations.iter().all(|what| what.contains("never synced")), "{violations:?}");
    println!("durability: acknowledgements_in_order {}", 2 * MESSAGES);
    println!("durability: missing_syncs_noticed {}", violations.len());
}

/// Injects the same skipped sync and cuts the power. Acknowledged messages are lost, and the oracle must notice.
#[test]
#[ignore = "needs root and a dedicated machine; .ci/machine runs it"]
fn a_power_cut_shows_a_missing_sync() {
    let mut disk = LoopDisk::new(256);
    let scratch = tempfile::tempdir().expect("a temporary directory");
    let mut world = World::new(disk.path().join("data"), 1);
    world.load(Duration::ZERO);
    world.kill();
    let skipped_sync =
        without_direct_io(&world.launch, scratch.path()).inject("fdatasync:retval=0");
    let started = world.start(&skipped_sync.command_line());
    started.unwrap_or_else(|ended| panic!("{ended:?}"));
    world.load(Duration::from_millis(100));
    disk.cut();
    world.kill();
    disk.remount();
    world.start_without_faults();
    let violations = world.violations();
    assert!(
        violations.iter().any(|what| what.starts_with("I1")),
        "acknowledged messages were lost, but the oracle did not notice: {violations:?}"
    );
    println!("durability: missing_sync_shown_by_cut 1");
}

/// Creates a data directory with one topic, and stops its broker.
fn prepared(data: std::path::PathBuf, scratch: &Path) -> Launch {
    let launch = Launch::single(data, SocketAddr::from(([127, 0, 0, 1], 0)), scratch);
    let process = launch.start(&[]).unwrap_or_else(|ended| panic!("{ended:?}"));
    runtime(1).block_on(async {
        let client = connect(&format!("millpond://{}", process.listen), launch.ca(), "order").await;
        let client = client.expect("a connection");
        let created = client.create_topic("orders", TopicConfig::default()).await;
        created.expect("a topic");
    });
    assert_eq!(process.terminate().code, Some(0));
    launch
}

/// Returns a trace setup in which the broker's `O_DIRECT` probe fails, so that it falls back to a write followed by a
/// sync. The probe is the second open of the lock file.
///
/// strace counts calls per thread, so failing the Nth `openat` fails it in every thread. A long library search path
/// makes the main thread open so many files before the probe that no other thread reaches N.
pub fn without_direct_io(launch: &Launch, scratch: &Path) -> Strace {
    let checked = Strace::new(scratch.join("looked")).search_libraries(SEARCHED);
    let process = launch.start(&checked.command_line());
    let process = process.unwrap_or_else(|ended| panic!("{ended:?}"));
    process.terminate();
    let calls = checked.calls();
    let main = calls.first().expect("a traced call").thread;
    let opens: Vec<&Call> =
        calls.iter().filter(|call| call.thread == main && call.name == "openat").collect();
    let probe = opens
        .iter()
        .position(|call| call.arguments.contains("/LOCK") && call.arguments.contains("O_DIRECT"));
    let probe = probe.expect("the O_DIRECT probe") + 1;
    assert!(probe > OPENED_MAX, "the loader should try each directory");
    Strace::new(scratch.join("fallback"))
        .search_libraries(SEARCHED)
        .inject(format!("openat:error=EINVAL:when={probe}"))
}

fn publish(launch: &Launch, strace: &Strace) -> Vec<Acknowledged> {
    let process = launch.start(&strace.command_line());
    let process = process.unwrap_or_else(|ended| panic!("{ended:?}"));
    let acknowledged = runtime(1).block_on(async {
        let url = format!("millpond://{}", process.listen);
        let client = connect(&url, launch.ca(), "order").await.expect("a connection");
        let producer = client.producer("orders").open().await.expect("a producer");
        let mut all = Vec::new();
        for number in 0..MESSAGES {
            let marker = format!("marker-{}-{number}-end", strace.output.display());
            let sent = producer.send(Message::new(marker.clone())).await;
            sent.expect("an acknowledgement");
            let at = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
            let at = at.expect("after 1970").as_secs_f64();
            all.push(Acknowledged { marker, at });
        }
        all
    });
    assert_eq!(process.terminate().code, Some(0));
    acknowledged
}

/// Describes each message that was acknowledged before it was durable, or that never became durable.
fn out_of_order(calls: &[Call], acknowledged: &[Acknowledged]) -> Vec<String> {
    let violations = acknowledged.iter().filter_map(|message| {
        let durable = match durable_at(calls, &message.marker) {
            Ok(durable) => durable,
            Err(what) => return Some(what),
        };
        let acked = calls.iter().any(|call| {
            call.name.starts_with("sendm") && call.from >= durable && call.from <= message.at
        });
        (!acked).then(|| {
            format!(
                "{} was acknowledged at {}, and durable at {durable}",
                message.marker, message.at
            )
        })
    });
    violations.collect()
}
