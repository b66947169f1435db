//! Changes single messages, by offset or by a job.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::{previewed, queries};
use crate::book::{Cause, Custody, matches};
use crate::jobs::{self, count};
use crate::listing::read_unfinished;
use crate::user::User;
use crate::world::Request;

const POSTPONEMENT_S: u64 = 33;

pub async fn cancel(user: &mut User) -> Result<bool> {
    let request = json!({"action": "cancel", "running": user.dice.pick([true, false, false])});
    let cancelled = edit_some(user, request).await?;
    for offset in &cancelled {
        user.book.finish(user.at, *offset, Cause::Cancelled)?;
    }
    user.audit().await.map(|_| !cancelled.is_empty())
}

pub async fn dead_letter(user: &mut User) -> Result<bool> {
    let killed = edit_some(user, json!({"action": "dead_letter"})).await?;
    for offset in &killed {
        user.account_mut().note_death(*offset);
    }
    user.audit().await.map(|_| !killed.is_empty())
}

pub async fn reschedule(user: &mut User) -> Result<bool> {
    let postpone = json!({"action": "reschedule", "delay_ms": POSTPONEMENT_S * 1_000});
    let now = user
        .dice
        .pick([json!({"action": "reschedule", "delay_ms": 0}), json!({"action": "run_now"})]);
    let mut due_s = user.api.now_s + POSTPONEMENT_S;
    let postponed = match user.dice.pick(0..3) {
        0 => Some(postpone_all(user, &postpone, due_s).await),
        1 => Some(edit_by_offset(user, postpone).await),
        _ => None,
    };
    let refusal = postponed.as_ref().and_then(|it| refused_as_expiring(it.as_ref().err()?));
    if let Some(subject) = &refusal {
        let offsets =
            subject.parse().map_or_else(|_| user.listing().waiting().collect(), |one| vec![one]);
        check_expiring(user, &offsets, due_s)?;
        user.account_mut().listing.forget();
        user.audit().await.context("after a refusal")?;
    }
    // A refusal advises an earlier time.
    let changed = match postponed.filter(|_| refusal.is_none()) {
        Some(changed) => changed?,
        None => {
            due_s = user.api.now_s;
            edit_some(user, now).await?
        }
    };
    for offset in &changed {
        user.account_mut().reschedule(*offset, due_s);
        if user.book.may_expire_by(user.at, *offset, due_s) {
            let path = user.route(&format!("/messages/{offset}/explain"));
            let explanation = user.api.get::<Value>(&path).await?.to_string();
            ensure!(
                !explanation.contains("expires before then"),
                "a rescheduled message will expire before it is due: {explanation}"
            );
        }
    }
    user.audit().await.map(|_| !changed.is_empty())
}

/// Reschedules all messages by a job, checks its counts against the listing, and returns the changed ones.
async fn postpone_all(user: &mut User, request: &Value, due_s: u64) -> Result<Vec<u64>> {
    let job = jobs::run(&user.api, &user.route("/messages/jobs"), request).await?;
    let before = user.listing();
    let after = read_unfinished(&user.api, &user.route(""), "").await?;
    let has_moved = |at: &u64| after.get(at).is_none_or(|it| it.due != before.unfinished[at].due);
    let (changed, left): (Vec<u64>, Vec<u64>) = before.waiting().partition(has_moved);
    let found = (changed.len(), before.unfinished.len() - changed.len());
    let reported = (job.changed as usize, job.skipped as usize);
    ensure!(
        reported == found,
        "a job reports wrong numbers of rescheduled and skipped messages: {reported:?}, not {found:?}"
    );
    check_expiring(user, &left, due_s).map(|()| changed)
}

fn check_expiring(user: &User, offsets: &[u64], due_s: u64) -> Result<()> {
    let spared = offsets.iter().find(|at| !user.book.may_expire_by(user.at, **at, due_s));
    ensure!(spared.is_none(), "a reschedule leaves a message that would not expire: {spared:?}");
    Ok(())
}

/// Returns the last word of the subject of a refusal because of an expiry before the new due time. Unless it concerns every
/// message, that is an offset.
fn refused_as_expiring(error: &anyhow::Error) -> Option<String> {
    let text = format!("{error:#}");
    let (subject, _) = text.split_once(" would expire before the new due time")?;
    subject.rsplit(' ').next().map(str::to_owned)
}

pub async fn run_again(user: &mut User) -> Result<bool> {
    user.read_topic().await?;
    let request = json!({"action": "run_again", "offsets": pick_offsets(user)});
    let now_s = user.api.now_s;
    let end = user.book.end();
    let mut has_changed = false;
    for (offset, result) in edit(user, user.route("/messages/edit"), request).await? {
        let book = &user.book;
        let account = user.account();
        let (exits, _) = account.history_of(offset);
        let has_ended = exits.iter().any(|exit| exit.is_certain);
        let may_be_erased = account.erased.contains_key(&offset) && !has_ended;
        let is_right = match (account.debts.get(&offset), result.as_str()) {
            (Some(debt), result) => result == if debt.is_dead { "dead" } else { "unfinished" },
            (None, "changed") => !may_be_erased || !exits.is_empty(),
            (None, "no_room") => book.is_full(),
            (None, "not_found") => !account.exits_of(offset).any(|exit| exit.is_certain),
            (None, "not_retained") if book.remembers_all() || may_be_erased => !has_ended,
            (None, "not_retained") => offset < book.first || !book.is_surely_stored(offset),
            _ => false,
        };
        ensure!(is_right, "`run-again` reports `{result}` without that reason: {offset}");
        if result == "changed" {
            user.account_mut().take_back(offset, end, now_s);
            has_changed = true;
        }
    }
    user.audit().await.map(|_| has_changed)
}

/// Cancels, postpones or releases delayed messages for all present and future subscriptions.
pub async fn delayed(user: &mut User) -> Result<bool> {
    let listed = queries::check_delayed(user).await?;
    let offsets = pick_offsets(user);
    let now_s = user.api.now_s;
    let (mut request, due_s) = user.dice.pick([
        (json!({"action": "cancel"}), None),
        (json!({"action": "run_now"}), Some(now_s)),
        (json!({"action": "reschedule", "delay_ms": 13_000}), Some(now_s + 13)),
    ]);
    request["offsets"] = json!(offsets);
    let has_lifetime = user.book.topic["ttl_ms"].is_u64()
        || user.book.accounts.iter().any(|it| it.settings["max_age_ms"].is_u64());
    let changed = match edit(user, format!("{}/delayed/edit", user.topic), request).await {
        Err(error) if has_lifetime && refused_as_expiring(&error).is_some() => return Ok(false),
        results => changed(results?),
    };
    let book = &mut user.book;
    let is_meant = |at: &u64| listed.contains(at) && !book.accounts.iter().any(|it| it.holds(*at));
    let meant = Vec::from_iter(offsets.into_iter().filter(is_meant));
    ensure!(
        changed == meant,
        "an edit changes others than those listed as delayed: {changed:?}, not {meant:?}"
    );
    for &offset in &changed {
        let sent = &mut book.messages[offset as usize];
        sent.due_s = due_s.unwrap_or(now_s);
        if due_s.is_none() {
            sent.is_cancelled = true;
            sent.custody = Custody::Handled;
        }
        for index in 0..book.accounts.len() {
            let account = &mut book.accounts[index];
            account.listing.is_outdated = true;
            match (account.listing.unfinished.contains_key(&offset), due_s) {
                (true, Some(_)) => account.debt(offset).due_s = due_s,
                (true, None) => book.finish(index, offset, Cause::Cancelled)?,
                (false, _) => {}
            }
        }
    }
    user.audit().await.map(|_| !changed.is_empty())
}

/// Edits some messages by their offsets or by a condition, checks that against the listing, and returns them.
async fn edit_some(user: &mut User, mut request: Value) -> Result<Vec<u64>> {
    if user.dice.coin() {
        return edit_by_offset(user, request).await;
    }
    let mut meant = editable(user, &request);
    if user.dice.coin() {
        request["filter"] = json!(["@key=a,c"]);
        meant.retain(|offset| matches(&request["filter"], user.book.message(*offset), ""));
    } else {
        let state = user.dice.pick(["ready", "retrying", "delayed"]);
        request["state"] = state.into();
        meant.retain(|offset| user.listing().unfinished[offset].state == state);
    }
    let job = jobs::run(&user.api, &user.route("/messages/jobs"), &request).await?;
    ensure!(
        job.changed == meant.len() as u64,
        "a job changes others than those listed: {}, not {meant:?}",
        job.changed
    );
    Ok(meant)
}

async fn edit_by_offset(user: &mut User, mut request: Value) -> Result<Vec<u64>> {
    let offsets = pick_offsets(user);
    let mut meant = editable(user, &request);
    meant.retain(|offset| offsets.contains(offset));
    request["offsets"] = json!(offsets);
    let changed = changed(edit(user, user.route("/messages/edit"), request).await?);
    ensure!(
        changed == meant,
        "an edit changes others than those listed as waiting: {changed:?}, not {meant:?}"
    );
    Ok(changed)
}

/// Returns the listed messages that an action can change.
fn editable(user: &User, request: &Value) -> Vec<u64> {
    let can_change = |state: &str| match state {
        "leased" => request["running"] == true,
        "ready" => request["action"] != "run_now",
        _ => true,
    };
    let listed = user.listing().unfinished.values();
    listed.filter(|it| can_change(&it.state)).map(|it| it.offset).collect()
}

/// Returns about half of the unfinished and the recent offsets, and one that is not published yet.
fn pick_offsets(user: &mut User) -> Vec<u64> {
    let mut offsets = user.book.unfinished();
    let end = user.book.end();
    offsets.extend(end.saturating_sub(10)..end);
    offsets.into_iter().filter(|_| user.dice.coin()).chain([end]).collect()
}

async fn edit(user: &User, path: String, request: Value) -> Result<Vec<(u64, String)>> {
    let request = Request::post(path, request);
    results_of(&previewed(user, &request, &["changed", "results"]).await?)
}

pub fn results_of(response: &Value) -> Result<Vec<(u64, String)>> {
    let results = response["results"].as_array().context("an edit has no results")?;
    let entry = |entry: &Value| {
        Ok((count(entry, "offset")?, entry["result"].as_str().unwrap_or_default().to_owned()))
    };
    results.iter().map(entry).collect()
}

pub fn changed(results: Vec<(u64, String)>) -> Vec<u64> {
    let changed = results.into_iter().filter(|(_, result)| result == "changed");
    changed.map(|(offset, _)| offset).collect()
}
