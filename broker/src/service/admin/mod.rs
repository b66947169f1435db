//! Runs administrative commands, for every API.
//!
//! Every command takes the same steps, and its `Properties` say what each step means for it.
//!
//! 1. Its caller's rights are checked, and its entry in the audit log is begun.
//! 2. Memory for a large reply is reserved. It stays reserved until the API has sent the reply.
//! 3. This layer does what the shard cannot: it resolves a time to an offset, collects a status in slices, or carries
//!    out a task (`tasks`).
//! 4. The shard gets the command. In place of one whose result is already known it gets a ping, which keeps the replies of
//!    a session in order, and in a cluster holds the result back until leadership is confirmed.
//! 5. The shard's output releases the result, and the audit log gets the outcome.
//!
//! [`run`] takes all steps for one command. `session` has several in flight, and `wire` converts those of the wire protocol.

mod backups;
pub(crate) mod bulk_actions;
pub(crate) mod clock;
mod find;
mod health;
pub(crate) mod lookup;
mod members;
mod messages;
mod push;
pub mod queues;
mod schedules;
pub mod session;
pub(super) mod subscriptions;
mod task_status;
mod tasks;
mod tokens;
pub mod wire;

use std::ops::Deref;
use std::time::Duration;

use millpond_protocol::call::ShowPushSecrets;
use millpond_protocol::control::{Response, StatusView};
use millpond_protocol::limits::CONTROL_BYTES_MAX;
use millpond_protocol::{ErrorCode, Timestamp, WireError};
use millpond_queue::Queue;
use tokio::sync::{oneshot, watch};

use self::command::{
    AnyReply, Command, Effects, Kind, Mutation, Ping, Query, ShowStatus, Task, Typed,
    match_mutation, match_query, match_task,
};
use self::wire::{WireRequest, WireResponse};
use super::access::audit::{self, PendingEntry};
use super::access::auth::{Caller, is_forbidden};
use super::access::rights;
use super::ask::{Ask, outcome_unknown, stopped};
use super::{Context, ServiceError, backup};
use crate::resources::memory::{Class, Permit};
pub(crate) use crate::shard::admin::command;
use crate::shard::admin::properties::{HasProperties, Properties};
use crate::shard::admin::status::StatusScan;
use crate::shard::admin::{Operator, Respond, Submission};
use crate::shard::io::{Output, ShardResponse, StreamId};

/// The maximum size of a page of messages. A larger message gets a page to itself.
const PAGE_BYTES: usize = CONTROL_BYTES_MAX / 2;

/// Returns an upper bound on the size of a listed message's outage failures.
fn outage_bytes(failures: Option<&millpond_protocol::call::OutageFailures>) -> usize {
    failures.map_or(2, |it| 64 + it.error.len())
}

/// A reply, and the memory reserved for it. Keep it until the response has been sent.
pub struct Reply<T> {
    pub value: T,
    pub effects: Effects,
    pub permit: Option<Permit>,
}

impl<T> Deref for Reply<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl Reply<AnyReply> {
    fn typed<C: Typed>(self) -> Reply<C::Reply> {
        Reply { value: self.value.into_value::<C>(), effects: self.effects, permit: self.permit }
    }
}

impl HasProperties for Command {
    fn properties(&self) -> Properties<'_> {
        match &self.kind {
            Kind::Mutation(mutation) => match_mutation!(mutation, it => it.properties()),
            Kind::Query(query) => match_query!(query, it => it.properties()),
            Kind::Task(task) => match_task!(task, it => it.properties()),
        }
    }
}

impl Properties<'_> {
    /// Starts the command's entry in the audit log.
    pub(crate) fn audit(self, caller: &Caller) -> PendingEntry {
        audit::begin(caller, self.name, self.target).detail(self.detail)
    }
}

/// Runs one command, for a client that keeps no stream. Cancel-safe.
pub async fn run<C: Typed>(
    context: &Context,
    caller: &Caller,
    command: C,
) -> Result<Reply<C::Reply>, WireError> {
    let reply = Box::pin(run_any(context, caller, command.into_command())).await?;
    Ok(reply.typed::<C>())
}

/// Runs a command as [`run`] does, unless messages have arrived since the preview that has reported `position`.
pub async fn run_at(
    context: &Context,
    caller: &Caller,
    command: impl Typed,
    position: Option<u64>,
) -> Result<Effects, WireError> {
    let command = Command { position, ..command.into_command() };
    Ok(Box::pin(run_any(context, caller, command)).await?.effects)
}

/// Plans and checks a command as [`run`] does, and stops before the log. Cancel-safe.
pub async fn preview(
    context: &Context,
    caller: &Caller,
    command: impl Typed,
) -> Result<Effects, WireError> {
    let command = command.into_command().previewed();
    Ok(Box::pin(run_any(context, caller, command)).await?.effects)
}

/// Runs a request of the wire protocol as [`run`] does. Keep the permit until the response has been sent.
pub async fn run_wire(
    context: &Context,
    caller: &Caller,
    request: WireRequest,
) -> (WireResponse, Option<Permit>) {
    let WireRequest { command, encode } = request;
    match Box::pin(run_any(context, caller, *command)).await {
        Ok(mut reply) => {
            reply.value.effects = reply.effects;
            (encode(Ok(reply.value)), reply.permit)
        }
        Err(error) => (encode(Err(error)), None),
    }
}

pub(super) async fn run_any(
    context: &Context,
    caller: &Caller,
    command: Command,
) -> Result<Reply<AnyReply>, WireError> {
    let is_status = matches!(
        command.kind,
        Kind::Query(Query::ShowStatus(_) | Query::ShowLogSpace(_))
            | Kind::Task(Task::ListProblems(_))
    );
    let running = async {
        let ask = Ask::new(context).await?;
        let asking = async {
            let (started, submission) = start(context, caller, command, ask.stream, 0, None).await;
            ask.command(submission).await.map(|()| started)
        };
        ask.while_serving(asking).await?
    };
    let started = tokio::select! {
        biased;
        // A status would wait behind the stalled commit that it should report.
        stall = context.health.stalled(), if is_status => return Err(stall),
        started = running => started?,
    };
    let (result, permit) = started.finish(context);
    let mut value = result?;
    let effects = std::mem::take(&mut value.effects);
    Ok(Reply { value, effects, permit })
}

/// A command that waits for the shard's output.
struct Started {
    of_shard: oneshot::Receiver<Result<AnyReply, WireError>>,
    /// This layer's result, which takes the place of the shard's reply.
    own: Option<Result<AnyReply, WireError>>,
    /// If the client leaves first, dropping this records that the outcome is unknown.
    audit: Vec<PendingEntry>,
    permit: Option<Permit>,
    /// Keeps a handover that the command asks for from cutting off its reply.
    handover_delay: Option<watch::Receiver<()>>,
}

/// A command for the shard, and the reply that takes the place of its own, if any.
type Prepared = (Command, Option<AnyReply>);

/// Takes a command up to the shard. The output of the submission is an `Output::Response` with this ID, for this stream.
/// `permit` is the memory already reserved for the command, if any.
async fn start(
    context: &Context,
    caller: &Caller,
    command: Command,
    stream: StreamId,
    id: u64,
    permit: Option<Permit>,
) -> (Started, Box<Submission>) {
    let (result, of_shard) = oneshot::channel();
    let mut started =
        Started { of_shard, own: None, audit: Vec::new(), handover_delay: None, permit };
    let (command, own) = match started.prepare(context, caller, command).await {
        Ok((command, own)) => (command, own.map(Ok)),
        Err(ServiceError::Refused(error)) => (Ping {}.into_command(), Some(Err(error))),
        Err(_) => (Ping {}.into_command(), Some(Err(stopped()))),
    };
    // Record a result that is already known. A leader that hands over never gets the shard's output.
    if let (Some(own), Kind::Query(_)) = (&own, &command.kind) {
        for entry in started.audit.drain(..) {
            entry.finish(own.as_ref().err());
        }
    }
    started.own = own;
    let operator = Operator {
        name: caller.token.as_deref().unwrap_or("an operator").to_owned(),
        limits: caller.limits().cloned().unwrap_or_default(),
        push_origins: context.push_origins.clone(),
        late_after_ms: context.health.symptoms().late_after_ms(),
    };
    let respond = respond_to(result, id);
    (started, Box::new(Submission { command, operator, stream, respond }))
}

/// Runs a mutation of the broker's own, which needs no rights and is not audited.
async fn run_own(ask: &Ask<'_>, command: impl Typed) -> Result<(), WireError> {
    let (result, reply) = oneshot::channel();
    let submission = Submission {
        command: command.into_command(),
        operator: Operator::default(),
        stream: ask.stream,
        respond: respond_to(result, 0),
    };
    ask.command(Box::new(submission)).await?;
    reply.await.map_err(|_| outcome_unknown())?.map(drop)
}

/// Passes a reply to `result`. The output, which a cluster may hold back, only announces it.
fn respond_to(result: oneshot::Sender<Result<AnyReply, WireError>>, id: u64) -> Respond {
    Box::new(move |reply| {
        // The caller may have been cancelled.
        let _ = result.send(reply);
        let answer = Box::new(ShardResponse::Ready(Box::new(Ok(Response::Done))));
        Output::Response { id, answer }
    })
}

impl Started {
    async fn prepare(
        &mut self,
        context: &Context,
        caller: &Caller,
        mut command: Command,
    ) -> Result<Prepared, ServiceError> {
        rights::pin_schedule(context, caller, &mut command).await?;
        backup::add_configured_keys(context, caller, &mut command).await;
        let properties = command.properties();
        let has_preview = properties.has_preview;
        let reply_bytes = properties.reply_bytes;
        self.authorize(context, caller, properties, command.is_preview).await?;
        if let Kind::Mutation(Mutation::CreateSubscriptions(together)) = &mut command.kind {
            for new in &mut together.all {
                self.authorize(context, caller, new.properties(), command.is_preview).await?;
                new.start = subscriptions::resolve_time(context, &new.at.topic, new.start).await?;
            }
        }
        self.authorize_declared(context, caller, &command).await?;
        if command.is_preview && !has_preview {
            let text = "only a request that updates, removes or cancels something can be previewed; send this one directly";
            return Err(WireError::new(ErrorCode::Malformed, text).into());
        }
        if reply_bytes > 0 {
            // Release the command's own memory first, or the reply might wait for it forever.
            let bytes = reply_bytes.max(self.permit.take().map_or(0, |permit| permit.bytes()));
            let permit = context.memory.acquire(bytes, Class::Outbound, &caller.share);
            self.permit = Some(permit.await.map_err(WireError::from)?);
        }
        if let Some((topic, offset)) = command.sought_offset() {
            subscriptions::check_offset(context, topic, offset).await?;
        }
        command.keep_seek_time();
        if let Some((topic, position)) = command.position_mut() {
            *position = subscriptions::resolve_time(context, topic, *position).await?;
        }
        match command.kind {
            Kind::Task(task) => {
                if matches!(task, Task::TransferLeader(_) | Task::RemoveMember(_)) {
                    self.handover_delay = Some(context.cluster.admin()?.delay_handover());
                }
                let (logged, reply) =
                    Box::pin(tasks::run(context, caller, task, command.is_preview)).await?;
                self.authorize_declared(context, caller, &logged).await?;
                Ok((logged, reply))
            }
            Kind::Query(Query::ShowStatus(_)) => {
                let status = Box::pin(status(context, caller)).await?;
                Ok(tasks::replied::<ShowStatus>(status))
            }
            _ => Ok((command, None)),
        }
    }

    /// Authorizes each update of a declaration as a command of its own.
    async fn authorize_declared(
        &mut self,
        context: &Context,
        caller: &Caller,
        command: &Command,
    ) -> Result<(), ServiceError> {
        if let Kind::Mutation(Mutation::Declare(declare)) = &command.kind {
            for part in &declare.parts {
                if let Some(update) = &part.update {
                    let mut properties = match_mutation!(update, it => it.properties());
                    properties.detail.get_or_insert_default()["declared"] = true.into();
                    self.authorize(context, caller, properties, false).await?;
                }
            }
        }
        Ok(())
    }

    /// Checks the caller's rights, and begins an entry in the audit log if one is due.
    async fn authorize(
        &mut self,
        context: &Context,
        caller: &Caller,
        properties: Properties<'_>,
        is_preview: bool,
    ) -> Result<(), ServiceError> {
        let mut allowed = rights::check(context, caller, properties.need).await;
        if let (Ok(()), Some(named)) = (&allowed, properties.named) {
            allowed = rights::check_parts(context, caller, named).await;
        }
        let is_denied =
            matches!(&allowed, Err(ServiceError::Refused(error)) if is_forbidden(error));
        if is_denied {
            context.metrics.refused(ErrorCode::Unauthorized);
        }
        let is_audited = is_denied || (properties.is_action && !is_preview);
        self.audit.extend(is_audited.then(|| properties.audit(caller)));
        allowed
    }

    /// Returns the command's result and its memory. Call this only once the shard's output has arrived.
    fn finish(mut self, context: &Context) -> (Result<AnyReply, WireError>, Option<Permit>) {
        let of_shard = self.of_shard.try_recv().unwrap_or_else(|_| Err(outcome_unknown()));
        let mut result = of_shard.and_then(|reply| self.own.unwrap_or(Ok(reply)));
        if let Some(status) = result.as_mut().ok().and_then(AnyReply::value_mut::<ShowStatus>) {
            context.health.complete_status(status);
        }
        for entry in self.audit {
            entry.finish(result.as_ref().err());
        }
        // This follows the audit entry, because a rotation has happened even if its secret cannot be shown.
        let result = result.and_then(|mut reply| {
            if let Some(secrets) = reply.value_mut::<ShowPushSecrets>() {
                push::add_secrets(context, secrets)?;
            }
            Ok(reply)
        });
        (result, self.permit)
    }
}

/// Collects the status that `caller` may see.
async fn status(context: &Context, caller: &Caller) -> Result<StatusView, WireError> {
    let limits = caller.limits().cloned().unwrap_or_default();
    let scan = StatusScan::for_client(limits, context.push_origins.clone());
    let status = context.shard.status::<()>(scan, |(), _, _| {}, Duration::MAX);
    let (status, ()) = status.await.map_err(|_| stopped())?;
    Ok(status)
}

/// Runs a query on the shard's thread, with the current broker time. In a cluster this does not confirm leadership.
async fn query<T: Send + 'static>(
    context: &Context,
    query: impl FnOnce(&Queue, Timestamp) -> Result<T, WireError> + Send + 'static,
) -> Result<T, WireError> {
    let result = context.shard.inspect(move |shard| {
        let now = shard.now();
        query(shard.queue(), now)
    });
    result.await.map_err(|_| stopped())?
}
