//! Lets tests that drive a shard directly send the requests that otherwise come only from the
//! service layer. No rights are checked.

use millpond_protocol::call::SavedValue;
use millpond_protocol::control::LeaseName;
use millpond_protocol::group::GroupOutputs;
use millpond_protocol::{SubscriptionId, WireError};
use millpond_queue::{Registration, Report, Requester, Settlement, Statement, TaskChoice};
use millpond_wal::storage::Storage;

use super::exchange::{Budget, Exchange, Exchanged, Want};
use super::groups::NewMessages;
use super::registration::{Presence, WorkerQueue};
use super::saved_values::Save;
use crate::host::clock::Clock;
use crate::shard::Shard;
use crate::shard::admin::command::{AnyReply, Command, StateTasks};
use crate::shard::admin::{Operator, Submission};
use crate::shard::io::{
    AckAndPublish, Done, Holder, Outbox, Output, StreamId, TakeOptions, Target, done,
};

/// Handles a command of the named operator, like an input. `respond` turns its result into its one output.
pub fn submit<S: Storage, C: Clock>(
    shard: &mut Shard<S, C>,
    stream: StreamId,
    command: Command,
    operator: &str,
    respond: impl FnOnce(Result<AnyReply, WireError>) -> Output + Send + 'static,
    out: &mut Outbox<S>,
) {
    let operator = Operator { name: operator.to_owned(), ..Operator::default() };
    let submission = Submission { command, operator, stream, respond: Box::new(respond) };
    shard.command(submission, out);
}

/// Waits for messages and leases them. The output is [`Done::Taken`].
pub fn take<S: Storage, C: Clock>(
    shard: &mut Shard<S, C>,
    stream: StreamId,
    target: Target,
    options: TakeOptions,
    out: &mut Outbox<S>,
) {
    let exchange = Exchange::take(Requester::default(), target, options);
    shard.exchange(stream, exchange, Box::new(respond_with_taken), out);
}

/// Acknowledges a message and publishes others. The output is [`Done::Step`].
pub fn ack_and_publish<S: Storage, C: Clock>(
    shard: &mut Shard<S, C>,
    stream: StreamId,
    request: AckAndPublish,
    out: &mut Outbox<S>,
) {
    shard.ack_and_publish(stream, Box::new(request), out);
}

/// Settles one timed lease together with a handler's report. The output is [`Done::Settled`].
pub fn settle_with_report<S: Storage, C: Clock>(
    shard: &mut Shard<S, C>,
    stream: StreamId,
    target: Target,
    item: (SubscriptionId, LeaseName, Settlement),
    report: Report,
    out: &mut Outbox<S>,
) {
    let exchange = Exchange {
        by: Requester::default(),
        reports: vec![(item.0, item.1, report)],
        unrunnable: Default::default(),
        settlements: vec![(target, vec![item])],
        wants: Vec::new(),
        budget: None,
    };
    let respond = |result: Result<Exchanged, WireError>| {
        done(result.and_then(|mut all| all.settled.remove(0).map(Done::Settled)))
    };
    shard.exchange(stream, exchange, Box::new(respond), out);
}

/// Registers a worker with one queue. Returns the command that logs its policies, if they change anything.
pub fn register_worker<S: Storage, C: Clock>(
    shard: &mut Shard<S, C>,
    target: Target,
    worker: &Registration,
    statement: Statement,
) -> Result<Option<StateTasks>, WireError> {
    let slots = worker.slots;
    let queue =
        WorkerQueue { target, presence: Presence::Stated { slots, statement }, declares: false };
    let standing = shard.note_worker(worker, queue)?;
    Ok(standing.and_then(|it| Some(StateTasks { at: it.target, record: it.policies? })))
}

/// A registered worker's take from one queue, with the settlements that it carries.
#[derive(Debug)]
pub struct WorkerRequest {
    /// The ID and the name of its registration.
    pub worker: String,
    pub target: Target,
    pub settlements: Vec<(SubscriptionId, LeaseName, Settlement)>,
    pub options: TakeOptions,
    pub running: u32,
}

/// Handles a worker's take. The output is [`Done::Taken`].
pub fn take_as_worker<S: Storage, C: Clock>(
    shard: &mut Shard<S, C>,
    stream: StreamId,
    request: WorkerRequest,
    out: &mut Outbox<S>,
) {
    let WorkerRequest { worker, target, settlements, options, running } = request;
    let choice = Some(TaskChoice { worker: Some(worker.as_str().into()), ..TaskChoice::default() });
    let exchange = Exchange {
        by: Requester { consumer: Some(worker), token: None },
        reports: Vec::new(),
        unrunnable: Default::default(),
        settlements: Vec::from_iter(
            (!settlements.is_empty()).then(|| (target.clone(), settlements)),
        ),
        wants: vec![Want { target, options, running, choice }],
        budget: Some(Budget { count: options.count, suspects: 1 }),
    };
    shard.exchange(stream, exchange, Box::new(respond_with_taken), out);
}

fn respond_with_taken(result: Result<Exchanged, WireError>) -> Output {
    done(result.and_then(Exchanged::into_taken))
}

/// A timed lease, with its subscription's name and ID.
type Receipt = (Target, SubscriptionId, LeaseName);

/// Stores a follow-up with its parts. The output is [`Done::Appended`], for the follow-up.
pub fn start_group<S: Storage, C: Clock>(
    shard: &mut Shard<S, C>,
    stream: StreamId,
    group: GroupOutputs,
    out: &mut Outbox<S>,
) {
    let new = NewMessages {
        topics: group.outputs.topics,
        messages: group.outputs.messages,
        roles: group.roles,
    };
    shard.start_group(stream, &new, out);
}

/// Acknowledges a job, and publishes messages that start or join groups. The output is [`Done::Step`].
pub fn ack_with_groups<S: Storage, C: Clock>(
    shard: &mut Shard<S, C>,
    stream: StreamId,
    (target, id, lease): Receipt,
    groups: GroupOutputs,
    out: &mut Outbox<S>,
) {
    let request = AckAndPublish {
        target,
        holder: Holder::Take(id),
        lease,
        topics: groups.outputs.topics,
        messages: groups.outputs.messages,
        report: None,
        roles: groups.roles,
    };
    shard.ack_and_publish(stream, Box::new(request), out);
}

/// Saves values for a running job, and renews its lease. The output is [`Done::Settled`].
pub fn save_values<S: Storage, C: Clock>(
    shard: &mut Shard<S, C>,
    stream: StreamId,
    (target, subscription, lease): Receipt,
    lease_ms: u64,
    values: Vec<SavedValue>,
    out: &mut Outbox<S>,
) {
    let save =
        Save { target, subscription, lease, lease_ms: Some(lease_ms), values, progress: None };
    shard.save(stream, save, out);
}
