//! The main subscription as a push subscription: the rounds in which the broker pushes, and the push that stays in flight
//! during other operations.
//!
//! Pushes take real time, but an audit needs a broker at rest. So the subscription is paused between rounds, and a round
//! ends only when every response has been settled. The sequence responds to each request itself, and books it first.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::PATIENCE;
use crate::book::{Cause, Lease};
use crate::consumer::Outcome;
use crate::features::{OUTAGE_CODE, REJECT_CODE};
use crate::jobs::poll_interval;
use crate::listing::read_unfinished;
use crate::receiver::Call;
use crate::user::User;

/// The broker's name as a consumer.
pub const PUSHER: &str = "push";

/// The reasons of `explain` that do not keep the broker from pushing a message now.
const PASSING: [&str; 4] = ["no_consumer", "no_credit", "queued", "unsorted"];
/// A status with which the receiver never responds.
const UNSENT_STATUS: u32 = 502;
/// With the default breaker codes, one more failure without a success would begin an outage.
const FAILURES_MAX: usize = 2;
/// The length of a push's lease under a manual clock.
const LEASE_S: u64 = 12 * 3_600;

/// The receiver's side of one subscription.
pub struct Webhook {
    calls: mpsc::UnboundedReceiver<Call>,
    /// The request that gets no response until a later operation.
    held: Option<Call>,
    /// The messages whose lease the broker had no time to give back before it stopped.
    pub orphans: Vec<u64>,
    /// While the subscription has the default breaker codes, the key of each failure since that key's last success.
    failed_keys: Option<Vec<Value>>,
}

/// Chooses the outcome of a push from its message.
pub type Choice<'a> = &'a mut dyn FnMut(&Value) -> Outcome;

/// Gives the subscription its URL, before it has a message.
pub async fn set_up(user: &mut User) -> Result<()> {
    let planned = &user.plan.subscription;
    let failed_keys = planned["breaker_codes"].is_null().then(Vec::new);
    // The pusher may see concurrent responses in any order, so the receiver could not tell which failures are a run.
    let is_concurrent = planned["push_concurrency"] != 1;
    user.webhook = Some(Webhook {
        calls: user.api.shared.receiver.calls_of(&user.topic_name),
        held: None,
        orphans: Vec::new(),
        failed_keys,
    });
    configure(user, json!({"push_url": user.api.shared.receiver.origin})).await?;
    if is_concurrent {
        allow_runs_of_failures(user).await?;
    }
    pause(user).await
}

/// Replaces the default breaker codes. With those, the pusher excuses a run of failures as an outage, which the book does not
/// follow, so the receiver rejects the message that would complete one.
pub async fn allow_runs_of_failures(user: &mut User) -> Result<()> {
    if webhook(user).failed_keys.take().is_some() {
        configure(user, json!({"breaker_codes": [UNSENT_STATUS]})).await?;
    }
    Ok(())
}

/// Lets the broker push until it has no more or `count` have arrived. Returns the offsets in the order of their arrival.
pub async fn round(user: &mut User, count: usize, choose: Choice<'_>) -> Result<Vec<u64>> {
    release(user).await?;
    resume(user).await?;
    let mut pushed = Vec::new();
    let last = loop {
        match next_call(user, Until::Idle).await? {
            Some(call) if pushed.len() + 1 < count => pushed.push(respond(user, call, choose)?),
            last => break last,
        }
    };
    pause(user).await?;
    if let Some(call) = last {
        pushed.push(respond(user, call, choose)?);
    }
    pushed.extend(serve(user, Until::Settled, choose).await?);
    Ok(pushed)
}

/// Leaves one push in flight, if any message can be delivered.
pub async fn hold(user: &mut User) -> Result<bool> {
    configure(user, json!({"push_concurrency": 1})).await?;
    resume(user).await?;
    let call = next_call(user, Until::Idle).await?;
    pause(user).await?;
    webhook(user).held = call;
    serve(user, Until::Settled, &mut accept).await?;
    let concurrency = &user.plan.subscription["push_concurrency"];
    configure(user, json!({"push_concurrency": concurrency})).await?;
    Ok(is_in_flight(user))
}

/// Removes the URL for as long as a worker needs to take one message.
pub async fn hold_in_a_worker(user: &mut User) -> Result<()> {
    release(user).await?;
    configure(user, json!({"push_url": ""})).await?;
    resume(user).await?;
    user.take_natively(1).await?;
    pause(user).await?;
    configure(user, json!({"push_url": user.api.shared.receiver.origin})).await?;
    serve(user, Until::Settled, &mut accept).await.map(drop)
}

/// Accepts the push of the current subscription that is in flight. If its lease has ended, that must finish nothing.
pub async fn release(user: &mut User) -> Result<()> {
    if !user.is_pushed() || !is_in_flight(user) {
        return Ok(());
    }
    user.refresh().await?;
    let call = webhook(user).held.take().context("no push")?;
    if user.account().holds(call.offset) {
        user.book.finish(0, call.offset, Cause::Acked)?;
    }
    call.respond(200, String::new());
    user.is_stale = true;
    serve(user, Until::Settled, &mut accept).await.map(drop)
}

/// Accepts the push in flight if an operation has taken its message away.
pub async fn release_if_revoked(user: &mut User) -> Result<()> {
    let held = user.webhook.as_ref().and_then(|it| it.held.as_ref());
    if held.is_some_and(|call| !user.book.accounts[0].holds(call.offset)) {
        user.at = 0;
        release(user).await?;
    }
    Ok(())
}

pub fn is_in_flight(user: &User) -> bool {
    user.webhook.as_ref().is_some_and(|it| it.held.is_some())
}

/// Notes that a restart has ended the push in flight. Its message is ready again, or stays leased as an orphan.
pub async fn note_restart(user: &mut User) -> Result<()> {
    let Some(call) = user.webhook.as_mut().and_then(|it| it.held.take()) else {
        return Ok(());
    };
    let account = &mut user.book.accounts[0];
    let leased = read_unfinished(&user.api, &account.path, "&state=leased").await?;
    if leased.contains_key(&call.offset) {
        webhook(user).orphans.push(call.offset)
    } else {
        account.held.retain(|lease| lease.offset != call.offset)
    }
    Ok(())
}

/// Waits for the end of an orphaned lease, once no other is held. Returns whether there was one.
pub async fn outlast_orphan(user: &mut User) -> Result<bool> {
    let held = Vec::from_iter(user.book.accounts.iter().flat_map(|it| &it.held));
    if held.iter().all(|lease| !lease.receipt.is_empty()) {
        return Ok(false);
    }
    // The other leases wait for room, which the orphan may keep them from getting.
    if held.len() > 1 {
        user.postponed.clear();
        return Ok(true);
    }
    let account = &mut user.book.accounts[0];
    for lease in std::mem::take(&mut account.held) {
        let debt = account.debt(lease.offset);
        debt.due_s = None;
        debt.failures = None;
    }
    user.sleep(LEASE_S + 1).await.map(|()| true)
}

/// The state in which no further request is expected.
#[derive(Copy, Clone, PartialEq, Eq)]
pub enum Until {
    /// No push is in flight.
    Settled,
    /// No push is in flight, and `explain` has a reason why each message waits.
    Idle,
}

/// Responds to every request until none is expected, and returns their offsets.
pub async fn serve(user: &mut User, until: Until, choose: Choice<'_>) -> Result<Vec<u64>> {
    let mut pushed = Vec::new();
    while let Some(call) = next_call(user, until).await? {
        pushed.push(respond(user, call, choose)?);
    }
    Ok(pushed)
}

/// Waits for a request that must come although `explain` has a reason against it, and accepts it.
pub async fn accept_probe(user: &mut User) -> Result<()> {
    let call = timeout(PATIENCE, webhook(user).calls.recv()).await;
    let call = call.ok().flatten().context("no probe is pushed")?;
    user.record_deliveries(vec![lease_of(&call)])?;
    respond(user, call, &mut accept).map(drop)
}

pub fn accept(_message: &Value) -> Outcome {
    Outcome::Ack
}

pub async fn resume(user: &mut User) -> Result<()> {
    user.prepare_take().await?;
    let early = webhook(user).calls.try_recv().ok().map(|call| call.offset);
    ensure!(early.is_none(), "a push has no lease: {early:?}");
    let path = user.route("/resume");
    user.api.change("POST", &path, &Value::Null).await
}

pub async fn pause(user: &User) -> Result<()> {
    let path = user.route("/pause");
    user.api.change("POST", &path, &Value::Null).await
}

async fn configure(user: &User, changes: Value) -> Result<()> {
    user.api.change("PATCH", &user.route(""), &changes).await
}

/// Returns the next request, or `None` once none is expected.
async fn next_call(user: &mut User, until: Until) -> Result<Option<Call>> {
    let started = Instant::now();
    loop {
        if let Ok(Some(call)) = timeout(poll_interval(started), webhook(user).calls.recv()).await {
            user.record_deliveries(vec![lease_of(&call)])?;
            return Ok(Some(call));
        }
        let Some(awaited) = awaited(user, until).await? else {
            return Ok(None);
        };
        ensure!(
            started.elapsed() < PATIENCE,
            "a push does not begin, or is not settled: {awaited}"
        );
    }
}

/// Describes a message for which a request or a settlement is still to come.
async fn awaited(user: &User, until: Until) -> Result<Option<String>> {
    let mut listed = read_unfinished(&user.api, &user.route(""), "").await?;
    listed.retain(|offset, _| !user.account().holds(*offset));
    if let Some(message) = listed.values().find(|message| message.state == "leased") {
        return Ok(Some(format!("{} is leased", message.offset)));
    }
    listed.retain(|_, message| until == Until::Idle && message.state == "ready");
    // A message that is leased meanwhile stays so until this sequence responds, so one pass misses none.
    for offset in listed.into_keys() {
        let path = user.route(&format!("/messages/{offset}/explain"));
        let explanation: Value = user.api.get(&path).await?;
        let mut reasons = explanation["reasons"].as_array().into_iter().flatten();
        if reasons.all(|reason| PASSING.iter().any(|code| reason["code"] == *code)) {
            return Ok(Some(explanation.to_string()));
        }
    }
    Ok(None)
}

/// Books the outcome of a request, sends its response, and returns its offset.
fn respond(user: &mut User, call: Call, choose: Choice<'_>) -> Result<u64> {
    let offset = call.offset;
    let message = user.book.message(offset);
    let key = message["key"].clone();
    let mut chosen = choose(message);
    if let Some(failed_keys) = &mut webhook(user).failed_keys {
        match chosen {
            Outcome::Ack => failed_keys.retain(|failed| *failed != key),
            Outcome::Reject => {}
            _ if failed_keys.len() == FAILURES_MAX => chosen = Outcome::Reject,
            _ => failed_keys.push(key),
        }
    }
    let (outcome, status) = match chosen {
        Outcome::Ack => (Outcome::Ack, 200),
        Outcome::Nack | Outcome::Outage | Outcome::Postpone => (Outcome::Nack, OUTAGE_CODE),
        Outcome::Reject => (Outcome::Reject, REJECT_CODE),
    };
    let error = user.record_outcome(&lease_of(&call), outcome)?;
    call.respond(status, error);
    Ok(offset)
}

fn lease_of(call: &Call) -> Lease {
    Lease {
        offset: call.offset,
        payload: call.payload.clone(),
        receipt: String::new(),
        is_sqs: false,
        last_attempt: None,
    }
}

fn webhook(user: &mut User) -> &mut Webhook {
    user.webhook.as_mut().expect("the plan has push")
}
