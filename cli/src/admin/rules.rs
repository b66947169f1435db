//! Reads and displays the rules of topics and subscriptions. A broker of protocol version 1 has none, so commands use
//! the calls for rules only when they must.

use millpond_client::{
    Client, Error, LaneCounts, Ledger, SubscriptionRules, SubscriptionView, TopicRules, TopicView,
};

use crate::values::duration::format_ms;
use crate::values::{rate, text, timestamp};

/// Returns a topic and its rules.
pub async fn topic(client: &Client, name: &str) -> Result<(TopicView, TopicRules), Error> {
    match client.topic_details(name).await {
        Err(Error::Version(_)) => Ok((client.topic(name).await?, TopicRules::new())),
        details => details.map(|details| (details.view, details.rules)),
    }
}

/// Returns a subscription and its rules.
pub async fn subscription(
    client: &Client,
    topic: &str,
    name: &str,
) -> Result<(SubscriptionView, SubscriptionRules), Error> {
    match client.subscription_details(topic, name).await {
        Err(Error::Version(_)) => {
            let view = client.subscription(topic, name).await?;
            Ok((view, SubscriptionRules::new()))
        }
        details => details.map(|details| (details.view, details.rules)),
    }
}

/// Returns the lines that `topic show` prints for the rules that are set.
pub fn topic_fields(rules: &TopicRules) -> Vec<(&'static str, String)> {
    let fields = [
        description(rules.description.as_deref()),
        rules
            .idempotency_window_ms
            .map(|ms| ("idempotency window", format_ms(ms))),
        rules.unique_max_ms.map(|ms| ("unique max", format_ms(ms))),
    ];
    fields.into_iter().flatten().collect()
}

/// Returns the lines that `subscription show` prints for the rules that are set.
pub fn subscription_fields(rules: &SubscriptionRules) -> Vec<(&'static str, String)> {
    let dropped = rules
        .drop_expired
        .map(|_| ("expired messages", "dropped".to_owned()));
    let codes = rules.breaker_codes.as_ref().map(|codes| {
        let codes: Vec<_> = codes.iter().map(u32::to_string).collect();
        ("breaker codes", codes.join(","))
    });
    let fields = [
        description(rules.description.as_deref()),
        dropped,
        rules
            .max_retrying
            .map(|count| ("max retrying", count.to_string())),
        rules
            .rate_per_hour
            .map(|per_hour| ("rate", rate::format(per_hour))),
        rules.rate_burst.map(|burst| ("burst", burst.to_string())),
        rules
            .breaker_after
            .map(|count| ("breaker after", format!("{count} failed messages"))),
        codes,
        rules
            .breaker_probe_ms
            .map(|ms| ("breaker probe", format_ms(ms))),
        rules
            .breaker_max_ms
            .map(|ms| ("breaker max", format_ms(ms))),
    ];
    let mut fields: Vec<_> = fields.into_iter().flatten().collect();
    fields.extend(lane_rule_fields(rules));
    fields
}

fn lane_rule_fields(rules: &SubscriptionRules) -> Vec<(&'static str, String)> {
    let mut fields = Vec::new();
    if rules.is_ordered() {
        let on_key_dead = rules.block_key_on_dead.map_or("continue", |_| "block");
        fields.push(("order", "key".to_owned()));
        fields.push(("on key dead", on_key_dead.to_owned()));
    }
    fields.extend(rules.is_fair().then(|| ("fair", "yes".to_owned())));
    let per_key = rules.max_in_flight_per_key;
    fields.extend(per_key.map(|max| ("max in flight per key", max.to_string())));
    fields.extend(rules.priorities.map(|_| ("priorities", "yes".to_owned())));
    let conditions = rules.filter.iter().flat_map(|filter| filter.conditions());
    fields.extend(conditions.map(|one| ("filter", text::short(one.as_bytes(), one.len()))));
    fields
}

/// Returns the lines that `subscription show` prints for the figures of the lanes.
pub fn lane_fields(counts: &LaneCounts, rules: &SubscriptionRules) -> Vec<(&'static str, String)> {
    let mut fields = vec![("unsorted", counts.unsorted.to_string())];
    fields.extend(counts.keys.map(|keys| ("keys", keys.to_string())));
    let levels = counts.priorities.iter().enumerate().rev();
    let levels = levels.filter(|(_, count)| **count > 0);
    let levels: Vec<_> = levels
        .map(|(priority, count)| format!("{count} at {priority}"))
        .collect();
    if !levels.is_empty() {
        fields.push(("by priority", levels.join(", ")));
    }
    if rules.filter.is_some() {
        fields.push((
            "filtered",
            format!("{} since the broker started", counts.filtered),
        ));
    }
    fields
}

/// Returns the lines that `subscription show` prints for the ledger. Causes that have finished no message are left out.
pub fn ledger_fields(ledger: &Ledger) -> [(&'static str, String); 2] {
    let finished = ledger
        .finished()
        .into_iter()
        .filter(|(_, count)| *count > 0);
    let terms = [("unfinished", ledger.unfinished)]
        .into_iter()
        .chain(finished);
    let terms: Vec<_> = terms
        .map(|(name, count)| format!("{count} {}", name.replace('_', "-")))
        .collect();
    let sum = format!("{} entered = {}", ledger.entered, terms.join(" + "));
    [
        ("ledger", sum),
        ("ledger since", timestamp::short(ledger.since)),
    ]
}

fn description(value: Option<&str>) -> Option<(&'static str, String)> {
    value.map(|value| ("description", text::short(value.as_bytes(), value.len())))
}
