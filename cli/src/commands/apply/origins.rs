//! Checks that the broker allows every push URL of a plan, so that a forbidden origin does not stop a run halfway.

use millpond_client::{Client, Error, ErrorCode, SubscriptionPatch, SubscriptionRules};

use super::step::Step;

/// Returns the first step whose push URL the broker refuses, and the refusal.
pub async fn check<'a>(
    steps: &'a [Step],
    client: &Client,
) -> Result<Option<(&'a Step, Error)>, Error> {
    for step in steps {
        let url = step.subscription_rules.push_url.as_deref();
        let (Some(name), Some(url)) = (&step.subscription, url.filter(|url| !url.is_empty()))
        else {
            continue;
        };
        // The broker checks the URL even if the subscription does not exist yet.
        let patch = SubscriptionPatch::default();
        let rules = SubscriptionRules::new().push_url(url);
        let preview = client.preview_subscription_update(&step.topic, name, patch, rules);
        match preview.await {
            Err(error) if error.code() == Some(ErrorCode::InvalidPolicy) => {
                return Ok(Some((step, error)));
            }
            Err(error) if error.code().is_none() => return Err(error),
            _ => {}
        }
    }
    Ok(None)
}
