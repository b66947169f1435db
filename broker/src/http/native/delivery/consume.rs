//! Takes messages from a queue subscription, and settles them by their receipts.

use millpond_api::json::request::{
    self as given, Fields, Outcome, ProgressField, Request, ResultFields, StackField,
};
use millpond_api::json::{SettlementResult, Word};
use millpond_protocol::call::SavedValue;
use millpond_protocol::control::{MessageState, RejectKind};
use millpond_protocol::{ErrorCode, WireError};
use millpond_queue::Report;

use super::{direct, saved_values};
use crate::http::native::io::body::Verbatim;
use crate::http::native::io::offload;
use crate::http::native::io::request::ApiRequest;
use crate::http::native::io::response::{Handled, ok_direct};
use crate::http::refusal::Refusal;
use crate::service::consuming::take::reports::ReceiptReports;
use crate::service::consuming::take::saved_values::Saves;
use crate::service::consuming::take::{self as service, LeaseKind, NotSettled, Settlement, Take};
use crate::service::outcome_unknown;

/// The maximum size of one settlement's result in a response.
pub(super) const RESULT_BYTES_MAX: usize = 256;
/// Its size if the settlement has succeeded, with some room for the rest of the response.
pub(super) const SUCCESS_BYTES: usize = 24;

pub(crate) async fn take(mut request: ApiRequest) -> Handled {
    let given::Take { count, wait_ms, lease_ms, consumer } = request.read()?;
    let (topic, subscription) = request.names();
    let take = Take {
        topic,
        subscription,
        count,
        wait_ms,
        lease_ms,
        kind: LeaseKind::Native,
        consumer,
        is_crowded: request.permits.is_crowded(),
        end_wait: request.permits.end_wait(),
    };
    request.permits.release_body();
    let mut taken = service::take(&request.context, &request.caller, take).await?;
    service::saved_values::load(&request.context, &mut taken).await?;
    request.permits.keep(taken.memory.drain(..));
    let respond = || ok_direct(&direct::taken(&taken), direct::expected_bytes(&taken));
    offload::convert(taken.bytes(), respond).await
}

pub(crate) async fn settle(mut request: ApiRequest) -> Handled {
    let Settlements { consumer, settlements, reports, saves, malformed } =
        offload::convert(request.body.len(), || read_settlements(&mut request)).await?;
    let error_bytes: usize = malformed.iter().flatten().map(|error| 2 * error.message.len()).sum();
    request.reserve_response(malformed.len() * RESULT_BYTES_MAX + error_bytes).await?;
    // The settlements stay in the shard's inbox if the client leaves, so a task keeps the request and its permits.
    let settling = request.context.tasks.clone().spawn(async move {
        if !saves.is_empty() {
            let settling = saved_values::settle(&request, consumer, settlements, reports, saves);
            let results = Box::pin(settling).await?.into_iter();
            return Ok(Vec::from_iter(results.map(|item| match item {
                Ok(settled) => result(settled.map(drop)),
                Err(error) => failure(error, None),
            })));
        }
        let (topic, subscription) = request.names();
        let results = service::settle(
            &request.context,
            &request.caller,
            &topic,
            &subscription,
            consumer,
            settlements,
            reports,
        )
        .await;
        drop(request);
        results.map(|results| Vec::from_iter(results.into_iter().map(result)))
    });
    let results = settling.await.map_err(|_| outcome_unknown())??;
    let mut results = results.into_iter();
    let in_order = malformed.into_iter().filter_map(|error| match error {
        Some(error) => Some(failure(error, None)),
        None => results.next(),
    });
    respond_settled(&Vec::from_iter(in_order))
}

pub(super) fn respond_settled(results: &[SettlementResult]) -> Handled {
    ok_direct(&direct::settled(results), results.len() * SUCCESS_BYTES)
}

/// The body of a request to settle.
#[derive(Default)]
struct Settlements {
    consumer: Option<String>,
    /// The well-formed items, each with its receipt.
    settlements: Vec<(String, Settlement)>,
    reports: ReceiptReports,
    saves: Saves,
    /// For each item, the reason if it is malformed.
    malformed: Vec<Option<WireError>>,
}

/// Reads the settlements. A malformed one fails alone, so that the others keep their effect, unless all are malformed.
fn read_settlements(request: &mut ApiRequest) -> Result<Settlements, Refusal> {
    let mut read = Settlements::default();
    for item in request.items(Verbatim::Reasons(2), read_settlement)? {
        let added = item.and_then(|(item, report, values)| {
            if let Some(name) = &item.consumer
                && read.consumer.get_or_insert_with(|| name.clone()) != name
            {
                let text = "the field \"consumer\" differs from an earlier item's; send a request for each consumer";
                return Err(WireError::new(ErrorCode::Malformed, text));
            }
            read.reports.extend(report.map(|report| (item.receipt.clone(), report)));
            read.saves.extend((!values.is_empty()).then_some((read.settlements.len(), values)));
            read.settlements.push((item.receipt, settlement(item.outcome)));
            Ok(())
        });
        read.malformed.push(added.err());
    }
    match read.malformed.first() {
        Some(Some(error)) if read.settlements.is_empty() => Err(error.clone().into()),
        _ => Ok(read),
    }
}

/// Reads a settlement, and the report and the values to save that its outcome may have.
pub(super) fn read_settlement(
    fields: &mut Fields,
) -> Result<(given::Settlement, Option<Report>, Vec<SavedValue>), WireError> {
    let item = given::Settlement::read(fields)?;
    let report = match item.outcome {
        Outcome::Ack => result_report(ResultFields::read(fields)?),
        Outcome::Nack(_) | Outcome::Reject(_) => {
            StackField::read(fields)?.stack.filter(|it| !it.is_empty()).map(Report::Stack)
        }
        Outcome::Extend(_) => ProgressField::read(fields)?.progress.map(Report::Progress),
        Outcome::Release(_) | Outcome::GiveBack => None,
    };
    let values = saved_values::read(&item.outcome, fields)?;
    Ok((item, report, values))
}

pub(super) fn result_report(given: ResultFields) -> Option<Report> {
    given.result.map(Report::Result).or(given.result_error.map(Report::ResultError))
}

pub(super) fn settlement(outcome: Outcome) -> Settlement {
    match outcome {
        Outcome::Ack => Settlement::Ack,
        Outcome::Nack(given::Nack { delay_ms, failure }) => Settlement::Nack {
            delay_ms,
            code: failure.code,
            reason: failure.reason.unwrap_or_default(),
        },
        Outcome::Reject(given::Reject { kind, failure }) => Settlement::Reject {
            kind: kind.unwrap_or(RejectKind::Rejected),
            code: failure.code,
            reason: failure.reason.unwrap_or_default(),
        },
        Outcome::Release(given::Release { delay_ms }) => Settlement::Release { delay_ms },
        Outcome::Extend(given::Extend { lease_ms }) => Settlement::Extend { lease_ms },
        Outcome::GiveBack => Settlement::GiveBack,
    }
}

pub(super) fn result(result: Result<(), NotSettled>) -> SettlementResult {
    let (code, text, state) = match result {
        Ok(()) => {
            return SettlementResult { settled: true, state: None, error: None };
        }
        Err(NotSettled::InvalidReceipt) => {
            (ErrorCode::Malformed, "this is not a receipt of this subscription", None)
        }
        Err(NotSettled::LeaseLost(state)) => {
            (ErrorCode::LeaseLost, "the lease had already ended", Some(state))
        }
        Err(NotSettled::TooLong) => {
            (ErrorCode::LimitReached, "a lease cannot last more than 12h from the take", None)
        }
    };
    failure(WireError::new(code, text), state)
}

pub(super) fn failure(error: WireError, state: Option<MessageState>) -> SettlementResult {
    SettlementResult { settled: false, state: Some(state.map(Word)), error: Some(error.into()) }
}
