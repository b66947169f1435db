//! Formats the rules, lanes and ledgers of topics and subscriptions.

use millpond_api::settings::{Kind, Setting, Settings, Storage, Value};
use millpond_client::{LaneCounts, Ledger, SubscriptionRules};

use crate::values::duration::format_ms;
use crate::values::{text, timestamp};

/// Returns the lines that `show` prints for the rules that are set.
pub fn rule_fields<S: Settings>(settings: &S) -> Vec<(String, String)> {
    let rules = S::TABLE.iter().filter(|one| one.storage == Storage::Rule);
    let lines = |rule: &Setting<S>| {
        let values = rule.value(settings).map(|value| shown(rule.kind, &value));
        let label = rule.name.replace('_', " ");
        let values = values.into_iter().flatten();
        values.map(move |value| (label.clone(), value))
    };
    rules.flat_map(lines).collect()
}

/// Returns a value as lines of text. Only a filter has several.
fn shown(kind: Kind, value: &Value) -> Vec<String> {
    let harmless = |text: &str| text::short(text.as_bytes(), text.len());
    match (kind, value) {
        (_, Value::Filter(filter)) => filter.conditions().map(harmless).collect(),
        (Kind::Flag, _) => vec!["yes".to_owned()],
        (Kind::Duration, Value::Number(ms)) => vec![format_ms(*ms)],
        _ => match kind.format(value) {
            serde_json::Value::String(text) => vec![harmless(&text)],
            other => vec![other.to_string().replace(['[', ']'], "")],
        },
    }
}

/// Returns the lines that `subscription show` prints for the figures of the lanes. `since` describes the start of their counts.
pub fn lane_fields(
    counts: &LaneCounts,
    rules: &SubscriptionRules,
    since: &str,
) -> Vec<(&'static str, String)> {
    let mut fields = vec![("unsorted", counts.unsorted.to_string())];
    fields.extend(counts.keys.map(|keys| ("keys", keys.to_string())));
    let levels = counts.priorities.iter().enumerate().rev();
    let levels = levels.filter(|(_, count)| **count > 0);
    let levels: Vec<_> = levels.map(|(priority, count)| format!("{count} at {priority}")).collect();
    if !levels.is_empty() {
        fields.push(("by priority", levels.join(", ")));
    }
    if rules.filter.is_some() {
        fields.push(("filtered", format!("{} {since}", counts.filtered)));
    }
    fields
}

/// Returns the lines that `subscription show` prints for the ledger. Causes that have finished no message are left out.
pub fn ledger_fields(ledger: &Ledger) -> [(&'static str, String); 2] {
    let finished = ledger.finished().into_iter().filter(|(_, count)| *count > 0);
    let terms = [("unfinished", ledger.unfinished)].into_iter().chain(finished);
    let terms: Vec<_> =
        terms.map(|(name, count)| format!("{count} {}", name.replace('_', "-"))).collect();
    let sum = format!("{} entered = {}", ledger.entered, terms.join(" + "));
    [("ledger", sum), ("ledger since", timestamp::short(ledger.since))]
}
