//! Lists, counts and removes the finished messages of a subscription.

use millpond_api::json::request::{FinishedFilter, OfTask, Period, query};
use millpond_api::json::{FinishedCount, FinishedPage, FinishedPurged, Time};
use millpond_protocol::Offset;
use millpond_protocol::call::{ListFinished, ListFinishedJobs, MessageOutcome, PurgeFinished};

use crate::http::native::io::offload;
use crate::http::native::io::request::ApiRequest;
use crate::http::native::io::response::{Handled, ok};
use crate::http::refusal::Refusal;
use crate::service::admin::command::CountFinished;

pub(crate) async fn list(mut request: ApiRequest) -> Handled {
    let (topic, subscription) = request.names();
    let query::Finished { outcome, before } = request.query()?;
    let call = ListFinished {
        topic,
        subscription,
        outcome,
        before: before.map(Offset),
        limit: request.query::<query::Limit>()?.limit,
    };
    let Period { since, until } = request.query()?;
    let found = match request.query::<OfTask>()?.task {
        Some(task) => {
            let mut call = ListFinishedJobs::new(call, task);
            call.since = since;
            call.until = until;
            request.run(call).await?.value
        }
        None if since.or(until).is_some() => {
            let text = "finished messages are selected by time only for one task; add the parameter \"task\"";
            return Err(Refusal::malformed(text));
        }
        None => request.run(call).await?.value,
    };
    let bytes = found.messages.iter().map(|one| one.message.len()).sum();
    let respond = || {
        let mut page = FinishedPage::from(&found);
        for message in &mut page.messages {
            message.content.limit_escapes();
        }
        ok(&page)
    };
    offload::convert(bytes, respond).await
}

pub(crate) async fn count(mut request: ApiRequest) -> Handled {
    let filter = request.read()?;
    let of = selection(&request, filter);
    let counted = request.run(CountFinished { of }).await?.value;
    let count = counted.count;
    let next = counted.next.map(|offset| offset.0);
    ok(&FinishedCount { count, next, finished_before: counted.finished_before.map(Time) })
}

pub(crate) async fn purge(mut request: ApiRequest) -> Handled {
    let filter = request.read_selecting()?;
    let mut call = selection(&request, filter);
    call.dry_run = request.query::<query::Preview>()?.preview;
    let done = !call.dry_run;
    let step = request.run(call).await?.value;
    let purged = step.count;
    let next = step.next.map(|offset| offset.0);
    ok(&FinishedPurged { done, purged, next, finished_before: step.finished_before.map(Time) })
}

fn selection(request: &ApiRequest, filter: FinishedFilter) -> PurgeFinished {
    let (topic, subscription) = request.names();
    // The queue refuses an unknown outcome, and names the valid ones.
    let outcome = |name: &String| MessageOutcome::from_name(name).unwrap_or_default();
    let outcomes = Vec::from_iter(filter.outcomes.iter().map(outcome));
    let mut call = PurgeFinished::new(&topic, &subscription, &outcomes);
    call.tasks = filter.tasks;
    call.finished_before = filter.finished_before;
    call.finished_since = filter.finished_since;
    call.offset = filter.offset.map(Offset);
    call.limit = filter.limit;
    call.from = Offset(filter.from);
    call
}
