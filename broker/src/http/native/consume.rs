//! Takes messages from a queue subscription, and settles them by their receipts.

use millpond_protocol::control::RejectKind;
use millpond_protocol::limits::DELAY_MS_MAX;
use millpond_protocol::message::Headers;
use millpond_protocol::{ErrorCode, MessageView, WireError};
use serde_json::{Value, json};

use super::fields::Fields;
use super::offload;
use super::request::{ApiRequest, BATCH_MAX};
use super::response::{Handled, bounded, error_json, ok};
use crate::http::refusal::Refusal;
use crate::service::outcome_unknown;
use crate::service::take::{
    self as service, LeaseKind, NotSettled, Settlement, Take, TakenMessage,
};
use crate::views::{ReceivedMessage, timestamp};

/// The longest wait of one take.
const WAIT_MS_MAX: u64 = 60_000;
/// The longest lease, counted from the take.
const LEASE_MS_MAX: u64 = 12 * 3_600_000;
/// The maximum size of one settlement's result in a response.
const RESULT_BYTES_MAX: usize = 256;

pub(super) async fn take(mut request: ApiRequest) -> Handled {
    let mut fields = request.object()?;
    let (topic, subscription) = request.names();
    let take = Take {
        topic,
        subscription,
        count: fields.count("count", 1, BATCH_MAX)?.unwrap_or(1),
        wait_ms: fields.ms("wait", WAIT_MS_MAX)?.unwrap_or(0),
        lease_ms: lease_ms(&mut fields)?,
        kind: LeaseKind::Native,
    };
    fields.finish()?;
    request.permits.release_body();
    let taken = service::take(&request.context, &request.caller, take).await?;
    request.permits.keep(taken.memory);
    let bytes = taken.messages.iter().map(|one| one.message.len()).sum();
    let respond = || {
        let mut body = json!({});
        body["messages"] = taken.messages.iter().map(view).collect();
        ok(&body)
    };
    offload::convert(bytes, respond).await
}

fn view(taken: &TakenMessage) -> Value {
    let message = MessageView::split(&taken.message)
        .ok()
        .map(|(view, _)| view);
    let own_headers = message.iter().flat_map(MessageView::headers);
    let received = ReceivedMessage {
        offset: taken.offset.0,
        attempt: taken.attempt,
        published_at: timestamp::rfc3339(taken.published_at),
        key: message.map_or(&[], |view| view.key()),
        headers: Headers::new(&taken.extra)
            .chain(own_headers)
            .flatten()
            .collect(),
        payload: message.map_or(&[], |view| view.payload()),
    };
    let mut view = bounded(received.json());
    view["receipt"] = json!(taken.receipt);
    if message.is_none() {
        view["damaged"] = json!(true);
    }
    view
}

pub(super) async fn settle(mut request: ApiRequest) -> Handled {
    let settlements = offload::convert(request.body.len(), || request.items(settlement)).await?;
    request
        .reserve_response(settlements.len() * RESULT_BYTES_MAX)
        .await?;
    // The settlements stay in the shard's inbox if the client leaves, so a task keeps the request and its permits.
    let settling = request.context.tasks.clone().spawn(async move {
        let (topic, subscription) = request.names();
        let results = service::settle(
            &request.context,
            &request.caller,
            &topic,
            &subscription,
            settlements,
        )
        .await;
        drop(request);
        results
    });
    let results = settling.await.map_err(|_| outcome_unknown())??;
    let failed = results.iter().filter(|result| result.is_err()).count();
    ok(&json!({
        "settled": results.len() - failed,
        "failed": failed,
        "results": results.into_iter().map(result).collect::<Value>(),
    }))
}

fn settlement(fields: &mut Fields) -> Result<(String, Settlement), Refusal> {
    let receipt = fields.text("receipt")?;
    let receipt = receipt.ok_or_else(|| fields.invalid("receipt", "is missing"))?;
    let code = |fields: &mut Fields| {
        fields
            .count("code", 0, u32::MAX)
            .map(Option::unwrap_or_default)
    };
    let reason = |fields: &mut Fields| fields.text("reason").map(Option::unwrap_or_default);
    let settlement = match fields.text("outcome")?.as_deref() {
        Some("ack") => Settlement::Ack,
        Some("nack") => Settlement::Nack {
            delay_ms: fields.ms("delay", DELAY_MS_MAX)?,
            code: code(fields)?,
            reason: reason(fields)?,
        },
        Some("reject") => Settlement::Reject {
            kind: fields.decode("kind")?.unwrap_or(RejectKind::Rejected),
            code: code(fields)?,
            reason: reason(fields)?,
        },
        Some("release") => Settlement::Release {
            delay_ms: fields.ms("delay", DELAY_MS_MAX)?,
        },
        Some("extend") => Settlement::Extend {
            lease_ms: lease_ms(fields)?,
        },
        _ => return Err(fields.invalid("outcome", "must be ack, nack, reject, release or extend")),
    };
    Ok((receipt, settlement))
}

/// Reads `lease`. A lease of zero would count as a failed attempt before the client has seen the message.
fn lease_ms(fields: &mut Fields) -> Result<Option<u64>, Refusal> {
    match fields.ms("lease", LEASE_MS_MAX)? {
        Some(0) => Err(fields.invalid("lease", "must be at least 1ms")),
        lease_ms => Ok(lease_ms),
    }
}

fn result(result: Result<(), NotSettled>) -> Value {
    let (code, text, state) = match result {
        Ok(()) => return json!({"settled": true}),
        Err(NotSettled::InvalidReceipt) => (
            ErrorCode::Malformed,
            "this is not a receipt of this subscription",
            None,
        ),
        Err(NotSettled::LeaseLost(state)) => (
            ErrorCode::LeaseLost,
            "the lease had already ended",
            Some(state),
        ),
        Err(NotSettled::TooLong) => (
            ErrorCode::LimitReached,
            "a lease cannot last more than 12h from the take",
            None,
        ),
    };
    json!({"settled": false, "state": state, "error": error_json(&WireError::new(code, text))})
}
