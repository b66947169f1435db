//! Removes selected finished messages from a subscription's history.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::features::{Feature, TASKS};
use crate::jobs::count;
use crate::outcomes::{self, Finished};
use crate::user::User;

const OUTCOMES: [&str; 6] = ["acked", "cancelled", "replaced", "expired", "skipped", "filtered"];

pub async fn purge(user: &mut User) -> Result<bool> {
    let mut expected = list_all(user).await?;
    let (request, selected) = select(user, &expected[user.at]);
    for route in ["/finished/purge?preview=true", "/finished/purge"] {
        let purged = send_steps(user, route, request.clone()).await?;
        ensure!(
            purged == selected.len() as u64,
            "a removal of finished messages reports a wrong number: {purged} from {route}, for {selected:?}"
        );
    }
    for offset in &selected {
        user.account_mut().erase_history(*offset);
        let mut accounts = user.book.accounts.iter();
        let is_last = accounts.all(|account| account.history_of(*offset).0.is_empty());
        user.book.messages[*offset as usize].was_erased |= is_last;
        let path = user.route(&format!("/messages/{offset}/explain"));
        let found: Value = user.api.get(&path).await?;
        let is_empty = |field: &&str| found[field].is_null() || found[field] == json!([]);
        let fields = ["outcome", "result", "history", "earlier", "stacks"];
        ensure!(
            fields.iter().all(is_empty) && found["no_history"]["code"] == "not_retained",
            "a removed message still has a history: {found}"
        );
    }
    user.audit().await?;
    expected[user.at].retain(|it| !selected.contains(&it.offset));
    let listed = list_all(user).await?;
    ensure!(
        listed == expected,
        "a removal leaves other finished messages than it should: {listed:?}, not {expected:?}"
    );
    Ok(!selected.is_empty())
}

/// Draws a request, and returns it with the offsets that it selects.
fn select(user: &mut User, listed: &[Finished]) -> (Value, Vec<u64>) {
    let dice = &mut user.dice;
    let mut outcomes = OUTCOMES;
    dice.shuffle(&mut outcomes);
    let outcomes = &outcomes[..dice.pick([3, 5, 6])];
    let tasks = (user.plan.has(Feature::Tasks) && dice.coin()).then(|| &TASKS[dice.pick(1..=3)..]);
    let before = dice.pick_any(listed.iter().map(|it| &it.finished_at));
    let before = before.filter(|_| dice.below(3) == 0);
    let limit = dice.pick([None, Some(1), Some(4)]);
    let is_selected = |it: &&Finished| {
        // Without the zone, times sort as text whatever the length of their fractions.
        let at = it.finished_at.trim_end_matches('Z');
        outcomes.contains(&it.outcome.as_str())
            && tasks.is_none_or(|tasks| tasks.contains(&user.book.task_of(it.offset)))
            && before.is_none_or(|before| at < before.trim_end_matches('Z'))
    };
    let selected = listed.iter().rev().filter(is_selected).map(|it| it.offset);
    let mut request =
        json!({"outcomes": outcomes, "tasks": tasks, "finished_before": before, "limit": limit});
    if let Some(fields) = request.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    (request, selected.take(limit.unwrap_or(usize::MAX)).collect())
}

/// Repeats a request up to its limit, because a busy broker may end a step early. Returns the sum of `purged`.
async fn send_steps(user: &User, route: &str, mut request: Value) -> Result<u64> {
    let limit = request["limit"].as_u64();
    let mut purged = 0;
    loop {
        let step: Value = user.api.post(&user.route(route), &request).await?;
        purged += count(&step, "purged")?;
        if step["next"].is_null() || limit.is_some_and(|limit| purged >= limit) {
            return Ok(purged);
        }
        request["from"] = step["next"].clone();
        if let Some(limit) = limit {
            request["limit"] = json!(limit - purged);
        }
    }
}

async fn list_all(user: &User) -> Result<Vec<Vec<Finished>>> {
    let mut lists = Vec::new();
    for account in &user.book.accounts {
        lists.push(outcomes::list(user, account).await?);
    }
    Ok(lists)
}
