//! Opens the checked-in store with the queues of tasks that format 10 adds. It has each twice: in a snapshot, and in the log
//! after it.
//!
//! `MILLPOND_BLESS=1` regenerates its copy in the newest format.

use millpond_broker::internal::command::StateTasks;
use millpond_broker::shard::io::Done;
use millpond_protocol::Message;
use millpond_protocol::call::{ControlTask, TaskStatus};
use millpond_protocol::control::RejectKind;
use millpond_protocol::rules::SubscriptionRules;
use millpond_queue::{
    LeaseKind, Level, Settlement, TaskChange, TaskPolicy, TaskRate, TaskRecord, TaskView,
};

use crate::commands::{new_subscription, new_topic, target};
use crate::disk::{Contents, Disk};
use crate::driver::Driver;
use crate::format_6::take;
use crate::format_7::{append, keyed, take_all};
use crate::format_8::{settle_next, sort, subscription};
use crate::released::{pin, read};

const NEWEST: &str = "14-tasks";
const NAMES: [&str; 2] = ["snapshotted", "logged"];
const HOUR_MS: u64 = 3_600_000;
pub const OUTAGE_CODE: u32 = 69;

#[test]
fn format_10_opens_with_its_tasks_policies_controls_and_outages() {
    let made = make(Level::NEWEST);
    check(&read("10-tasks"));
    check(&read("11-tasks"));
    check(&read("12-tasks"));
    check(&read("13-tasks"));
    check(&made);
    pin(NEWEST, &made);
}

fn check(store: &Contents) {
    for name in NAMES {
        let open = || Driver::begin(&Disk::of(store), 10);
        check_tasks(&mut open(), name);
        check_ordered_tasks(&mut open(), &format!("{name}-ordered"));
    }
}

pub fn make(level: Level) -> Contents {
    let disk = Disk::default();
    let mut driver = Driver::begin_at(level, &disk, 0);
    for name in NAMES {
        fill_with_tasks(&mut driver, name);
        fill_with_ordered_tasks(&mut driver, &format!("{name}-ordered"));
        if name == NAMES[0] {
            driver.snapshot();
        }
    }
    driver.write_commit_marker();
    drop(driver);
    disk.contents()
}

/// Leaves `charge` with a dead letter and a job in an outage, both from before its policy. `export` has a running job and
/// one that waits for its limits, and `mail` is paused.
fn fill_with_tasks(driver: &mut Driver, topic: &str) {
    create(driver, topic, SubscriptionRules::new());
    append(driver, topic, &[job("charge", "a"), job("charge", "a")]);
    let reject =
        Settlement::Reject { kind: RejectKind::Rejected, code: 2, reason: "never".to_owned() };
    settle_next(driver, topic, reject);
    state_policies(driver, topic);
    sort(driver, &job("charge", "a"));
    for _ in 0..2 {
        driver.advance(2_000_000);
        let nack = Settlement::Nack {
            delay_ms: Some(1_000),
            code: OUTAGE_CODE,
            reason: "down".to_owned(),
        };
        settle_next(driver, topic, nack);
    }
    control(driver, topic, "mail", |it| it.paused = Some(true));
    control(driver, topic, "export", |it| it.max_in_flight = Some(1));
    let jobs = ["mail", "export", "export"].map(|task| job(task, "a"));
    append(driver, topic, &jobs);
    let taken = take(driver, topic, LeaseKind::Native, 2 * HOUR_MS);
    assert!(matches!(taken, Done::Taken(Some(_))), "an export was ready");
}

fn check_tasks(driver: &mut Driver, topic: &str) {
    let [charge, export, mail] = ["charge", "export", "mail"].map(|it| status(driver, topic, it));
    let counts = |task: &TaskStatus| {
        let waiting = task.ready + task.delayed + task.retrying;
        [waiting, task.running, task.dead]
    };
    assert_eq!([&charge, &export, &mail].map(counts), [[1, 0, 1], [1, 1, 0], [1, 0, 0]]);
    assert_eq!(
        [&charge, &export, &mail].map(|task| (task.max_attempts, task.paused)),
        [(Some(3), false), (Some(5), false), (Some(1), true)]
    );
    assert_eq!(charge.backoff_initial_ms, Some(HOUR_MS));
    assert!(charge.outage.is_some(), "{charge:?}");
    assert_eq!(
        (export.rate_per_day, export.burst, export.max_in_flight),
        (Some(24), Some(1), Some(1))
    );
    assert_eq!(export.overridden, ["max_in_flight"]);

    control(driver, topic, "export", |it| it.reset = true);
    assert_eq!(status(driver, topic, "export").max_in_flight, Some(2));
    assert_eq!(
        take_all(driver, topic),
        [1],
        "only the probe runs: `export` has no token for an hour"
    );
    control(driver, topic, "mail", |it| it.paused = Some(false));
    assert_eq!(take_all(driver, topic), [2]);
}

/// Leaves a key that waits for the job of a paused task, and another key's job running.
fn fill_with_ordered_tasks(driver: &mut Driver, topic: &str) {
    create(driver, topic, SubscriptionRules::new().order_by_key(true));
    control(driver, topic, "mail", |it| it.paused = Some(true));
    let jobs = [job("mail", "a"), job("charge", "a"), job("charge", "b")];
    append(driver, topic, &jobs);
    assert_eq!(take_all(driver, topic), [2]);
}

fn check_ordered_tasks(driver: &mut Driver, topic: &str) {
    append(driver, topic, &[job("charge", "c")]);
    assert_eq!(take_all(driver, topic), [3]);
    control(driver, topic, "mail", |it| it.paused = Some(false));
    assert_eq!(take_all(driver, topic), [0]);
}

/// Logs what a worker's registration states.
pub fn state_policies(driver: &mut Driver, topic: &str) {
    let charge = TaskPolicy {
        max_attempts: Some(3),
        backoff_ms: Some((HOUR_MS, 2 * HOUR_MS)),
        breaker_codes: vec![OUTAGE_CODE],
        ..TaskPolicy::default()
    };
    let export = TaskPolicy {
        rate: TaskRate { per_day: 24, burst: Some(1) },
        max_in_flight: 2,
        ..TaskPolicy::default()
    };
    let mail = TaskPolicy { max_attempts: Some(1), ..TaskPolicy::default() };
    let policies = [("charge", charge), ("export", export), ("mail", mail)];
    let record = TaskRecord {
        subscription: subscription(driver, topic),
        change: TaskChange::State {
            default_attempts: Some(5),
            policies: policies.map(|(name, it)| (name.to_owned(), it)).into(),
        },
    };
    let at = target(topic);
    driver.run(StateTasks { at, record });
}

pub fn control(
    driver: &mut Driver,
    topic: &str,
    task: &str,
    change: impl FnOnce(&mut ControlTask),
) {
    let mut call = ControlTask::default();
    call.topic = topic.into();
    call.subscription = "q".into();
    call.task = task.into();
    change(&mut call);
    driver.run(call);
}

pub fn status(driver: &mut Driver, topic: &str, task: &str) -> TaskStatus {
    let view = TaskView { task: Some(task), ..TaskView::default() };
    let id = subscription(driver, topic);
    let now = driver.shard.now();
    let mut found = driver.shard.queue().task_statuses(id, &view, now);
    found.pop().expect("the task is known")
}

pub fn job(task: &str, key: &'static str) -> Message {
    keyed(key).header("millpond-task", task)
}

pub fn create(driver: &mut Driver, topic: &str, rules: SubscriptionRules) {
    driver.run(new_topic(topic));
    driver.run(new_subscription(target(topic), Default::default(), rules));
}
