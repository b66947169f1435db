//! Compares the history of finished messages with what their consumers and operators saw.

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use serde_json::Value;

use crate::book::{Account, Cause, Exit};
use crate::consumer::CONSUMER;
use crate::jobs::count;
use crate::push::PUSHER;
use crate::user::{Messages, User};

/// The outcome for each cause.
const OUTCOMES: [(&str, Cause); 9] = [
    ("acked", Cause::Acked),
    ("dead", Cause::DeadLettered),
    ("cancelled", Cause::Cancelled),
    ("filtered", Cause::Filtered),
    ("expired", Cause::Expired),
    ("dropped", Cause::Limit),
    ("purged", Cause::Purged),
    ("skipped", Cause::Skipped),
    ("replaced", Cause::Replaced),
];

/// The number of outcomes that a message keeps.
const OUTCOMES_KEPT: usize = 5;

#[derive(Debug, Deserialize)]
struct Explanation {
    state: String,
    outcome: Option<String>,
    finished_at: Option<String>,
    finished_by: Option<String>,
    history: Vec<Attempt>,
    earlier: Vec<Earlier>,
    no_history: Option<Value>,
}

#[derive(Debug, Deserialize)]
struct Earlier {
    outcome: String,
    history: Vec<Attempt>,
}

#[derive(Debug, Deserialize)]
struct Attempt {
    consumer: String,
    error: String,
}

#[derive(Debug, PartialEq, Deserialize)]
pub struct Finished {
    pub offset: u64,
    pub outcome: String,
    pub finished_at: String,
}

/// Checks every message of every subscription, once all are drained. Without a history all must say the same, so one
/// is asked.
pub async fn check(user: &mut User) -> Result<()> {
    if !user.book.has_retention() && !user.book.has_history() {
        let exits = user.book.accounts[0].exits.iter().filter(|it| it.is_certain);
        let Some(offset) = user.dice.pick_any(exits.map(|it| it.offset)) else {
            return Ok(());
        };
        let found = explain(user, &user.book.accounts[0], offset).await?;
        let is_right = match &found.no_history {
            Some(why) => why["code"] == "no_retention" && found.outcome.is_none(),
            None => found.state == "dead" && found.outcome.as_deref() == Some("dead"),
        };
        ensure!(is_right, "`explain` does not say that no history is kept: {found:?}");
        return Ok(());
    }
    let first = count(&user.read_topic().await?, "first_offset")?;
    for account in &user.book.accounts {
        let listed = list(user, account).await?;
        let mut expected = Vec::new();
        let has_entered = |offset: &u64| account.exits_of(*offset).next().is_some();
        for offset in (0..user.book.end()).rev().filter(has_entered) {
            let found = explain(user, account, offset).await?;
            let is_retained = user.book.is_surely_stored(offset)
                || user.book.remembers_all()
                || (offset >= first && found.no_history.is_none());
            let checked = if is_retained {
                check_retained(user, account, offset, &found)
            } else {
                check_removed(account, offset, &found)
            };
            checked.with_context(|| format!("offset {offset} in `{}`", account.name))?;
            // A trimmed message is listed for as long as its history lasts, which a limit may shorten.
            let is_listed = offset < first && listed.iter().any(|it| it.offset == offset);
            let outcome = found.outcome.zip(found.finished_at);
            let outcome = outcome.filter(|_| is_retained || is_listed);
            expected.extend(outcome.map(|(outcome, finished_at)| Finished {
                offset,
                outcome,
                finished_at,
            }));
        }
        ensure!(
            listed == expected,
            "the finished messages differ from their explanations: {listed:?}, not {expected:?}"
        );
    }
    Ok(())
}

/// Lists a subscription's finished messages, highest offset first.
pub async fn list(user: &User, account: &Account) -> Result<Vec<Finished>> {
    let path = format!("{}/finished?limit=1000", account.path);
    Ok(user.api.get::<Messages<Finished>>(&path).await?.messages)
}

async fn explain(user: &User, account: &Account, offset: u64) -> Result<Explanation> {
    let path = format!("{}/messages/{offset}/explain", account.path);
    user.api.get(&path).await
}

/// Checks that a message has an outcome for each time that it left, and the errors that its consumers reported.
fn check_retained(user: &User, account: &Account, offset: u64, found: &Explanation) -> Result<()> {
    let earlier = found.earlier.iter().map(|earlier| &earlier.outcome);
    let outcomes: Vec<Cause> =
        earlier.chain(&found.outcome).map(|it| cause_of(it)).collect::<Result<_>>()?;
    let (exits, reported) = account.history_of(offset);
    let is_cut = outcomes.len() == OUTCOMES_KEPT;
    ensure!(
        correspond(&outcomes, &exits, is_cut),
        "a message has other outcomes than were seen: {outcomes:?}, not {exits:?}"
    );

    let attempts = found.earlier.iter().flat_map(|earlier| &earlier.history);
    let attempts = attempts.chain(&found.history);
    let is_orphan = user.webhook.as_ref().is_some_and(|it| it.orphans.contains(&offset));
    let attempts = attempts.filter(|attempt| match attempt.consumer.as_str() {
        // The end of an orphaned lease is a failure that no receiver has reported.
        PUSHER => !is_orphan || attempt.error.starts_with("error "),
        consumer => consumer == CONSUMER,
    });
    let errors = Vec::from_iter(attempts.map(|attempt| &attempt.error));
    // A breaker does not count the failures of an outage.
    let are_right = match account.has_breaker() || account.tasks.excused.contains(&offset) {
        true => errors.iter().all(|error| reported.contains(error)),
        false if is_cut => reported.ends_with(&errors),
        false => errors == reported,
    };
    ensure!(
        are_right,
        "a history has other errors than were reported: {errors:?}, not {reported:?}"
    );

    let by = found.finished_by.as_deref();
    let is_right = match found.outcome.as_deref() {
        Some("acked") if by == Some(PUSHER) => user.webhook.is_some(),
        Some("acked") if user.queue.is_none() => by == Some(CONSUMER),
        // The topic records no party for a delay that was cancelled before the subscription reached its message.
        Some("cancelled") if user.book.messages[offset as usize].is_cancelled => true,
        Some("acked" | "cancelled" | "skipped") => by.is_some(),
        Some("filtered" | "expired" | "replaced") => by.is_none(),
        _ => true,
    };
    ensure!(is_right, "an outcome names the wrong party: {by:?}");
    Ok(())
}

/// Checks a message that the topic has removed. It keeps its outcome if that removed it, or if it has a dead letter.
fn check_removed(account: &Account, offset: u64, found: &Explanation) -> Result<()> {
    let (exits, _) = account.history_of(offset);
    let Some(last) = exits.iter().rfind(|exit| exit.is_certain).map(|exit| &exit.causes) else {
        return Ok(());
    };
    let Some(outcome) = &found.outcome else {
        let is_removal = |cause: &Cause| matches!(cause, Cause::Purged | Cause::Limit);
        ensure!(
            !last.iter().all(is_removal),
            "a purged or dropped message has no outcome: {last:?}"
        );
        let why = found.no_history.as_ref();
        ensure!(
            why.is_some_and(|why| why["code"] == "not_retained"),
            "`explain` does not say that a message is no longer retained: {why:?}"
        );
        return Ok(());
    };
    let cause = cause_of(outcome)?;
    ensure!(
        correspond(&[cause], &exits, true),
        "a removed message has an outcome that nobody saw: {outcome}, not {last:?}"
    );
    Ok(())
}

/// Returns whether each outcome has its exit and each certain exit its outcome, apart from the oldest if those are cut.
fn correspond(outcomes: &[Cause], exits: &[&Exit], is_cut: bool) -> bool {
    let (Some((outcome, older)), Some((exit, before))) =
        (outcomes.split_last(), exits.split_last())
    else {
        return outcomes.is_empty() && (is_cut || exits.iter().all(|exit| !exit.is_certain));
    };
    (exit.causes.contains(outcome) && correspond(older, before, is_cut))
        || (!exit.is_certain && correspond(outcomes, before, is_cut))
}

fn cause_of(outcome: &str) -> Result<Cause> {
    let known = OUTCOMES.iter().find(|(name, _)| *name == outcome);
    Ok(known.context("an outcome is not in the manual")?.1)
}
