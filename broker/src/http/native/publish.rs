//! Publishes one message whose payload is the body, or batches of messages in JSON.

use std::collections::HashSet;

use bytes::Bytes;
use futures_util::future::join_all;
use millpond_api::internal::{
    self, BatchResult, BatchResults, CoalesceOptions, NewBatch, NewBatches, PublishedBatch,
};
use millpond_api::json::request::{
    BATCH_MAX, Fields, MessageOptions, NewMessage, Request, Source, query,
};
use millpond_api::json::{self, Time};
use millpond_parse::duration;
use millpond_protocol::limits::{IDEMPOTENCY_KEY_BYTES_MAX, MESSAGE_BYTES_MAX};
use millpond_protocol::message::{FIXED_BYTES, numbered_key};
use millpond_protocol::{ErrorCode, Message, WireError, name};
use serde_json::Value;

use super::body::Verbatim;
use super::offload;
use super::request::{ApiRequest, checked_name};
use super::response::{Handled, ok_fast};
use crate::http::refusal::Refusal;
use crate::service::publish::{Published, publish};

/// The maximum size of one message's entry in a response.
const STORED_BYTES_MAX: usize = 144;
/// The maximum size that a key from the `Idempotency-Key` header adds to a message, beyond its own.
const KEY_OVERHEAD_BYTES: usize = 72;
/// The memory for one of many batches while it is in progress, which also covers its error in the response.
const BATCH_OVERHEAD_BYTES: usize = 1_024;

/// A topic and its messages, or the reason why they are malformed.
type Batch = Result<(String, Vec<Message>), WireError>;

pub(super) async fn single(mut request: ApiRequest) -> Handled {
    let query::Publish { options, header } = request.query()?;
    let mut message = with_options(options, request.idempotency_key.take(), &request.url)?;
    for header in header.unwrap_or_default() {
        let Some((name, value)) = header.split_once('=') else {
            return Err(request
                .url
                .invalid("header", "must have the form NAME=VALUE")
                .into());
        };
        message
            .headers
            .push((name.to_owned(), value.to_owned().into()));
    }
    message = coalesced(message, &request.query()?, &request.url)?;
    message.payload = request.body;
    if let Some(context) = &request.trace {
        message = message.trace_context(context);
    }
    let published = publish(
        &request.context,
        &request.caller,
        &request.topic,
        &[message],
        request.permits,
    )
    .await?;
    ok_fast(&stored(&published, 0))
}

pub(super) async fn batch(mut request: ApiRequest) -> Handled {
    let read = |fields: &mut Fields| message(internal::NewMessage::read(fields)?, fields);
    let items = offload::convert(request.body.len(), || {
        request.items(Verbatim::Payloads(2), read)
    });
    let mut messages: Vec<_> = items.await?.into_iter().collect::<Result<_, _>>()?;
    if messages.is_empty() {
        return Err(Refusal::malformed("the batch has no messages"));
    }
    // The added keys exist twice: in the messages, and in their encoding.
    let key_bytes = request
        .idempotency_key
        .as_ref()
        .map_or(0, |key| 2 * (key.len() + KEY_OVERHEAD_BYTES));
    request
        .reserve_response(messages.len() * (STORED_BYTES_MAX + key_bytes))
        .await?;
    let query::PublishBatch { unique } = request.query()?;
    if let Some(key) = claimed_key(None, request.idempotency_key.take(), unique, &request.url)? {
        let keyed = (0..)
            .zip(messages)
            .map(|(index, message)| match message.idempotency_key() {
                Some(_) => message,
                None => with_key(message, &numbered_key(&key, index), unique),
            });
        messages = keyed.collect();
    }
    add_trace(
        &mut request,
        messages.iter_mut().collect(),
        MESSAGE_BYTES_MAX,
    );
    let published = publish(
        &request.context,
        &request.caller,
        &request.topic,
        &messages,
        request.permits,
    )
    .await?;
    let stored = (0..messages.len()).map(|index| stored(&published, index));
    ok_fast(&PublishedBatch {
        messages: stored.collect(),
    })
}

pub(super) async fn batches(mut request: ApiRequest) -> Handled {
    let mut batches = offload::convert(request.body.len(), || read_batches(&mut request)).await?;
    let overhead_bytes = batches.len() * BATCH_OVERHEAD_BYTES;
    let messages = Vec::from_iter(batches.iter_mut().flatten().flat_map(|(_, all)| all));
    request
        .reserve_response(overhead_bytes + messages.len() * STORED_BYTES_MAX)
        .await?;
    add_trace(&mut request, messages, MESSAGE_BYTES_MAX);
    // All are submitted before any is awaited, so that they can share a commit.
    let running = Vec::from_iter(
        batches
            .into_iter()
            .map(|batch| publish_batch(&request, batch)),
    );
    let batches = join_all(running).await;
    ok_fast(&BatchResults { batches })
}

async fn publish_batch(request: &ApiRequest, batch: Batch) -> BatchResult {
    let (context, permits) = (&request.context, request.permits.clone());
    let published = match batch {
        Ok((topic, messages)) => {
            publish(context, &request.caller, &topic, &messages, permits).await
        }
        Err(error) => Err(error),
    };
    let mut result = BatchResult::default();
    match published.map_err(Refusal::from) {
        Ok(published) => {
            let indexes = 0..published.messages.len();
            result.messages = Some(indexes.map(|index| stored(&published, index)).collect());
        }
        Err(Refusal { status, error }) => {
            // The request succeeds, which must not hide a full topic from the metrics.
            context.metrics.api.responded("native", status.as_u16());
            (result.status, result.error) = (Some(status.as_u16()), Some(error.into()));
        }
    }
    result
}

fn read_batches(request: &mut ApiRequest) -> Result<Vec<Batch>, Refusal> {
    let NewBatches { batches } = request.read_with_payloads(5)?;
    let lists = batches.iter().filter_map(|it| it["messages"].as_array());
    let count: usize = lists.map(Vec::len).sum();
    if count > BATCH_MAX as usize {
        let text = format!("the batches have {count} messages, but the limit is {BATCH_MAX}");
        return Err(WireError::new(ErrorCode::TooLarge, text).into());
    }
    let batches = Vec::from_iter(batches.into_iter().enumerate().map(read_batch));
    // A topic's second batch could overtake its first, or be stored without it.
    let mut seen = HashSet::with_capacity(batches.len());
    if let Some((topic, _)) = batches
        .iter()
        .flatten()
        .find(|(topic, _)| !seen.insert(topic))
    {
        return Err(Refusal::malformed(format!(
            "the topic {topic:?} is listed twice"
        )));
    }
    Ok(batches)
}

fn read_batch((index, item): (usize, Value)) -> Batch {
    let given = NewBatch::read_all(Fields::of(item, Source::Item(index))?)?;
    let topic = checked_name(&given.topic, name::check_topic)?;
    let read = |(index, item)| {
        let mut fields = Fields::of(item, Source::Item(index))?;
        let message = message(internal::NewMessage::read(&mut fields)?, &fields)?;
        fields.finish().map(|()| message)
    };
    let messages = given.messages.into_iter().enumerate().map(read);
    Ok((topic, messages.collect::<Result<_, _>>()?))
}

/// Adds the request's trace context to the messages of a batch, which may grow to `bytes_max`.
pub(super) fn add_trace(request: &mut ApiRequest, messages: Vec<&mut Message>, bytes_max: usize) {
    let Some(context) = request.trace.take() else {
        return;
    };
    let added_bytes = messages.len() * (context.encoded_bytes() + FIXED_BYTES);
    let own_bytes: usize = messages.iter().map(|message| message.encoded_bytes()).sum();
    // Tracing must neither delay nor fail a publish, so the context is dropped if there is no room for it.
    // The added headers exist twice: in the messages, and in their encoding.
    if own_bytes + added_bytes <= bytes_max && request.try_reserve(2 * added_bytes) {
        for message in messages {
            *message = std::mem::take(message).trace_context(&context);
        }
    }
}

fn stored(published: &Published, index: usize) -> internal::Published {
    let message = published.messages[index];
    let common = json::Published {
        offset: message.offset.0,
        duplicate: message.is_repeat,
        published_at: (!message.is_repeat).then_some(Time(published.at)),
    };
    let id = published.id(index).to_string();
    internal::Published { common, id }
}

/// Checks a message of a batch. `fields` are those it was read from, and name the item in an error.
pub(super) fn message(given: internal::NewMessage, fields: &Fields) -> Result<Message, WireError> {
    let NewMessage {
        options,
        payload,
        headers,
    } = given.message;
    let mut message = with_options(options, None, fields)?;
    let problem = "is missing; give it, or give \"payload_base64\"";
    message.payload = payload.ok_or_else(|| fields.invalid("payload", problem))?;
    message.headers.extend(headers.unwrap_or_default());
    coalesced(message, &given.coalesce, fields)
}

fn coalesced(
    message: Message,
    options: &CoalesceOptions,
    fields: &Fields,
) -> Result<Message, WireError> {
    let applied = options.apply(message);
    applied.map_err(|(name, problem)| fields.invalid(name, problem))
}

/// Returns a message without a payload. `header_key` is the value of `Idempotency-Key`.
fn with_options(
    options: MessageOptions,
    header_key: Option<Bytes>,
    fields: &Fields,
) -> Result<Message, WireError> {
    let MessageOptions {
        key,
        delay_ms,
        ttl_ms,
        priority,
        max_attempts,
        backoff_initial_ms,
        idempotency_key,
        unique,
    } = options;
    let (delay_ms, ttl_ms) = (delay_ms.unwrap_or(0), ttl_ms.unwrap_or(0));
    if ttl_ms > 0 && ttl_ms <= delay_ms {
        let delay = duration::format_exact(delay_ms);
        let problem = format!("must be longer than the delay of {delay}, which counts towards it");
        return Err(fields.invalid("ttl", problem));
    }
    if backoff_initial_ms == Some(0) {
        // In a message, 0 stands for the subscription's backoff.
        return Err(fields.invalid("backoff_initial", "must be at least 1ms"));
    }
    let mut message = Message {
        key: key.unwrap_or_default(),
        delay_ms,
        ttl_ms,
        max_attempts: max_attempts.unwrap_or(0) as u16,
        backoff_initial_ms: backoff_initial_ms.unwrap_or(0) as u32,
        ..Message::default()
    };
    if let Some(priority) = priority {
        message = message.with_priority(priority as u8);
    }
    Ok(
        match claimed_key(idempotency_key, header_key, unique, fields)? {
            Some(key) => with_key(message, &key, unique),
            None => message,
        },
    )
}

/// Returns the idempotency key, from a field or from the header.
fn claimed_key(
    key: Option<String>,
    header_key: Option<Bytes>,
    is_unique: bool,
    fields: &Fields,
) -> Result<Option<Bytes>, WireError> {
    match (key, header_key) {
        (Some(_), Some(_)) => Err(fields.invalid(
            "idempotency_key",
            "cannot be combined with the Idempotency-Key header",
        )),
        (Some(key), None) if !(1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&key.len()) => Err(fields
            .invalid(
                "idempotency_key",
                format!("must have 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes"),
            )),
        (None, None) if is_unique => Err(fields.invalid("unique", "needs an idempotency key")),
        (key, header_key) => Ok(key.map(Bytes::from).or(header_key)),
    }
}

fn with_key(message: Message, key: &[u8], is_unique: bool) -> Message {
    match is_unique {
        true => message.with_unique_key(key),
        false => message.with_idempotency_key(key),
    }
}
