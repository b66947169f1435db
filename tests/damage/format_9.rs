//! Opens the checked-in store with the state that format 9 adds. It has each part twice: in a snapshot, and in the log
//! after it.
//!
//! `MILLPOND_BLESS=1` regenerates its copy in the newest format.

use millpond_broker::internal::command::DeleteSubscription;
use millpond_protocol::control::RejectKind;
use millpond_protocol::rules::SubscriptionRules;
use millpond_queue::{Level, Settlement};

use crate::commands::{new_topic, redrive, rewind, target};
use crate::disk::{Contents, Disk};
use crate::driver::Driver;
use crate::format_7::{append, keyed, take_all};
use crate::format_8::{counts, settle_next, subscribe};
use crate::released::{pin, read};

const NEWEST: &str = "14-causes";
const NAMES: [&str; 2] = ["snapshotted", "logged"];

#[test]
fn format_9_opens_with_its_topic_ledgers_unclaimed_messages_and_seeks() {
    let made = make(Level::NEWEST);
    pin(NEWEST, &made);
    check(&read("9-causes"));
    check(&read("10-causes"));
    check(&read("11-causes"));
    check(&read("12-causes"));
    check(&read("13-causes"));
    check(&made);
}

fn check(store: &Contents) {
    let mut driver = Driver::begin(&Disk::of(store), 10);
    for name in NAMES {
        let queue = driver.shard.queue();
        let topic = queue.topic_id(&format!("{name}-left")).expect("it exists");
        let ledger = queue.topic_ledger(topic).expect("it has a ledger");
        assert_eq!([ledger.entered, ledger.acked, ledger.dead_lettered], [4, 1, 1]);
        assert_eq!(queue.unclaimed_count(topic), 2);

        assert_eq!(counts(&driver, name), [6, 4, 1, 1, 0]);
        let mut taken = take_all(&mut driver, name);
        taken.sort_unstable();
        assert_eq!(taken, [1, 2, 3], "the first message still waits for its retry");
    }
}

pub fn make(level: Level) -> Contents {
    let disk = Disk::default();
    let mut driver = Driver::begin_at(level, &disk, 0);
    for name in NAMES {
        let topic = format!("{name}-left");
        fill(&mut driver, &topic);
        driver.run(DeleteSubscription { at: target(&topic) });

        fill(&mut driver, name);
        driver.run(redrive(&target(name), None));
        driver.run(rewind(name));
        if name == NAMES[0] {
            driver.snapshot();
        }
    }
    driver.write_commit_marker();
    drop(driver);
    disk.contents()
}

/// Leaves four messages: one that waits half an hour for its retry, one acked, one dead and one ready.
fn fill(driver: &mut Driver, topic: &str) {
    driver.run(new_topic(topic));
    subscribe(driver, topic, SubscriptionRules::new());
    append(driver, topic, &["a"; 4].map(keyed));
    let nack = Settlement::Nack { delay_ms: Some(1_800_000), code: 1, reason: "later".to_owned() };
    let reject =
        Settlement::Reject { kind: RejectKind::Rejected, code: 2, reason: "never".to_owned() };
    for settlement in [nack, Settlement::Ack, reject] {
        settle_next(driver, topic, settlement);
    }
}
