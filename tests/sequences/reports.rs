//! Sends results, progress and stack traces, and checks that each is shown with its own run and no other.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::book::{Account, Cause, Lease};
use crate::consumer::CONSUMER;
use crate::features::Feature;
use crate::user::User;

/// Checks that a leased message shows nothing of an earlier run, and then shows the progress of this one.
pub async fn check_running(user: &User, lease: &Lease) -> Result<()> {
    if !user.plan.has(Feature::Results) || lease.is_sqs {
        return Ok(());
    }
    let found = explain(user, user.account(), lease.offset).await?;
    ensure!(
        found["result"].is_null() && found["progress"].is_null(),
        "a running message shows the result or the progress of another run: {found}"
    );
    let progress = json!({"receipt": lease.receipt});
    let extend = json!([{"receipt": lease.receipt, "outcome": "extend", "progress": progress}]);
    let settled: Value = user.api.post(&user.route("/settle"), &extend).await?;
    let found = explain(user, user.account(), lease.offset).await?;
    ensure!(
        settled["failed"] != 0 || found["progress"] == progress,
        "a running message does not show its progress: {found}"
    );
    Ok(())
}

/// Gives a settlement that has just been booked its stack, or two acks in three a result.
pub fn add(user: &mut User, lease: &Lease, settlement: &mut Value) {
    if !user.plan.has(Feature::Results) || lease.is_sqs {
        return;
    }
    let account = user.account_mut();
    if let Some(reason) = settlement["reason"].as_str() {
        settlement["stack"] = stack_of(reason).into();
    } else if settlement["outcome"] == "ack" && !account.exits.len().is_multiple_of(3) {
        let exit = account.exits.len() - 1;
        settlement["result"] = json!({"exit": exit});
        account.results.insert(exit, settlement["result"].clone());
    }
}

/// Checks every message of every subscription, once all are drained.
pub async fn check(user: &User) -> Result<()> {
    if !user.plan.has(Feature::Results) {
        return Ok(());
    }
    for account in &user.book.accounts {
        for offset in (0..user.book.end()).filter(|it| account.exits_of(*it).next().is_some()) {
            let found = explain(user, account, offset).await?;
            let last_ack = account
                .exits
                .iter()
                .rposition(|it| it.offset == offset && it.causes == [Cause::Acked]);
            let expected = last_ack.and_then(|exit| account.results.get(&exit));
            let expected = expected.filter(|_| found["outcome"] == "acked").unwrap_or(&Value::Null);
            ensure!(
                found["result"] == *expected
                    && found["result_error"].is_null()
                    && found["progress"].is_null(),
                "a finished message has another result than its last ack: {expected} is not in {found}"
            );
            check_stacks(&found, user.book.remembers_all())?;
        }
    }
    Ok(())
}

/// Checks that each failure has its own stack, or none if a limit may have shortened the history.
fn check_stacks(found: &Value, is_complete: bool) -> Result<()> {
    let runs = items(&found["earlier"]).chain([found]);
    for attempt in runs.flat_map(|run| items(&run["history"])) {
        let is_own = |stack: &&Value| items(&stack["failed_at"]).any(|at| *at == attempt["at"]);
        let mut stacks = items(&found["stacks"]).filter(is_own).peekable();
        let Some(error) = attempt["error"].as_str().filter(|it| it.starts_with("error ")) else {
            continue;
        };
        let may_lack = attempt["consumer"] != CONSUMER || (!is_complete && stacks.peek().is_none());
        ensure!(
            may_lack || stacks.any(|stack| stack["text"] == stack_of(error)),
            "a failure does not have its stack: {error} in {found}"
        );
    }
    Ok(())
}

async fn explain(user: &User, account: &Account, offset: u64) -> Result<Value> {
    let path = format!("{}/messages/{offset}/explain", account.path);
    user.api.get(&path).await
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn stack_of(error: &str) -> String {
    format!("the stack of {error}")
}
