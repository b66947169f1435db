//! Publishes one message whose payload is the body, or batches of messages in JSON.

use std::collections::HashSet;

use bytes::Bytes;
use futures_util::future::join_all;
use millpond_api::json::request::{
    BATCH_MAX, CoalesceOptions, Fields, MessageOptions, NewBatch, NewBatches, NewMessage, Request,
    Source, query,
};
use millpond_parse::duration;
use millpond_protocol::limits::{IDEMPOTENCY_KEY_BYTES_MAX, MESSAGE_BYTES_MAX};
use millpond_protocol::message::{
    FIXED_BYTES, IDEMPOTENCY_KEY_HEADER, UNIQUE_KEY_HEADER, numbered_key,
};
use millpond_protocol::{ErrorCode, Message, WireError, name};
use smallvec::SmallVec;

use super::direct;
use crate::http::native::io::body::Verbatim;
use crate::http::native::io::offload;
use crate::http::native::io::request::{ApiRequest, checked_name};
use crate::http::native::io::response::{Handled, ok_direct};
use crate::http::refusal::Refusal;
use crate::service::publishing::publish::{Published, publish};

/// The maximum size of one message's entry in a response.
const STORED_BYTES_MAX: usize = 144;
/// The maximum size that a key from the `Idempotency-Key` header adds to a message, beyond its own.
const KEY_OVERHEAD_BYTES: usize = 72;
/// The memory for one of many batches while it is in progress, which also covers its error in the response.
const BATCH_OVERHEAD_BYTES: usize = 1_024;

/// A topic and its messages, or the reason why they are malformed.
type Batch = Result<(String, Vec<Message>), WireError>;

pub(crate) async fn single(mut request: ApiRequest) -> Handled {
    let query::Publish { options, header } = request.query()?;
    let mut message =
        with_options(options, Vec::new(), request.idempotency_key.take(), &request.url)?;
    for header in header.unwrap_or_default() {
        let Some((name, value)) = header.split_once('=') else {
            return Err(request.url.invalid("header", "must have the form NAME=VALUE").into());
        };
        message.headers.push((name.to_owned(), value.to_owned().into()));
    }
    message = coalesced(message, &request.query()?, &request.url)?;
    message.payload = request.body;
    if let Some(context) = &request.trace {
        message = message.trace_context(context);
    }
    let published = publish(
        &request.context,
        &request.caller,
        request.topic,
        [message],
        request.permits.if_any(),
    )
    .await?;
    ok_direct(&direct::published(&published, 0), STORED_BYTES_MAX)
}

pub(crate) async fn batch(mut request: ApiRequest) -> Handled {
    let mut messages = offload::convert(request.body.len(), || read_messages(&mut request)).await?;
    if messages.is_empty() {
        return Err(Refusal::malformed("the batch has no messages"));
    }
    // The added keys exist twice: in the messages, and in their encoding.
    let key_bytes =
        request.idempotency_key.as_ref().map_or(0, |key| 2 * (key.len() + KEY_OVERHEAD_BYTES));
    request.reserve_response(messages.len() * (STORED_BYTES_MAX + key_bytes)).await?;
    let query::PublishBatch { unique } = request.query()?;
    if let Some(key) = claimed_key(None, request.idempotency_key.take(), unique, &request.url)? {
        for (index, message) in (0..).zip(&mut messages) {
            if message.idempotency_key().is_none() {
                let key = numbered_key(&key, index).into();
                message.headers.push(key_header(key, unique));
            }
        }
    }
    add_trace(&mut request, messages.iter_mut(), MESSAGE_BYTES_MAX);
    let published = publish(
        &request.context,
        &request.caller,
        request.topic,
        messages,
        request.permits.if_any(),
    )
    .await?;
    let bytes = published.messages.len() * STORED_BYTES_MAX;
    ok_direct(&direct::batch(Ok(&published)), bytes)
}

fn read_messages(request: &mut ApiRequest) -> Result<SmallVec<Message, 1>, Refusal> {
    let items = request.items(Verbatim::Payloads(2), read_message)?;
    let mut messages = SmallVec::with_capacity(items.len());
    for message in items {
        messages.push(message?);
    }
    Ok(messages)
}

pub(crate) fn read_message(fields: &mut Fields) -> Result<Message, WireError> {
    message(NewMessage::read(fields)?, fields)
}

pub(crate) async fn batches(mut request: ApiRequest) -> Handled {
    let mut batches = offload::convert(request.body.len(), || read_batches(&mut request)).await?;
    let overhead_bytes = batches.len() * BATCH_OVERHEAD_BYTES;
    let messages = Vec::from_iter(batches.iter_mut().flatten().flat_map(|(_, all)| all));
    let bytes = messages.len() * STORED_BYTES_MAX;
    request.reserve_response(overhead_bytes + bytes).await?;
    add_trace(&mut request, messages.into_iter(), MESSAGE_BYTES_MAX);
    // All are submitted before any is awaited, so that they can share a commit.
    let running = Vec::from_iter(batches.into_iter().map(|batch| publish_batch(&request, batch)));
    let results = join_all(running).await;
    ok_direct(&direct::batches(&results), bytes)
}

async fn publish_batch(request: &ApiRequest, batch: Batch) -> Result<Published, Refusal> {
    let context = &request.context;
    let permits = request.permits.if_any();
    let published = match batch {
        Ok((topic, messages)) => publish(context, &request.caller, topic, messages, permits).await,
        Err(error) => Err(error),
    };
    // The request succeeds, which must not hide a full topic from the metrics.
    let count = |it: &Refusal| context.metrics.api.responded("native", it.status.as_u16());
    published.map_err(Refusal::from).inspect_err(count)
}

fn read_batches(request: &mut ApiRequest) -> Result<Vec<Batch>, Refusal> {
    let NewBatches { batches } = request.read_with_payloads(5)?;
    let fields = |(index, item)| Fields::of_unread(item, Source::Item(index));
    let batches = Vec::from_iter(batches.enumerate().map(fields));
    let counts = batches.iter().flatten().map(|it| it.item_count("messages"));
    let count: usize = counts.flatten().sum();
    if count > BATCH_MAX as usize {
        let text = format!("the batches have {count} messages, but the limit is {BATCH_MAX}");
        return Err(WireError::new(ErrorCode::TooLarge, text).into());
    }
    let batches = Vec::from_iter(batches.into_iter().map(|it| read_batch(it?)));
    // A topic's second batch could overtake its first, or be stored without it.
    let mut seen = HashSet::with_capacity(batches.len());
    if let Some((topic, _)) = batches.iter().flatten().find(|(topic, _)| !seen.insert(topic)) {
        return Err(Refusal::malformed(format!("the topic {topic:?} is listed twice")));
    }
    Ok(batches)
}

fn read_batch(fields: Fields) -> Batch {
    let given = NewBatch::read_all(fields)?;
    let topic = checked_name(given.topic, name::check_topic)?;
    let mut messages = Vec::with_capacity(given.messages.len());
    for (index, item) in given.messages.enumerate() {
        let mut fields = Fields::of_unread(item, Source::Item(index))?;
        messages.push(read_message(&mut fields)?);
        fields.finish()?;
    }
    Ok((topic, messages))
}

/// Adds the request's trace context to the messages of a batch, which may grow to `bytes_max`.
pub(super) fn add_trace<'a>(
    request: &mut ApiRequest,
    messages: impl Iterator<Item = &'a mut Message>,
    bytes_max: usize,
) {
    let Some(context) = request.trace.take() else {
        return;
    };
    let messages = Vec::from_iter(messages);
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

/// Checks a message of a batch. `fields` are those it was read from, and name the item in an error.
pub(super) fn message(given: NewMessage, fields: &Fields) -> Result<Message, WireError> {
    let NewMessage { options, payload, headers, coalesce } = given;
    let mut message = with_options(options, headers.unwrap_or_default(), None, fields)?;
    let problem = "is missing; give it, or give \"payload_base64\"";
    message.payload = payload.ok_or_else(|| fields.invalid("payload", problem))?;
    coalesced(message, &coalesce, fields)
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
    mut headers: Vec<(String, Bytes)>,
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
    let delay_ms = delay_ms.unwrap_or(0);
    if ttl_ms == Some(0) {
        // In a message, 0 stands for no time to live. The sender may have computed it from a deadline that has passed.
        return Err(fields.invalid("ttl", "must be at least 1ms; leave it out, or skip the send"));
    }
    let ttl_ms = ttl_ms.unwrap_or(0);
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
    // The options precede the given headers, and replace none: the check of the message refuses a repeated one.
    if let Some(key) = claimed_key(idempotency_key, header_key, unique, fields)? {
        headers.insert(0, key_header(key, unique));
    }
    if let Some(priority) = priority {
        message = message.with_priority(priority as u8);
        headers.splice(..0, message.headers.drain(..));
    }
    message.headers = headers;
    Ok(message)
}

/// Returns the idempotency key, from a field or from the header.
fn claimed_key(
    key: Option<String>,
    header_key: Option<Bytes>,
    is_unique: bool,
    fields: &Fields,
) -> Result<Option<Bytes>, WireError> {
    match (key, header_key) {
        (Some(_), Some(_)) => {
            Err(fields
                .invalid("idempotency_key", "cannot be combined with the Idempotency-Key header"))
        }
        (Some(key), None) if !(1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&key.len()) => Err(fields
            .invalid(
                "idempotency_key",
                format!("must have 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes"),
            )),
        (None, None) if is_unique => Err(fields.invalid("unique", "needs an idempotency key")),
        (key, header_key) => Ok(key.map(Bytes::from).or(header_key)),
    }
}

fn key_header(key: Bytes, is_unique: bool) -> (String, Bytes) {
    if is_unique {
        (UNIQUE_KEY_HEADER.to_owned(), key)
    } else {
        (IDEMPOTENCY_KEY_HEADER.to_owned(), key)
    }
}
