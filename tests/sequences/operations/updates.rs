//! Changes the settings of subscriptions, topics and schedules.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::{check_report, previewed};
use crate::features::{LIMIT, merge};
use crate::jobs::count;
use crate::user::{User, slot};
use crate::world::Request;

/// The messages of the last two rounds are younger than this.
pub const SHORT_LIFE_MS: u64 = 16_000;

pub async fn subscription(user: &mut User) -> Result<bool> {
    let settings = &user.account().settings;
    let has_filter = settings["filter"][0].is_string();
    let mut choices = vec![
        json!({"filter": if has_filter { vec![] } else { vec!["region=eu"] }}),
        json!({"filter": ["region=eu", "@key!=b"]}),
        json!({"max_age_ms": SHORT_LIFE_MS, "drop_expired": false}),
        json!({"max_age_ms": SHORT_LIFE_MS, "drop_expired": true}),
        json!({"max_age_ms": null}),
    ];
    choices.extend(other_lanes(user));
    let changes = user.dice.pick(choices);
    change_subscription(user, changes).await.map(|()| true)
}

/// Returns an update after which the broker has to sort the backlog again.
pub fn other_lanes(user: &User) -> Option<Value> {
    let account = user.account();
    (!account.is_ordered()).then(|| json!({"priorities": account.settings["priorities"] != true}))
}

pub async fn topic(user: &mut User) -> Result<bool> {
    let limit = |on_limit| json!({"max_messages": LIMIT / 2, "on_limit": on_limit});
    let changes = user.dice.pick([
        limit("drop"),
        limit("dead_letter"),
        limit("refuse_publish"),
        json!({"ttl_ms": SHORT_LIFE_MS, "retention_ms": 0}),
        json!({"ttl_ms": null, "max_messages": null}),
    ]);
    change_topic(user, changes).await.map(|()| true)
}

pub async fn change_subscription(user: &mut User, changes: Value) -> Result<()> {
    user.account_mut().change_settings(changes.clone());
    update(user, Request::new("PATCH", user.route(""), changes)).await
}

pub async fn change_topic(user: &mut User, changes: Value) -> Result<()> {
    user.book.may_have_trimmed |= user.book.topic["ttl_ms"].is_u64();
    merge(&mut user.book.topic, changes.clone());
    user.book.note_peak();
    update(user, Request::new("PATCH", &user.topic, changes)).await
}

async fn update(user: &mut User, request: Request) -> Result<()> {
    let fields = ["removed", "dropped", "dead_lettered", "expire_before_due"];
    let told = previewed(user, &request, &fields).await?;
    let effect = user.audit().await?;
    // The counts may include the messages that consumers hold, which they may still finish.
    let held = user.book.accounts.iter().map(|it| it.held.len()).sum();
    check_report("an update", &told, "dropped", &effect, held)
}

/// Pauses or resumes the current subscription. A push subscription is paused between its rounds anyway.
pub async fn set_paused(user: &mut User, is_paused: bool) -> Result<bool> {
    if user.is_pushed() || user.account().is_paused == is_paused {
        return Ok(false);
    }
    user.account_mut().is_paused = is_paused;
    let path = user.route(if is_paused { "/pause" } else { "/resume" });
    user.api.change("POST", &path, &Value::Null).await.map(|()| true)
}

pub async fn schedule(user: &mut User) -> Result<bool> {
    let Some(path) = user.schedule.as_ref().filter(|_| !user.book.is_full()) else {
        return Ok(false);
    };
    let action = user.dice.pick(["pause", "resume", "resume", "run-now", "run-now"]);
    let told: Value = user.api.post(&format!("{path}/{action}"), &Value::Null).await?;
    if action == "run-now" {
        let offset = user.book.accept(slot(), user.api.now_s);
        ensure!(told["last_offset"] == offset, "a manual run publishes no message: {told}");
        user.slots_fired = count(&told, "fired")?;
    }
    // A slot that a full topic had blocked may fire now.
    user.sleep(0).await.map(|()| true)
}
