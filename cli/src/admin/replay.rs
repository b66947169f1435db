//! The warnings about finished messages: that a command delivers them again, cannot do so, or deletes their history.

use millpond_api::settings::{Resolved, TopicSettings};
use millpond_client::{Client, StartAt, SubscriptionConfig, SubscriptionMode, TopicView};
use millpond_protocol::call::FinishedPage;

use crate::args::ms_until;
use crate::output::{self, Format};

/// Warns if a receiver will see the same `webhook-id` again. The command itself reports a subscription that is missing.
pub async fn warn_of_known_ids(client: &Client, topic: &str, subscription: &str, format: Format) {
    let details = client.subscription_details(topic, subscription).await;
    if details.is_ok_and(|details| details.rules.is_push())
        && let Ok(topic) = client.topic_details(topic).await
        && topic.view.config.retention_ms == 0
        && topic.rules.history_ms.unwrap_or(0) == 0
    {
        let text = "the topic has no history, so these messages keep their webhook-id, and a receiver that skips \
                    known IDs ignores them";
        output::warn(format, text);
    }
}

/// Warns of a seek to `earliest` or to a time that reaches back further than the topic's retention, or to a message
/// that was removed before the retention was set.
pub async fn warn_of_removed(
    client: &Client,
    topic: &str,
    subscription: &str,
    to: StartAt,
    format: Format,
) {
    let Ok(TopicView { first, config, .. }) = client.topic(topic).await else {
        return;
    };
    if first.0 == 0 {
        return;
    }
    let is_too_early = match to {
        StartAt::Earliest => config.retention_ms == 0,
        StartAt::Time(time) if ms_until(time).min(0).unsigned_abs() > config.retention_ms => true,
        StartAt::Time(time) => {
            let removed = client.finished_messages(topic, subscription, None, Some(first), 1);
            let is_in_period = |page: FinishedPage| {
                let newest = page.messages.first();
                newest.is_some_and(|message| message.published_at >= Some(time))
            };
            removed.await.is_ok_and(is_in_period)
        }
        // `position::check` has a warning for an offset.
        StartAt::Offset(_) | StartAt::Latest => false,
    };
    if is_too_early {
        let text = format!(
            "topic {topic} can replay nothing before offset {first} (--retention keeps finished messages for replay); \
             `millpond message run-again` needs only their history"
        );
        output::warn(format, text);
    }
}

/// Returns an upper bound on the finished messages in the backlog of a new subscription, if the topic has `unhandled`
/// others. A later start, or the stream mode, shows that its creator has thought of them.
pub fn finished_in_backlog(
    topic: &TopicView,
    unhandled: u64,
    config: &SubscriptionConfig,
    start: StartAt,
) -> u64 {
    // Otherwise the topic's offsets only span gaps, where it has removed the finished messages.
    let stores_finished =
        topic.config.retention_ms > 0 || (topic.subscriptions > 0 && topic.dead_letters.is_none());
    if stores_finished && start == StartAt::Earliest && config.mode == SubscriptionMode::Queue {
        (topic.next.0 - topic.first.0).saturating_sub(unhandled)
    } else {
        0
    }
}

/// Returns the warning for an update that removes the retention of a topic without a history of its own.
pub fn lost_history(resolved: &Resolved<TopicSettings>) -> Option<String> {
    let old = resolved.current.as_ref()?;
    let new = &resolved.settings;
    let keeps_history = new.config.retention_ms > 0 || new.rules.history_ms.unwrap_or(0) > 0;
    // The removal of `history` has its own warning.
    let removes_history = old.rules.history_ms.is_some() && new.rules.history_ms.is_none();
    let text = "without a retention or a history, the history of finished messages is deleted";
    (old.config.retention_ms > 0 && !keeps_history && !removes_history).then(|| text.to_owned())
}
