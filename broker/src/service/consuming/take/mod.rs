//! Takes and settles messages under timed leases, for clients that keep no session.
//!
//! A take runs in a task of its own. If its caller goes away, the task cancels the wait and gives back any messages
//! that were leased meanwhile, so that an abandoned request neither hides them nor counts as a delivery.

pub(crate) mod bodies;
pub(crate) mod receipt;
pub mod reports;
pub mod saved_values;
mod settlements;
pub mod workers;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use millpond_protocol::call::{PartCounts, PartOf};
use millpond_protocol::control::LeaseName;
use millpond_protocol::{Delivery, ErrorCode, Offset, SubscriptionId, Timestamp, WireError};
use millpond_queue::{AttemptFlags, Requester};
pub use millpond_queue::{LeaseKind, Settlement};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

pub use self::receipt::ReceiptText;
use self::receipt::Receipts;
use self::reports::ReceiptReports;
use self::saved_values::{Saves, TakenValues};
pub use self::settlements::{ItemResult, SettleItem, settle};
use self::workers::{Sequence, Turn};
use super::handover::Pass;
use crate::resources::memory::Permit;
use crate::service::Context;
use crate::service::access::auth::{Action, Caller};
use crate::service::ask::{Ask, outcome_unknown};
use crate::service::message_id::MessageId;
pub(crate) use crate::shard::io::Membership;
use crate::shard::io::{Input, Leased, Operation};
pub use crate::shard::io::{NotSettled, TakeOptions, Target};
pub(crate) use crate::shard::requests::exchange::{Budget, Want};
use crate::shard::requests::exchange::{Exchange, Exchanged};
use crate::status::cluster_state::Serving;

/// The memory for one more subscription of a waiting take, apart from its names.
const WANT_BYTES: usize = 320;
/// The same for a task that it excepts, of which it keeps two copies.
const NAME_BYTES: usize = 328;
/// When a take that could not wait should be repeated.
const CROWDED_RETRY_MS: u32 = 1_000;
/// The maximum number of times that a take is repeated because it got only messages that the disk cannot read.
const REPEATS_MAX: usize = 100;

/// The size of the messages after which a take gets no more. A larger message is taken alone.
pub const TAKE_BYTES_MAX: usize = 4 << 20;

#[derive(Clone, Debug)]
pub struct Take {
    pub topic: String,
    pub subscription: String,
    /// The maximum number of messages, 1 to 1,000.
    pub count: u32,
    /// How long to wait for the first message.
    pub wait_ms: u64,
    /// The lease duration, at most 12 hours. `None` stands for the subscription's.
    pub lease_ms: Option<u64>,
    pub kind: LeaseKind,
    /// The name that the client gives itself.
    pub consumer: Option<String>,
    /// The broker has no room for another waiting request.
    pub is_crowded: bool,
    /// Ends the wait early. The response still has the messages that were leased.
    pub end_wait: Option<CancellationToken>,
}

/// Settlements and a take, over any number of subscriptions.
#[derive(Default)]
pub struct Request {
    pub consumer: Option<String>,
    /// With any of these, the take does not wait.
    pub settlements: Vec<SettleItem>,
    /// The results, progress and stacks that come with the settlements.
    pub handler_reports: ReceiptReports,
    pub saves: Saves,
    /// The releases for want of a handler, by their index in `settlements`.
    pub(crate) reports: Vec<(usize, crate::service::tasks::waiting_tasks::Report)>,
    pub wants: Vec<Want>,
    /// Needed for more than one subscription.
    pub budget: Option<Budget>,
    pub sequence: Option<Sequence>,
    /// The broker has no room for another waiting request.
    pub is_crowded: bool,
    /// Ends the wait early. The response still has the messages that were leased.
    pub end_wait: Option<CancellationToken>,
    /// Covers the request until the shard has handled it.
    pub memory: Vec<Permit>,
}

pub struct Response {
    /// In the order of the request.
    pub settled: Vec<ItemResult>,
    /// The subscriptions that have messages or failed.
    pub taken: Vec<(Target, Result<Taken, WireError>)>,
    /// A queue of tasks does not know the registration that the take names.
    pub is_unregistered: bool,
    /// A subscription whose take ended early, at a message that the disk cannot read.
    unreadable_in: Option<Target>,
}

/// Leases of one subscription.
#[derive(Clone)]
struct Leases {
    target: Target,
    subscription: SubscriptionId,
    names: Vec<LeaseName>,
}

/// The result of a take. Keep `memory` until the response has been sent.
#[derive(Debug, Default)]
pub struct Taken {
    pub messages: Vec<TakenMessage>,
    /// The length of their leases, and the subscription's limit for an attempt. `None` if nothing was leased.
    pub lease_ms: Option<u64>,
    pub processing_timeout_ms: Option<u64>,
    /// Covers the messages and their encoded form.
    pub memory: Vec<Permit>,
    /// The take ended early, at a message that the disk cannot read.
    pub has_set_aside: bool,
}

impl Taken {
    /// Returns the size of the messages.
    pub fn bytes(&self) -> usize {
        self.messages.iter().map(|one| one.message.len()).sum()
    }

    /// Returns about how large their saved values are in a response.
    pub fn saved_bytes(&self) -> usize {
        let saved = self.messages.iter().flat_map(|one| &one.saved);
        saved.map(|it| saved_values::response_bytes(it.size)).sum()
    }
}

#[derive(Clone, Debug)]
pub struct TakenMessage {
    pub offset: Offset,
    pub delivery: Delivery,
    /// The number of failures so far, plus one.
    pub attempt: u32,
    /// The number of deliveries, including this one.
    pub receives: u32,
    pub flags: AttemptFlags,
    pub first_received_at: Timestamp,
    pub published_at: Timestamp,
    pub id: MessageId,
    pub receipt: ReceiptText,
    /// The encoded message.
    pub message: Bytes,
    /// The encoded `mp-dead-*` headers of a dead letter.
    pub extra: Bytes,
    /// `None` if it has saved no values.
    pub saved: Option<Box<TakenValues>>,
    /// For a dead letter, the topic and the subscription in which it failed.
    pub source: Option<(Arc<str>, Arc<str>)>,
    /// `None` unless it is a follow-up or a part.
    pub group: Option<Arc<Membership>>,
}

impl TakenMessage {
    /// Returns the counts of its parts, if it is a follow-up.
    pub fn parts(&self) -> Option<&PartCounts> {
        self.group.as_ref()?.parts.as_ref()
    }

    /// Returns its follow-up, if it is a part.
    pub fn part_of(&self) -> Option<&PartOf> {
        self.group.as_ref()?.part_of.as_ref()
    }
}

/// Like [`exchange`], for a take from one subscription.
pub async fn take(context: &Arc<Context>, caller: &Caller, take: Take) -> Result<Taken, WireError> {
    let target = Target { topic: take.topic, subscription: take.subscription };
    let options = TakeOptions {
        count: take.count,
        bytes: TAKE_BYTES_MAX as u64,
        wait_ms: take.wait_ms,
        lease_ms: take.lease_ms,
        kind: take.kind,
    };
    let mut request = Request {
        consumer: take.consumer.clone(),
        wants: vec![Want { target, options, running: 0, choice: None }],
        is_crowded: take.is_crowded,
        end_wait: take.end_wait,
        ..Request::default()
    };
    // An empty result says that no message is ready, so a take that found only unreadable ones is repeated.
    for _ in 0..REPEATS_MAX {
        let mut response = exchange(context, caller, request).await?;
        if let Some((_, taken)) = response.taken.pop() {
            return taken;
        }
        let Some(target) = response.unreadable_in else {
            break;
        };
        let options = TakeOptions { wait_ms: 0, ..options };
        let wants = vec![Want { target, options, running: 0, choice: None }];
        request = Request { consumer: take.consumer.clone(), wants, ..Request::default() };
    }
    Ok(Taken::default())
}

/// Settles leases, waits for messages and leases them, all durably. A drain or a planned handover ends the wait
/// with no messages. Cancel-safe.
pub async fn exchange(
    context: &Arc<Context>,
    caller: &Caller,
    mut request: Request,
) -> Result<Response, WireError> {
    caller.check_valid()?;
    let mut forbidden = Vec::new();
    request.wants.retain(|Want { target, .. }| {
        let allowed = caller.authorize(Action::Consume, Some(&target.topic));
        allowed.map_err(|error| forbidden.push((target.clone(), Err(error)))).is_ok()
    });
    // A take with settlements does not wait, because the worker needs their results at once.
    let would_wait = forbidden.is_empty()
        && request.settlements.is_empty()
        && request.wants.iter().any(|want| want.options.wait_ms > 0);
    let room = (would_wait && !request.is_crowded).then(|| {
        // The connection's own memory covers one subscription.
        let others = request.wants.iter().skip(1);
        let choices = request.wants.iter().flat_map(|want| &want.choice);
        let excepted =
            choices.flat_map(|choice| &choice.except).map(|name| NAME_BYTES + name.len());
        let bytes = others
            .map(|Want { target, .. }| WANT_BYTES + target.topic.len() + target.subscription.len());
        context.memory.reserve_session(bytes.chain(excepted).sum::<usize>() as u64, &caller.share)
    });
    let room = room.and_then(Result::ok);
    match room {
        Some(_) => request.memory.clear(),
        None => request.wants.iter_mut().for_each(|want| want.options.wait_ms = 0),
    }
    let reports = request.reports.clone();
    let (reply, response) = oneshot::channel();
    context.tasks.spawn(run(Arc::clone(context), caller.clone(), request, reply));
    let mut response = tokio::select! {
        result = response => result.map_err(|_| outcome_unknown())??,
        error = caller.revoked() => return Err(error),
    };
    if would_wait && room.is_none() && response.taken.is_empty() {
        // After an empty response, most clients would ask again at once.
        context.metrics.api.refused_wait();
        let text = "no message is ready, and the broker has too many connections to let this request wait; try again, \
                    or raise api.max_connections and memory.budget_bytes";
        return Err(WireError::new(ErrorCode::Busy, text).retry_after(CROWDED_RETRY_MS));
    }
    let is_accepted = |index: usize| matches!(response.settled.get(index), Some(Ok(Ok(_))));
    let accepted = reports.into_iter().filter(|(index, _)| is_accepted(*index));
    let accepted = Vec::from_iter(accepted.map(|(_, report)| report));
    crate::service::tasks::waiting_tasks::note(context, accepted).await;
    response.taken.extend(forbidden);
    Ok(response)
}

/// Ends a worker's takes up to this one, and gives back the messages that it will never see.
pub fn cancel(context: &Arc<Context>, caller: &Caller, sequence: Sequence) {
    let lost = context.workers.cancel(caller, sequence);
    let own = Arc::clone(context);
    if !lost.is_empty() {
        context.tasks.spawn(async move { give_back_all(&own, lost).await });
    }
}

type Reply = oneshot::Sender<Result<Response, WireError>>;

async fn run(context: Arc<Context>, caller: Caller, mut request: Request, mut reply: Reply) {
    let (turn, lost) = context.workers.begin(&caller, request.sequence.take());
    give_back_all(&context, lost).await;
    // Held until every lease is in the response or has been given back.
    let _pass = pass_gate(&context, &mut request, &turn).await;
    let (serving, mut response, leased) =
        match lease(&context, &caller, request, &turn, &mut reply).await {
            Ok(done) => done,
            Err(error) => return drop(reply.send(Err(error))),
        };
    // Boxed, so that thousands of waiting takes do not each reserve space for reading.
    let mut taken = tokio::select! {
        taken = Box::pin(read_all(&context, &caller, &serving, &leased)) => taken,
        () = reply.closed() => Vec::new(),
    };
    let (sent, mut unseen) = split_leases(&leased, &taken);
    let ended_early = taken.iter().find(|(_, it)| it.as_ref().is_ok_and(|it| it.has_set_aside));
    response.unreadable_in = ended_early.map(|(target, _)| target.clone());
    if response.unreadable_in.is_some() {
        // The caller's next take must find the readable messages that this one has left out.
        give_back_all(&context, std::mem::take(&mut unseen)).await;
    }
    let is_wanted = turn.end(&sent);
    taken.retain(|(_, taken)| {
        is_wanted && !taken.as_ref().is_ok_and(|taken| taken.messages.is_empty())
    });
    response.taken = taken;
    if reply.send(Ok(response)).is_err() || !is_wanted {
        unseen.extend(sent);
    }
    give_back_all(&context, unseen).await;
}

/// Keeps a take from leasing messages once a planned handover has begun. It waits for the end of that, unless it has
/// settlements, which go on alone.
async fn pass_gate(context: &Context, request: &mut Request, turn: &Turn<'_>) -> Option<Pass> {
    let gate = context.cluster.take_gate()?;
    let mut pass = gate.try_enter();
    if pass.is_none() && request.settlements.is_empty() && !request.wants.is_empty() {
        pass = Box::pin(turn.cancel.run_until_cancelled(gate.enter())).await;
    }
    if pass.is_none() {
        request.wants.clear();
    }
    pass
}

type PerSubscription<T> = Vec<(Target, Result<T, WireError>)>;

/// Passes a request to the shard. Returns the period of serving, the response without any messages, and the leases.
async fn lease(
    context: &Context,
    caller: &Caller,
    mut request: Request,
    turn: &Turn<'_>,
    reply: &mut Reply,
) -> Result<(Serving, Response, PerSubscription<Leased>), WireError> {
    if turn.is_repeat {
        // After an empty response, the worker would report the first one's messages as received.
        let text = "a take with this sequence has already arrived; send the next one";
        return Err(WireError::new(ErrorCode::Busy, text));
    }
    let ask = Ask::new(context).await?;
    let items = request.settlements.iter().flatten();
    let receipts = Receipts::of(ask.serving, items.map(|item| item.1.as_str()));
    let receipts = receipts.check(context).await?;
    let saved = if request.saves.is_empty() {
        Default::default()
    } else {
        Box::pin(saved_values::store(context, caller, &ask, &receipts, &mut request)).await
    };
    let (mut settlements, places) =
        settlements::group(caller, &receipts, request.settlements, saved);
    let unrunnable = settlements::unrunnable(&mut settlements, &places, &request.reports);
    let reports = reports::prepare(context, &receipts, request.handler_reports).await;
    if turn.cancel.is_cancelled() {
        request.wants.clear();
    }
    let waits = request.wants.iter().any(|want| want.options.wait_ms > 0);
    let exchange = Exchange {
        by: requester(caller, request.consumer),
        settlements,
        reports,
        unrunnable,
        wants: request.wants,
        budget: request.budget,
    };
    // Only a forwarded take has this token, so only a member of a cluster needs to watch it.
    let end_wait = request.end_wait;
    let ended = async move {
        match end_wait {
            Some(token) => Box::pin(token.cancelled_owned()).await,
            None => std::future::pending().await,
        }
    };
    let cancelled = turn.cancel.run_until_cancelled(async {
        match context.cluster.take_gate().filter(|_| waits) {
            Some(gate) => tokio::select! {
                () = reply.closed() => {}
                () = gate.closing() => {}
                () = ended => {}
            },
            None => reply.closed().await,
        }
    });
    let Exchanged { settled, dead, taken, is_unregistered } =
        wait_for_leases(context, &ask, exchange, cancelled).await?;
    let response = Response {
        settled: settlements::in_order(places, &settled, &dead),
        taken: Vec::new(),
        is_unregistered,
        unreadable_in: None,
    };
    Ok((ask.serving, response, taken))
}

/// Returns the shard's result. The wait is cut short when `cancelled` completes or a drain begins.
pub(crate) async fn wait_for_leases(
    context: &Context,
    ask: &Ask<'_>,
    exchange: Exchange,
    cancelled: impl Future,
) -> Result<Exchanged, WireError> {
    let wait_ms = exchange.wants.first().map_or(0, |want| want.options.wait_ms);
    let mut result = pin!(ask.exchange(exchange));
    let mut draining = context.draining.clone();
    // A client's timeouts are real, so its wait must end even while a manual clock stands still.
    let is_timed_here = context.has_manual_clock && wait_ms > 0;
    let real_wait = async { Box::pin(tokio::time::sleep(Duration::from_millis(wait_ms))).await };
    // The take is polled first, so that it reaches the shard before its cancellation does.
    tokio::select! {
        biased;
        done = &mut result => return done,
        _ = cancelled => {}
        () = real_wait, if is_timed_here => {}
        _ = draining.wait_for(|is_draining| *is_draining) => {}
    }
    let cancel = context.shard.input(Input::CancelTake { stream: ask.stream });
    // If the shard has stopped, the take's own result says so.
    tokio::join!(result, cancel).0
}

/// Reads the leased messages, as far as they fit in one response. Returns one entry for each of `leased`.
async fn read_all(
    context: &Context,
    caller: &Caller,
    serving: &Serving,
    leased: &PerSubscription<Leased>,
) -> PerSubscription<Taken> {
    let mut all = Vec::with_capacity(leased.len());
    let mut bytes = 0;
    for (target, leased) in leased {
        let taken = match leased {
            Ok(_) if bytes >= TAKE_BYTES_MAX => Ok(Taken::default()),
            Ok(leased) => bodies::read(context, caller, serving, leased, bytes).await,
            Err(error) => Err(error.clone()),
        };
        bytes += match &taken {
            Ok(taken) => taken.bytes() + taken.saved_bytes(),
            // Every further subscription would wait for memory again.
            Err(error) if error.code == ErrorCode::Memory => TAKE_BYTES_MAX,
            Err(_) => 0,
        };
        all.push((target.clone(), taken));
    }
    all
}

/// Divides the leases into those whose messages were read, and the rest.
fn split_leases(
    leased: &PerSubscription<Leased>,
    taken: &PerSubscription<Taken>,
) -> (Vec<Leases>, Vec<Leases>) {
    let mut read = Vec::new();
    let mut unread = Vec::new();
    for (index, (target, leased)) in leased.iter().enumerate() {
        let Ok(leased) = leased else {
            continue;
        };
        // The messages are in the order of their leases.
        let taken = taken.get(index).and_then(|(_, taken)| taken.as_ref().ok());
        let mut messages = taken.into_iter().flat_map(|taken| &taken.messages).peekable();
        let names = leased.messages.iter().map(|(message, _)| message.lease);
        let mut with = Vec::from_iter(names);
        let is_unread =
            |lease: &mut LeaseName| messages.next_if(|it| it.offset == lease.offset).is_none();
        let without = Vec::from_iter(with.extract_if(.., is_unread));
        for (list, names) in [(&mut read, with), (&mut unread, without)] {
            list.extend((!names.is_empty()).then(|| Leases {
                target: target.clone(),
                subscription: leased.subscription,
                names,
            }));
        }
    }
    (read, unread)
}

async fn give_back_all(context: &Context, all: Vec<Leases>) {
    join_all(
        all.into_iter()
            .map(|leases| give_back(context, leases.target, leases.subscription, leases.names)),
    )
    .await;
}

/// Ends leases that no client has learned of. If that fails, they run out by themselves.
pub(crate) async fn give_back(
    context: &Context,
    target: Target,
    subscription: SubscriptionId,
    leases: Vec<LeaseName>,
) {
    if let Ok(ask) = Ask::new(context).await {
        let _ = ask.operate(Operation::GiveBack(target, subscription, leases)).await;
    }
}

fn requester(caller: &Caller, consumer: Option<String>) -> Requester {
    let token = caller.token.clone();
    Requester { consumer, token }
}
