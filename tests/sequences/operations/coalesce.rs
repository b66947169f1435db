//! Sends with a coalesce key, which are unique until they start or are debounced.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::book::{Book, Cause, Custody, matches};
use crate::features::{Feature, KEYS, merge};
use crate::publisher::Write;
use crate::user::User;

/// A send in the next round postpones a job, and one in the round after that meets its longest wait.
const DEBOUNCE_S: u64 = 14;
const DEBOUNCE_MAX_S: u64 = 26;

/// Sends a few messages with one coalesce key, one at a time.
pub async fn send(user: &mut User) -> Result<bool> {
    let key = user.dice.pick(["plain", "quiet", "quiet", "mixed"]);
    let mut own = None;
    let usual_key = user.dice.pick(KEYS);
    for _ in 0..user.dice.pick(1..=3) {
        user.refresh().await?;
        let ordering_key = user.dice.pick([usual_key, usual_key, KEYS[0]]);
        let mut message = user.new_message(ordering_key);
        message["headers"]["region"] = user.dice.pick(["eu", "eu", "eu", "us"]).into();
        message["coalesce_key"] = key.into();
        user.plan.name_task(&mut message, &mut user.dice);
        if user.plan.has(Feature::Priorities) {
            message["priority"] = user.dice.pick([0, 4, 4, 9]).into();
        }
        let is_debounced = key == "quiet" || key == "mixed" && user.dice.coin();
        if is_debounced {
            let times = json!({"debounce_ms": DEBOUNCE_S * 1_000, "debounce_max_ms": DEBOUNCE_MAX_S * 1_000});
            merge(&mut message, times);
        }
        if let Some(at) = own.filter(|_| !is_debounced && user.dice.coin()) {
            message["payload"] = user.book.message(at)["payload"].clone();
        }
        let payload = message["payload"].clone();
        let book = &user.book;
        let now_s = user.api.now_s;
        let earlier = (0..book.end()).rfind(|at| book.message(*at)["coalesce_key"] == key);
        // Within the second of a due time or a deadline, the book cannot tell which came first.
        let is_close = |at: u64| {
            book.messages[at as usize].due_s == now_s || book.message(at)["deadline_s"] == now_s
        };
        if is_debounced && earlier.is_some_and(is_close) {
            break;
        }
        // Nothing has touched a message of this operation, unless the broker has pushed it.
        let is_untouched = |at: &u64| own == Some(*at) && waits_for(book, *at, &message);
        let untouched = earlier.filter(|at| is_untouched(at) && is_alike(book, *at, &message));
        let may_expire = (0..book.accounts.len()).any(|index| book.has_expiry(index));
        // An SQS queue has a max age that the book does not know.
        let may_expire = may_expire || user.plan.has(Feature::Sqs);
        let offset = book.end();
        let postponed = user.postponed.len();
        if !user.write(Write::Batch(vec![message])).await? {
            user.postponed.truncate(postponed);
            break;
        }
        let is_stored = user.book.end() > offset;
        if is_debounced {
            ensure!(is_stored, "a debounced message is discarded as a repeat");
            let is_delayed = |at: u64| user.book.messages[at as usize].due_s > now_s;
            let must_replace = untouched.is_some_and(is_delayed);
            let replaced = record_debounce(user, earlier, offset).await?;
            ensure!(
                replaced || !must_replace,
                "a debounced message leaves the one before it: {offset}"
            );
        } else {
            let is_equal = untouched.is_some_and(|at| user.book.message(at)["payload"] == payload);
            ensure!(
                !is_stored || !is_equal || may_expire || user.webhook.is_some(),
                "a message is stored although one with its coalesce key has not started: {offset}"
            );
        }
        own = is_stored.then_some(offset).or(own);
    }
    Ok(own.is_some())
}

/// Checks that a message was discarded only for one that has yet to start wherever it would have run itself, and that
/// gives it all that it has asked for.
pub fn check_repeat(book: &Book, message: &Value, claimant: u64, now_s: u64) -> Result<()> {
    ensure!(
        book.message(claimant)["coalesce_key"] == message["coalesce_key"],
        "a message is discarded as a repeat of one with another key: {claimant}"
    );
    ensure!(
        book.messages[claimant as usize].due_s <= now_s,
        "a send for now waits for a delayed message: {claimant}"
    );
    for (index, account) in book.accounts.iter().enumerate() {
        if !matches(&account.settings["filter"], message, "") {
            continue;
        }
        ensure!(
            account.is_unstarted(claimant),
            "an update is lost, because no run starts after it: {claimant} in `{}`",
            account.name
        );
        ensure!(
            book.honors(index, claimant, message, book.end()),
            "an update loses its priority or its place: {claimant} in `{}`",
            account.name
        );
    }
    Ok(())
}

/// Returns whether the last stored message is at `offset`, and asks for the same as `message`.
fn is_alike(book: &Book, offset: u64, message: &Value) -> bool {
    let fields = ["key", "headers", "priority", "debounce_ms"];
    offset + 1 == book.end() && fields.iter().all(|it| book.message(offset)[it] == message[it])
}

/// Returns whether some subscriptions want `message`, and exactly those wait for the one at `offset`.
fn waits_for(book: &Book, offset: u64, message: &Value) -> bool {
    let is_wanted = |settings: &Value| matches(&settings["filter"], message, "");
    let mut accounts = book.accounts.iter();
    let was_wanted = |settings: &Value| matches(&settings["filter"], book.message(offset), "");
    accounts.clone().any(|it| is_wanted(&it.settings))
        && accounts.all(|it| {
            if is_wanted(&it.settings) {
                it.is_unstarted(offset)
            } else {
                !was_wanted(&it.settings)
            }
        })
}

/// Books the due time of the debounced message at `offset`. Returns whether it has replaced `earlier`.
async fn record_debounce(user: &mut User, earlier: Option<u64>, offset: u64) -> Result<bool> {
    let now_s = user.api.now_s;
    let mut replaced = None;
    for account in &user.book.accounts {
        if let Some(earlier) = earlier {
            let path = format!("{}/messages/{earlier}/explain", account.path);
            let explanation: Value = user.api.get(&path).await?;
            replaced = replaced.or((explanation["replaced_by"] == offset).then_some(earlier));
        }
    }
    let book = &mut user.book;
    let mut deadline_s = now_s + DEBOUNCE_MAX_S;
    if let Some(old) = replaced {
        let sent = &mut book.messages[old as usize];
        ensure!(
            sent.due_s > now_s && !sent.is_cancelled,
            "a message is replaced although it is due or cancelled: {old}"
        );
        sent.is_cancelled = true;
        sent.custody = Custody::Handled;
        sent.due_s = now_s;
        let first_deadline_s = sent.message["deadline_s"].as_u64();
        deadline_s = first_deadline_s.filter(|at| *at > now_s).unwrap_or(deadline_s);
        for index in 0..book.accounts.len() {
            let account = &book.accounts[index];
            if account.debts.contains_key(&old) {
                ensure!(
                    account.is_unstarted(old) && account.is_unstarted(offset),
                    "a message is replaced although it has started, or its replacement is excluded: {old}"
                );
                book.finish(index, old, Cause::Replaced)?;
            }
        }
    }
    let sent = &mut book.messages[offset as usize];
    sent.due_s = deadline_s.min(now_s + DEBOUNCE_S);
    sent.message["deadline_s"] = deadline_s.into();
    for account in &mut book.accounts {
        account.listing.is_outdated = true;
        account.debt(offset).due_s = Some(sent.due_s);
    }
    Ok(replaced.is_some())
}
