//! Registers a worker with its queues, and logs the policies that it changes.
//!
//! A worker could reject or hold back any job that it takes, so stating a policy needs no more than `consume`.

use millpond_protocol::WireError;
use millpond_queue::{Registration, WORKER_ALIVE_MS};

use crate::service::access::auth::{Action, Caller};
use crate::service::admin::command::StateTasks;
use crate::service::ask::{Ask, stopped};
use crate::service::{Context, admin};
use crate::shard::requests::registration::Standing;
pub(crate) use crate::shard::requests::registration::{Advice, Presence, WorkerQueue};

/// The wait between a worker's heartbeats. It stays alive if two are lost.
pub(crate) const HEARTBEAT_MS: u64 = WORKER_ALIVE_MS * 3 / 10;

/// Returns a worker's id together with its token, so that no token can reach the workers of another.
pub(crate) fn scoped_id(caller: &Caller, worker: &str) -> String {
    let token = caller.token.as_deref().unwrap_or_default();
    format!("{}:{token}{worker}", token.len())
}

/// Returns the advice of each queue that knows the worker. Cancel-safe.
pub(crate) async fn run(
    context: &Context,
    caller: &Caller,
    worker: Registration,
    queues: Vec<Result<WorkerQueue, WireError>>,
) -> Result<Vec<Result<Option<Advice>, WireError>>, WireError> {
    caller.check_valid()?;
    // Only the member that serves takes has a use for the registration.
    Ask::new(context).await?;
    let allow = |queue: Result<WorkerQueue, WireError>| {
        let queue = queue?;
        caller.authorize(Action::Consume, Some(&queue.target.topic))?;
        Ok(queue)
    };
    let queues = Vec::from_iter(queues.into_iter().map(allow));
    let standings = context.shard.inspect(move |shard| {
        let note = |queue: Result<_, WireError>| shard.note_worker(&worker, queue?);
        Vec::from_iter(queues.into_iter().map(note))
    });
    let mut results = Vec::new();
    for standing in standings.await.map_err(|_| stopped())? {
        results.push(match standing {
            Ok(Some(standing)) => store(context, caller, standing).await.map(Some),
            other => other.map(|_| None),
        });
    }
    Ok(results)
}

async fn store(
    context: &Context,
    caller: &Caller,
    standing: Standing,
) -> Result<Advice, WireError> {
    if let Some(record) = standing.policies {
        let at = standing.target;
        Box::pin(admin::run(context, caller, StateTasks { at, record })).await?;
    }
    Ok(standing.advice)
}
