//! Follows the commands that `explain` suggests, and checks that each removes its reason.
//!
//! A command is translated to its HTTP route. An unknown command fails the test, so that it gets added.

use anyhow::{Result, bail, ensure};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::features::{Feature, merge};
use crate::jobs;
use crate::operations::dead_letters::{self, Target};
use crate::operations::tasks;
use crate::sequence::ROUND_S;
use crate::user::User;
use crate::worker::{self, Worker};

/// The reasons whose remedy every full run has to follow at least once.
pub const EXPECTED: [&str; 12] = [
    "backoff",
    "behind_key",
    "breaker_open",
    "delayed",
    "key_dead",
    "max_retrying",
    "no_handler",
    "rate",
    "task_max_in_flight",
    "task_outage",
    "task_paused",
    "task_rate",
];
/// More than a message can have reasons and blocking dead letters.
const STEPS_MAX: usize = 64;
/// The value for a limit that the remedy leaves to the user.
const GENEROUS: u64 = 1_000;

#[derive(Deserialize)]
struct Explanation {
    state: String,
    reasons: Vec<Reason>,
}

#[derive(Debug, Deserialize)]
struct Reason {
    code: String,
    text: String,
    command: Option<String>,
}

#[derive(Copy, Clone, PartialEq, Eq)]
enum Which {
    All,
    KeyDead,
}

/// Frees the first key that a dead letter blocks in each subscription, and returns whether there was one.
pub async fn unblock_keys(user: &mut User) -> Result<bool> {
    let before = user.remedies.len();
    for index in 0..user.book.accounts.len() {
        user.at = index;
        let key = |offset: u64| &user.book.message(offset)["key"];
        let is_suspect =
            |offset: &u64| user.listing().dead.keys().any(|dead| key(*dead) == key(*offset));
        let suspect = user.listing().waiting().find(is_suspect);
        if let Some(offset) =
            suspect.filter(|_| user.account().settings["block_key_on_dead"] == true)
        {
            let followed = follow(user, offset, Which::KeyDead).await?;
            user.remedies.extend(followed);
        }
    }
    Ok(user.remedies.len() > before)
}

/// Runs the messages that are not due for more than a day, and returns whether there were any.
pub async fn end_long_delays(user: &mut User) -> Result<bool> {
    let now_s = user.api.now_s;
    let mut has_ended = false;
    for account in &mut user.book.accounts {
        let listed = account.listing.unfinished.iter();
        let late = listed.filter(|(_, message)| message.due_s > now_s + 86_400);
        let offsets = Vec::from_iter(late.map(|(offset, _)| *offset));
        if offsets.is_empty() {
            continue;
        }
        let path = format!("{}/messages/edit", account.path);
        let edit = json!({"action": "run_now", "offsets": offsets});
        user.api.change("POST", &path, &edit).await?;
        for offset in offsets {
            account.reschedule(offset, now_s);
        }
        account.listing.is_outdated = true;
        has_ended = true;
    }
    if has_ended {
        user.audit().await?;
    }
    Ok(has_ended)
}

/// Follows the remedies for one waiting message. Those of a pushed subscription would include a resume.
pub async fn follow_any(user: &mut User) -> Result<bool> {
    if user.is_pushed() {
        return Ok(false);
    }
    let has_rate = user.plan.has(Feature::Rate) || user.plan.has(Feature::RatePerKey);
    if has_rate && user.dice.coin() {
        // Use up the burst, so that the rate is among the reasons.
        let leases = user.take(4).await?;
        user.ack(leases).await?;
        user.refresh().await?;
    }
    let waiting = Vec::from_iter(user.listing().waiting());
    let Some(offset) = user.dice.pick_any(waiting) else {
        return Ok(false);
    };
    follow_all(user, offset).await
}

/// Follows every remedy for a message that is listed as waiting, and returns whether it had one.
pub async fn follow_all(user: &mut User, offset: u64) -> Result<bool> {
    let followed = follow(user, offset, Which::All).await?;
    user.remedies.extend_from_slice(&followed);
    Ok(!followed.is_empty())
}

/// Follows the remedies for a message that is listed as waiting, and returns their reasons. The listings must be current.
async fn follow(user: &mut User, offset: u64, which: Which) -> Result<Vec<String>> {
    let mut followed: Vec<Reason> = Vec::new();
    for _ in 0..STEPS_MAX {
        let explanation = explain(user, offset).await?;
        ensure!(
            !explanation.reasons.is_empty(),
            "`explain` gives no reason for a waiting message: {offset} is {}",
            explanation.state
        );
        check_task_reasons(user, offset, &explanation)?;
        let mut reasons = explanation.reasons;
        reasons.retain(|reason| {
            let has_remedy = reason.command.is_some() || reason.code == "no_handler";
            has_remedy && (which == Which::All || reason.code == "key_dead")
        });
        // Starting a consumer is the remedy for this one, and the drain does that.
        reasons.retain(|reason| reason.code != "no_consumer");
        let is_tried = |reason: &Reason| {
            followed.iter().any(|it| (&it.code, &it.command) == (&reason.code, &reason.command))
        };
        // A message stays behind the holder of its key until a consumer has had the holder.
        reasons.retain(|reason| !(reason.code == "behind_key" && is_tried(reason)));
        if let Some(reason) = reasons.iter().find(|reason| is_tried(reason)) {
            bail!(
                "the remedy for `{}` does not work: after {:?}, {}",
                reason.code,
                reason.command,
                reason.text
            );
        }
        let Some(reason) = reasons.into_iter().next() else {
            return Ok(followed.into_iter().map(|reason| reason.code).collect());
        };
        match &reason.command {
            Some(command) if reason.code != "no_handler" => run(user, command).await?,
            // No command can deploy the missing task.
            _ => {
                let worker = Worker::complete(user, &json!({}));
                worker::replace(user, worker).await?;
            }
        }
        followed.push(reason);
        // While a new rate took effect, a schedule's slot may have pushed the message out of a full topic.
        if !user.account().listing.unfinished.contains_key(&offset) {
            return Ok(followed.into_iter().map(|reason| reason.code).collect());
        }
    }
    bail!("the remedies do not end: {followed:?}")
}

/// Checks that `explain` blames a job's task only for what is true of it, and names a pause.
fn check_task_reasons(user: &User, offset: u64, explanation: &Explanation) -> Result<()> {
    let account = user.account();
    let name = user.book.task_of(offset);
    let tasks = &account.tasks;
    let reasons = &explanation.reasons;
    let is_paused = tasks.is(name, |task| task.is_paused);
    for reason in reasons {
        let is_possible = match reason.code.as_str() {
            "task_paused" => is_paused,
            "task_rate" => tasks.is(name, |task| task.rate().is_some()),
            // For a time after an outage, the broker sets a limit of its own.
            "task_max_in_flight" if reason.command.is_none() => !tasks.excused.is_empty(),
            "task_max_in_flight" => tasks.is(name, |task| task.max_in_flight().is_some()),
            "task_outage" => account.may_probe(name),
            "no_handler" => account.worker.as_ref().is_some_and(|it| !it.has(name)),
            _ => true,
        };
        ensure!(
            is_possible,
            "`explain` gives the reason `{}` without that cause: {offset} of `{name}`",
            reason.code
        );
    }
    ensure!(
        !is_paused || reasons.iter().any(|reason| reason.code == "task_paused"),
        "`explain` does not say that a job's task is paused: {offset} of `{name}` has {reasons:?}"
    );
    Ok(())
}

async fn run(user: &mut User, command: &str) -> Result<()> {
    let path = user.account().path.clone();
    let words: Vec<&str> = command.split(' ').collect();
    if let ["millpond", "message" | "subscription" | "dead-letters", _, topic, name, ..] = words[..]
    {
        ensure!(
            path == format!("/v1/topics/{topic}/subscriptions/{name}"),
            "a remedy names another subscription: {command}"
        );
    }
    if let ["millpond", "task", _, "--queue", queue, ..] = words[..] {
        ensure!(
            queue == format!("{}/{}", user.topic_name, user.account().name),
            "a remedy names another queue: {command}"
        );
    }
    match words[1..] {
        ["message", "run-now", _, _, "--offset", offset] => {
            let offset: u64 = offset.parse()?;
            user.api
                .change(
                    "POST",
                    &format!("{path}/messages/edit"),
                    &json!({"action": "run_now", "offsets": [offset]}),
                )
                .await?;
            let now_s = user.api.now_s;
            ensure!(
                user.account().debts.contains_key(&offset),
                "a remedy names a finished message: {offset}"
            );
            user.account_mut().reschedule(offset, now_s);
        }
        ["message", "explain", _, _, offset] => {
            let offset = offset.parse()?;
            let other = explain(user, offset).await?;
            let listing = &user.account().listing;
            ensure!(
                listing.has(offset),
                "`explain` blames a message that is not listed: {offset}, which is {}",
                other.state
            );
            ensure!(
                other.state != "dead",
                "`explain` blames a dead letter, but gives no command that redrives it: {offset}"
            );
        }
        ["dead-letters", "redrive", _, _, "--offset", letter] => {
            redrive_one(user, letter.parse()?).await?
        }
        ["subscription", "resume", _, _] => {
            user.account_mut().is_paused = false;
            user.api.change("POST", &format!("{path}/resume"), &Value::Null).await?
        }
        ["subscription", "update", _, _, "--rate", "RATE"] => {
            user.api.change("PATCH", &path, &json!({"rate_per_hour": 3_600 * GENEROUS})).await?;
            user.sleep(1).await?;
        }
        ["subscription", "update", _, _, "--rate-per-key", "RATE"] => {
            let faster = json!({"rate_per_key_per_hour": 3_600 * GENEROUS});
            user.api.change("PATCH", &path, &faster).await?;
            merge(&mut user.account_mut().settings, faster);
            // The promise covers only the time under one rate.
            user.account_mut().deliveries.clear();
            user.sleep(1).await?;
        }
        ["subscription", "update", _, _, flag, "N"] => {
            user.api.change("PATCH", &path, &raise(flag)).await?
        }
        ["task", "resume", "--queue", _, task] => {
            tasks::control(user, json!({"task": task, "paused": false})).await?
        }
        ["task", "limit", "--queue", _, "--max-in-flight", "N", task] => {
            tasks::control(user, json!({"task": task, "max_in_flight": GENEROUS})).await?
        }
        // A higher rate needs time to take effect, and a round has little to spare before its restart.
        ["task", "limit", "--queue", _, "--rate", "RATE", task] => {
            if user.api.now_s.is_multiple_of(ROUND_S) {
                let rate = format!("{}/min", 60 * GENEROUS);
                tasks::control(user, json!({"task": task, "rate": rate, "burst": GENEROUS}))
                    .await?;
                user.sleep(1).await?;
            } else {
                tasks::control(user, json!({"task": task, "rate": "none"})).await?;
            }
        }
        ["topic", "update", _, flag, "N"] => {
            user.api.change("PATCH", &user.topic, &raise(flag)).await?;
            merge(&mut user.book.topic, raise(flag));
        }
        _ => bail!("`explain` suggests a command that the test cannot follow yet: {command}"),
    }
    user.audit().await.map(drop)
}

async fn redrive_one(user: &mut User, letter: u64) -> Result<()> {
    let job = jobs::finish(&user.api, &user.route("/dead/redrive"), &json!({"offsets": [letter]}))
        .await?;
    let named = user.listing().dead.values().filter(|it| it.offset == letter);
    let meant = Vec::from_iter(named.map(|it| it.source_offset));
    dead_letters::audit_redrive(user, Target::Subscription, &meant, job.changed).await
}

/// Returns the update that raises the limit of a flag such as `--max-in-flight`.
fn raise(flag: &str) -> Value {
    json!({flag.trim_start_matches('-').replace('-', "_"): GENEROUS})
}

async fn explain(user: &User, offset: u64) -> Result<Explanation> {
    let path = &user.account().path;
    user.api.get(&format!("{path}/messages/{offset}/explain")).await
}
