//! Prints a plan: a diff and a summary for people, or one object for scripts.

use millpond_api::json;
use millpond_queue::counted;
use serde_json::{Value, json};

use super::plan::Plan;
use super::prune::Kept;
use super::step::Step;
use crate::admin::topic_file::{Difference, write};
use crate::failure::Failure;
use crate::output::{self, Format};

#[derive(Copy, Clone, PartialEq, Eq)]
pub enum Run {
    Dry,
    Applied,
}

/// Prints the steps before they are made. JSON has them in the summary instead.
pub fn diff(plan: &Plan, format: Format) -> Result<(), Failure> {
    match diff_text(plan) {
        text if text.is_empty() || format == Format::Json => Ok(()),
        text => output::line(text),
    }
}

pub fn diff_text(plan: &Plan) -> String {
    let mut lines = Vec::new();
    for step in &plan.steps {
        let sign = match step.action() {
            "create" => '+',
            "update" => '~',
            _ => '-',
        };
        lines.push(format!("{sign} {}", step.object()));
        let shown =
            |value: &Option<Value>| value.as_ref().map_or_else(|| "unset".to_owned(), write::value);
        lines.extend(step.differences.iter().map(|Difference { key, from, to }| match sign {
            '+' => format!("    {key} = {}", shown(to)),
            _ => format!("    {key} = {} -> {}", shown(from), shown(to)),
        }));
        lines.extend(step.losses().map(|losses| format!("    ! {losses}")));
        match &step.impact {
            Some(impact) if impact.blocks_publishes => {
                lines.push("    ! publishes will be refused until consumers catch up".to_owned());
            }
            None if step.is_destructive_kind() => {
                lines.push("    ! this token may not count the affected messages".to_owned());
            }
            _ => {}
        }
    }
    lines.extend(plan.kept.iter().map(|Kept { topic, subscription, reason }| match subscription {
        Some(name) => format!("  kept subscription {topic}/{name}: {reason}"),
        None => format!("  kept topic {topic}: {reason}"),
    }));
    lines.join("\n")
}

pub fn summary(plan: &Plan, run: Run, format: Format) -> Result<(), Failure> {
    if format == Format::Json {
        let kept = |kept: &Kept| json!({"topic": kept.topic, "subscription": kept.subscription, "reason": kept.reason});
        return output::json(&json!({
            "dry_run": run == Run::Dry,
            "changes": plan.steps.iter().map(step_json).collect::<Value>(),
            "kept": plan.kept.iter().map(kept).collect::<Value>(),
            "prunable": plan.prunable,
        }));
    }
    let count = |action| plan.steps.iter().filter(|step| step.action() == action).count();
    let [created, updated, deleted] = ["create", "update", "delete"].map(count);
    let mut text = match run {
        _ if plan.steps.is_empty() => "no changes".to_owned(),
        Run::Dry => {
            format!("dry run: {created} to create, {updated} to update, {deleted} to delete")
        }
        Run::Applied => format!("{created} created, {updated} updated, {deleted} deleted"),
    };
    if plan.prunable > 0 {
        text += &format!(
            "; --prune would delete {} that the file omits",
            counted(plan.prunable as u64, "object")
        );
    }
    output::line(text)
}

fn step_json(step: &Step) -> Value {
    let setting = |one: &Difference| (one.key, json!({"from": one.from, "to": one.to}));
    let mut object = json!({
        "action": step.action(),
        "topic": step.topic,
        "subscription": step.subscription,
        "settings": step.differences.iter().map(setting).collect::<Value>(),
    });
    if let Some(name) = step.schedule() {
        object["schedule"] = json!(name);
    }
    if let Some((request, impact)) = step.request().zip(step.impact.as_ref()) {
        for (name, count) in json::counts(request, impact) {
            object[name] = count;
        }
        object["estimate"] = json!(step.is_estimate);
    }
    object
}
