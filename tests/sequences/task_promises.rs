//! The promises of a queue of tasks, which are tried on the drained topic like those in `promises`.
//!
//! The book checks the cost of each failure. These check what it leaves open: who runs next, and how an outage ends.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::book::Lease;
use crate::consumer::Outcome;
use crate::features::{TASK_HEADER, TASK_OUTAGE_CODE, TASKS};
use crate::promises::REST_S;
use crate::publisher::Write;
use crate::user::User;
use crate::worker::{self, Worker};
use crate::{remedies, task_views};

const ATTEMPTS: usize = 2;

/// Checks one of the promises that the queue's other settings leave in force.
pub async fn check(user: &mut User) -> Result<()> {
    let policy = json!({
        "max_attempts": ATTEMPTS, "breaker_codes": [TASK_OUTAGE_CODE], "backoff_initial_ms": 2_000, "backoff_max_ms": 2_000,
    });
    let worker = Worker::complete(user, &policy);
    worker::replace(user, worker).await?;
    // Too few jobs may have been left for the probes to close every breaker.
    let resume = user.route("/resume");
    user.api.change("POST", &resume, &Value::Null).await?;
    let account = user.account();
    // An SQS queue counts deliveries. `max_retrying`, and the breaker of a queue with fair keys, hold up every task.
    let may_fail = user.queue.is_none()
        && account.settings["max_retrying"].is_null()
        && !(account.has_breaker() && account.has_key_rules());
    let has_order = !account.has_key_rules();
    match user.dice.pick(0..3) {
        0 if may_fail => successes_cost_a_failing_job_no_attempt(user).await,
        choice if may_fail && (choice == 1 || !has_order) => {
            an_outage_costs_no_job_and_other_tasks_no_time(user).await
        }
        _ if has_order => tasks_take_turns_unless_the_order_is_that_of_sending(user).await,
        _ => Ok(()),
    }
}

async fn an_outage_costs_no_job_and_other_tasks_no_time(user: &mut User) -> Result<()> {
    let [down, up, _] = TASKS;
    let first = send(user, &["a", "b", "c", "d", "e"].map(|key| (down, key))).await?;
    for _ in 0..ATTEMPTS {
        let leases = user.take_natively(5).await?;
        settle(user, leases, |_| true).await?;
        user.sleep(REST_S).await?;
    }
    let healthy = send(user, &[(up, "y"), (up, "z")]).await?;
    // No time passes. The healthy task gets every second take, unless each of the seven keys has a turn.
    let takes = if user.account().has_key_rules() { 7 } else { 4 };
    for _ in 0..takes {
        let leases = user.take_natively(1).await?;
        settle(user, leases, |offset| offset < healthy).await?;
    }
    user.audit().await?;
    let left = Vec::from_iter(user.listing().waiting());
    ensure!(
        left == Vec::from_iter(first..healthy),
        "an outage costs a job, or holds up another task: {left:?} are left, from {first}"
    );
    let rows = task_views::read(user, user.account()).await?;
    ensure!(
        !rows[down]["outage"].is_null() && rows[up]["outage"].is_null(),
        "an outage does not open the breaker of just its task: {rows:?}"
    );
    // Otherwise the probes have to end it.
    if user.dice.coin() {
        remedies::follow_all(user, first).await?;
    }
    Ok(())
}

async fn successes_cost_a_failing_job_no_attempt(user: &mut User) -> Result<()> {
    let task = TASKS[0];
    let bad = send(user, &[(task, "a")]).await?;
    for _ in 0..ATTEMPTS + 2 {
        let leases = user.take_natively(1).await?;
        ensure!(!leases.is_empty(), "a bad job is not retried: {bad}");
        settle(user, leases, |_| true).await?;
        let healthy = send(user, &[(task, "z")]).await?;
        let leases = user.take_natively(1).await?;
        ensure!(!leases.is_empty(), "a bad job holds up another: {healthy}");
        user.ack(leases).await?;
        user.sleep(REST_S / 2).await?;
        user.audit().await?;
        ensure!(
            !user.listing().dead.contains_key(&bad),
            "a job dies of outage errors while its task succeeds: {bad}"
        );
    }
    Ok(())
}

/// Three jobs of one task come before one of another, and none ends.
async fn tasks_take_turns_unless_the_order_is_that_of_sending(user: &mut User) -> Result<()> {
    let [busy, quiet, _] = TASKS;
    let first = send(user, &[(busy, "a"), (busy, "b"), (busy, "c"), (quiet, "d")]).await?;
    let mut taken = Vec::new();
    for _ in 0..2 {
        let leases = user.take_natively(1).await?;
        taken.extend(leases.iter().map(|lease| lease.offset - first));
    }
    let account = user.account();
    let has_one_slot = account.worker.as_ref().unwrap().code["slots"] == 1;
    let is_fair = match account.settings["task_order"].as_str() {
        None | Some("auto") => !has_one_slot && account.settings["max_retrying"].is_null(),
        Some(order) => order == "fair",
    };
    if is_fair {
        ensure!(
            taken == [0, 3] || taken == [3, 0],
            "a task with a running job passes one without: {taken:?}, from {first}"
        )
    } else {
        ensure!(taken == [0, 1], "jobs do not run in the order of sending: {taken:?}, from {first}")
    }
    Ok(())
}

/// Sends a job for each task and key, and returns the first offset.
async fn send(user: &mut User, jobs: &[(&str, &str)]) -> Result<u64> {
    let first = user.book.end();
    let job = |(task, key): &(&str, &str)| {
        let mut message = user.new_message(key);
        message["headers"][TASK_HEADER] = (*task).into();
        message
    };
    let batch = jobs.iter().map(job).collect();
    user.write(Write::Batch(batch)).await.map(|_| first)
}

/// Gives some jobs an outage failure, and acknowledges the others.
async fn settle(user: &mut User, leases: Vec<Lease>, fails: impl Fn(u64) -> bool) -> Result<()> {
    let settlement = |lease: Lease| {
        if fails(lease.offset) { (lease, Outcome::Outage) } else { (lease, Outcome::Ack) }
    };
    let settlements = Vec::from_iter(leases.into_iter().map(settlement));
    user.settle(&settlements).await
}
