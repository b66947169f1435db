//! Builds the commands that several stores need.

use millpond_api::settings::{SubscriptionChange, TopicChange};
use millpond_broker::internal::command::{
    CreateSubscription, CreateTopic, Redrive, SeekSubscription, Target, UpdateSubscription,
};
use millpond_protocol::call::{BulkEdit, EditAction, Selection};
use millpond_protocol::control::RedriveTarget;
use millpond_protocol::rules::SubscriptionRules;
use millpond_protocol::{StartAt, SubscriptionConfig};

/// Returns the topic's subscription `q`.
pub fn target(topic: &str) -> Target {
    named(topic, "q")
}

pub fn named(topic: &str, subscription: &str) -> Target {
    Target { topic: topic.to_owned(), subscription: subscription.to_owned() }
}

pub fn new_topic(name: &str) -> CreateTopic {
    let name = name.to_owned();
    let change = TopicChange::default();
    CreateTopic { name, change }
}

pub fn new_subscription(
    at: Target,
    config: SubscriptionConfig,
    rules: SubscriptionRules,
) -> CreateSubscription {
    let change = SubscriptionChange::of_creation(config, rules);
    let start = StartAt::Earliest;
    CreateSubscription { at, change, start }
}

pub fn set_rules(topic: &str, rules: SubscriptionRules) -> UpdateSubscription {
    let change = SubscriptionChange::of_update(&Default::default(), rules);
    let at = target(topic);
    UpdateSubscription { at, change }
}

pub fn rewind(topic: &str) -> SeekSubscription {
    let at = target(topic);
    let to = StartAt::Earliest;
    SeekSubscription { at, to }
}

/// Returns a redrive of up to `limit` dead letters to their subscription.
pub fn redrive(at: &Target, limit: Option<u64>) -> Redrive {
    let action = EditAction::redrive_to(RedriveTarget::Subscription);
    let mut bulk_action =
        BulkEdit::new(&at.topic, Some(&at.subscription), action, Selection::all());
    bulk_action.limit = limit;
    Redrive { bulk_action }
}
