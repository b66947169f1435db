//! Redrives, resends and purges dead letters.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::previewed;
use crate::book::{Custody, matches};
use crate::jobs::{self, count};
use crate::listing::{DeadLetter, read_dead};
use crate::publisher::Write;
use crate::user::User;
use crate::world::Request;

#[derive(Copy, Clone, PartialEq, Eq)]
pub enum Target {
    Subscription,
    Topic,
}

/// Redrives some dead letters by one of the routes, and returns whether any moved.
pub async fn redrive(user: &mut User, target: Target) -> Result<bool> {
    let (name, action) = match target {
        Target::Subscription => ("subscription", "redrive"),
        Target::Topic => ("topic", "redrive_to_topic"),
    };
    let variant = user.dice.pick(0..6);
    if let Some(queue) =
        user.current_queue().filter(|_| target == Target::Subscription && variant < 3)
    {
        // A move task takes what is in the dead-letter queue, and so only what that queue's filter has passed.
        let filter = user.reader.as_ref().map_or(&Value::Null, |it| &it.filter);
        let letters = user.listing().dead.iter();
        let queued =
            letters.filter(|(at, it)| matches(filter, user.book.message(**at), &it.reason));
        let meant = Vec::from_iter(queued.map(|(at, _)| *at));
        let moved = queue.move_back(&user.api).await?;
        audit_redrive(user, target, &meant, moved).await?;
        return check_left(user, &meant).map(|()| moved > 0);
    }
    let (mut request, meant) = pick_selection(user);
    let job = if request["filter"].is_null() {
        request["target"] = name.into();
        jobs::finish(&user.api, &user.route("/dead/redrive"), &request).await?
    } else if variant == 5 {
        (request["action"], request["rate"]) = (action.into(), "2/min".into());
        let job = jobs::cancel_at_once(&user.api, &user.route("/dead/jobs"), &request).await?;
        return audit_redrive(user, target, &meant, job.changed).await.map(|()| job.changed > 0);
    } else {
        request["action"] = action.into();
        jobs::run(&user.api, &user.route("/dead/jobs"), &request).await?
    };
    let moved = job.changed;
    let stayed = job.skipped;
    ensure!(
        moved + stayed == meant.len() as u64,
        "a redrive passes over listed dead letters in silence: {moved} moved and {stayed} skipped of {meant:?}"
    );
    audit_redrive(user, target, &meant, moved).await?;
    check_left(user, &meant).map(|()| moved > 0)
}

/// Returns the conditions of a request, and the messages whose dead letters meet them.
fn pick_selection(user: &mut User) -> (Value, Vec<u64>) {
    let letters = &user.book.accounts[user.at].listing.dead;
    let offsets = Vec::from_iter(letters.values().map(|it| it.offset).filter(|_| user.dice.coin()));
    let mut choices = vec![
        json!({}),
        json!({}),
        json!({"reason": "rejected"}),
        json!({"filter": ["@key=a,c"]}),
        json!({"filter": ["region=eu,us"]}),
        json!({"filter": ["mp-dead-reason!=rejected"]}),
    ];
    choices.extend((!offsets.is_empty()).then(|| json!({"offsets": offsets})));
    let request = user.dice.pick(choices);
    let is_meant = |letter: &&DeadLetter| {
        (request["offsets"].is_null() || offsets.contains(&letter.offset))
            && (request["reason"].is_null() || request["reason"] == letter.reason)
            && matches(&request["filter"], user.book.message(letter.source_offset), &letter.reason)
    };
    let meant = letters.values().filter(is_meant).map(|it| it.source_offset).collect();
    (request, meant)
}

/// Checks that a redrive has moved as many of the `meant` messages as it has reported, and has harmed no other.
pub async fn audit_redrive(
    user: &mut User,
    target: Target,
    meant: &[u64],
    reported: u64,
) -> Result<()> {
    let unfinished_before = user.book.unfinished().len();
    let moved = record_redrive(user, target, user.book.end()).await?;
    ensure!(
        moved.len() as u64 == reported,
        "a redrive reports a wrong number: {reported}, not {moved:?}"
    );
    ensure!(
        moved.iter().all(|it| meant.contains(it)),
        "a redrive takes others than those selected: {moved:?}, not {meant:?}"
    );
    let effect = user.audit().await?;
    ensure!(
        effect.died.is_empty() && effect.lost.is_empty(),
        "a redrive costs messages: {effect:?}"
    );
    // A dead letter that blocks its key may return to a full topic, which could otherwise never drain.
    let may_overfill = user.account().settings["block_key_on_dead"] == true && !user.book.evicts();
    let unfinished = user.book.unfinished().len();
    ensure!(
        may_overfill
            || user.book.limit().is_none_or(|limit| unfinished <= limit.max(unfinished_before)),
        "a redrive overfills the topic: {unfinished} messages"
    );
    Ok(())
}

/// Books the arrival of the dead letters that are no longer listed, and returns their messages. The topic ended at
/// `position` when the redrive began.
pub async fn record_redrive(user: &mut User, target: Target, position: u64) -> Result<Vec<u64>> {
    let now_s = user.api.now_s;
    let listed = read_dead(&user.api, &user.route("")).await?;
    let mut left = Vec::from_iter(user.listing().dead.values());
    left.retain(|letter| listed.get(&letter.source_offset) != Some(letter));
    left.sort_by_key(|letter| letter.offset);
    let moved = Vec::from_iter(left.iter().map(|letter| letter.source_offset));
    for &source in &moved {
        if target == Target::Subscription {
            user.account_mut().take_back(source, position, now_s);
            continue;
        }
        user.account_mut().debts.remove(&source);
        let copy = user.book.accept(user.book.copy_of(source), now_s);
        // The subscription in which it failed does not filter it.
        user.account_mut().debt(copy).is_excluded = false;
        user.book.messages[copy as usize].custody = Custody::Unhandled;
    }
    Ok(moved)
}

/// Checks that a redrive has skipped only what a reader has handled, unless the topic is full.
pub fn check_left(user: &User, meant: &[u64]) -> Result<()> {
    let debts = &user.account().debts;
    let stayed = meant.iter().find(|at| debts.get(at).is_some_and(|it| it.is_dead && !it.is_read));
    ensure!(
        stayed.is_none() || user.book.is_full(),
        "a redrive skips an unhandled dead letter although the topic has room: {stayed:?}"
    );
    Ok(())
}

pub async fn resend(user: &mut User) -> Result<bool> {
    let letters = user.book.accounts[user.at].listing.dead.values();
    let Some(letter) = user.dice.pick_any(letters).cloned() else {
        return Ok(false);
    };
    let resend = Write::Resend {
        of: user.account().name.clone(),
        letter,
        payload: user.new_name("edited"),
        target: user.dice.pick(["subscription", "topic"]),
    };
    let is_stored = user.write(resend).await?;
    user.audit().await.map(|_| is_stored)
}

pub async fn purge(user: &mut User) -> Result<bool> {
    let (mut request, meant) = pick_selection(user);
    let purged = if request["filter"].is_null() {
        let request = Request::post(user.route("/dead/purge"), request);
        count(&previewed(user, &request, &["purged"]).await?, "purged")?
    } else {
        request["action"] = "purge".into();
        jobs::run(&user.api, &user.route("/dead/jobs"), &request).await?.changed
    };
    ensure!(
        purged == meant.len() as u64,
        "a purge of dead letters takes others than those listed: {purged}, not {meant:?}"
    );
    user.account_mut().debts.retain(|offset, _| !meant.contains(offset));
    user.audit().await.map(|_| purged > 0)
}
