//! Shows the state of one message, or waits for its end, and counts the messages of a subscription by state.

use std::time::Duration;

use millpond_api::internal::{Counts, MessageSummary, StateQuery};
use millpond_protocol::limits::IDEMPOTENCY_KEY_BYTES_MAX;
use millpond_protocol::name;

use super::request::{ApiRequest, checked_name};
use super::response::{Handled, ok, ok_text};
use crate::http::refusal::Refusal;
use crate::service::admin::lookup::{self, Lookup, MessageName, Room};

pub(super) async fn state(mut request: ApiRequest) -> Handled {
    let query: StateQuery = request.query()?;
    let wait = Duration::from_millis(query.wait_ms);
    let room = match request.permits.is_crowded() {
        true => Room::Crowded,
        false => Room::Ample,
    };
    let (context, caller) = (&request.context, &request.caller);
    let Some(found) = lookup::look_up(context, caller, lookup_of(query)?, wait, room).await? else {
        return ok(&MessageSummary::unknown());
    };
    let summary = MessageSummary {
        id: Some(found.id.to_string()),
        topic: Some(&found.topic),
        subscription: found.subscription.as_deref(),
        offset: Some(found.offset.0),
        ..MessageSummary::from(&found.explanation)
    };
    ok_text(summary.text(&found.explanation))
}

pub(super) async fn counts(request: ApiRequest) -> Handled {
    let counting = lookup::count(&request.context, &request.caller, request.target());
    let (counts, ledger) = counting.await?;
    ok(&Counts {
        ready: counts.ready,
        running: counts.running,
        delayed: counts.delayed,
        retrying: counts.retrying,
        dead: counts.dead,
        succeeded: ledger.as_ref().map_or(0, |ledger| ledger.acked),
        cancelled: ledger.as_ref().map_or(0, |ledger| ledger.cancelled),
    })
}

fn lookup_of(query: StateQuery) -> Result<Lookup, Refusal> {
    let name = match (query.id, query.idempotency_key) {
        (Some(id), None) => MessageName::Id(id.parse()?),
        (None, Some(key)) if !(1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&key.len()) => {
            return Err(Refusal::malformed(format!(
                "the idempotency key has {} bytes, but must have 1 to {IDEMPOTENCY_KEY_BYTES_MAX}",
                key.len()
            )));
        }
        (None, Some(key)) if query.topic.is_some() => MessageName::Key(key),
        _ => {
            let text = "give either the parameter \"id\", or \"topic\" and \"idempotency_key\"";
            return Err(Refusal::malformed(text));
        }
    };
    let topic = query.topic.map(|it| checked_name(&it, name::check_topic));
    let subscription = (query.subscription).map(|it| checked_name(&it, name::check_subscription));
    Ok(Lookup {
        name,
        topic: topic.transpose()?,
        subscription: subscription.transpose()?,
    })
}
