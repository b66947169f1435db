//! Compares what the broker shows of tasks, workers and running jobs with the listings and the book.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::book::{Account, Task};
use crate::jobs::count;
use crate::user::User;

/// The counts of a task, each with the state in which its jobs are listed.
const COUNTS: [(&str, &str); 5] = [
    ("ready", "ready"),
    ("running", "leased"),
    ("delayed", "delayed"),
    ("retrying", "retrying"),
    ("dead", "dead"),
];

/// Checks the counts, the policies and the controls of every task of a queue. Its listing must be current.
pub async fn check(user: &User, account: &Account) -> Result<()> {
    let unfinished = account.listing.unfinished.values();
    let unfinished = unfinished.map(|it| (it.offset, &it.task, it.state.as_str()));
    let dead = account.listing.dead.values();
    let mut listed = BTreeMap::new();
    for (offset, told, state) in
        unfinished.chain(dead.map(|it| (it.source_offset, &it.task, "dead")))
    {
        let task = user.book.task_of(offset);
        ensure!(
            told.as_deref().unwrap_or_default() == task,
            "a listing names a wrong task: {told:?} for {offset}, not `{task}`"
        );
        *listed.entry((task, state)).or_insert(0) += 1;
    }
    let rows = read(user, account).await?;
    let mut counted = BTreeMap::new();
    for (task, row) in &rows {
        for (field, state) in COUNTS {
            *counted.entry((task.as_str(), state)).or_insert(0) += count(row, field)?;
        }
    }
    counted.retain(|_, count| *count > 0);
    ensure!(
        counted == listed,
        "the counts by task differ from the listings: {counted:?}, not {listed:?}"
    );
    for (name, task) in &account.tasks.rows {
        match rows.get(name) {
            Some(row) => check_settings(account, name, task, row)?,
            None => ensure!(
                task.policy.is_null() && !task.is_paused && !task.is_limited(),
                "a task with a policy or a control is not listed: `{name}`"
            ),
        }
    }
    Ok(())
}

fn check_settings(account: &Account, name: &str, task: &Task, row: &Value) -> Result<()> {
    let limits = ["rate", "max_in_flight"].into_iter();
    let mut expected = json!({
        "paused": task.is_paused,
        "rate_per_day": task.rate().map(|rate| rate.per_minute * 24 * 60),
        "burst": task.rate().map(|rate| rate.burst),
        "max_in_flight": task.max_in_flight(),
        "overridden": Vec::from_iter(limits.filter(|it| task.overrides.contains_key(*it))),
        "backoff_initial_ms": task.policy["backoff_initial_ms"],
    });
    if let Some(attempts) = account.attempts_of(name).filter(|_| !task.policy.is_null()) {
        expected["max_attempts"] = attempts.into();
    }
    if !account.may_probe(name) {
        expected["outage"] = Value::Null;
    }
    for (field, value) in expected.as_object().unwrap() {
        ensure!(row[field] == *value, "a task shows a wrong `{field}`: not {value}, but {row}");
    }
    ensure!(
        has_problem(row, "paused") == task.is_paused
            && has_problem(row, "outage") != row["outage"].is_null(),
        "the problems of a task differ from its state: {row}"
    );
    Ok(())
}

/// Checks that the running jobs of the current subscription are those that its consumers hold, with their true limits.
pub async fn check_running(user: &User) -> Result<()> {
    let account = user.account();
    let jobs = list(user, account, "running", "jobs").await?;
    let mut shown = BTreeSet::new();
    for job in &jobs {
        let offset = count(job, "offset")?;
        shown.insert(offset);
        let limit = user.book.limit_of(user.at, offset);
        ensure!(
            job["task"].as_str().unwrap_or_default() == user.book.task_of(offset)
                && limit.is_none_or(|limit| job["max_attempts"] == limit),
            "a running job shows a wrong task or limit: not {limit:?}, but {job}"
        );
    }
    let held = BTreeSet::from_iter(account.held.iter().map(|it| it.offset));
    ensure!(
        shown == held,
        "other jobs are shown as running than are held: {shown:?}, not {held:?}"
    );
    Ok(())
}

/// Checks that a worker which has just sent a request is the only registered one of the current subscription.
pub async fn check_worker(user: &User) -> Result<()> {
    let worker = user.account().worker.as_ref().expect("it has a worker");
    let mut shown = list(user, user.account(), "workers", "workers").await?;
    shown.retain(|it| !it["library"].is_null());
    let names = |tasks: &Value, name: fn(&Value) -> &Value| {
        let all = tasks.as_array().into_iter().flatten();
        BTreeSet::from_iter(all.map(|it| name(it).to_string()))
    };
    ensure!(
        matches!(&shown[..], [only] if only["version"] == worker.id
            && names(&only["tasks"], |it| it) == names(&worker.code["tasks"], |it| &it["task"])),
        "other workers are listed than are alive: {shown:?}, not {}",
        worker.id
    );
    Ok(())
}

/// Returns the rows of a queue's tasks by name.
pub async fn read(user: &User, account: &Account) -> Result<BTreeMap<String, Value>> {
    let mut rows = BTreeMap::new();
    for row in list(user, account, "tasks", "tasks").await? {
        let twin = rows.insert(row["task"].as_str().unwrap_or_default().to_owned(), row);
        ensure!(twin.is_none(), "a task is listed twice: {twin:?}");
    }
    Ok(rows)
}

fn has_problem(row: &Value, kind: &str) -> bool {
    let mut problems = row["problems"].as_array().into_iter().flatten();
    problems.any(|problem| problem["kind"] == kind)
}

async fn list(user: &User, account: &Account, route: &str, field: &str) -> Result<Vec<Value>> {
    let topic = &user.topic_name;
    let name = &account.name;
    let path = format!("/v1/{route}?topic={topic}&subscription={name}");
    let mut page: Value = user.api.get(&path).await?;
    Ok(serde_json::from_value(page[field].take())?)
}
