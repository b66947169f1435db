//! Checks the broker's behaviour on a real full disk, and on a read-only one.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use millpond_client::{
    Backoff, Client, Error, Message, Nack, StartAt, Subscription, SubscriptionConfig, TopicConfig,
};
use millpond_drill::local::Exit;
use tokio::time::{sleep, timeout};

use crate::common::wait;
use crate::machine::broker::Launch;
use crate::machine::disk::SmallDisk;
use crate::machine::world::World;

const DISK_MIB: u64 = 64;
/// Less free space than the hard limit, which leaves space for the largest message.
const NEARLY_FULL_BYTES: u64 = 1 << 20;
/// The backlog at the time when the disk fills up.
const BACKLOG: usize = 600;
const TIMEOUT: Duration = Duration::from_secs(20);
/// A broker that frees nothing for this long has nothing left to free. It scans its log every second.
const FREEING_PAUSE_MAX: Duration = Duration::from_secs(3);

#[test]
#[ignore = "needs root and a dedicated machine; .ci/machine runs it"]
fn a_full_disk_stops_publishing_and_the_broker_recovers_once_there_is_space() {
    let disk = SmallDisk::new(DISK_MIB);
    let mut world = World::new(disk.path().join("data"), 1);
    world.load(Duration::ZERO);
    world.with_client(async |client| create_backlog(&client).await);

    fill_until_reserve_is_released(&disk);
    wait_for_refusal(&world);
    assert_eq!(world.get("/healthz").0, 200);
    let (status, reasons) = world.get("/ready");
    assert_eq!(status, 200, "the reserve is still available: {reasons}");
    let died = world.with_client(async |client| finish_half(&client).await);
    assert!(died > 0, "retries and dead letters at the hard limit");
    world.with_client(async |client| client.delete_topic("scrap", true).await.expect("deletion"));

    wait_for_spares(&disk);
    // Also use up the space that releasing the reserve frees.
    fill_up(&disk, &world);
    let output = world.wait_for_ready(503);
    assert!(output.contains("disk"), "{output}");
    assert_eq!(world.get("/healthz").0, 200);
    let leased = world.with_client(async |client| {
        tokio::select! {
            leased = count_deliveries(&client) => leased,
            never = keep_full(&disk) => match never {},
        }
    });
    let reasons = world.wait_for_ready(503);
    match leased {
        // Opening a consumer needs a commit, and on rare occasions the filler has left the log no segment for one.
        Err(Error::Timeout { .. }) => {
            assert!(reasons.contains("nothing is committed"), "{reasons}")
        }
        _ => assert_eq!(leased.expect("a consumer"), 0, "leases without a reserve"),
    }
    assert_eq!(reasons.matches("disk is full").count(), 1, "{reasons}");
    assert_eq!(reasons.lines().count(), 1, "{reasons}");

    world.kill();
    world.start_without_faults();
    fill_up(&disk, &world);
    let output = world.wait_for_ready(503);
    assert!(output.contains("disk"), "{output}");
    assert_eq!(world.get("/healthz").0, 200);

    // One topic of the load retains everything, so it would fill the disk again if the backlog took long.
    world.pause_publishing();
    disk.free();
    world.wait_for_ready(200);
    let left = world.with_client(async |client| finish_rest(&client).await);
    assert_eq!(left, BACKLOG - BACKLOG / 2, "the whole backlog survived");
    world.resume_publishing();
    world.load(Duration::from_millis(200));
    world.finish_and_check();
}

#[test]
#[ignore = "needs root and a dedicated machine; .ci/machine runs it"]
fn a_broker_that_cannot_write_prints_one_error_and_loses_nothing() {
    let disk = SmallDisk::new(DISK_MIB);
    let mut world = World::new(disk.path().join("data"), 1);
    world.load(Duration::ZERO);
    world.kill();

    disk.remount("ro");
    let ended = world.start(&[]).expect_err("it cannot write");
    assert_single_error(&ended, "cannot be written");
    disk.remount("rw");

    disk.fill();
    let scratch = tempfile::tempdir().expect("a temporary directory");
    let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
    let fresh = Launch::single(disk.path().join("fresh"), any_port, scratch.path());
    let ended = fresh.start(&[]).err().expect("there is no space");
    assert_single_error(&ended, "is full; free some space");
    disk.free();

    world.start_without_faults();
    world.load(Duration::ZERO);
    world.finish_and_check();
    println!("durability: unwritable_folders_refused 2");
}

/// Asserts exit code 1 and a single error line.
fn assert_single_error(ended: &Exit, sentence: &str) {
    assert_eq!(ended.code, Some(1), "{ended:?}");
    assert!(ended.stderr.contains(sentence), "{ended:?}");
    let errors = ended.stderr.lines().filter(|line| line.contains("error"));
    assert_eq!(errors.count(), 1, "{ended:?}");
}

/// Creates a topic with a backlog, and another that the test can delete.
async fn create_backlog(client: &Client) {
    for topic in ["pile", "scrap"] {
        let created = client.create_topic(topic, TopicConfig::default()).await;
        created.expect("a topic");
    }
    let config = SubscriptionConfig {
        max_attempts: 2,
        backoff: Backoff::Fixed { wait_ms: 20 },
        ..SubscriptionConfig::default()
    };
    let created = client.create_subscription("pile", "slow", config, StartAt::Earliest);
    created.await.expect("a subscription");
    for topic in ["pile", "scrap"] {
        let mut producer = client.producer(topic).open().await.expect("a producer");
        for number in 0..BACKLOG {
            let queued = producer.enqueue(Message::new(vec![number as u8; 2_000])).await;
            drop(queued.expect("capacity"));
        }
        producer.flush().await.expect("all of them");
    }
}

/// Nearly fills the disk, but takes none of the space that the reserve frees meanwhile.
fn fill_until_reserve_is_released(disk: &SmallDisk) {
    let reserve = disk.path().join("data/reserve");
    wait::until(TIMEOUT, || {
        disk.fill_while(|| disk.free_bytes() > NEARLY_FULL_BYTES && reserve.exists());
        if reserve.exists() { Err("the broker still holds its reserve".to_owned()) } else { Ok(()) }
    });
}

/// Sends until it is refused.
fn wait_for_refusal(world: &World) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let send = ["send", "scrap", "one more"];
        let (code, output) = world.command(&send);
        if code != Some(0) {
            assert_eq!(code, Some(3), "{output}");
            assert!(output.contains("disk is nearly full"), "{output}");
            // `send` warns at once that it is waiting, and reports the error when it times out.
            let lines: Vec<_> = output.lines().collect();
            let [warning, error] = lines[..] else {
                panic!("expected a warning and an error: {output}");
            };
            assert!(warning.starts_with("warning: "), "{output}");
            assert!(error.starts_with("error: "), "{output}");
            return;
        }
        assert!(
            Instant::now() < deadline,
            "the broker still accepts messages on a disk that is nearly full"
        );
    }
}

/// Waits until the log has replenished its preallocated segments. The last one is reserved for startup, so without a
/// second, a snapshot that seals the segment just as the disk fills up would block every commit.
fn wait_for_spares(disk: &SmallDisk) {
    let is_spare = |name: &str| name.starts_with("spare-") && !name.ends_with(".new");
    wait::until(TIMEOUT, || {
        let files = std::fs::read_dir(disk.path().join("data/log")).expect("the log");
        let names = files.map(|file| file.expect("a file").file_name());
        let spares = names.filter(|name| is_spare(&name.to_string_lossy()));
        match spares.count() {
            2.. => Ok(()),
            spares => Err(format!("there are still only {spares} preallocated segments")),
        }
    });
}

/// Fills the disk until the broker has released its reserve and freed what it can, and that space is used up too.
fn fill_up(disk: &SmallDisk, world: &World) {
    let deadline = Instant::now() + TIMEOUT;
    let mut changed_at = Instant::now();
    while changed_at.elapsed() < FREEING_PAUSE_MAX {
        assert!(Instant::now() < deadline, "ready on a full disk");
        if world.get("/ready").0 == 200 || disk.free_bytes() > 0 {
            changed_at = Instant::now();
        }
        disk.fill();
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Takes whatever space the broker frees.
async fn keep_full(disk: &SmallDisk) -> Infallible {
    loop {
        disk.fill();
        sleep(Duration::from_millis(5)).await;
    }
}

async fn open(client: &Client) -> Result<Subscription, Error> {
    client.subscribe("pile", "slow").prefetch(16).open().await
}

/// Finishes half of the backlog, failing every fifth message twice. Returns the number of dead letters.
async fn finish_half(client: &Client) -> u64 {
    let mut subscription = open(client).await.expect("a consumer");
    let mut done = 0;
    let mut died = 0;
    while done < BACKLOG / 2 {
        let next = timeout(TIMEOUT, subscription.next()).await;
        let delivery = next.expect("a delivery in time").expect("open").expect("a delivery");
        if delivery.offset().0.is_multiple_of(5) {
            let is_last = delivery.attempt() == 2;
            delivery.nack(Nack::new("no")).await.expect("a nack");
            done += usize::from(is_last);
            died += u64::from(is_last);
        } else {
            delivery.ack().await.expect("an acknowledgement");
            done += 1;
        }
    }
    subscription.close().await;
    let view = client.subscription("pile", "slow").await.expect("a view");
    assert_eq!(view.dead, died, "{view:?}");
    died
}

/// Counts deliveries until none arrives for a second.
async fn count_deliveries(client: &Client) -> Result<usize, Error> {
    let mut subscription = open(client).await?;
    let mut handed = 0;
    while let Ok(next) = timeout(Duration::from_secs(1), subscription.next()).await {
        drop(next.expect("open").expect("a delivery"));
        handed += 1;
    }
    Ok(handed)
}

/// Acknowledges the remaining messages and returns their number.
async fn finish_rest(client: &Client) -> usize {
    let mut subscription = open(client).await.expect("a consumer");
    let mut done = 0;
    while let Ok(next) = timeout(Duration::from_secs(12), subscription.next()).await {
        let delivery = next.expect("open").expect("a delivery");
        delivery.ack().await.expect("an acknowledgement");
        done += 1;
        let view = client.subscription("pile", "slow").await.expect("a view");
        if view.backlog == 0 {
            break;
        }
    }
    subscription.close().await;
    done
}
