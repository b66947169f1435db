//! Takes a worker's registration, and its heartbeats.

use std::collections::BTreeMap;

use millpond_api::json::request::{self, Fields, Request, Source};
use millpond_api::json::{QueueRegistration, WorkerRegistration};
use millpond_protocol::rules::TaskRules;
use millpond_protocol::{ErrorCode, WireError};
use millpond_queue::{Registration, Statement};
use serde_json::Value;

use crate::http::native::delivery::worker;
use crate::http::native::io::offload;
use crate::http::native::io::request::ApiRequest;
use crate::http::native::io::response::{Handled, ok};
use crate::http::refusal::Refusal;
use crate::service::access::auth::Caller;
use crate::service::tasks::registration::{self, Advice, HEARTBEAT_MS, Presence, WorkerQueue};

pub(crate) async fn register(mut request: ApiRequest) -> Handled {
    let bytes = request.body.len();
    let read = || {
        let mut given: request::RegisterWorker = request.read()?;
        let items = std::mem::take(&mut given.subscriptions).into_iter().enumerate();
        let queues = Vec::from_iter(
            items.map(|(index, item)| read_queue(index, item, given.stopping, given.declares)),
        );
        Ok::<_, Refusal>((read_worker(given, &request.caller), queues))
    };
    let (worker, queues) = offload::convert(bytes, read).await?;
    let results = registration::run(&request.context, &request.caller, worker, queues).await?;
    let result = |result: Result<Option<Advice>, WireError>| {
        let refusal = result.as_ref().err().cloned().map(Refusal::from);
        let registered = matches!(result, Ok(Some(_)));
        let advice = result.ok().flatten().unwrap_or_default();
        QueueRegistration {
            registered,
            waiting_tasks: advice.missing_tasks,
            ignores_except_tasks: advice.ignores_excepted_tasks.then_some(true),
            warnings: advice.warnings,
            status: refusal.as_ref().map(|refusal| refusal.status.as_u16()),
            error: refusal.map(|refusal| refusal.error.into()),
        }
    };
    ok(&WorkerRegistration {
        repeat_ms: HEARTBEAT_MS,
        subscriptions: results.into_iter().map(result).collect(),
    })
}

/// Returns a worker's description of itself.
pub(super) fn read_worker(given: request::RegisterWorker, caller: &Caller) -> Registration {
    Registration {
        id: registration::scoped_id(caller, &given.worker),
        name: given.consumer.or(caller.token.clone()).unwrap_or(given.worker),
        version: given.version,
        library: given.library,
        uptime_ms: given.uptime_ms,
        slots: None,
        draining: given.draining,
    }
}

pub(super) fn read_queue(
    index: usize,
    item: Value,
    is_stopping: bool,
    declares: bool,
) -> Result<WorkerQueue, WireError> {
    let given = request::RegisteredQueue::read_all(Fields::of(item, Source::Item(index))?)?;
    let presence = match given.tasks {
        _ if is_stopping => Presence::Stopped,
        None => Presence::Alive,
        Some(tasks) => Presence::Stated {
            slots: given.slots,
            statement: Statement {
                default_attempts: given.max_attempts,
                policies: read_tasks(tasks)?,
            },
        },
    };
    let target = worker::target(&given.name)?;
    Ok(WorkerQueue { target, presence, declares })
}

fn read_tasks(items: Vec<Value>) -> Result<BTreeMap<String, TaskRules>, WireError> {
    let mut policies = BTreeMap::new();
    for (index, item) in items.into_iter().enumerate() {
        let name = item["task"].as_str().unwrap_or_default().to_owned();
        let invalid = |text: &str| {
            WireError::new(ErrorCode::InvalidPolicy, format!("the task {name:?}: {text}"))
        };
        let given = request::StatedTask::read_all(Fields::of(item, Source::Item(index))?);
        let given = given.map_err(|error| match error.code {
            ErrorCode::InvalidPolicy => invalid(&error.message),
            _ => error,
        })?;
        if policies.insert(given.task, given.rules).is_some() {
            return Err(invalid("it is listed twice"));
        }
    }
    Ok(policies)
}
