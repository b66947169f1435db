//! The promises of single features, which must still hold beside the other features and after the operations.
//!
//! They are tried on the drained topic, with few enough messages for its limit.

use std::collections::BTreeSet;

use anyhow::{Result, bail, ensure};
use serde_json::{Value, json};

use crate::book::Cause;
use crate::consumer::Outcome;
use crate::features::{BREAKER_AFTER, Feature, LIMIT, SLOT_MS};
use crate::operations::updates;
use crate::publisher::Write;
use crate::push::{self, Until};
use crate::user::{User, slot};
use crate::{task_promises, task_views};

/// Long enough for a rate's burst to return and for a short delay to end.
pub const REST_S: u64 = 10;

/// Checks the promises of the plan's features, and returns whether that has left messages to drain.
pub async fn check(user: &mut User) -> Result<bool> {
    let promising =
        [Feature::Push, Feature::Breaker, Feature::Fairness, Feature::Schedule, Feature::Tasks];
    user.at = 0;
    let promised = promising.iter().filter(|it| user.plan.has(**it)).count();
    if !user.account().is_main || promised == 0 {
        return Ok(false);
    }
    restore_settings(user).await?;
    if user.plan.has(Feature::Push) {
        return check_with_push(user).await;
    }
    if user.plan.has(Feature::Tasks) && (promised == 1 || user.dice.coin()) {
        return task_promises::check(user).await.map(|()| true);
    }
    if user.plan.has(Feature::Breaker) {
        // Too few messages may have been left for the probes to close it.
        let resume = user.route("/resume");
        user.api.change("POST", &resume, &Value::Null).await?;
    }
    if user.plan.has(Feature::Fairness) && user.dice.coin() {
        a_failing_key_does_not_starve_another(user).await?;
    } else if user.plan.subscription["breaker_after"].is_u64() {
        the_breaker_opens_in_an_outage(user).await?;
    } else if user.plan.schedule.as_ref().is_some_and(|schedule| schedule["overlap"] == "skip") {
        slots_do_not_overlap(user).await?;
    } else {
        return Ok(false);
    }
    Ok(true)
}

/// Undoes the updates that have shortened lives, lowered the limit or narrowed the filter, and frees the blocked keys.
async fn restore_settings(user: &mut User) -> Result<()> {
    let topic = user.plan.topic.clone();
    let main = user.plan.subscription.clone();
    updates::change_topic(
        user,
        json!({"ttl_ms": topic["ttl_ms"], "max_messages": topic["max_messages"]}),
    )
    .await?;
    if user.plan.has(Feature::Blocking) {
        user.api.change("POST", &user.route("/dead/purge"), &json!({})).await?;
        user.account_mut().debts.clear();
    }
    let filter = main.get("filter").cloned().unwrap_or(json!([]));
    updates::change_subscription(user, json!({"max_age_ms": main["max_age_ms"], "filter": filter}))
        .await?;
    user.sleep(REST_S).await
}

async fn check_with_push(user: &mut User) -> Result<bool> {
    push::allow_runs_of_failures(user).await?;
    if user.plan.has(Feature::Breaker) {
        the_breaker_opens_for_a_failing_receiver_and_probes_it(user).await?;
    } else if user.plan.subscription["order_by_key"] == true {
        a_failed_push_holds_back_only_its_own_key(user).await?;
    } else {
        return Ok(false);
    }
    Ok(true)
}

async fn the_breaker_opens_for_a_failing_receiver_and_probes_it(user: &mut User) -> Result<()> {
    let batch = ["a", "b", "c", "d", "e"].map(|key| user.new_message(key));
    user.write(Write::Batch(batch.to_vec())).await?;
    push::resume(user).await?;
    let failed = push::serve(user, Until::Idle, &mut |_| Outcome::Nack).await?;
    ensure!(
        breaker_state(user).await? == "open",
        "the breaker does not open for a failing receiver: {failed:?} have failed"
    );
    // The backoff ends too, in case every message has failed.
    user.sleep(2 * REST_S).await?;
    push::accept_probe(user).await?;
    push::pause(user).await?;
    let settled = push::serve(user, Until::Settled, &mut push::accept).await;
    settled.map(drop)
}

async fn a_failed_push_holds_back_only_its_own_key(user: &mut User) -> Result<()> {
    let first = user.book.messages.len() as u64;
    let batch = ["down", "up", "down", "up", "up"].map(|key| user.new_message(key));
    user.write(Write::Batch(batch.to_vec())).await?;
    let mut choose =
        |message: &Value| if message["key"] == "up" { Outcome::Ack } else { Outcome::Nack };
    let mut pushed = push::round(user, 100, &mut choose).await?;
    // After its only delivery, a message is a dead letter, which may free its key.
    let may_be_freed = user.account().settings["max_deliveries"] == 1;
    if may_be_freed && user.plan.has(Feature::Rate) {
        // Five deliveries exceed the burst.
        user.sleep(REST_S).await?;
        pushed.extend(push::round(user, 100, &mut choose).await?);
    }
    let (down, up): (Vec<u64>, Vec<u64>) = (pushed.iter().map(|offset| offset - first))
        .partition(|nth| batch[*nth as usize]["key"] == "down");
    ensure!(
        (down == [0] || may_be_freed && down == [0, 2]) && up == [1, 3, 4],
        "pushes do not follow the order of their keys: {pushed:?}, from {first}"
    );
    Ok(())
}

/// The newest message succeeds first, if the features let it. Later the service fails every message.
async fn the_breaker_opens_in_an_outage(user: &mut User) -> Result<()> {
    let mut batch = ["a", "a", "b", "c", "z"].map(|key| user.new_message(key));
    batch[4]["priority"] = 9.into();
    if user.plan.has(Feature::Delay) {
        batch[..4].iter_mut().for_each(|message| message["delay_ms"] = 4_000.into());
    }
    user.write(Write::Batch(batch.to_vec())).await?;
    let first = user.take_natively(1).await?;
    user.ack(first).await?;
    user.sleep(REST_S).await?;
    let mut failed = BTreeSet::new();
    for _ in 0..batch.len() {
        let Some(lease) = user.take_natively(1).await?.pop() else {
            break;
        };
        failed.insert(user.book.message(lease.offset)["key"].as_str().unwrap().to_owned());
        user.settle(&[(lease, Outcome::Nack)]).await?;
    }
    let is_closed = breaker_state(user).await? == "closed";
    ensure!(
        !is_closed || failed.len() < BREAKER_AFTER,
        "the breaker stays closed in an outage: the keys {failed:?} have failed with no ack"
    );
    Ok(())
}

/// Returns the state of the breaker for messages without a task. In a queue of tasks, these have one of their own.
async fn breaker_state(user: &User) -> Result<Value> {
    if user.account().tasks.are_known {
        let rows = task_views::read(user, user.account()).await?;
        if rows.get("").is_some_and(|row| !row["outage"].is_null()) {
            return Ok("open".into());
        }
    }
    let mut details: Value = user.api.get(&user.route("")).await?;
    Ok(details["breaker"]["state"].take())
}

/// One tenant's messages all fail. Another tenant's are then done without any wait but that for a rate.
async fn a_failing_key_does_not_starve_another(user: &mut User) -> Result<()> {
    let mut healthy_left = LIMIT / 2;
    let backlog = (0..LIMIT / 2).map(|_| user.new_message("down")).collect();
    user.write(Write::Batch(backlog)).await?;
    for turn in 0..2 * LIMIT {
        if turn == BREAKER_AFTER as u64 {
            let healthy = (0..healthy_left).map(|_| user.new_message("up")).collect();
            user.write(Write::Batch(healthy)).await?;
        }
        if user.plan.has(Feature::Rate) || user.plan.has(Feature::RatePerKey) {
            user.sleep(3).await?;
        }
        let Some(lease) = user.take_natively(1).await?.pop() else {
            continue;
        };
        let is_healthy = user.book.message(lease.offset)["key"] == "up";
        let outcome = if is_healthy { Outcome::Ack } else { Outcome::Nack };
        user.settle(&[(lease, outcome)]).await?;
        healthy_left -= u64::from(is_healthy);
        if healthy_left == 0 {
            return Ok(());
        }
    }
    bail!("a failing key starves a healthy one: {healthy_left} of its messages are left")
}

/// A slot's message is still being worked on when a manual run comes and goes.
async fn slots_do_not_overlap(user: &mut User) -> Result<()> {
    let path = format!("/v1/schedules/{}", user.topic_name);
    let mut settings = user.plan.schedule.clone().unwrap();
    settings["topic"] = user.topic_name.as_str().into();
    user.api.change("PUT", &path, &settings).await?;
    let slot_s = SLOT_MS.div_ceil(1_000);
    let created_s = user.api.now_s;
    user.sleep(slot_s).await?;
    let running = user.book.accept(slot(), created_s);
    user.book.messages[running as usize].at_most_later_s = slot_s;
    let run: Value = user.api.post(&format!("{path}/run-now"), &Value::Null).await?;
    let manual = user.book.accept(slot(), user.api.now_s);
    ensure!(
        run["last_offset"] == manual,
        "a schedule has not published one slot and one manual run: {run}"
    );
    user.audit().await?;
    for index in 0..user.book.accounts.len() {
        let account = &user.book.accounts[index];
        if !account.listing.has(manual) {
            continue;
        }
        let edit = json!({"action": "cancel", "offsets": [manual]});
        user.api.change("POST", &format!("{}/messages/edit", account.path), &edit).await?;
        user.book.finish(index, manual, Cause::Cancelled)?;
    }
    user.sleep(slot_s).await?;
    let schedule: Value = user.api.get(&path).await?;
    ensure!(
        schedule["fired"] == run["fired"],
        "a slot fires beside an unfinished one, despite `overlap skip`: {schedule}"
    );
    user.api.change("DELETE", &path, &Value::Null).await?;
    user.audit().await.map(drop)
}
