//! Administers push subscriptions: checks a new URL, reports a stored one that is forbidden, and changes secrets.
//!
//! The shard knows only the labels from which secrets are derived. The service layer replaces each
//! label in a reply with the secret itself.

use millpond_api::settings::SubscriptionChange;
use millpond_protocol::call::{PushSecret, PushSecrets, TokenLimits};
use millpond_protocol::control::SubscriptionView;
use millpond_protocol::policy::SubscriptionPatch;
use millpond_protocol::rules::SubscriptionRules;
use millpond_protocol::scope::Action;
use millpond_protocol::{ErrorCode, SubscriptionId, SubscriptionMode, WireError, push};
use millpond_queue::{Queue, Record};

use super::properties::properties;
use super::{Plan, Planned, subscriptions};
use crate::outbound::push::Origins;

properties! {
    RotatePushSecret(c) => action("subscription.rotate_secret", &[&c.topic, &c.subscription], On(Admin, &c.topic)).previews();
    RetirePushSecret(c) => action("subscription.retire_secret", &[&c.topic, &c.subscription], On(Admin, &c.topic)).previews();
    ShowPushSecrets(c) => action("subscription.push_secret", &[&c.topic, &c.subscription], On(Admin, &c.topic));
}

/// The prefix of the reason that is shown for a subscription which is stalled by a forbidden URL.
const NOT_PUSHED: &str = "its messages are not pushed: ";

/// Refuses a change that sets a URL to which this broker would not push.
pub(super) fn check_url(change: &SubscriptionChange, origins: &Origins) -> Result<(), WireError> {
    let checked = match change.push_url() {
        None => Ok(()),
        Some(url) if push::is_hidden(url) => Err(
            "the push URL is in the shortened form that a token without `admin` sees; give the whole URL, or leave it out"
                .to_owned(),
        ),
        Some(url) => origins.check(url),
    };
    checked.map_err(|text| WireError::new(ErrorCode::InvalidPolicy, text))
}

/// Removes the path and the query of the URL unless the token may administer the topic.
pub(super) fn hide_url(rules: &mut SubscriptionRules, topic: &str, limits: &TokenLimits) {
    if !limits.allows(Action::Admin, Some(topic)) {
        rules.push_url = rules.push_url.as_deref().map(push::hidden);
    }
}

/// Returns why this broker does not push a subscription's messages, if its configuration forbids the URL.
pub(crate) fn refusal(queue: &Queue, id: SubscriptionId, origins: &Origins) -> Option<String> {
    let url = queue.subscription_rules(id)?.push_url.as_deref()?;
    let refusal = origins.check(url).err()?;
    Some(format!("{NOT_PUSHED}{refusal}"))
}

/// Marks the subscriptions whose URL is forbidden as stalled, unless they are paused anyway.
pub(crate) fn mark_forbidden(queue: &Queue, views: &mut [SubscriptionView], origins: &Origins) {
    for view in views.iter_mut().filter(|view| !view.paused) {
        if let Some(reason) = refusal(queue, view.id, origins) {
            view.stalled = Some(reason);
        }
    }
}

/// Returns whether [`mark_forbidden`] has marked a subscription.
pub(crate) fn is_marked(view: &SubscriptionView) -> bool {
    let reason = view.stalled.as_ref();
    reason.is_some_and(|reason| reason.starts_with(NOT_PUSHED))
}

/// Returns the active secrets, with their labels in place of their texts.
pub(super) fn secrets(queue: &Queue, topic: &str, name: &str) -> Result<PushSecrets, WireError> {
    let (id, _) = find(queue, topic, name)?;
    let labeled = |(version, label)| {
        let mut secret = PushSecret::default();
        secret.version = version;
        secret.secret = label;
        secret
    };
    let mut active = PushSecrets::default();
    active.topic = topic.to_owned();
    active.subscription = name.to_owned();
    active.secrets = Vec::from_iter(queue.push_secret_labels(id).into_iter().map(labeled));
    Ok(active)
}

/// Plans the update with the rules that `change` derives from the current ones.
pub(super) fn change_secrets<'a>(
    queue: &Queue,
    topic: &str,
    name: &str,
    change: fn(&SubscriptionRules) -> Result<SubscriptionRules, WireError>,
) -> Planned<'a, PushSecrets> {
    let (subscription, rules) = find(queue, topic, name)?;
    let update = Record::SubscriptionUpdate { subscription, patch: SubscriptionPatch::default() };
    let record = subscriptions::with_rules(update, change(rules)?);
    let topic = topic.to_owned();
    let name = name.to_owned();
    Ok(Plan::new(record, move |queue, _, _| secrets(queue, &topic, &name)))
}

/// Returns a queue subscription and its rules.
fn find<'a>(
    queue: &'a Queue,
    topic: &str,
    name: &str,
) -> Result<(SubscriptionId, &'a SubscriptionRules), WireError> {
    let id = subscriptions::find(queue, topic, name)?;
    match (queue.subscription_config(id), queue.subscription_rules(id)) {
        (Some(config), Some(rules)) if config.mode == SubscriptionMode::Queue => Ok((id, rules)),
        _ => {
            let text =
                "a stream subscription cannot push, so it has no secret; use a queue subscription";
            Err(WireError::new(ErrorCode::WrongMode, text))
        }
    }
}
