//! Says which settings belong together. If an operator's value keeps one of them from following the code, the others wait
//! with it, and all the rest follow.

/// They decide how many messages run, and how often. Code moves a limit from one to another, or to a queue's tasks.
const LIMITS: &[&str] = &[
    "mode",
    "order",
    "on_key_dead",
    "fair",
    "priorities",
    "task_order",
    "max_in_flight",
    "max_in_flight_per_key",
    "max_retrying",
    "push_concurrency",
    "rate",
    "burst",
    "rate_per_key",
    "burst_per_key",
];

/// They decide how long messages stay.
const LIFETIMES: &[&str] = &[
    "retention",
    "history",
    "ttl",
    "max_bytes",
    "max_messages",
    "on_limit",
    "max_age",
    "drop_expired",
];

/// Each first setting says how the others work, so code chooses it for its own values of those.
pub const QUALIFIERS: &[(&str, &[&str])] = &[
    ("burst", &["rate"]),
    ("burst_per_key", &["rate_per_key"]),
    ("on_limit", &["max_bytes", "max_messages"]),
    ("drop_expired", &["max_age"]),
];

/// Returns whether a setting belongs with the limits of a queue's tasks.
pub fn is_limit(setting: &str) -> bool {
    LIMITS.contains(&setting)
}

pub fn is_qualifier(setting: &str) -> bool {
    QUALIFIERS.iter().any(|(name, _)| *name == setting)
}

pub fn are_related(one: &str, other: &str) -> bool {
    let has_both = |group: &[&str]| group.contains(&one) && group.contains(&other);
    one == other || has_both(LIMITS) || has_both(LIFETIMES)
}

#[cfg(test)]
mod tests {
    use millpond_api::settings::{Settings, SubscriptionSettings, TopicSettings};

    use super::*;

    #[test]
    fn every_name_is_a_setting_and_a_qualifier_is_related_to_what_it_qualifies() {
        for name in LIMITS.iter().chain(LIFETIMES) {
            let of_topic = TopicSettings::setting(name).is_some();
            assert!(
                of_topic || SubscriptionSettings::setting(name).is_some(),
                "{name}"
            );
        }
        for (name, qualified) in QUALIFIERS {
            assert!(qualified.iter().all(|it| are_related(name, it)), "{name}");
        }
    }
}
