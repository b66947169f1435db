//! Pauses a subscription whose endpoint has responded with 410 Gone.

use std::sync::Arc;
use std::time::Duration;

use millpond_protocol::WireError;
use serde_json::json;
use tokio::sync::oneshot;

use super::Source;
use crate::service::admin::command::{PauseSubscription, Typed};
use crate::service::ask::{Ask, outcome_unknown};
use crate::shard::admin::properties::HasProperties;
use crate::shard::admin::{Operator, Submission};
use crate::shard::io::{Done, Output};

/// The wait after a pause that failed. The next 410 then tries again.
const RETRY_AFTER: Duration = Duration::from_secs(1);

pub(super) async fn pause_gone(source: Arc<Source>) {
    let topic = &source.target.topic;
    let subscription = &source.target.subscription;
    match pause(&source).await {
        Ok(()) => tracing::warn!(
            topic,
            subscription,
            "the push endpoint responded with 410 Gone, so the subscription is paused; resume it with `millpond subscription resume`"
        ),
        Err(error) => {
            tracing::debug!(topic, subscription, %error, "pausing after 410 Gone failed");
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }
}

/// Submits the command directly, because its entry in the audit log has a cause instead of a token.
async fn pause(source: &Source) -> Result<(), WireError> {
    let at = source.target.clone();
    let command = PauseSubscription { at }.into_command();
    let entry = command.properties().audit(&source.shared.caller);
    let entry = entry.detail(Some(json!({"push_status": 410})));
    let ask = Ask::new(source.context()).await?;
    let (reply, result) = oneshot::channel();
    let submission = Submission {
        command,
        operator: Operator::default(),
        stream: ask.stream,
        respond: Box::new(move |result| {
            // The pusher may have ended.
            let _ = reply.send(result.map(drop));
            Output::Done(Box::new(Ok(Done::Nothing)))
        }),
    };
    ask.command(Box::new(submission)).await?;
    let result = result.await.unwrap_or_else(|_| Err(outcome_unknown()));
    entry.finish(result.as_ref().err());
    result
}
