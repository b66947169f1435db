//! Creates the new subscriptions of a topic together. One at a time, the first could finish or filter out messages that
//! the others are to get.

use millpond_api::settings::SubscriptionSettings;
use millpond_client::{Client, Error, ErrorCode, Request, internal};
use millpond_protocol::call::{Configure, CreateTogether, Value};
use millpond_protocol::limits::CALL_BYTES_MAX;

use super::step::Step;
use crate::admin::settings;
use crate::admin::topic_file::live::unless_deleted;

/// The most bytes that a call adds to those of one subscription.
const OVERHEAD_BYTES: usize = 16;

/// Returns the creations at the start of `steps` that are for one topic and fit into one call.
pub fn leading(steps: &[&Step]) -> Vec<Configure> {
    let of_topic = steps.iter().take_while(|step| step.topic == steps[0].topic);
    let mut bytes = 0;
    let fits = |one: &Configure| {
        bytes += one.encode().len() + OVERHEAD_BYTES;
        bytes <= CALL_BYTES_MAX
    };
    of_topic
        .map_while(|step| creation(step))
        .take(CreateTogether::SUBSCRIPTIONS_MAX)
        .take_while(fits)
        .collect()
}

/// Makes the creations. Each must then be [completed](complete), which also finds the one that caused a refusal.
pub async fn create(client: &Client, all: Vec<Configure>) -> Result<(), Error> {
    let mut call = CreateTogether::default();
    call.subscriptions = all;
    match internal::call(client, &call).await {
        // Another client has created one of them, perhaps with other settings.
        Err(error) if error.code() == Some(ErrorCode::AlreadyExists) => Err(error),
        Err(error) if error.code().is_some() => Ok(()),
        result => result.map(drop),
    }
}

/// Completes a step that [`create`] has tried, or makes it alone if its subscription is missing.
pub async fn complete(client: &Client, step: &Step) -> Result<(), Error> {
    if let Some(Request::SubscriptionCreate { topic, name, config, .. }) = step.request()
        && let Some(view) = unless_deleted(client.subscription(topic, name).await)?
    {
        return settings::set_max_deliveries(client, view, config.max_deliveries).await.map(drop);
    }
    step.execute(client).await
}

fn creation(step: &Step) -> Option<Configure> {
    let request @ Request::SubscriptionCreate { config, .. } = step.request()? else {
        return None;
    };
    let config = config.clone();
    let rules = step.subscription_rules.clone();
    Some(Configure {
        request: Some(request.clone()),
        subscription_rules: SubscriptionSettings { config, rules }.creation_rules(),
        ..Configure::default()
    })
}
