//! Makes every new setting join the sequences.

use std::collections::BTreeSet;

use millpond_client::{SubscriptionConfig, SubscriptionRules, TopicConfig, TopicRules};
use serde_json::{Value, json};

use crate::features::{Feature, Plan};

/// The settings that no feature sets, each with the reason.
const EXEMPT: [(&str, &str); 12] = [
    ("description", "it has no effect on messages"),
    ("mode", "a stream subscription has none of the subscription features"),
    ("rate_per_day", "it is the limit of `rate_per_hour` in another unit"),
    ("rate_per_key_per_day", "it is the limit of `rate_per_key_per_hour` in another unit"),
    ("lease_ms", "each take names its own lease"),
    ("processing_timeout_ms", "it applies only to consumers with a session"),
    ("hold_max_ms", "it applies only to consumers with a session"),
    ("max_deliveries", "the SQS queue's redrive policy sets it"),
    ("dead_letter", "the SQS queue's redrive policy sets it"),
    ("push_url", "it depends on the receiver's port, so `push::set_up` sets it"),
    ("expire_after_ms", "it has sequences of its own, in expiry.rs"),
    ("drop_unsubscribed", "it has sequences of its own, in expiry.rs"),
];

#[test]
fn every_setting_is_used_by_a_feature_or_exempt() {
    let mut used = BTreeSet::new();
    for (feature, seed) in
        Feature::ALL.iter().flat_map(|feature| (0..32).map(move |seed| (feature, seed)))
    {
        let plan = Plan::new(&[*feature], seed);
        used.extend(
            [plan.topic, plan.subscription, plan.dead_letter_topic].iter().flat_map(fields),
        );
    }
    let defaults = [
        json!(TopicConfig::default()),
        json!(TopicRules::new()),
        json!(SubscriptionConfig::default()),
        json!(SubscriptionRules::new()),
    ];
    let all: BTreeSet<String> = defaults.iter().flat_map(fields).collect();
    assert!(
        used.is_subset(&all),
        "the features use settings that are not checked here: {:?}",
        used.difference(&all)
    );
    let unused: BTreeSet<&str> = all.difference(&used).map(String::as_str).collect();
    let exempt = BTreeSet::from(EXEMPT.map(|(name, _)| name));
    assert_eq!(
        unused, exempt,
        "set each new setting in a `Feature` in features.rs, or give a reason in `EXEMPT`"
    );
}

fn fields(settings: &Value) -> Vec<String> {
    settings.as_object().unwrap().keys().cloned().collect()
}
