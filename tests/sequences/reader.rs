//! A consumer of the main subscription's dead-letter topic, such as a program that raises alerts.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::book::matches;
use crate::counts::check_balance;
use crate::features::Feature;
use crate::jobs::count;
use crate::user::{Messages, User};

pub struct Reader {
    path: String,
    pub filter: Value,
    /// These are offsets in the dead-letter topic.
    start: u64,
    acked: BTreeSet<u64>,
}

#[derive(Deserialize)]
struct Taken {
    offset: u64,
    receipt: String,
    headers: BTreeMap<String, String>,
}

impl Reader {
    /// Subscribes to the dead-letter topic if the plan says so. An SQS dead-letter queue has its subscription already.
    pub async fn subscribe(user: &User, from: &str) -> Result<Option<Self>> {
        let Some(mut settings) = user.plan.reader.clone() else {
            return Ok(None);
        };
        let name = if user.queue.is_some() { "sqs" } else { "reader" };
        let path = format!("{}/subscriptions/{name}", user.dead_letter_topic());
        let mut start = 0;
        if user.queue.is_none() {
            settings["from"] = from.into();
            let mut created = user.api.request("PUT", &path, &settings).await?;
            // Dead letters that were read would count again, and the limit would evict unread ones for them.
            if created.status == 409 && user.plan.has(Feature::DeadLetterLimit) {
                settings["from"] = "latest".into();
                created = user.api.request("PUT", &path, &settings).await?;
            }
            let created = created.json()?;
            start = if settings["from"] == "latest" { count(&created, "floor")? } else { 0 };
        } else if settings != json!({}) {
            user.api.change("PATCH", &path, &settings).await?;
        }
        Ok(Some(Self { path, filter: settings["filter"].clone(), start, acked: BTreeSet::new() }))
    }
}

/// Deletes the reader and subscribes again. The dead letters that it has not handled must stay.
pub async fn replace(user: &mut User) -> Result<bool> {
    let Some(reader) = user.reader.as_ref().filter(|_| user.queue.is_none()) else {
        return Ok(false);
    };
    user.api.change("DELETE", &reader.path, &Value::Null).await?;
    let from = user.dice.pick(["earliest", "latest"]);
    user.reader = Reader::subscribe(user, from).await?;
    user.audit().await.map(|_| true)
}

/// Acknowledges a few dead letters, sometimes without the oldest.
pub async fn read_some(user: &mut User) -> Result<bool> {
    let (count, left) = user.dice.pick([(1, 0), (2, 0), (3, 1)]);
    read(user, count, left).await
}

/// Reads all dead letters, and checks that none which the filter lets through was held back.
pub async fn drain(user: &mut User) -> Result<()> {
    while read(user, 100, 0).await? {}
    let Some(reader) = &user.reader else {
        return Ok(());
    };
    for (offset, letter) in &user.book.accounts[0].listing.dead {
        let is_wanted = letter.offset >= reader.start
            && matches(&reader.filter, user.book.message(*offset), &letter.reason);
        ensure!(
            reader.acked.contains(&letter.offset) || !is_wanted,
            "a dead letter never reaches the reader that asked for it: {offset}"
        );
    }
    let details: Value = user.api.get(&reader.path).await?;
    let ledger = &details["ledger"];
    let acked = reader.acked.len();
    ensure!(
        ledger["acked"] == acked && ledger["unfinished"] == details["backlog"],
        "the ledger of a reader is wrong: it acked {acked}, but {ledger}"
    );
    check_balance(ledger)
}

/// Takes up to `count` dead letters, gives the first `left` back, and acknowledges the others. The listings must be current.
async fn read(user: &mut User, count: usize, left: usize) -> Result<bool> {
    let Some(reader) = &mut user.reader else {
        return Ok(false);
    };
    let path = format!("{}/take", reader.path);
    let taken: Messages<Taken> = user.api.post(&path, &json!({"count": count})).await?;
    let mut settlements = Vec::new();
    for (nth, letter) in taken.messages.into_iter().enumerate() {
        let offset = letter.headers.get("mp-dead-offset");
        let offset: u64 = offset.context("a dead letter has no source offset")?.parse()?;
        ensure!(
            matches(&reader.filter, user.book.message(offset), &letter.headers["mp-dead-reason"]),
            "a reader gets a dead letter that its filter excludes: {offset}"
        );
        let account = &mut user.book.accounts[0];
        let is_listed =
            account.listing.dead.get(&offset).is_some_and(|it| it.offset == letter.offset);
        ensure!(
            is_listed && !reader.acked.contains(&letter.offset),
            "a reader gets a dead letter that is not listed, or that it has finished: {offset}"
        );
        if nth >= left {
            account.debt(offset).is_read = true;
            reader.acked.insert(letter.offset);
        }
        settlements.push(json!({"receipt": letter.receipt, "outcome": if nth < left { "give_back" } else { "ack" }}));
    }
    if settlements.is_empty() {
        return Ok(false);
    }
    let settled: Value =
        user.api.post(&format!("{}/settle", reader.path), &settlements.into()).await?;
    ensure!(settled["failed"] == 0, "a reader's valid lease cannot be settled: {settled}");
    user.audit().await?;
    let handled = user.book.accounts[0].debts.iter().find(|(_, debt)| debt.is_read).map(|it| it.0);
    ensure!(
        handled.is_none() || user.plan.dead_letter_topic["retention_ms"].is_u64(),
        "a handled dead letter is still listed: {handled:?}"
    );
    Ok(true)
}
