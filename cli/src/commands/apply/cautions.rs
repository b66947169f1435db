//! Warns of steps that undo what an application's code declares, or that deliver finished messages again.

use millpond_client::{DeclaredSetting, Request};
use millpond_queue::counted;

use super::step::Step;
use crate::admin::replay;
use crate::admin::topic_file::live::{Live, LiveTopic};

/// Returns the warning that a step deserves, if any.
pub fn of(step: &Step, live: &Live) -> Option<String> {
    let topic = live.get(&step.topic)?;
    let text = match step.action() {
        "create" => replays(step, topic)?,
        _ => overrides(step, topic)?,
    };
    Some(format!("{} {text}", step.object()))
}

fn replays(step: &Step, topic: &LiveTopic) -> Option<String> {
    let Request::SubscriptionCreate { config, start, .. } = step.request()? else {
        return None;
    };
    let count = replay::finished_in_backlog(&topic.view, topic.unhandled?, config, *start);
    (count > 0).then(|| {
        let finished = counted(count, "already finished message");
        format!(
            "starts with up to {finished} that the topic still stores; `from` sets a later start"
        )
    })
}

fn overrides(step: &Step, topic: &LiveTopic) -> Option<String> {
    let declared: Vec<&DeclaredSetting> = match (&step.subscription, step.schedule()) {
        (Some(name), _) => topic.subscriptions.get(name)?.declared.iter().collect(),
        (None, schedule) => {
            let is_own = |row: &&DeclaredSetting| row.name.strip_prefix("schedules.") == schedule;
            topic.declared.iter().filter(is_own).collect()
        }
    };
    if declared.is_empty() {
        return None;
    }
    if step.action() == "delete" {
        return Some(
            "is declared in code, but --prune deletes it because the file omits it".to_owned(),
        );
    }
    if step.schedule().is_some() {
        return Some("is declared in code, but the file overrides it".to_owned());
    }
    // The parts of a backoff are declared as one setting.
    let is_in_force = |key: &&str| {
        let name = if key.starts_with("backoff") { "backoff" } else { *key };
        declared.iter().any(|row| row.name == name && row.state == "in_force")
    };
    let keys = step.differences.iter().map(|one| one.key);
    let keys = Vec::from_iter(keys.filter(is_in_force)).join(", ");
    (!keys.is_empty()).then(|| {
        format!("is declared in code, but the file overrides {keys}; give the code's values, or remove it from the file")
    })
}
