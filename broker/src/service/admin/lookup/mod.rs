//! Looks messages up by their IDs or idempotency keys, and waits until one is finished. Neither needs a scan: an ID
//! holds the offset, and a key leads to it through its claim. A message that has been replaced stands for its
//! replacement, and one that was redriven to its topic for the copy. Cancel-safe.
//!
//! Each request ends with an ordinary command, which in a cluster confirms that this broker still leads.

mod series;
mod survey;

use std::collections::HashSet;
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt;
use millpond_protocol::call::{Explanation, Ledger};
use millpond_protocol::limits::RESULT_BYTES_MAX;
use millpond_protocol::{ErrorCode, Offset, WireError};
use millpond_queue::StateCounts;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use self::series::Series;
use self::survey::{Item, SUMMARY_BYTES, Survey};
use super::command::{Ping, Target};
use super::messages::Draft;
use super::{query, run};
use crate::resources::memory::{Class, Permit, SessionReservation};
use crate::service::Context;
use crate::service::access::audit;
use crate::service::access::auth::{Caller, is_forbidden};
use crate::service::ask::stopped;
use crate::service::cluster::Cluster;
use crate::service::message_id::MessageId;
use crate::service::tasks::registration::scoped_id;

/// Maximum number of looks in progress. Thousands of waiters may be woken at once, and the shard's channel for queries
/// has 64 places.
const LOOKS_MAX: usize = 32;
/// Maximum number of waiting requests: half of the default `api.max_connections`, which leaves room for workers.
const WAITS_MAX: usize = 5_000;
/// When a request that could not wait should be repeated.
const CROWDED_RETRY_MS: u32 = 1_000;
/// The size at which a response takes no further summary.
const RESPONSE_BYTES: usize = 1 << 20;
/// The same while memory is short.
const SHORT_RESPONSE_BYTES: usize = 16 << 10;
/// The memory for one more message of a waiting request, apart from its names.
const AWAITED_BYTES: usize = 320;
/// A request that waits pauses before each look, by 1 ms for this many messages. Its client sends the whole list again
/// after each response, which would otherwise keep both busy for as long as the messages finish one by one.
const MESSAGES_PER_PAUSE_MS: usize = 20;

/// The lookups in progress.
pub(crate) struct Looks {
    turns: Semaphore,
    waits: Semaphore,
    series: Series,
}

impl Default for Looks {
    fn default() -> Self {
        Self {
            turns: Semaphore::new(LOOKS_MAX),
            waits: Semaphore::new(WAITS_MAX),
            series: Series::default(),
        }
    }
}

pub(crate) struct Request {
    /// Each has the index that its outcome gets.
    pub lookups: Vec<(usize, Lookup)>,
    /// With a wait, even of no length, unfinished messages are not explained.
    pub wait: Option<Duration>,
    pub room: Room,
    /// A name and a sequence number. The request ends the wait of an earlier one with this name.
    pub series: Option<(String, u64)>,
    /// The memory of the request's body, which is released before a wait.
    pub memory: Vec<Permit>,
}

pub(crate) struct Response {
    /// It leaves out the messages that are still awaited, and those for which it has no room.
    pub outcomes: Vec<(usize, Outcome)>,
    pub memory: Option<Permit>,
}

pub(crate) enum Outcome {
    Found(Box<Found>),
    Unknown,
    Refused(WireError),
    /// The key leads to this message, which is still awaited.
    Identified(MessageId),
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
pub(crate) struct Found<E = Explanation> {
    pub id: MessageId,
    pub topic: String,
    /// `None` if the subscription does not exist.
    pub subscription: Option<String>,
    pub offset: Offset,
    pub explanation: E,
}

/// Returns the message once it is finished, or as it is after `wait`. Returns `None` if there is no such message: at
/// once for an ID, and after `wait` for a key, whose message may be on its way.
pub(crate) async fn look_up(
    context: &Context,
    caller: &Caller,
    mut lookup: Lookup,
    wait: Duration,
    room: Room,
) -> Result<Option<Box<Found>>, WireError> {
    let mut wait = Some(wait).filter(|wait| !wait.is_zero());
    // The second request does not wait, and so has an outcome.
    loop {
        let request = Request {
            lookups: vec![(0, lookup.clone())],
            wait: wait.take(),
            room,
            series: None,
            memory: Vec::new(),
        };
        match look_up_many(context, caller, request).await?.outcomes.pop() {
            Some((_, Outcome::Found(found))) => return Ok(Some(found)),
            Some((_, Outcome::Unknown)) => return Ok(None),
            Some((_, Outcome::Refused(error))) => return Err(error),
            Some((_, Outcome::Identified(id))) => lookup.name = MessageName::Id(id),
            None => {}
        }
    }
}

/// Returns as soon as one of the messages is finished, unknown or refused, or else after the wait.
pub(crate) async fn look_up_many(
    context: &Context,
    caller: &Caller,
    mut request: Request,
) -> Result<Response, WireError> {
    let serving = context.cluster.admit().await;
    let serving = serving.ok_or_else(|| Cluster::not_leader(None))?;
    let join = |(name, sequence): (String, u64)| {
        context.looks.series.join(scoped_id(caller, &name), sequence)
    };
    let member = request.series.take().map(join);
    let superseded = member.as_ref().map(|it| it.superseded.clone());
    tokio::select! {
        biased;
        error = context.cluster.ended(serving) => Err(error),
        error = caller.revoked() => Err(error),
        result = follow(context, caller, request, superseded.unwrap_or_default()) => result,
    }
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
    allowed.inspect_err(|error| {
        audit_denial(context, caller, "subscription.show", &at.topic, error)
    })?;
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
    mut request: Request,
    superseded: CancellationToken,
) -> Result<Response, WireError> {
    // A client's timeouts are real, so this one runs even while a manual clock stands still.
    let mut looked_at = Instant::now();
    let deadline = looked_at + request.wait.unwrap_or_default();
    let pause = Duration::from_millis((request.lookups.len() / MESSAGES_PER_PAUSE_MS) as u64);
    let place = reserve_wait(context, caller, &request);
    if place.is_some() {
        request.memory.clear();
    }
    let item = |(index, lookup): (usize, Lookup)| Item {
        index,
        had_key: matches!(lookup.name, MessageName::Key(_)),
        lookup,
    };
    let mut survey = Box::new(Survey {
        caller: caller.clone(),
        origins: context.push_origins.clone(),
        waiters: request.wait.map(|_| context.shard.waiters().clone()),
        due: request.lookups.into_iter().rev().map(item).collect(),
        watched: Vec::new(),
        unwatched: Vec::new(),
        ended: Vec::new(),
        bytes_left: 0,
    });
    let mut draining = context.draining.clone();
    loop {
        let look_at = deadline.min(looked_at + pause);
        if look_at > Instant::now() {
            superseded.run_until_cancelled(sleep_until(look_at)).await;
        }
        let turn = context.looks.turns.acquire().await;
        let memory;
        (survey, memory) = Box::pin(look(context, survey)).await?;
        looked_at = Instant::now();
        let is_empty = survey.watched.is_empty() && survey.unwatched.is_empty();
        if !survey.ended.is_empty()
            || is_empty
            || looked_at >= deadline
            || superseded.is_cancelled()
        {
            let outcomes = Box::pin(conclude(context, *survey)).await?;
            return Ok(Response { outcomes, memory });
        }
        drop((turn, memory));
        if place.is_none() || !survey.unwatched.is_empty() {
            let text = "the message is not finished, and too many requests wait already; try again";
            return Err(WireError::new(ErrorCode::Busy, text).retry_after(CROWDED_RETRY_MS));
        }
        survey.due.shrink_to_fit();
        let woken = poll_fn(|task| {
            let mut watches = survey.watched.iter_mut();
            if watches.any(|(_, watch)| watch.poll_unpin(task).is_ready()) {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        });
        tokio::select! {
            () = woken => {}
            () = sleep_until(deadline) => {}
            () = superseded.cancelled() => {}
            _ = draining.wait_for(|is_draining| *is_draining) => return Err(stopped()),
        }
    }
}

/// Reserves a place among the waiting requests, and the memory for the wait. Returns `None` if the request may not wait.
fn reserve_wait<'a>(
    context: &'a Context,
    caller: &Caller,
    request: &Request,
) -> Option<(SemaphorePermit<'a>, SessionReservation)> {
    request.wait.filter(|_| request.room == Room::Ample)?;
    // The connection's own memory covers one message.
    let bytes = request.lookups.iter().skip(1).map(|(_, lookup)| {
        let key = match &lookup.name {
            MessageName::Key(key) => Some(key),
            MessageName::Id(_) => None,
        };
        let names = lookup.topic.iter().chain(&lookup.subscription).chain(key);
        AWAITED_BYTES + names.map(String::len).sum::<usize>()
    });
    let memory = context.memory.reserve_session(bytes.sum::<usize>() as u64, &caller.share);
    let memory = memory.ok().filter(|_| !context.memory.is_crowded(&caller.share));
    context.looks.waits.try_acquire().ok().zip(memory)
}

/// Looks at the messages that are new or woken, until the response is full. Also returns the memory for the response.
async fn look(
    context: &Context,
    mut survey: Box<Survey>,
) -> Result<(Box<Survey>, Option<Permit>), WireError> {
    survey.collect_woken();
    let bytes = RESPONSE_BYTES.min(survey.due.len() * (SUMMARY_BYTES + RESULT_BYTES_MAX));
    // The summaries exist twice: as explanations, and as text.
    let memory = context.memory.try_acquire_optional(
        2 * bytes as u64,
        Class::Outbound,
        &survey.caller.share,
    );
    survey.bytes_left = memory.as_ref().map_or(SHORT_RESPONSE_BYTES, |_| bytes);
    while !survey.due.is_empty() && survey.bytes_left > 0 {
        let advanced = query(context, move |queue, now| {
            survey.advance(queue, now);
            Ok(survey)
        });
        survey = advanced.await?;
    }
    Ok((survey, memory))
}

/// Completes the explanations of a survey, and confirms that this broker still leads.
async fn conclude(context: &Context, survey: Survey) -> Result<Vec<(usize, Outcome)>, WireError> {
    let mut outcomes = Vec::new();
    let mut denied = HashSet::new();
    let watched = survey.watched.into_iter().map(|(item, _)| item);
    for item in watched.chain(survey.unwatched).chain(survey.due) {
        if let (true, MessageName::Id(id)) = (item.had_key, item.lookup.name) {
            outcomes.push((item.index, Outcome::Identified(id)));
        }
    }
    for (item, ending) in survey.ended {
        let outcome = match ending {
            Ok(Some(found)) => complete(context, *found).await,
            Ok(None) => Outcome::Unknown,
            Err(error) => {
                let topic = item.lookup.topic.unwrap_or_default();
                if is_forbidden(&error) && denied.insert(topic.clone()) {
                    audit_denial(context, &survey.caller, "message.state", &topic, &error);
                }
                Outcome::Refused(error)
            }
        };
        outcomes.push((item.index, outcome));
    }
    run(context, &survey.caller, Ping {}).await?;
    Ok(outcomes)
}

async fn complete(context: &Context, found: Found<Draft>) -> Outcome {
    match found.explanation.complete(context).await {
        Ok((explanation, _)) => Outcome::Found(Box::new(Found {
            id: found.id,
            topic: found.topic,
            subscription: found.subscription,
            offset: found.offset,
            explanation,
        })),
        Err(error) => Outcome::Refused(error),
    }
}

/// Records a denial as that of a command is recorded.
pub(super) fn audit_denial(
    context: &Context,
    caller: &Caller,
    action: &'static str,
    target: &str,
    error: &WireError,
) {
    if is_forbidden(error) {
        context.metrics.refused(ErrorCode::Unauthorized);
        audit::begin(caller, action, target).finish(Some(error));
    }
}
