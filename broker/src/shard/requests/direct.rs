//! Lets tests that drive a shard themselves send what otherwise only the service layer can. No rights are checked.

use millpond_protocol::control::LeaseName;
use millpond_protocol::{SubscriptionId, WireError};
use millpond_queue::internal::{Report, Requester, Settlement};
use millpond_wal::storage::Storage;

use super::exchange::{Exchange, Exchanged};
use crate::clock::Clock;
use crate::shard::admin::command::{AnyReply, Command};
use crate::shard::admin::{Operator, Submission};
use crate::shard::io::{IdSlot, Input, Output, StreamId, done};
use crate::shard::operation::{Done, Target};
use crate::shard::{Outbox, Shard};

/// Handles a command of the named operator, like an input. `respond` turns its result into its one output.
pub fn submit<S: Storage, C: Clock>(
    shard: &mut Shard<S, C>,
    stream: StreamId,
    command: Command,
    operator: &str,
    respond: impl FnOnce(Result<AnyReply, WireError>) -> Output + Send + 'static,
    out: &mut Outbox<S>,
) {
    let operator = Operator {
        name: operator.to_owned(),
        ..Operator::default()
    };
    let submission = Submission {
        command,
        operator,
        stream,
        respond: Box::new(respond),
    };
    shard.command(submission, out);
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

/// Handles an input. If it is an append or a take, `slot` gets the IDs that a client would.
pub fn input_with_ids<S: Storage, C: Clock>(
    shard: &mut Shard<S, C>,
    input: Input<()>,
    slot: IdSlot,
    out: &mut Outbox<S>,
) {
    shard.input_with_ids(input, Some(slot), out);
}
