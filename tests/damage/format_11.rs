//! Opens the checked-in store with the state that format 11 adds. It has each part twice: in a snapshot, and in the log
//! after it.
//!
//! `MILLPOND_BLESS=1` regenerates it.

use millpond_protocol::call::EditAction;
use millpond_protocol::control::{RedriveTarget, RejectKind};
use millpond_protocol::rules::SubscriptionRules;
use millpond_protocol::{Message, Offset};
use millpond_queue::{Level, Settlement};

use crate::commands::{new_subscription, new_topic, redrive, target};
use crate::disk::{Contents, Disk};
use crate::driver::Driver;
use crate::format_7::{append, take_all};
use crate::format_8::{settle_next, subscription};
use crate::format_10::{OUTAGE_CODE, control, create, job, state_policies, status};
use crate::released::{pin, read};

const NEWEST: &str = "14-outages";
const NAMES: [&str; 2] = ["snapshotted", "logged"];
const HOUR_MS: u64 = 3_600_000;

#[test]
fn format_11_opens_with_the_state_of_level_5() {
    let made = make(Level::NEWEST);
    check(&read("11-outages"));
    check(&read("12-outages"));
    check(&read("13-outages"));
    check(&made);
    pin(NEWEST, &made);
}

fn check(store: &Contents) {
    for name in NAMES {
        let open = || Driver::begin(&Disk::of(store), 10);
        check_hold(&mut open(), name);
        check_copies(&mut open(), &format!("{name}-copies"));
    }
}

pub fn make(level: Level) -> Contents {
    let disk = Disk::default();
    let mut driver = Driver::begin_at(level, &disk, 0);
    for name in NAMES {
        fill_with_hold(&mut driver, name);
        fill_with_copies(&mut driver, &format!("{name}-copies"));
        if name == NAMES[0] {
            driver.snapshot();
        }
    }
    driver.write_commit_marker();
    drop(driver);
    disk.contents()
}

/// Leaves five failing jobs, which hold their fair key, of a task whose `outage_max` an operator has set.
fn fill_with_hold(driver: &mut Driver, topic: &str) {
    create(driver, topic, SubscriptionRules::new().fair(true));
    state_policies(driver, topic);
    control(driver, topic, "charge", |it| {
        it.paused = Some(false);
        it.other_rules.outage_max_ms = Some(72 * HOUR_MS);
    });
    for _ in 0..5 {
        append(driver, topic, &[job("charge", "a")]);
        settle_next(
            driver,
            topic,
            Settlement::Nack { delay_ms: None, code: OUTAGE_CODE, reason: "down".to_owned() },
        );
    }
}

fn check_hold(driver: &mut Driver, topic: &str) {
    let outage = status(driver, topic, "charge").outage.expect("it has an outage");
    assert_eq!(outage.free_until.ms_since(outage.since), 72 * HOUR_MS);
    let id = subscription(driver, topic);
    let now = driver.shard.now();
    let job = driver.shard.queue().explain(id, Offset(0), now).expect("the job waits");
    assert!(job.reasons.iter().any(|it| it.code == "task_outage"), "{job:?}");
    let failures = job.outage_failures.expect("it has failed");
    assert_eq!((job.failures, failures.count, failures.error.as_str()), (0, 1, "down"));
}

/// Leaves the third update of a coalesce key retrying. The copy of the first is dead, and that of the second is due for a
/// retry.
fn fill_with_copies(driver: &mut Driver, topic: &str) {
    driver.run(new_topic(topic));
    driver.run(new_subscription(target(topic), Default::default(), SubscriptionRules::new()));
    let reject =
        || Settlement::Reject { kind: RejectKind::Rejected, code: 2, reason: "never".to_owned() };
    let nack = |ms| Settlement::Nack { delay_ms: Some(ms), code: 1, reason: "later".to_owned() };
    for settlement in [reject(), reject(), nack(HOUR_MS)] {
        append(driver, topic, &[Message::new("x").with_coalesce_key("k")]);
        settle_next(driver, topic, settlement);
    }
    for settlement in [reject(), nack(0)] {
        copy_dead_letter(driver, topic);
        settle_next(driver, topic, settlement);
    }
}

fn check_copies(driver: &mut Driver, topic: &str) {
    settle_next(driver, topic, Settlement::Ack);
    copy_dead_letter(driver, topic);
    settle_next(driver, topic, Settlement::Ack);
    driver.advance(1_000 * HOUR_MS);
    assert_eq!(take_all(driver, topic), [2], "no copy has replaced the newest update");
}

fn copy_dead_letter(driver: &mut Driver, topic: &str) {
    let mut command = redrive(&target(topic), Some(1));
    command.bulk_action.edit.action = EditAction::redrive_to(RedriveTarget::Topic);
    driver.run(command);
    driver.advance(1_000_000);
}
