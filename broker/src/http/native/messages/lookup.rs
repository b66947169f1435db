//! Shows the states of messages, or waits for their end, and counts the messages of a subscription by state.

use std::time::Duration;

use millpond_api::json::request::{
    Fields, Request, SoughtMessage, SoughtMessages, Source, StateQuery,
};
use millpond_api::json::{Counts, LookupResult, MessageSummary};
use millpond_protocol::limits::IDEMPOTENCY_KEY_BYTES_MAX;
use millpond_protocol::name;

use crate::http::native::io::request::{ApiRequest, checked_name};
use crate::http::native::io::response::{Handled, ok, ok_text};
use crate::http::refusal::Refusal;
use crate::service::admin::lookup::{self, Found, Lookup, MessageName, Outcome, Room};

pub(crate) async fn state(mut request: ApiRequest) -> Handled {
    let query: StateQuery = request.query()?;
    let wait = Duration::from_millis(query.wait_ms);
    let lookup = lookup_of(query.message)?;
    let room = room_of(&request);
    match lookup::look_up(&request.context, &request.caller, lookup, wait, room).await? {
        Some(found) => {
            let text = summary_of(&found).text(&found.explanation);
            if !found.explanation.saved.is_empty() {
                request.reserve_response(text.len()).await?;
            }
            ok_text(text)
        }
        None => ok(&MessageSummary::unknown()),
    }
}

pub(crate) async fn states(mut request: ApiRequest) -> Handled {
    let given: SoughtMessages = request.read()?;
    let mut lookups = Vec::new();
    let mut outcomes = Vec::new();
    for (index, item) in given.messages.into_iter().enumerate() {
        let item = Fields::of(item, Source::Item(index)).and_then(SoughtMessage::read_all);
        match item.map_err(Refusal::from).and_then(lookup_of) {
            Ok(lookup) => lookups.push((index, lookup)),
            Err(refusal) => outcomes.push((index, Outcome::Refused(refusal.error))),
        }
    }
    // A malformed item ends the wait, as any other refusal does.
    let wait_ms = if outcomes.is_empty() { given.wait_ms } else { 0 };
    let asked = lookup::Request {
        lookups,
        wait: (given.wait_ms > 0).then_some(Duration::from_millis(wait_ms)),
        room: room_of(&request),
        series: given.waiter.map(|name| (name, given.sequence)),
        memory: request.permits.take_body(),
    };
    let response = lookup::look_up_many(&request.context, &request.caller, asked).await?;
    request.permits.keep(response.memory);
    outcomes.extend(response.outcomes);
    outcomes.sort_by_key(|(index, _)| *index);
    let results = Vec::from_iter(outcomes.into_iter().map(result_text)).join(",");
    ok_text(format!("{{\"results\":[{results}]}}"))
}

pub(crate) async fn counts(request: ApiRequest) -> Handled {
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

fn room_of(request: &ApiRequest) -> Room {
    if request.permits.is_crowded() { Room::Crowded } else { Room::Ample }
}

fn result_text((index, outcome): (usize, Outcome)) -> String {
    let mut result = LookupResult { index, ..LookupResult::default() };
    let mut explanation = None;
    match &outcome {
        Outcome::Found(found) => {
            (result.message, explanation) = (Some(summary_of(found)), Some(&found.explanation))
        }
        Outcome::Unknown => result.message = Some(MessageSummary::unknown()),
        Outcome::Identified(id) => result.id = Some(id.to_string()),
        Outcome::Refused(error) => {
            let Refusal { status, error } = error.clone().into();
            result.status = Some(status.as_u16());
            result.error = Some(error.into());
        }
    }
    result.text(explanation)
}

fn summary_of(found: &Found) -> MessageSummary<'_> {
    MessageSummary {
        id: Some(found.id.to_string()),
        topic: Some(&found.topic),
        subscription: found.subscription.as_deref(),
        offset: Some(found.offset.0),
        ..MessageSummary::from(&found.explanation)
    }
}

fn lookup_of(query: SoughtMessage) -> Result<Lookup, Refusal> {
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
    Ok(Lookup { name, topic: topic.transpose()?, subscription: subscription.transpose()? })
}
