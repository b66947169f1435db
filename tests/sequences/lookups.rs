//! Checks that a key and an ID lead to the same message, and that its state agrees with its explanation.

use anyhow::{Result, ensure};
use serde_json::Value;

use crate::features::Feature;
use crate::user::User;

/// Looks every message with a key up in the first subscription, once all are drained.
pub async fn check(user: &User) -> Result<()> {
    let account = &user.book.accounts[0];
    let topic = account.path.split('/').nth(3).unwrap_or_default();
    let route = format!("/v1/messages/state?subscription={}", account.name);
    // An SQS purge ends all claims.
    let keeps_keys = user.book.remembers_all() && !user.plan.has(Feature::Sqs);
    for offset in (0..user.book.end()).filter(|it| account.exits_of(*it).next().is_some()) {
        let Some(key) = user.book.message(offset)["idempotency_key"].as_str() else {
            continue;
        };
        let holder =
            (0..user.book.end()).rfind(|at| user.book.message(*at)["idempotency_key"] == key);
        let is_erased = holder.is_some_and(|at| {
            user.book.messages[at as usize].was_erased || account.erased.contains_key(&at)
        });
        let key = String::from_iter(key.bytes().map(|byte| format!("%{byte:02x}")));
        let by_key = format!("{route}&topic={topic}&idempotency_key={key}");
        let found: Value = user.api.get(&by_key).await?;
        let Some(id) = found["id"].as_str() else {
            ensure!(
                !keeps_keys || is_erased,
                "a key does not find a message that has a history: offset {offset}"
            );
            continue;
        };
        let by_id: Value = user.api.get(&format!("{route}&id={id}")).await?;
        let explain = format!("{}/messages/{}/explain", account.path, found["offset"]);
        let explained: Value = user.api.get(&explain).await?;
        // Without a history that is sure to last, the broker may forget a message between two requests.
        let agrees = |field| found[field] == by_id[field] && found[field] == explained[field];
        ensure!(
            by_id["offset"] == found["offset"]
                && (!user.book.remembers_all()
                    || ["outcome", "finished_at", "result"].into_iter().all(agrees)),
            "a lookup by key, one by ID and an explanation differ: {found}, {by_id}, {explained}"
        );
    }
    Ok(())
}
