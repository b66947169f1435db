//! Defines which settings are related. If an operator's override prevents one setting from taking
//! its declared value, its related settings are not changed either. All other settings still follow
//! the code.

/// The settings that decide how many messages run, and how often. They are related because a
/// deployment may move a limit from one of them to another, or to a queue's tasks.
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

/// The settings that decide how long messages are kept.
const LIFETIMES: &[&str] = &[
    "retention",
    "history",
    "ttl",
    "max_bytes",
    "max_messages",
    "on_limit",
    "max_age",
    "drop_expired",
    "drop_unsubscribed",
];

/// Pairs of a *qualifier* and the settings whose behavior it modifies. Code chooses a qualifier to
/// suit its own values of those settings.
pub const QUALIFIERS: &[(&str, &[&str])] = &[
    ("burst", &["rate"]),
    ("burst_per_key", &["rate_per_key"]),
    ("on_limit", &["max_bytes", "max_messages"]),
    ("drop_expired", &["max_age"]),
];

/// Returns whether a setting is related to the limits of a queue's tasks.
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
            assert!(of_topic || SubscriptionSettings::setting(name).is_some(), "{name}");
        }
        for (name, qualified) in QUALIFIERS {
            assert!(qualified.iter().all(|it| are_related(name, it)), "{name}");
        }
    }
}
