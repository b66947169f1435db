//! Lists and changes unfinished messages, and starts and follows bulk actions. A path without a subscription concerns the
//! topic's delayed messages.

use millpond_api::json::request::{
    FailingFor, JobOptions, MessageEdit, NewDeadLetterJob, NewMessageJob, Period, Selection,
    WithRate, query,
};
use millpond_api::json::{
    Edited, Job as BulkAction, JobPreview, JobStart, ListedMessage, MessagePage,
};
use millpond_api::written::past_due_warning;
use millpond_protocol::Offset;
use millpond_protocol::call::{
    BulkEdit, CancelBulkAction, CountMatches, Edit, EditAction, EditMessages, ListBulkActions,
    ListMessages, ShowBulkAction,
};

use crate::http::native::io::offload;
use crate::http::native::io::request::ApiRequest;
use crate::http::native::io::response::{Handled, ok, page};
use crate::http::refusal::Refusal;

pub(crate) async fn list(mut request: ApiRequest) -> Handled {
    let mut list = ListMessages {
        topic: request.topic.clone(),
        subscription: subscription(&request).map(str::to_owned),
        selection: request.query::<Selection>()?.try_into()?,
        from: Offset(request.query::<query::Start>()?.from),
        limit: request.query::<query::Limit>()?.limit,
    };
    list.selection.failing_for_ms = request.query::<FailingFor>()?.failing_for_ms;
    request.query::<Period>()?.narrow(&mut list.selection);
    let found = request.run(list).await?;
    let bytes = found.messages.iter().map(|one| one.message.len()).sum();
    let respond = || {
        let mut messages: Vec<_> = found.messages.iter().map(ListedMessage::from).collect();
        messages.iter_mut().for_each(|one| one.content.limit_escapes());
        let next = found.next.map(|offset| offset.0);
        ok(&MessagePage { messages, next })
    };
    offload::convert(bytes, respond).await
}

pub(crate) async fn edit(mut request: ApiRequest) -> Handled {
    let MessageEdit { action, offsets, arguments } = request.read()?;
    let query::Preview { preview } = request.query()?;
    let call = EditMessages {
        topic: request.topic.clone(),
        subscription: subscription(&request).map(str::to_owned),
        edit: arguments.edit(action),
        offsets: offsets.unwrap_or_default(),
        dry_run: preview,
    };
    let warnings = Vec::from_iter(due_warning(&call.edit));
    let edited = Edited::new(&request.run(call).await?.messages, !preview);
    ok(&Edited { warnings, ..edited })
}

pub(crate) async fn start_on_messages(mut request: ApiRequest) -> Handled {
    let WithRate(given, rate) = request.read_selecting::<WithRate<NewMessageJob>>()?;
    let mut bulk_action = bulk_action_of(&request, given.action, None, given.options, rate)?;
    bulk_action.selection.failing_for_ms = given.failing.failing_for_ms;
    given.period.narrow(&mut bulk_action.selection);
    start_bulk_action(request, bulk_action).await
}

pub(crate) async fn start_on_dead_letters(mut request: ApiRequest) -> Handled {
    let WithRate(given, rate) = request.read_selecting::<WithRate<NewDeadLetterJob>>()?;
    let mut bulk_action =
        bulk_action_of(&request, given.action, given.offsets, given.options, rate)?;
    given.period.narrow(&mut bulk_action.selection);
    start_bulk_action(request, bulk_action).await
}

pub(crate) async fn list_bulk_actions(mut request: ApiRequest) -> Handled {
    let query::Jobs { topic, subscription } = request.query()?;
    let list = request.run(ListBulkActions { topic, subscription }).await?;
    page(list.jobs.iter().map(BulkAction::from), None)
}

pub(crate) async fn show_bulk_action(mut request: ApiRequest) -> Handled {
    let bulk_action = request.path_number("job")?;
    ok(&BulkAction::from(&*request.run(ShowBulkAction { job: bulk_action }).await?))
}

pub(crate) async fn cancel_bulk_action(mut request: ApiRequest) -> Handled {
    let bulk_action = request.path_number("job")?;
    ok(&BulkAction::from(&*request.run(CancelBulkAction { job: bulk_action }).await?))
}

/// Returns the bulk action that a request describes.
pub(super) fn bulk_action_of(
    request: &ApiRequest,
    action: EditAction,
    offsets: Option<Vec<Offset>>,
    options: JobOptions,
    rate_per_day: Option<u64>,
) -> Result<BulkEdit, Refusal> {
    let edit = options.arguments.edit(action);
    let selection = options.selection.try_into()?;
    let mut bulk_action = BulkEdit::new(&request.topic, subscription(request), edit, selection);
    bulk_action.limit = options.limit;
    bulk_action.selection.offsets = offsets.unwrap_or_default();
    bulk_action.selection.counted = options.counted;
    if let Some(rate) = rate_per_day {
        bulk_action = bulk_action.rate_per_day(rate);
    }
    Ok(bulk_action)
}

async fn start_bulk_action(mut request: ApiRequest, bulk_action: BulkEdit) -> Handled {
    let mut warnings = bulk_action.selection.filter.warnings();
    warnings.extend(due_warning(&bulk_action.edit));
    let from = Offset(request.query::<query::Start>()?.from);
    if request.query::<query::Preview>()?.preview {
        let count = request.run(CountMatches { job: bulk_action, from }).await?;
        return ok(&JobStart::Preview(JobPreview::with_counted(&count, warnings)));
    }
    if from != Offset(0) {
        let problem = "only continues a preview; a bulk action covers all offsets";
        return Err(request.url.invalid("from", problem).into());
    }
    let started = request.run(bulk_action).await?;
    let started = BulkAction::from(&*started).with_warnings(warnings);
    ok(&JobStart::Started(Box::new(started)))
}

fn due_warning(edit: &Edit) -> Option<String> {
    past_due_warning(edit.at?, jiff::Timestamp::now())
}

fn subscription(request: &ApiRequest) -> Option<&str> {
    Some(&*request.subscription).filter(|name| !name.is_empty())
}
