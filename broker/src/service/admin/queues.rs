//! Reads the settings of an SQS queue that requests for its messages depend on.

use std::sync::Arc;

use millpond_protocol::WireError;
pub use millpond_queue::{
    DeadLetterLink, Labels, MoveState, MoveView, QueueChange, QueueInfo, QueueRules,
};

use super::command::{DescribeQueue, Target};
use crate::service::Context;
use crate::service::access::auth::{Action, Caller};
use crate::service::ask::stopped;

pub struct QueueSettings {
    pub labels: Arc<Labels>,
    pub is_ordered: bool,
}

/// Returns a queue's settings to a caller that is about to do `action`. In a cluster this does not confirm leadership,
/// which the action itself does. Cancel-safe.
pub async fn settings(
    context: &Context,
    caller: &Caller,
    action: Action,
    at: Target,
) -> Result<QueueSettings, WireError> {
    caller.authorize(action, Some(&at.topic))?;
    let wanted = at.clone();
    let found = context.shard.inspect(move |shard| {
        let queue = shard.queue();
        let id = queue.subscription_id(queue.topic_id(&wanted.topic)?, &wanted.subscription)?;
        Some(QueueSettings {
            labels: queue.labels(id)?,
            is_ordered: queue.subscription_rules(id)?.is_ordered(),
        })
    });
    if let Some(settings) = found.await.map_err(|_| stopped())? {
        return Ok(settings);
    }
    // Only a confirmed leader may say that the queue does not exist.
    let describe = DescribeQueue { at, audited_as: "queue.show" };
    let QueueInfo { labels, is_ordered, .. } = super::run(context, caller, describe).await?.value.0;
    Ok(QueueSettings { labels, is_ordered })
}
