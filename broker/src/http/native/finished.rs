//! Lists and removes the finished messages of a subscription.

use std::time::{Duration, Instant};

use millpond_api::internal::{FinishedFilter, FinishedPage, FinishedPurged, OfTask};
use millpond_api::json::request::query;
use millpond_protocol::call::{self, ListFinished, MessageOutcome, PurgeFinished};
use millpond_protocol::limits::PAGE_ROWS_MAX;
use millpond_protocol::{Offset, WireError};

use super::offload;
use super::request::ApiRequest;
use super::response::{Handled, ok};

/// The time after which the search for one task's jobs returns an empty page.
const SEARCH_TIME: Duration = Duration::from_millis(500);

pub(super) async fn list(mut request: ApiRequest) -> Handled {
    let (topic, subscription) = request.names();
    let query::Finished { outcome, before } = request.query()?;
    let call = ListFinished {
        topic,
        subscription,
        outcome,
        before: before.map(Offset),
        limit: request.query::<query::Limit>()?.limit,
    };
    let found = match request.query::<OfTask>()?.task {
        Some(task) => of_task(&request, call, &task).await?,
        None => request.run(call).await?.value,
    };
    let bytes = found.messages.iter().map(|one| one.message.len()).sum();
    let respond = || {
        let mut page = FinishedPage::from(&found);
        for message in &mut page.messages {
            message.common.content.limit_escapes();
        }
        ok(&page)
    };
    offload::convert(bytes, respond).await
}

/// Returns the first page that has jobs of this task. Only their messages name it, so the others are read too.
async fn of_task(
    request: &ApiRequest,
    mut call: ListFinished,
    task: &str,
) -> Result<call::FinishedPage, WireError> {
    let (limit, started) = (call.limit as usize, Instant::now());
    call.limit = PAGE_ROWS_MAX;
    loop {
        let mut page = request.run(call.clone()).await?.value;
        page.keep_task(task, limit);
        if !page.messages.is_empty() || page.next.is_none() || started.elapsed() >= SEARCH_TIME {
            return Ok(page);
        }
        call.before = page.next;
    }
}

pub(super) async fn purge(mut request: ApiRequest) -> Handled {
    let (topic, subscription) = request.names();
    let filter: FinishedFilter = request.read()?;
    // The queue refuses an unknown outcome, and names the valid ones.
    let outcome = |name: &String| MessageOutcome::from_name(name).unwrap_or_default();
    let outcomes = Vec::from_iter(filter.outcomes.iter().map(outcome));
    let mut call = PurgeFinished::new(&topic, &subscription, &outcomes);
    (call.tasks, call.finished_before) = (filter.tasks, filter.finished_before);
    (call.limit, call.from) = (filter.limit, Offset(filter.from));
    call.dry_run = request.query::<query::Preview>()?.preview;
    let done = !call.dry_run;
    let step = request.run(call).await?.value;
    let (purged, next) = (step.count, step.next.map(|offset| offset.0));
    ok(&FinishedPurged { done, purged, next })
}
