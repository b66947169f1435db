//! Deploys workers, controls single tasks, and lets the service behind a task fail.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::{traffic, updates};
use crate::book::Task;
use crate::features::{TASKS, merge};
use crate::user::User;
use crate::worker::{self, Worker};
use crate::world::Request;
use crate::{remedies, task_views};

/// Starts a worker with other policies. It replaces the old one, at once or after a time together, or is rolled back.
pub async fn deploy(user: &mut User) -> Result<bool> {
    let mut new = Worker::random(user);
    new.register(user).await?;
    if let Some(mut old) = worker::adopt(user, new) {
        match user.dice.pick(0..3) {
            0 => {}
            1 => {
                // The older worker speaks last, but does not decide.
                old.register(user).await?;
                user.audit().await?;
            }
            _ => {
                old.beat(user).await?;
                let new = worker::adopt(user, old.clone());
                new.expect("it was adopted above").stop(user).await?;
                old.beat(user).await?;
                return check_deployment(user).await;
            }
        }
        old.stop(user).await?;
    }
    check_deployment(user).await
}

async fn check_deployment(user: &mut User) -> Result<bool> {
    let effect = user.audit().await?;
    ensure!(
        effect.lost.is_empty() && effect.died.is_empty(),
        "a deployment costs jobs: {effect:?}"
    );
    task_views::check_worker(user).await.map(|()| true)
}

/// Pauses, resumes, limits or resets one task.
pub async fn control_any(user: &mut User) -> Result<bool> {
    let body = pick_control(user);
    control(user, body).await?;
    user.audit().await.map(|_| true)
}

/// Returns the body of a random control. A paused task is soon resumed, so that most jobs still run.
pub fn pick_control(user: &mut User) -> Value {
    let task = user.dice.pick(TASKS);
    let mut body = user.dice.pick([
        json!({"paused": true}),
        json!({"paused": true}),
        json!({"paused": false}),
        json!({"rate": "7/min", "burst": 1}),
        json!({"rate": "13/min", "burst": 2, "reset": true}),
        json!({"max_in_flight": 1}),
        json!({"max_in_flight": 1, "paused": false}),
        json!({"rate": "none", "max_in_flight": "none"}),
        json!({"reset": true}),
    ]);
    if user.account().tasks.is(task, |it| it.is_paused) && user.dice.coin() {
        merge(&mut body, json!({"paused": false}));
    }
    body["task"] = task.into();
    body
}

pub async fn control(user: &mut User, body: Value) -> Result<()> {
    let request = control_request(user, body);
    user.api.send(&request).await?.expect_success()?;
    user.account_mut().tasks.control(&request.body);
    user.is_stale = true;
    Ok(())
}

pub fn control_request(user: &User, body: Value) -> Request {
    Request::post(user.route("/tasks/control"), body)
}

pub async fn change_order(user: &mut User) -> Result<bool> {
    let order = user.dice.pick(["fair", "sent", "auto"]);
    // The default does not make it a queue of tasks, but one stays so.
    user.account_mut().tasks.are_known |= order != "auto";
    let changes = json!({"task_order": order});
    updates::change_subscription(user, changes).await?;
    Ok(true)
}

/// Begins the outage of one task, in which its jobs all fail, or ends it.
pub async fn outage(user: &mut User) -> Result<bool> {
    user.task_down = match user.task_down {
        Some(_) if user.dice.coin() => None,
        down => down.or(Some(user.dice.pick(TASKS))),
    };
    traffic::work(user).await
}

/// Takes jobs for a reserved slot, which is not for every task, and acknowledges them.
pub async fn take_others(user: &mut User) -> Result<bool> {
    if user.is_pushed() || user.account().worker.is_none() {
        return Ok(false);
    }
    let mut except = TASKS;
    user.dice.shuffle(&mut except);
    let excepted = user.dice.pick(1..=2);
    let count = user.dice.pick([1, 4]);
    let leases = worker::take(user, count, &except[..excepted]).await?;
    let has_taken = !leases.is_empty();
    user.ack(leases).await.map(|()| has_taken)
}

/// Uses up the limits of the tasks, and follows the remedies for a job that its task holds back.
pub async fn explain_held(user: &mut User) -> Result<bool> {
    if user.is_pushed() || !user.account().tasks.are_known {
        return Ok(false);
    }
    let mut leases = user.take_natively(6).await?;
    user.refresh().await?;
    task_views::check_running(user).await?;
    let account = user.account();
    let is_held = |offset: &u64| {
        let task = user.book.task_of(*offset);
        let is_missing = account.worker.as_ref().is_some_and(|it| !it.has(task));
        is_missing || account.tasks.is(task, Task::may_be_held)
    };
    let held = Vec::from_iter(account.listing.waiting().filter(is_held));
    let has_followed = match user.dice.pick_any(held) {
        Some(offset) => remedies::follow_all(user, offset).await?,
        None => false,
    };
    leases.retain(|lease| user.account().holds(lease.offset));
    user.ack(leases).await.map(|()| has_followed)
}

/// Lifts every pause and limit, and deploys the missing tasks. An open breaker is left to its probes.
pub async fn lift_controls(user: &mut User) -> Result<()> {
    user.task_down = None;
    for index in 0..user.book.accounts.len() {
        user.at = index;
        for name in TASKS {
            if user.account().tasks.is(name, |it| it.is_paused) {
                control(user, json!({"task": name, "paused": false})).await?;
            }
            if user.account().tasks.is(name, |it| !it.overrides.is_empty()) {
                control(user, json!({"task": name, "reset": true})).await?;
            }
        }
        let account = user.account();
        let is_fit = |worker: &Worker| {
            let runs = |name| worker.has(name) && !account.tasks.is(name, Task::is_limited);
            // The features' promises count on a retry.
            TASKS.into_iter().all(runs) && account.tasks.default_attempts > Some(1)
        };
        if !account.worker.as_ref().is_none_or(is_fit) {
            let worker = Worker::complete(user, &json!({}));
            worker::replace(user, worker).await?;
        }
    }
    Ok(())
}
