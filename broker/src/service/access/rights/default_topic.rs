//! The rights to a subscription's default dead-letter topic, `TOPIC.SUBSCRIPTION.dead`.
//!
//! The rights to TOPIC cover it if it does not exist yet, or if it serves TOPIC alone. Otherwise it may be another
//! owner's, and a caller could write into it by the choice of a subscription's name. It then needs `admin`, like any
//! dead-letter topic that a caller chooses.

use millpond_protocol::name::{check_subscription, default_dead_letter};
use millpond_protocol::{ErrorCode, Timestamp, WireError};
use millpond_queue::Queue;

use crate::service::Context;
use crate::service::access::auth::{Action, Caller};
use crate::service::ask::stopped;
use crate::shard::admin::properties::DefaultLink;

/// Checks that the caller may make this link. Cancel-safe.
pub async fn authorize_default_link(
    context: &Context,
    caller: &Caller,
    topic: &str,
    subscription: &str,
    link: DefaultLink,
) -> Result<(), WireError> {
    let default = default_dead_letter(topic, subscription);
    if caller.limits().is_none_or(|limits| limits.allows(Action::Admin, Some(&default))) {
        return Ok(());
    }
    // With a dot in the name, the response would tell whether another topic's subscription has a dead-letter topic.
    check_subscription(subscription)
        .map_err(|error| WireError::new(ErrorCode::InvalidName, error.to_string()))?;
    let topic = topic.to_owned();
    let subscription = subscription.to_owned();
    let found = context.shard.inspect(move |shard| {
        let now = shard.now();
        links_foreign_topic(shard.queue(), &topic, &subscription, link, now)
    });
    if found.await.map_err(|_| stopped())? {
        Err(caller.forbidden(&format!(
            "lacks the scope admin:{default}, and the subscription would send its dead letters to that existing topic; \
             use a token that has it, or choose another name"
        )))
    } else {
        Ok(())
    }
}

fn links_foreign_topic(
    queue: &Queue,
    topic: &str,
    subscription: &str,
    link: DefaultLink,
    now: Timestamp,
) -> bool {
    let default = default_dead_letter(topic, subscription);
    let Some(dead) = queue.topic_id(&default) else {
        return false;
    };
    let id = queue.topic_id(topic).and_then(|topic| queue.subscription_id(topic, subscription));
    let current = id.and_then(|id| queue.subscription_view(id, now));
    let is_linked_anew = match (link, current) {
        (DefaultLink::IfNew, current) => current.is_none(),
        (DefaultLink::IfUnlinked, Some(current)) => current.dead_letter.is_empty(),
        (DefaultLink::Always, Some(current)) => current.dead_letter != default,
        (_, None) => false,
    };
    is_linked_anew && !queue.dead_letter_sources(dead).iter().map(|name| &**name).eq([topic])
}
