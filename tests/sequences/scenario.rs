//! Runs one sequence on a topic of its own.
//!
//! After the operations, healthy consumers drain the backlog, and refused requests are repeated. A last subscription then
//! collects the unclaimed messages. The features' own promises, the ledgers and the histories are checked at the end.

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};

use crate::dice::Dice;
use crate::features::{Plan, plain_subscription};
use crate::operations::{Operation, lifecycle, overlap, tasks, updates};
use crate::publisher::Write;
use crate::sequence::{ROUND_S, ROUND_STEPS, STEPS, Sequence, stop_at};
use crate::user::User;
use crate::world::Api;
use crate::{counts, outcomes, promises, push, reader, remedies};

/// The longest backoff, delay or wait for a probe fits into this many idle waits of [`IDLE_S`] several times.
const IDLE_WAITS_MAX: u32 = 12;
const IDLE_S: u64 = 20;

/// The behaviors that a sequence has exercised.
#[derive(Default)]
pub struct Coverage {
    /// Each operation, and whether it had an effect.
    pub operations: Vec<(Operation, bool)>,
    /// The reasons whose remedy was followed.
    pub remedies: Vec<String>,
}

pub async fn run(
    api: Api,
    sequence: &Sequence,
    topic_name: &str,
    coverage: &mut Coverage,
) -> Result<()> {
    let seed = sequence.seed;
    let plan = Plan::new(&sequence.features, sequence.seed);
    api.note(format!("{:?}", sequence.features));
    let user = Box::pin(User::set_up(api, Dice::new(seed, "setup"), plan, topic_name)).await;
    let user = &mut user.context("in the setup")?;
    for step in 0..STEPS {
        // A remedy may take a second, so a restart has to come later than that.
        let start_s = (step / ROUND_STEPS) as u64 * ROUND_S + stop_at(step).map_or(0, |_| 3);
        if start_s > user.api.now_s {
            user.sleep(start_s - user.api.now_s).await?;
        }
        let operation = sequence.steps.iter().find(|it| it.0 == step).map(|it| it.1);
        if let Some(stop) = stop_at(step).filter(|_| operation != Some(Operation::Interrupt)) {
            overlap::restart(user, stop).await.context("at a restart")?;
        }
        if let Some(operation) = operation {
            let name = format!("step {step}, {operation:?}");
            user.api.note(&name);
            user.dice = Dice::new(seed, &name);
            let had_effect = Box::pin(operation.run(user)).await.context(name)?;
            coverage.operations.push((operation, had_effect));
            if let Some(sabotage) = sequence.sabotage {
                sabotage.run(user).await?;
            }
        }
    }
    user.dice = Dice::new(seed, "end");
    drain(user).await.context("in the drain")?;
    collect_unclaimed(user).await.context("in the last subscription")?;
    user.api.note("the promises");
    if promises::check(user).await.context("in a feature's promise")? {
        drain(user).await.context("in the last drain")?;
    }
    check_end(user).await.context("at the end")?;
    coverage.remedies = std::mem::take(&mut user.remedies);
    Ok(())
}

async fn collect_unclaimed(user: &mut User) -> Result<()> {
    if user.book.unclaimed().is_empty() && !user.book.accounts.is_empty() {
        return Ok(());
    }
    if user.book.limit().is_some() {
        updates::change_topic(user, json!({"max_messages": null})).await?;
    }
    user.read_topic().await?;
    lifecycle::create(user, plain_subscription(), &json!("earliest")).await?;
    drain(user).await
}

async fn check_end(user: &mut User) -> Result<()> {
    user.api.note("the end");
    reader::drain(user).await?;
    lifecycle::check_deleted(user).await?;
    outcomes::check(user).await?;
    crate::lookups::check(user).await?;
    crate::reports::check(user).await?;
    counts::check(user).await
}

/// Acknowledges every delivery until nothing is unfinished or postponed.
async fn drain(user: &mut User) -> Result<()> {
    user.api.note("the drain");
    if let Some(schedule) = user.schedule.take() {
        user.api.change("DELETE", &schedule, &Value::Null).await?;
    }
    tasks::lift_controls(user).await?;
    user.refresh().await?;
    user.at = 0;
    push::release(user).await?;
    let mut idle_waits = 0;
    loop {
        if work_well(user).await? {
            idle_waits = 0;
            continue;
        }
        user.refresh().await?;
        // Without a subscription, nothing makes room for a postponed request.
        if user.book.unfinished().is_empty()
            && (user.postponed.is_empty() || user.book.accounts.is_empty())
        {
            return Ok(());
        }
        if idle_waits == IDLE_WAITS_MAX {
            return report_stall(user).await;
        }
        idle_waits += 1;
        // Only a blocked key and a long delay are meant to wait for an operator.
        if !remedies::unblock_keys(user).await?
            && !remedies::end_long_delays(user).await?
            && !push::outlast_orphan(user).await?
        {
            user.sleep(IDLE_S).await?;
        }
    }
}

/// Acknowledges what each subscription has ready, repeats the postponed requests, and returns whether anything moved.
async fn work_well(user: &mut User) -> Result<bool> {
    let mut has_moved = false;
    for index in 0..user.book.accounts.len() {
        user.at = index;
        updates::set_paused(user, false).await?;
        finish_held(user).await?;
        if user.account().unfinished().next().is_none() {
            continue;
        }
        if user.is_pushed() {
            has_moved |= !push::round(user, 100, &mut push::accept).await?.is_empty();
        } else {
            let leases = user.take(100).await?;
            has_moved |= !leases.is_empty();
            user.ack(leases).await?;
        }
    }
    if !has_moved {
        for write in std::mem::take(&mut user.postponed) {
            has_moved |= user.write(write).await?;
            user.refresh().await?;
        }
    }
    Ok(has_moved)
}

/// Acknowledges the held messages, except those whose ack-and-publish waits for room. Beyond the limit it could wait
/// forever, for the messages behind its own.
async fn finish_held(user: &mut User) -> Result<()> {
    let mut held = user.account().held.clone();
    held.retain(|lease| !lease.receipt.is_empty());
    for write in &user.postponed {
        if let Write::AckAndPublish { lease, .. } = write
            && Some(user.book.size()) <= user.book.limit()
        {
            held.retain(|it| it != lease);
        }
    }
    user.ack(held).await
}

async fn report_stall(user: &User) -> Result<()> {
    for account in &user.book.accounts {
        if let Some(offset) = account.listing.waiting().next() {
            let path = format!("{}/messages/{offset}/explain", account.path);
            let explanation: Value = user.api.get(&path).await?;
            bail!(
                "the backlog does not drain: offset {offset} waits for {}",
                explanation["reasons"]
            );
        }
    }
    bail!("a request that was told to try later never succeeds: {:?}", user.postponed)
}
