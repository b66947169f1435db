//! Takes and settles the messages of many subscriptions in one request.

use std::collections::HashSet;
use std::sync::Arc;

use millpond_api::json::request::{self, BATCH_MAX, Fields, Outcome, Request, Source, UnreadItems};
use millpond_api::json::{SettlementResult, Word};
use millpond_protocol::{ErrorCode, WireError, name};
use millpond_queue::TaskChoice;

use super::{consume, direct};
use crate::http::native::io::body::Verbatim;
use crate::http::native::io::offload;
use crate::http::native::io::request::{ApiRequest, checked_name};
use crate::http::native::io::response::{Handled, ok_direct};
use crate::http::refusal::Refusal;
use crate::service::consuming::take::reports::ReceiptReports;
use crate::service::consuming::take::saved_values::Saves;
use crate::service::consuming::take::workers::Sequence;
use crate::service::consuming::take::{
    self as service, Budget, ItemResult, LeaseKind, SettleItem, TAKE_BYTES_MAX, TakeOptions,
    Target, Want,
};
use crate::service::tasks::registration;
use crate::service::tasks::waiting_tasks::Report;

/// The settlements are objects in an array in the body.
const REASONS: Verbatim = Verbatim::Reasons(3);

pub(crate) async fn take(mut request: ApiRequest) -> Handled {
    let take = offload::convert(request.body.len(), || read_take(&mut request)).await?;
    let mut response = service::exchange(&request.context, &request.caller, take).await?;
    let results = results(response.settled);
    let mut bytes = results.len() * consume::SUCCESS_BYTES;
    let mut message_bytes = 0;
    for taken in response.taken.iter_mut().flat_map(|(_, taken)| taken) {
        service::saved_values::load(&request.context, taken).await?;
        request.permits.keep(taken.memory.drain(..));
        bytes += direct::expected_bytes(taken);
        message_bytes += taken.bytes();
    }
    let respond = || {
        let body = direct::worker_taken(&response.taken, &results, response.is_unregistered);
        ok_direct(&body, bytes)
    };
    offload::convert(message_bytes, respond).await
}

pub(crate) async fn settle(mut request: ApiRequest) -> Handled {
    let (mut settle, cancel) =
        offload::convert(request.body.len(), || read_settle(&mut request)).await?;
    if let Some(sequence) = cancel {
        service::cancel(&request.context, &request.caller, sequence);
    }
    request.reserve_response(settle.settlements.len() * consume::RESULT_BYTES_MAX).await?;
    settle.memory = request.permits.take_body();
    let response = service::exchange(&request.context, &request.caller, settle).await?;
    consume::respond_settled(&results(response.settled))
}

fn read_take(request: &mut ApiRequest) -> Result<service::Request, Refusal> {
    let take = request::WorkerTake::read_all(request.object_with(REASONS)?)?;
    let scoped = |id: &String| Arc::from(registration::scoped_id(&request.caller, id));
    let worker = take.registered_as.as_ref().map(scoped);
    let want = |(index, item)| {
        let part =
            request::SubscriptionTake::read_all(Fields::of_unread(item, Source::Item(index))?)?;
        let options = TakeOptions {
            count: part.count.unwrap_or(take.count),
            bytes: TAKE_BYTES_MAX as u64,
            wait_ms: take.wait_ms,
            lease_ms: part.lease_ms,
            kind: LeaseKind::Native,
        };
        let except = part.except_tasks.unwrap_or_default();
        if except.len() > BATCH_MAX as usize {
            let text = format!(
                "\"except_tasks\" has {} names, but the limit is {BATCH_MAX}",
                except.len()
            );
            return Err(WireError::new(ErrorCode::TooLarge, text));
        }
        let choice = TaskChoice { worker: worker.clone(), except: except.into_iter().collect() };
        Ok(Want {
            choice: Some(choice)
                .filter(|it| take.sequence.is_some() || *it != TaskChoice::default()),
            target: target(&part.name)?,
            options,
            running: part.running,
        })
    };
    let wants = take.subscriptions.enumerate().map(want);
    let wants = wants.collect::<Result<Vec<_>, WireError>>()?;
    let mut seen = HashSet::with_capacity(wants.len());
    if let Some(Target { topic, subscription }) =
        wants.iter().map(|want| &want.target).find(|it| !seen.insert(*it))
    {
        let text = format!("the subscription {subscription:?} of topic {topic:?} is listed twice");
        return Err(Refusal::malformed(text));
    }
    let (settlements, reports, handler_reports, saves) = settlements(take.settlements);
    Ok(service::Request {
        consumer: take.consumer,
        settlements,
        reports,
        handler_reports,
        saves,
        wants,
        budget: Some(Budget { count: take.count, suspects: take.suspects }),
        sequence: sequence(take.worker, take.sequence, take.received)?,
        is_crowded: request.permits.is_crowded(),
        end_wait: request.permits.end_wait(),
        memory: request.permits.take_body(),
    })
}

fn read_settle(request: &mut ApiRequest) -> Result<(service::Request, Option<Sequence>), Refusal> {
    let given = request::WorkerSettle::read_all(request.object_with(REASONS)?)?;
    let (settlements, reports, handler_reports, saves) = settlements(given.settlements);
    let settle = service::Request {
        consumer: given.consumer,
        settlements,
        reports,
        handler_reports,
        saves,
        ..Default::default()
    };
    Ok((settle, sequence(given.worker, given.cancel, given.received)?))
}

fn sequence(
    worker: Option<String>,
    number: Option<u64>,
    received: Option<u64>,
) -> Result<Option<Sequence>, Refusal> {
    match (worker, number) {
        (_, None) => Ok(None),
        (Some(worker), Some(number)) => Ok(Some(Sequence { worker, number, received })),
        (None, Some(_)) => Err(Refusal::malformed(
            "the field \"worker\" is missing; the number of a take needs it",
        )),
    }
}

/// Reads the settlements, the reports of missing handlers with their indexes, the results, progress and stacks, and
/// the values to save. A malformed settlement fails alone.
fn settlements(
    items: UnreadItems,
) -> (Vec<SettleItem>, Vec<(usize, Report)>, ReceiptReports, Saves) {
    let mut reports = Vec::new();
    let mut handler_reports = Vec::new();
    let mut saves = Vec::new();
    let mut previous: Option<Arc<Target>> = None;
    let read = |(index, item)| {
        let mut fields = Fields::of_unread(item, Source::Item(index))?;
        if fields.has("consumer") {
            return Err(fields.invalid("consumer", "belongs beside \"settlements\""));
        }
        let target = read_target(&mut fields, &mut previous)?;
        let (item, report, values) = consume::read_settlement(&mut fields)?;
        if let Outcome::Release(release) = &item.outcome
            && fields.has("task")
        {
            let missing = request::MissingHandler::read(&mut fields)?;
            let report = Report::new(
                Target::clone(&*target.clone()?),
                missing,
                release.delay_ms.unwrap_or(0),
            );
            reports.extend(report.map(|report| (index, report)));
        }
        fields.finish()?;
        saves.extend((!values.is_empty()).then_some((index, values)));
        handler_reports.extend(report.map(|report| (item.receipt.clone(), report)));
        Ok((target?, item.receipt, consume::settlement(item.outcome)))
    };
    let items = items.enumerate().map(read).collect();
    (items, reports, handler_reports, saves)
}

/// Reads a settlement's subscription, which is usually that of the previous one. The inner error is for an invalid name.
fn read_target(
    fields: &mut Fields,
    previous: &mut Option<Arc<Target>>,
) -> Result<Result<Arc<Target>, WireError>, WireError> {
    if let Some(same) = previous
        && fields.is("topic", &same.topic)
        && fields.is("subscription", &same.subscription)
    {
        fields.skip("topic");
        fields.skip("subscription");
        return Ok(Ok(Arc::clone(same)));
    }
    let checked = target(&request::SubscriptionName::read(fields)?).map(Arc::new);
    *previous = checked.clone().ok();
    Ok(checked)
}

pub(crate) fn target(given: &request::SubscriptionName) -> Result<Target, WireError> {
    Ok(Target {
        topic: checked_name(&given.topic, name::check_topic)?,
        subscription: checked_name(&given.subscription, name::check_subscription)?,
    })
}

fn results(settled: Vec<ItemResult>) -> Vec<SettlementResult> {
    let result = |item: ItemResult| match item {
        Ok(Ok(state)) => SettlementResult {
            settled: true,
            state: state.map(|state| Some(Word(state))),
            error: None,
        },
        Ok(Err(reason)) => consume::result(Err(reason)),
        Err(error) => consume::failure(error, None),
    };
    settled.into_iter().map(result).collect()
}
