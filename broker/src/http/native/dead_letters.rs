//! Lists, redrives and purges dead letters, and follows redrive jobs.

use millpond_protocol::call::ListRedrives;
use millpond_protocol::control::{DeadFilter, Request, Response};
use millpond_protocol::limits::PAGE_ROWS_MAX;
use millpond_protocol::{ErrorCode, Offset, WireError};

use super::fields::Fields;
use super::offload;
use super::request::ApiRequest;
use super::response::{Handled, bounded, mismatched, ok, page};
use crate::http::refusal::Refusal;
use crate::views;

/// The number of dead letters on a page by default.
const PAGE_DEFAULT: u32 = 100;

pub(super) async fn list(mut request: ApiRequest) -> Handled {
    let (topic, subscription) = request.names();
    let from = Offset(request.url.number("from", 0..=u64::MAX)?.unwrap_or(0));
    let limit = request
        .url
        .count("limit", 1, PAGE_ROWS_MAX)?
        .unwrap_or(PAGE_DEFAULT);
    let reply = request
        .ask(Request::DeadList {
            topic,
            subscription,
            from,
            limit,
        })
        .await?;
    let Response::DeadLetters {
        letters,
        next,
        more,
    } = &*reply
    else {
        return Err(mismatched());
    };
    let bytes = letters.iter().map(|one| one.message.len()).sum();
    let next = more.then(|| format!("from={next}&limit={limit}"));
    let letters = letters.iter().map(views::dead_letter).map(bounded);
    offload::convert(bytes, || page(&letters.collect(), next)).await
}

pub(super) async fn show(mut request: ApiRequest) -> Handled {
    let (topic, subscription) = request.names();
    let (from, limit) = (Offset(request.path_number("offset")?), 1);
    let reply = request
        .ask(Request::DeadList {
            topic,
            subscription,
            from,
            limit,
        })
        .await?;
    let Response::DeadLetters { letters, .. } = &*reply else {
        return Err(mismatched());
    };
    let letter = letters
        .iter()
        .find(|letter| letter.offset == from)
        .ok_or_else(|| {
            let text = format!("this subscription has no dead letter at offset {from}");
            WireError::new(ErrorCode::OffsetOutOfRange, text)
        })?;
    offload::convert(letter.message.len(), || {
        ok(&bounded(views::dead_letter(letter)))
    })
    .await
}

pub(super) async fn redrive(mut request: ApiRequest) -> Handled {
    let mut fields = request.object()?;
    let (topic, subscription) = request.names();
    let redrive = Request::DeadRedrive {
        topic,
        subscription,
        rate_per_s: fields.count("rate_per_s", 1, u32::MAX)?,
        target: fields.decode("target")?.unwrap_or_default(),
        filter: filter(fields)?,
    };
    job(&request, redrive).await
}

pub(super) async fn purge(mut request: ApiRequest) -> Handled {
    let filter = filter(request.object()?)?;
    let (topic, subscription) = request.names();
    ok(&request
        .change(Request::DeadPurge {
            topic,
            subscription,
            filter,
        })
        .await?)
}

pub(super) async fn list_jobs(mut request: ApiRequest) -> Handled {
    let list = ListRedrives {
        topic: request.url.text("topic")?,
        subscription: request.url.text("subscription")?,
    };
    let list = request.call(list).await?;
    ok(&list.jobs.iter().map(views::redrive_job).collect())
}

pub(super) async fn show_job(mut request: ApiRequest) -> Handled {
    let number = request.path_number("job")?;
    job(&request, Request::RedriveShow { job: number }).await
}

pub(super) async fn cancel_job(mut request: ApiRequest) -> Handled {
    let number = request.path_number("job")?;
    job(&request, Request::RedriveCancel { job: number }).await
}

/// Runs a request whose response is a job's progress.
async fn job(request: &ApiRequest, about_job: Request) -> Handled {
    match &*request.ask(about_job).await? {
        Response::Redrive(progress) => ok(&views::redrive(progress)),
        _ => Err(mismatched()),
    }
}

/// Reads the remaining fields as a selection of dead letters. Without any, it selects all.
fn filter(mut fields: Fields) -> Result<DeadFilter, Refusal> {
    let offsets: Option<Vec<Offset>> = fields.decode("offsets")?;
    if offsets.as_ref().is_some_and(Vec::is_empty) {
        // To the queue, an empty list means every offset.
        return Err(fields.invalid("offsets", "is empty; leave it out to select any offset"));
    }
    let filter = DeadFilter {
        offsets: offsets.unwrap_or_default(),
        reason: fields.decode("reason")?,
        limit: fields.number("limit", 1..=u64::MAX)?,
    };
    fields.finish().map(|()| filter)
}
