//! Creates and deletes subscriptions and the topic. Neither a new nor a deleted subscription may cost an unhandled message.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::{previewed, resets};
use crate::book::{Account, Book, Custody};
use crate::features::{Feature, plain_subscription};
use crate::jobs::count;
use crate::listing::read_dead;
use crate::user::{Messages, User};
use crate::world::Request;

const SUBSCRIPTIONS_MAX: usize = 3;

/// Creates the topic and its first subscriptions. Some topics get their first messages before those.
pub async fn set_up(user: &mut User) -> Result<()> {
    let earliest = json!("earliest");
    if let Some(queue) = &user.queue {
        let account = Account::new(&user.topic, "sqs", queue.settings.clone());
        user.book.accounts.push(account);
        make_main(user).await?;
    } else {
        user.api.change("PUT", &user.topic, &user.plan.topic).await?;
        if !is_main_fixed(user)
            && !user.plan.has(Feature::SecondSubscription)
            && user.dice.pick([true, false, false])
        {
            return Ok(());
        }
        create(user, user.plan.subscription.clone(), &earliest).await?;
        make_main(user).await?;
    }
    user.first_subscription = user.account().name.clone();
    if let Some(settings) = user.plan.second_subscription.clone() {
        create(user, settings, &earliest).await?;
    }
    user.at = 0;
    Ok(())
}

pub async fn subscribe(user: &mut User) -> Result<bool> {
    if user.book.accounts.len() >= SUBSCRIPTIONS_MAX {
        return Ok(false);
    }
    user.read_topic().await?;
    let from = resets::pick_position(user);
    let is_main = !user.book.accounts.iter().any(|it| it.is_main);
    let mut settings = plain_subscription();
    match user.dice.pick([None, Some("region=eu"), Some("region=us")]) {
        _ if is_main => settings = user.plan.subscription.clone(),
        Some(condition) => settings["filter"] = json!([condition]),
        None => {}
    }
    let is_created = create(user, settings, &from).await?;
    if is_created && is_main {
        make_main(user).await?;
    }
    let evicted = user.audit().await?.evicted;
    ensure!(evicted.is_empty(), "a new subscription evicts messages: {evicted:?}");
    Ok(is_created)
}

/// Creates a subscription and makes it the current one, unless the topic's limit would then evict messages.
pub async fn create(user: &mut User, mut settings: Value, from: &Value) -> Result<bool> {
    let name = user.new_name("s");
    let account = Account::new(&user.topic, &name, settings.clone());
    settings["from"] = from.clone();
    let response = user.api.request("PUT", &account.path, &settings).await?;
    let start = resets::offset_of(user, from);
    let size_max = user.book.size() + (user.book.end() - start) as usize;
    if (400..500).contains(&response.status)
        && user.book.evicts()
        && Some(size_max) > user.book.limit()
    {
        return Ok(false);
    }
    response.expect_success()?;
    user.at = user.book.accounts.len();
    user.book.accounts.push(account);
    user.book.start(user.at, start);
    user.is_stale = true;
    Ok(true)
}

/// Makes the newest subscription the main one, and gives its dead-letter topic the plan's settings.
async fn make_main(user: &mut User) -> Result<()> {
    user.book.accounts.rotate_right(1);
    user.at = 0;
    user.book.accounts[0].is_main = true;
    match &user.plan.dead_letter_topic {
        none if *none == json!({}) => Ok(()),
        settings => user.api.change("PATCH", &user.dead_letter_topic(), settings).await,
    }
}

/// Returns whether a queue, a webhook or a reader depends on the main subscription.
fn is_main_fixed(user: &User) -> bool {
    let features = [Feature::Sqs, Feature::Push, Feature::DeadLetterReader];
    features.into_iter().any(|feature| user.plan.has(feature))
}

pub async fn unsubscribe(user: &mut User) -> Result<bool> {
    let Some(request) = pick_deletion(user) else {
        return Ok(false);
    };
    let told = previewed(user, &request, &["dropped", "dead_letters_left"]).await?;
    let listing = user.listing();
    ensure!(
        told["dropped"] == listing.unfinished.len()
            && told["dead_letters_left"] == listing.dead.len(),
        "a deletion reports other messages than were listed: {told}"
    );
    record_deletion(user).await?;
    let evicted = user.audit().await?.evicted;
    ensure!(evicted.is_empty(), "a deletion evicts messages: {evicted:?}");
    Ok(true)
}

/// Makes a subscription that can be deleted the current one, and returns the request for that.
pub fn pick_deletion(user: &mut User) -> Option<Request> {
    let deletable = usize::from(is_main_fixed(user))..user.book.accounts.len();
    user.at = user.dice.pick_any(deletable)?;
    Some(Request::new("DELETE", user.route(""), Value::Null))
}

/// Books the deletion of the current subscription. Its returned messages stay too, some of them under new offsets.
pub async fn record_deletion(user: &mut User) -> Result<()> {
    let account = user.book.accounts.remove(std::mem::take(&mut user.at));
    let mut returned =
        Vec::from_iter(account.unfinished().filter(|at| account.debts[at].returned.is_some()));
    user.deleted.push(account);
    if returned.is_empty() {
        return Ok(());
    }
    let path = format!("{}/messages?from={}&limit=100", user.topic, user.book.end());
    let book = &mut user.book;
    for copy in user.api.get::<Messages<Value>>(&path).await?.messages {
        let nth = returned.iter().position(|at| book.message(*at)["payload"] == copy["payload"]);
        let source = returned.remove(nth.context("a deletion publishes a message")?);
        let offset = book.accept_for(book.copy_of(source), user.api.now_s, |_| false);
        book.messages[offset as usize].custody = Custody::Unhandled;
    }
    for offset in returned {
        // A full topic gets no copy of a message that another subscription awaits.
        let is_awaited = |it: &Account| it.debts.contains_key(&offset);
        if offset < book.first && book.evicts() && book.accounts.iter().any(is_awaited) {
            continue;
        }
        ensure!(
            offset >= book.first,
            "a returned message is deleted with its subscription: {offset}"
        );
        book.messages[offset as usize].custody = Custody::Unhandled;
    }
    book.note_peak();
    Ok(())
}

/// Deletes the topic and creates it again. Nothing of it may survive but the dead letters.
pub async fn replace_topic(user: &mut User) -> Result<bool> {
    if is_main_fixed(user) || user.schedule.is_some() {
        return Ok(false);
    }
    let request = Request::new("DELETE", format!("{}?force=true", user.topic), Value::Null);
    let told = previewed(user, &request, &["removed", "dropped", "dead_letters_left"]).await?;
    let book = std::mem::replace(&mut user.book, Book::new(user.plan.topic.clone()));
    let dead: usize = book.accounts.iter().map(|it| it.listing.dead.len()).sum();
    ensure!(
        (book.unfinished().len()..=book.size()).contains(&(count(&told, "dropped")? as usize))
            && told["dead_letters_left"] == dead,
        "the deletion of a topic reports other messages than were listed: {told}"
    );
    user.deleted.extend(book.accounts);
    set_up(user).await.map(|()| true)
}

/// Checks that the deleted subscriptions still have their dead letters.
pub async fn check_deleted(user: &User) -> Result<()> {
    for account in user.deleted.iter().filter(|it| !it.listing.dead.is_empty()) {
        let dead = read_dead(&user.api, &account.path).await?;
        ensure!(
            dead == account.listing.dead,
            "the dead letters of a deleted subscription change: {}",
            account.name
        );
    }
    Ok(())
}
