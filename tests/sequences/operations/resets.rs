//! Replays, seeks and purges.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::{check_report, previewed};
use crate::book::{Cause, Custody};
use crate::jobs::count;
use crate::user::User;
use crate::world::Request;

#[derive(Copy, Clone)]
enum Move {
    Seek,
    Replay,
}

pub async fn seek(user: &mut User) -> Result<bool> {
    move_to(user, Move::Seek).await
}

pub async fn replay(user: &mut User) -> Result<bool> {
    // It is refused if it would evict messages.
    Ok(!user.book.evicts() && move_to(user, Move::Replay).await?)
}

async fn move_to(user: &mut User, kind: Move) -> Result<bool> {
    user.read_topic().await?;
    let to = pick_position(user);
    let (route, position, lost) = match kind {
        Move::Replay => ("/replay", "from", "dropped"),
        Move::Seek => ("/seek", "to", "skipped"),
    };
    let request = Request::post(user.route(route), json!({position: to}));
    let fields = [lost, "replayed", "dead_lettered", "from", position];
    let told = previewed(user, &request, &fields).await?;
    ensure!(
        told[position] == offset_of(user, &to),
        "a seek goes elsewhere: not to {to}, but {told}"
    );
    let entered_before = count(&user.listing().counts.ledger, "entered")?;
    let target = offset_of(user, &to);
    match kind {
        Move::Replay => user.book.replay(user.at, target),
        Move::Seek => record_seek(user, &to)?,
    }
    // The filter may take a replayed message after it was counted. The response must then say that it is not exact.
    let excluded = user.account().debts.values().filter(|it| it.is_excluded).count();
    // Had they passed, the limit would also have evicted older messages that make no room, because they have returned
    // to another subscription and stay there.
    let debts = user.book.accounts.iter().flat_map(|it| it.debts.values());
    let returned = debts.filter(|it| it.returned.is_some() && !it.is_dead);
    let doubt = match told["exact"] == true || excluded == 0 {
        true => 0,
        false if user.book.evicts() => excluded + returned.count(),
        false => excluded,
    };
    let effect = user.audit().await?;
    check_report("a seek", &told, lost, &effect, doubt)?;
    let entered = count(&user.listing().counts.ledger, "entered")? - entered_before;
    ensure!(
        told["replayed"] == entered,
        "a seek reports a wrong `replayed`: {entered} have entered, but {told}"
    );
    Ok(entered > 0 || !effect.lost.is_empty())
}

/// Returns a target for a seek, or the start of a subscription.
pub fn pick_position(user: &mut User) -> Value {
    let first = user.book.first;
    let end = user.book.end();
    let offset = user.dice.pick(first.max(end.saturating_sub(12))..=end);
    user.dice.pick([
        json!("earliest"),
        json!("earliest"),
        json!(offset),
        json!(offset),
        json!(offset),
        json!("latest"),
    ])
}

pub fn offset_of(user: &User, position: &Value) -> u64 {
    match position.as_u64() {
        Some(offset) => offset,
        None if position == "latest" => user.book.end(),
        None => user.book.first,
    }
}

/// Books a seek: it skips what lies before its target, replays what was finished from there on, and leaves the rest alone.
pub fn record_seek(user: &mut User, to: &Value) -> Result<()> {
    let target = offset_of(user, to);
    let account = user.account_mut();
    let (returned, mut skipped): (Vec<u64>, Vec<u64>) =
        account.unfinished().partition(|at| account.debts[at].returned.is_some());
    skipped.retain(|offset| *offset < target);
    // A returned message stands where the topic ended at its return, or later if a publish overlapped with that.
    for offset in returned {
        let debt = account.debt(offset);
        if to == "latest" {
            skipped.push(offset);
        } else if !skipped.is_empty() && debt.returned.is_some_and(|it| it.position < target) {
            debt.may_leave = Some(Cause::Skipped);
        }
    }
    for offset in skipped {
        user.book.finish(user.at, offset, Cause::Skipped)?;
    }
    user.book.replay(user.at, target);
    Ok(())
}

pub async fn purge(user: &mut User) -> Result<bool> {
    // SQS allows one purge a minute, by the real clock.
    if let Some(queue) = user.queue.as_mut().filter(|it| !it.was_purged && user.dice.coin()) {
        queue.was_purged = true;
        user.at = 0;
        let request = json!({"QueueUrl": queue.url()});
        user.api.sqs("PurgeQueue", &request).await?.expect_success()?;
        record_seek(user, &json!("latest"))?;
        return Ok(!user.audit().await?.lost.is_empty());
    }
    let told = previewed(user, &purge_request(user), &["removed", "dropped"]).await?;
    let unclaimed = user.book.size() - user.book.unfinished().len();
    record_purge(user)?;
    let effect = user.audit().await?;
    check_report("a purge", &told, "dropped", &effect, unclaimed)?;
    let topic = user.read_topic().await?;
    ensure!(user.book.first == user.book.end(), "a purge leaves messages: {topic}");
    Ok(told["removed"] != 0)
}

pub fn purge_request(user: &User) -> Request {
    Request::post(format!("{}/purge", user.topic), Value::Null)
}

pub fn record_purge(user: &mut User) -> Result<()> {
    let book = &mut user.book;
    for index in 0..book.accounts.len() {
        for offset in Vec::from_iter(book.accounts[index].unfinished()) {
            book.finish(index, offset, Cause::Purged)?;
        }
    }
    book.may_have_trimmed = true;
    for sent in &mut book.messages {
        sent.custody = Custody::Handled;
    }
    Ok(())
}
