//! The operations of an application: publishing, and working with mixed success.

use anyhow::Result;
use serde_json::{Value, json};

use super::updates;
use crate::book::Lease;
use crate::consumer::Outcome;
use crate::features::{DEAD_BYTES_MAX, Feature, KEYS, TASK_HEADER, merge};
use crate::publisher::Write;
use crate::push;
use crate::user::User;

pub async fn publish(user: &mut User) -> Result<bool> {
    let mut batch = new_batch(user);
    let limit = user.book.limit().filter(|_| !user.book.evicts());
    match (user.dice.pick(0..10), &user.queue, limit) {
        (0..3, Some(queue), _) => {
            if !queue.has_groups {
                batch[0]["key"] = Value::Null;
            }
            return user.write(Write::SqsSend(batch.swap_remove(0))).await;
        }
        (3, _, Some(limit)) => batch = (0..=limit).map(|_| user.new_message("c")).collect(),
        (4, ..) if user.plan.has(Feature::DeadLetterLimit) => {
            batch[0]["payload"] = (user.new_name("big") + &"#".repeat(DEAD_BYTES_MAX)).into();
        }
        _ => {}
    }
    for message in &mut batch {
        user.plan.decorate(message, &mut user.dice);
    }
    // A unique job that is sent again is either stored, or a repeat of one that is still listed.
    let earlier = user.dice.pick_any(user.book.messages.iter().rev().take(12));
    if let Some(job) =
        earlier.filter(|job| job.message["unique"] == true && user.dice.pick([true, false, false]))
    {
        batch[0]["idempotency_key"] = job.message["idempotency_key"].clone();
        user.refresh().await?;
    }
    user.write(Write::Batch(batch)).await
}

/// Returns a few messages with mixed keys, regions and tasks.
pub fn new_batch(user: &mut User) -> Vec<Value> {
    let size = user.dice.pick([1, 2, 3, 4]);
    let message = |_| {
        let key = user.dice.pick(KEYS);
        let mut message = user.new_message(key);
        message["headers"]["region"] = user.dice.pick(["eu", "eu", "eu", "us"]).into();
        user.plan.name_task(&mut message, &mut user.dice);
        message
    };
    (0..size).map(message).collect()
}

/// Takes a few messages and settles them. A paused subscription must deliver none, and is then resumed.
pub async fn work(user: &mut User) -> Result<bool> {
    let count = user.dice.pick([1, 3, 4, 6]);
    let mut choose = new_handler(user);
    if user.is_pushed() {
        return Ok(!push::round(user, count, &mut choose).await?.is_empty());
    }
    let leases = user.take(count).await?;
    updates::set_paused(user, false).await?;
    settle(user, leases).await
}

/// Takes a message and keeps working on it during the next operations.
pub async fn hold(user: &mut User) -> Result<bool> {
    match (user.account().held.len(), user.is_pushed()) {
        (0, true) => push::hold(user).await,
        (0 | 1, false) => Ok(!user.take_natively(1).await?.is_empty()),
        _ => Ok(false),
    }
}

/// Settles the held messages. A lease that is still listed must still be good.
pub async fn settle_held(user: &mut User) -> Result<bool> {
    let holder = user.book.accounts.iter().position(|it| !it.held.is_empty());
    user.at = holder.unwrap_or(0);
    push::release(user).await?;
    settle(user, receipts(user)).await?;
    Ok(holder.is_some())
}

/// Finishes a message and atomically publishes its successor, under the same key if it is a unique job.
pub async fn ack_and_publish(user: &mut User) -> Result<bool> {
    match (receipts(user).is_empty(), user.is_pushed()) {
        (true, true) => push::hold_in_a_worker(user).await?,
        (true, false) => drop(user.take_natively(1).await?),
        (false, _) => {}
    }
    let Some(lease) = receipts(user).pop() else {
        return Ok(false);
    };
    let mut successor = user.new_message("a");
    let job = user.book.message(lease.offset);
    if job["unique"] == true {
        merge(&mut successor, json!({"idempotency_key": job["idempotency_key"], "unique": true}));
    }
    let of = user.account().name.clone();
    user.write(Write::AckAndPublish { of, lease, successor }).await
}

async fn settle(user: &mut User, leases: Vec<Lease>) -> Result<bool> {
    let choose = new_handler(user);
    let settlement = |lease: &Lease| (lease.clone(), choose(user.book.message(lease.offset)));
    let settlements = Vec::from_iter(leases.iter().map(settlement));
    user.settle(&settlements).await?;
    Ok(!leases.is_empty())
}

/// Returns the held leases that are no pushes.
fn receipts(user: &User) -> Vec<Lease> {
    let held = user.account().held.iter();
    held.filter(|lease| !lease.receipt.is_empty()).cloned().collect()
}

/// Returns a handler whose result depends only on the message. Pushes arrive in no fixed order, and SQS does not tell
/// equal payloads apart.
fn new_handler(user: &mut User) -> impl Fn(&Value) -> Outcome + use<> {
    use Outcome::{Ack, Nack, Outage, Postpone, Reject};
    let mut outcomes = vec![Ack, Ack, Ack, Ack, Nack, Nack, Reject, Reject, Postpone];
    if user.plan.has(Feature::Tasks) {
        outcomes.extend([Nack, Outage, Outage]);
    }
    user.dice.shuffle(&mut outcomes);
    let task_down = user.task_down;
    move |message| match message["payload"].as_str().unwrap() {
        big if big.starts_with("big") => Reject,
        _ if task_down.is_some_and(|task| message["headers"][TASK_HEADER] == task) => Outage,
        payload => outcomes[crc32fast::hash(payload.as_bytes()) as usize % outcomes.len()],
    }
}
