//! Checks that `find`, the list of delayed messages and the SQS attributes report what is true now.

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::book::{Account, Custody};
use crate::features::KEYS;
use crate::jobs::count;
use crate::user::User;

#[derive(Deserialize)]
struct Page {
    messages: Vec<Found>,
    next: Option<String>,
}

#[derive(Deserialize)]
struct Found {
    offset: u64,
    payload: String,
    subscriptions: Vec<Row>,
}

#[derive(Deserialize)]
struct Row {
    subscription: String,
    state: String,
}

pub async fn check(user: &mut User) -> Result<bool> {
    check_delayed(user).await?;
    check_attributes(user).await?;
    check_find(user).await
}

async fn check_find(user: &mut User) -> Result<bool> {
    let key = user.dice.pick(KEYS);
    let mut found = Vec::new();
    let mut from = Some(String::new());
    while let Some(cursor) = from {
        let path = format!("/v1/messages?topic={}&key={key}{cursor}", user.topic_name);
        let page: Page = user.api.get(&path).await?;
        found.extend(page.messages);
        from = page.next.map(|next| format!("&from={next}"));
    }
    let book = &user.book;
    for offset in (0..book.end()).filter(|at| book.message(*at)["key"] == key) {
        let is_stored =
            book.accounts.iter().any(|it| it.listing.has(offset)) || book.is_surely_stored(offset);
        ensure!(
            !is_stored || found.iter().any(|it| it.offset == offset),
            "`find` misses a stored message: {offset}"
        );
    }
    for Found { offset, payload, subscriptions } in &found {
        book.check_payload(*offset, payload)?;
        for account in &book.accounts {
            let row = subscriptions.iter().find(|row| row.subscription == account.name);
            let state = row.map_or("absent", |row| &row.state);
            let is_cancelled = book.messages[*offset as usize].is_cancelled;
            ensure!(
                possible_states(account, *offset).contains(&state)
                    || (is_cancelled && state == "acked"),
                "`find` wrongly calls a message {state}: {offset} in {}",
                account.name
            );
        }
    }
    Ok(!found.is_empty())
}

fn possible_states(account: &Account, offset: u64) -> &'static [&'static str] {
    let listed = account.listing.unfinished.get(&offset);
    match listed.map(|message| message.state.as_str()) {
        Some("leased") => &["leased"],
        Some("ready") => &["ready"],
        Some(_) => &["scheduled"],
        None if account.listing.has(offset) => &["dead"],
        None if account.exits_of(offset).any(|exit| exit.is_certain) => &["acked"],
        None if account.exits_of(offset).next().is_some() => &["acked", "absent"],
        None => &["absent"],
    }
}

/// Checks the topic's delayed messages, and returns them.
pub async fn check_delayed(user: &mut User) -> Result<Vec<u64>> {
    let topic = user.read_topic().await?;
    let mut listed = Vec::new();
    let mut next = Some(0);
    // A busy broker may end a page early.
    while let Some(from) = next {
        let path = format!("{}/delayed?from={from}", user.topic);
        let page: Value = user.api.get(&path).await?;
        for message in page["messages"].as_array().into_iter().flatten() {
            listed.push(count(message, "offset")?);
        }
        next = page["next"].as_u64();
    }
    ensure!(
        topic["delayed"] == listed.len(),
        "the topic counts other delayed messages than it lists: {listed:?}, but {topic}"
    );
    let book = &user.book;
    let unfinished = user.book.unfinished();
    for (offset, sent) in (0..).zip(&book.messages).skip(book.first as usize) {
        let is_awaited = unfinished.contains(&offset) || sent.custody == Custody::Unhandled;
        let is_delayed = sent.due_s > user.api.now_s && is_awaited;
        ensure!(
            is_delayed == listed.contains(&offset) || sent.custody == Custody::Doubtful,
            "the list of delayed messages is wrong: about {offset}, in {listed:?}"
        );
    }
    Ok(listed)
}

async fn check_attributes(user: &User) -> Result<()> {
    let Some(queue) = &user.queue else {
        return Ok(());
    };
    let request = json!({"QueueUrl": queue.url(), "AttributeNames": ["All"]});
    let told: Value = user.api.sqs("GetQueueAttributes", &request).await?.json()?;
    let number = |name: &str| {
        told["Attributes"][name]
            .as_str()
            .and_then(|it| it.parse::<u64>().ok())
            .context("an attribute is missing")
    };
    let account = &user.book.accounts[0];
    let counts = &account.listing.counts;
    let hidden = number("ApproximateNumberOfMessagesNotVisible")?
        + number("ApproximateNumberOfMessagesDelayed")?;
    ensure!(
        (number("ApproximateNumberOfMessages")?, hidden)
            == (counts.ready, counts.in_flight + counts.scheduled),
        "SQS counts other messages than are listed: {told}"
    );
    let retention_ms = number("MessageRetentionPeriod")? * 1_000;
    let max_age_ms = account.settings["max_age_ms"].as_u64();
    ensure!(
        max_age_ms.is_none_or(|ms| ms == retention_ms),
        "SQS reports a retention that is not in force: {told}"
    );
    Ok(())
}
