//! Resolves the settings that a command gives, and sends them to the broker.

mod flags;

use millpond_api::settings::{
    Change, Resolved, Settings, SettingsError, Spelling, SubscriptionSettings, TopicSettings,
    resolve,
};
use millpond_client::{Client, Error, StartAt, SubscriptionPatch, SubscriptionView, TopicView};

pub use self::flags::{SETTINGS, SettingsArgs};
use crate::failure::Failure;

/// Resolves the flags of a `create` command.
pub fn resolve_new<S: Settings>(change: &Change<S>) -> Result<Resolved<S>, Failure> {
    resolve(None, change).map_err(|error| match error {
        SettingsError::Range(error) => error.into(),
        SettingsError::Conflict(text) => Failure::Conflict(text),
        other => refused(&other),
    })
}

/// Resolves the flags of an `update` command.
pub fn resolve_update<S: Settings>(
    current: &S,
    change: &Change<S>,
) -> Result<Resolved<S>, Failure> {
    resolve(Some(current), change).map_err(|error| refused(&error))
}

pub async fn create_topic(
    client: &Client,
    name: &str,
    settings: &TopicSettings,
) -> Result<TopicView, Error> {
    let TopicSettings { config, rules } = settings.clone();
    if rules.is_empty() {
        client.create_topic(name, config).await
    } else {
        client.create_topic_with(name, config, rules).await
    }
}

pub async fn create_subscription(
    client: &Client,
    topic: &str,
    name: &str,
    settings: &SubscriptionSettings,
    start: StartAt,
) -> Result<SubscriptionView, Error> {
    let config = settings.config.clone();
    let rules = settings.creation_rules();
    let deliveries = config.max_deliveries;
    let view = if rules.is_empty() {
        client.create_subscription(topic, name, config, start).await
    } else {
        client.create_subscription_with(topic, name, config, start, rules).await
    }?;
    set_max_deliveries(client, view, deliveries).await
}

/// Gives a new subscription the limit of deliveries that it was to be created with.
pub async fn set_max_deliveries(
    client: &Client,
    view: SubscriptionView,
    deliveries: u32,
) -> Result<SubscriptionView, Error> {
    if view.config.max_deliveries == deliveries {
        return Ok(view);
    }
    // The request cannot tell a chosen limit of 100 from the default, so the broker may have raised it.
    let patch =
        SubscriptionPatch { max_deliveries: Some(deliveries), ..SubscriptionPatch::default() };
    client.update_subscription(&view.topic, &view.name, patch).await
}

/// Returns the failure with the code and the exit status of the broker's own refusal.
fn refused(error: &SettingsError) -> Failure {
    Error::from(error.error(Spelling::Flags)).into()
}
