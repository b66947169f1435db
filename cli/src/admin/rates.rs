//! Rounds rates for a cluster below `Level::Tasks`, which stores only whole numbers per hour.
//!
//! Such a cluster rounds a rate itself, but cannot tell the command line so. A rate below 1/h stays as it is, and is refused.

use millpond_client::{Client, SubscriptionRules};
use millpond_parse::rate;
use millpond_queue::Level;

use crate::admin::topic_file::read::TopicFile;
use crate::output::{self, Format};

/// Returns a rate per day as the broker can take it, and warns if that differs.
pub async fn fit(client: &Client, per_day: Option<u64>, format: Format) -> Option<u64> {
    match per_day {
        Some(per_day) if can_round(per_day) && is_hourly(client).await => {
            output::warn(format, warning(per_day));
            Some(per_day - per_day % 24)
        }
        other => other,
    }
}

/// Returns whether the broker needs a rate of these rules rounded.
pub async fn need_rounding(client: &Client, rules: &SubscriptionRules) -> bool {
    has_roundable(rules) && is_hourly(client).await
}

/// Gives a file the rates that the broker will store, so that a second run finds no difference.
pub async fn fit_file(client: &Client, file: &mut TopicFile, format: Format) {
    let topics = file.topics.values_mut();
    let all = topics.flat_map(|topic| topic.subscriptions.values_mut());
    let chosen = Vec::from_iter(all.filter(|one| has_roundable(&one.settings.rules)));
    if chosen.is_empty() || !is_hourly(client).await {
        return;
    }
    for one in chosen {
        let rules = &mut one.settings.rules;
        // The fields per hour already hold the rounded rates.
        let removed =
            [("rate", &mut rules.rate_per_day), ("rate_per_key", &mut rules.rate_per_key_per_day)]
                .map(|(key, field)| Some((key, field.take_if(|per_day| can_round(*per_day))?)));
        for (key, per_day) in removed.into_iter().flatten() {
            let line = one.line_of(key);
            let text = warning(per_day);
            output::warn(format, format!("{}:{line}: {text}", file.name));
        }
    }
}

fn has_roundable(rules: &SubscriptionRules) -> bool {
    let rates = [rules.rate_per_day, rules.rate_per_key_per_day];
    rates.into_iter().flatten().any(can_round)
}

fn can_round(per_day: u64) -> bool {
    per_day > 24 && !per_day.is_multiple_of(24)
}

async fn is_hourly(client: &Client) -> bool {
    // A single broker has no cluster to show. If the token may not see it, the cluster does the rounding.
    let cluster = client.cluster_status().await;
    cluster.is_ok_and(|cluster| cluster.level < Level::Tasks.number())
}

fn warning(per_day: u64) -> String {
    format!(
        "the rate is rounded down to {}, because a rate per day needs feature level 4",
        rate::format(per_day / 24)
    )
}
