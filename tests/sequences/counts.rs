//! Compares the broker's own accounts with the book: the ledgers, and what `explain` says of a lost message.

use anyhow::{Result, ensure};
use serde_json::Value;

use crate::book::{Cause, Exit};
use crate::jobs::count;
use crate::user::User;

/// The ledger's name for each cause.
const COLUMNS: [(&str, Cause); 9] = [
    ("acked", Cause::Acked),
    ("dead_lettered", Cause::DeadLettered),
    ("cancelled", Cause::Cancelled),
    ("filtered", Cause::Filtered),
    ("expired", Cause::Expired),
    ("dropped", Cause::Limit),
    ("purged", Cause::Purged),
    ("skipped", Cause::Skipped),
    ("replaced", Cause::Replaced),
];

/// Checks the growth of each column against the exits that only its cause explains, and those that it could explain.
/// Then removes the causes that the ledger rules out.
pub fn check_exits(before: &Value, ledger: &Value, exits: &mut [Exit]) -> Result<()> {
    check_balance(ledger)?;
    let mut total = 0;
    let mut unused = Vec::new();
    for (name, cause) in COLUMNS {
        let grown = count(ledger, name)?.wrapping_sub(before[name].as_u64().unwrap_or(0)) as usize;
        let min = exits.iter().filter(|it| it.is_certain && it.causes == [cause]).count();
        let max = exits.iter().filter(|it| it.causes.contains(&cause)).count();
        ensure!(
            (min..=max).contains(&grown),
            "the ledger has a wrong `{name}`: {grown} more, for {exits:?}"
        );
        total += grown;
        unused.extend((grown == 0).then_some(cause));
    }
    let certain = exits.iter().filter(|exit| exit.is_certain).count();
    ensure!(
        (certain..=exits.len()).contains(&total),
        "the ledger has a wrong `entered`: {total} have left, for {exits:?}"
    );
    for exit in exits.iter_mut().filter(|exit| exit.is_certain) {
        exit.causes.retain(|cause| !unused.contains(cause));
        ensure!(!exit.causes.is_empty(), "the ledger misses a message: {}", exit.offset);
    }
    Ok(())
}

pub fn check_balance(ledger: &Value) -> Result<()> {
    let mut sum = count(ledger, "unfinished")?;
    for (name, _) in COLUMNS {
        sum += count(ledger, name)?;
    }
    ensure!(ledger["entered"] == sum, "the ledger does not balance: {ledger}");
    Ok(())
}

/// Checks the topic's ledger, once every message has been handled.
pub async fn check(user: &mut User) -> Result<()> {
    let topic: Value = user.api.get(&user.topic).await?;
    let ledger = &topic["ledger"];
    check_balance(ledger)?;
    ensure!(
        ledger["unfinished"] == 0 && count(ledger, "entered")? >= user.book.end(),
        "the topic's ledger does not account for every message: {topic}"
    );
    check_explanation(user).await
}

/// Asks about a message that left without an ack or a dead letter. Its true cause must be among those named.
async fn check_explanation(user: &mut User) -> Result<()> {
    let account = &user.book.accounts[0];
    let last_exits = (0..user.book.end()).filter_map(|offset| account.exits_of(offset).last());
    let is_lost = |exit: &&Exit| {
        exit.is_certain && !matches!(exit.causes[..], [Cause::Acked | Cause::DeadLettered])
    };
    let Some(Exit { offset, causes, .. }) = user.dice.pick_any(last_exits.filter(is_lost)) else {
        return Ok(());
    };
    let path = format!("{}/messages/{offset}/explain", account.path);
    let explanation: Value = user.api.get(&path).await?;
    let named = explanation["finished_as"].as_array().map_or(&[][..], Vec::as_slice);
    let is_named =
        |(name, cause): &(&str, Cause)| causes.contains(cause) && named.iter().any(|it| it == name);
    // The list is empty if the subscription was created among finished messages, which its ledger does not count.
    let may_be_unknown = named.is_empty() && account.name != user.first_subscription;
    ensure!(
        explanation["state"] != "acked" || COLUMNS.iter().any(is_named) || may_be_unknown,
        "`explain` calls a message acked that no consumer finished: {offset} left as {causes:?}, but {explanation}"
    );
    Ok(())
}
