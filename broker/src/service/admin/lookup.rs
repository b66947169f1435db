//! Looks one message up by its ID or its idempotency key, and waits until it is finished. Neither needs a scan: an ID
//! holds the offset, and a key leads to it through its claim. A message that has been replaced stands for its
//! replacement, and one that was redriven to its topic for the copy. Cancel-safe.
//!
//! Each look ends with an ordinary command, which in a cluster confirms that this broker still leads.

use std::time::Duration;

use millpond_protocol::call::{Explain, Explanation, Ledger, MessageOutcome};
use millpond_protocol::control::MessageState;
use millpond_protocol::{ErrorCode, Offset, Timestamp, TopicId, WireError};
use millpond_queue::internal::{Queue, StateCounts};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until};

use super::command::{ExplainState, Ping, Target};
use super::{query, run};
use crate::runner::waiters::{Awaited, Watch};
use crate::service::ask::stopped;
use crate::service::auth::{Action, Caller, is_forbidden};
use crate::service::cluster::Cluster;
use crate::service::message_id::MessageId;
use crate::service::{Context, audit};

/// Maximum number of looks in progress. Thousands of waiters may be woken at once, and the shard's channel for queries
/// has 64 places.
const LOOKS_MAX: usize = 32;
/// When a request that could not wait should be repeated.
const CROWDED_RETRY_MS: u32 = 1_000;

/// The turns of the looks in progress.
pub(crate) struct Looks(Semaphore);

impl Default for Looks {
    fn default() -> Self {
        Self(Semaphore::new(LOOKS_MAX))
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Lookup {
    pub name: MessageName,
    /// Required with a key.
    pub topic: Option<String>,
    /// Without it, the topic's only queue subscription.
    pub subscription: Option<String>,
}

#[derive(Clone, Debug)]
pub(crate) enum MessageName {
    Id(MessageId),
    Key(String),
}

/// A message, and what has become of it in one subscription.
pub(crate) struct Found {
    pub id: MessageId,
    pub topic: String,
    /// `None` if the subscription does not exist.
    pub subscription: Option<String>,
    pub offset: Offset,
    pub explanation: Explanation,
}

/// Returns the message once it is finished, or as it is after `wait`. Returns `None` if there is no such message: at
/// once for an ID, and after `wait` for a key, whose message may be on its way.
pub(crate) async fn look_up(
    context: &Context,
    caller: &Caller,
    lookup: Lookup,
    wait: Duration,
    room: Room,
) -> Result<Option<Found>, WireError> {
    let serving = context.cluster.admit().await;
    let serving = serving.ok_or_else(|| Cluster::not_leader(None))?;
    let target = lookup.topic.clone().unwrap_or_default();
    let following = follow(context, caller, lookup, wait, room);
    let result = tokio::select! {
        biased;
        error = context.cluster.ended(serving) => Err(error),
        error = caller.revoked() => Err(error),
        result = following => result,
    };
    audit_denial(context, caller, ("message.state", &target), result)
}

/// Whether the broker has connections to spare for a request that waits.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Room {
    Ample,
    Crowded,
}

/// Counts a subscription's messages. The topic and the subscription may be yet to be created.
pub(crate) async fn count(
    context: &Context,
    caller: &Caller,
    at: Target,
) -> Result<(StateCounts, Option<Ledger>), WireError> {
    let allowed = caller.authorize_seeing(&at.topic);
    audit_denial(context, caller, ("subscription.show", &at.topic), allowed)?;
    let counted = query(context, move |queue, now| {
        let counts = queue.topic_id(&at.topic).map(|topic| {
            let id = queue.subscription_id(topic, &at.subscription);
            let ledger = id.and_then(|id| queue.ledger(id));
            (queue.state_counts(topic, id, now), ledger)
        });
        Ok(counts.unwrap_or_default())
    });
    let counted = counted.await?;
    run(context, caller, Ping {}).await.map(|_| counted)
}

async fn follow(
    context: &Context,
    caller: &Caller,
    mut lookup: Lookup,
    wait: Duration,
    room: Room,
) -> Result<Option<Found>, WireError> {
    if let Some(topic) = &lookup.topic {
        caller.authorize(Action::Read, Some(topic))?;
    }
    // A client's timeouts are real, so this one runs even while a manual clock stands still.
    let deadline = Instant::now() + wait;
    let mut draining = context.draining.clone();
    loop {
        let (found, watch) = match Box::pin(look(context, caller, &lookup)).await {
            // The next look sees that the topic or the subscription has just been deleted.
            Err(error) if DELETED.contains(&error.code) => continue,
            looked => looked?,
        };
        let is_stale = watch.as_ref().is_some_and(Watch::is_woken);
        if is_stale && found.as_ref().is_some_and(may_be_replaced) {
            continue;
        }
        let may_change = match &found {
            Some(found) => is_unfinished(&found.explanation),
            None => matches!(lookup.name, MessageName::Key(_)),
        };
        if !may_change || Instant::now() >= deadline {
            return Ok(found);
        }
        let Some(mut watch) = watch.filter(|_| room == Room::Ample) else {
            let text = "the message is not finished, and too many requests wait already; try again";
            return Err(WireError::new(ErrorCode::Busy, text).retry_after(CROWDED_RETRY_MS));
        };
        if let Some(found) = found {
            // Its key may pass to a newer message as soon as it is finished.
            lookup.name = MessageName::Id(found.id);
        }
        tokio::select! {
            () = watch.woken() => {}
            () = sleep_until(deadline) => {}
            _ = draining.wait_for(|is_draining| *is_draining) => return Err(stopped()),
        }
    }
}

const DELETED: [ErrorCode; 2] = [ErrorCode::UnknownTopic, ErrorCode::UnknownSubscription];

/// Returns the message as it is now, and a watch for its next change unless too many requests wait.
async fn look(
    context: &Context,
    caller: &Caller,
    lookup: &Lookup,
) -> Result<(Option<Found>, Option<Watch>), WireError> {
    let turn = context.looks.0.acquire().await;
    let (lookup, waiters) = (lookup.clone(), context.shard.waiters().clone());
    let reader = caller.clone();
    let located = query(context, move |queue, now| {
        let Some((topic, offset)) = place_of(queue, &lookup) else {
            let watch = match &lookup.name {
                MessageName::Key(key) => waiters.watch(Awaited::arrival(key.as_bytes())),
                MessageName::Id(_) => None,
            };
            return Ok((None, watch));
        };
        let replacement = queue.replacement_in(topic, lookup.subscription.as_deref(), offset);
        let offset = replacement.unwrap_or(offset);
        let named = (queue.message_id((topic, offset)), (topic, offset));
        let found = locate(queue, &reader, lookup.subscription, named, now)?;
        let watch = waiters.watch(Awaited::Finish(topic, found.offset));
        Ok((Some(found), watch))
    });
    let (mut found, watch) = located.await?;
    if let Some(found) = &mut found
        && let Some(subscription) = found.subscription.clone()
    {
        let (topic, offset) = (found.topic.clone(), found.offset);
        let of = Explain {
            topic,
            subscription,
            offset,
        };
        found.explanation = run(context, caller, ExplainState { of }).await?.value;
    } else {
        run(context, caller, Ping {}).await?;
    }
    drop(turn);
    Ok((found, watch))
}

fn place_of(queue: &Queue, lookup: &Lookup) -> Option<(TopicId, Offset)> {
    match &lookup.name {
        MessageName::Id(id) => queue.place_of(*id).filter(|(topic, _)| {
            let name = queue.name_of_topic(*topic);
            name.is_some_and(|name| lookup.topic.as_deref().is_none_or(|wanted| wanted == name))
        }),
        MessageName::Key(key) => {
            let topic = queue.topic_id(lookup.topic.as_deref()?)?;
            Some((topic, queue.last_with_key(topic, key.as_bytes())?))
        }
    }
}

/// Chooses the subscription of a message. Only a message without one is explained here.
fn locate(
    queue: &Queue,
    caller: &Caller,
    wanted: Option<String>,
    (id, (topic, offset)): (MessageId, (TopicId, Offset)),
    now: Timestamp,
) -> Result<Found, WireError> {
    let name = queue.name_of_topic(topic).unwrap_or_default();
    if caller.authorize(Action::Read, Some(name)).is_err() {
        // The caller has not named the topic, and must not learn its name.
        return Err(caller.forbidden("may not read the topic of this message"));
    }
    let subscription = match wanted {
        Some(wanted) => queue.subscription_id(topic, &wanted).map(|_| wanted),
        None => {
            let mut names = queue.queue_subscription_names(topic);
            let only = names.next();
            if let Some((first, second)) = only.zip(names.next()) {
                let text = format!(
                    "the topic {name} has several subscriptions, such as {first} and {second}; name one of them"
                );
                return Err(WireError::new(ErrorCode::Malformed, text));
            }
            only.map(str::to_owned)
        }
    };
    let offset = queue.present_offset((topic, offset), subscription.as_deref());
    let explanation = match subscription {
        Some(_) => Explanation::default(),
        None => queue.explain_unsubscribed(topic, offset, now),
    };
    Ok(Found {
        id,
        topic: name.to_owned(),
        subscription,
        offset,
        explanation,
    })
}

fn is_unfinished(explanation: &Explanation) -> bool {
    use MessageState::{Leased, Ready, Scheduled};
    matches!(explanation.state, Some(Ready | Leased | Scheduled))
}

/// Returns whether a newer job may have replaced the message between the two steps of a look.
fn may_be_replaced(Found { explanation, .. }: &Found) -> bool {
    explanation.state == Some(MessageState::Acked)
        && matches!(explanation.outcome, None | Some(MessageOutcome::Replaced))
}

/// Records a denial as that of a command is recorded.
fn audit_denial<T>(
    context: &Context,
    caller: &Caller,
    (action, target): (&'static str, &str),
    result: Result<T, WireError>,
) -> Result<T, WireError> {
    if let Err(error) = &result
        && is_forbidden(error)
    {
        context.metrics.refused(ErrorCode::Unauthorized);
        audit::begin(caller, action, target).finish(Some(error));
    }
    result
}
