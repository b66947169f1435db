//! Builds the golden store: a small, deterministic data directory that a real shard writes.
//!
//! It contains:
//! - two packed segments, and sealed segments before, between and after two snapshots;
//! - an open segment whose last entry is not confirmed;
//! - a manifest that records startups, cuts, snapshots, a compaction and a removal;
//! - finished, unfinished and delayed messages, pending retries, dead letters, a redrive, the deduplication state of
//!   two producers, a token and a stream subscription.

use millpond_broker::internal::command::{StoreToken, Typed};
use millpond_protocol::control::{LeaseName, Outcome, RejectKind, SettleItem};
use millpond_protocol::policy::{Backoff, Jitter};
use millpond_protocol::rules::SubscriptionRules;
use millpond_protocol::{Message, Sequence, SubscriptionConfig, SubscriptionMode};
use millpond_queue::Level;

use crate::commands::{named, new_subscription, new_topic, redrive};
use crate::disk::{Contents, Disk};
use crate::driver::{Consumer, Driver};

/// The size of a message that spans more than one block.
const FILLER_BYTES: u64 = 4_800;

/// The store, and the messages that were acknowledged while it was built.
pub struct Golden {
    pub contents: Contents,
    pub accepted: Vec<millpond_broker::shard::io::AppendedBatch>,
}

/// The minute at which the tests next open the store.
pub const NEXT_MINUTE: u64 = 10;

pub fn make() -> Golden {
    make_at(Level::NEWEST)
}

pub fn make_at(level: Level) -> Golden {
    let disk = Disk::default();
    let mut driver = Driver::begin_at(level, &disk, 0);
    set_up(&mut driver);
    let [mut shop, mut web] = driver.producers([("orders", "shop"), ("audit", "web")]);
    driver.publish(&mut shop, &messages("first", 12));
    driver.publish(&mut web, &messages("seen", 3));
    let mut worker = driver.consumer("orders", "billing", 100);
    let reader = driver.consumer("audit", "reader", 100);
    driver.commit(&reader, 3);
    let done = worker.take(|at| at != 3 && at != 7);
    driver.ack(&mut worker, done);
    fail(&mut driver, &mut worker, 3, 7);
    driver.publish(&mut shop, &[filler()]);
    driver.snapshot();

    driver.publish(&mut shop, &messages("second", 6));
    let done = worker.take(|at| at % 2 == 0);
    driver.ack(&mut worker, done);
    fail(&mut driver, &mut worker, 13, 15);
    driver.publish(&mut web, &[filler()]);
    driver.snapshot();
    // Both snapshots now cover the start of the log, so let maintenance trim, remove and compact it.
    for _ in 0..3 {
        driver.advance(2_000_000);
    }

    driver.publish(&mut shop, &messages("third", 3));
    driver.publish(&mut web, &[Message { delay_ms: 3_600_000, ..Message::new("later") }]);
    driver.run(redrive(&named("orders", "billing"), Some(1)));
    let mut accepted = std::mem::take(&mut driver.accepted);
    drop(driver);

    let mut driver = Driver::begin_at(level, &disk, 5);
    let [mut shop] = driver.producers([("orders", "shop")]);
    driver.publish_from(&shop, Sequence(20), &messages("third", 5));
    shop.last = Sequence(25);
    driver.write_commit_marker();
    driver.publish(&mut shop, &messages("fourth", 2));
    driver.write_commit_marker();
    driver.publish(&mut shop, &messages("last", 1));
    accepted.append(&mut driver.accepted);
    drop(driver);
    Golden { contents: disk.contents(), accepted }
}

fn set_up(driver: &mut Driver) {
    let topic = |name| new_topic(name).into_command();
    let token = StoreToken { name: "ops".to_owned(), hash: [7; 32], limits: Default::default() };
    driver.run_together(vec![topic("orders"), topic("audit"), token.into_command()]);
    let subscription = |topic, name, config| {
        new_subscription(named(topic, name), config, SubscriptionRules::new()).into_command()
    };
    let billing = SubscriptionConfig {
        backoff: Backoff::Fixed { wait_ms: 3_600_000 },
        jitter: Jitter::None,
        ..SubscriptionConfig::default()
    };
    let reader =
        SubscriptionConfig { mode: SubscriptionMode::Stream, ..SubscriptionConfig::default() };
    driver.run_together(vec![
        subscription("orders", "billing", billing),
        subscription("audit", "reader", reader),
    ]);
}

/// Nacks one message, so that it waits for a retry, and rejects another, so that it becomes a dead letter.
fn fail(driver: &mut Driver, worker: &mut Consumer, nacked: u64, rejected: u64) {
    let item = |lease: LeaseName, outcome| SettleItem { lease, outcome };
    let nack = |lease| {
        item(lease, Outcome::Nack { delay_ms: None, code: 7, reason: "not yet".to_owned() })
    };
    let reject = |lease| {
        item(
            lease,
            Outcome::Reject { kind: RejectKind::Rejected, code: 9, reason: "never".to_owned() },
        )
    };
    let nacked = worker.take(|at| at == nacked).into_iter().map(nack);
    let rejected = worker.take(|at| at == rejected).into_iter().map(reject);
    driver.settle(worker, Vec::new(), nacked.chain(rejected).collect());
}

fn messages(name: &str, count: u64) -> Vec<Message> {
    let message = |nth| Message::new(format!("{name} {nth} {}", "x".repeat(30 + nth as usize)));
    (0..count).map(message).collect()
}

fn filler() -> Message {
    let bytes: Vec<u8> = (0..FILLER_BYTES).map(|at| (at * 31 % 251) as u8).collect();
    Message::new(bytes)
}
