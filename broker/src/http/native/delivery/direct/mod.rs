//! The responses that every job passes, written straight from the service layer's results.
//!
//! They have exactly the text of their documented types in `millpond_api::json`, which the tests check. So each type here
//! declares its fields in alphabetical order.

#[cfg(test)]
mod tests;

use std::borrow::Cow;

use millpond_api::json::{
    self, Base64, PartCounts, PartOf, SettlementResult, Time, Word, has_many_escapes,
};
use millpond_protocol::control::MessageState;
use millpond_protocol::message::{Headers, SEND_ID_HEADER};
use millpond_protocol::message_id::MessageId;
use millpond_protocol::{MessageView, WireError};
use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};
use serde_json::Value;
use smallvec::SmallVec;

use super::saved_values::TakenValues;
use crate::http::refusal::Refusal;
use crate::service::consuming::take::{self as service, Target};
use crate::service::publishing::publish::Published;

/// The size of a taken message in a response, beyond its own bytes, if it has few headers and escapes.
const MESSAGE_BYTES: usize = 384;

/// An array of the items of an iterator.
#[derive(Clone)]
struct Each<I>(I);

impl<I: Iterator<Item: Serialize> + Clone> Serialize for Each<I> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.clone())
    }
}

/// Returns one message of a durable batch.
pub(super) fn published(batch: &Published, index: usize) -> impl Serialize + use<> {
    #[derive(Serialize)]
    struct Stored {
        duplicate: bool,
        #[serde(serialize_with = "id")]
        id: MessageId,
        offset: u64,
        published_at: Option<Time>,
    }
    let message = batch.messages[index];
    Stored {
        duplicate: message.is_repeat,
        id: batch.id(index),
        offset: message.offset.0,
        published_at: (!message.is_repeat).then_some(Time(batch.at)),
    }
}

/// Returns the messages of a batch, or the reason why it has failed.
pub(super) fn batch<'a>(result: Result<&'a Published, &'a Refusal>) -> impl Serialize + 'a {
    #[derive(Serialize)]
    struct Batch<M> {
        #[serde(skip_serializing_if = "Option::is_none")]
        error: Option<Value>,
        #[serde(skip_serializing_if = "Option::is_none")]
        messages: Option<M>,
        #[serde(skip_serializing_if = "Option::is_none")]
        status: Option<u16>,
    }
    let each = |batch: &'a Published| {
        Each((0..batch.messages.len()).map(move |index| published(batch, index)))
    };
    let (error, status) = result.err().map(refused).unzip();
    Batch { error, messages: result.ok().map(each), status }
}

pub(super) fn batches(results: &[Result<Published, Refusal>]) -> impl Serialize {
    #[derive(Serialize)]
    struct Batches<B> {
        batches: B,
    }
    Batches { batches: Each(results.iter().map(|result| batch(result.as_ref()))) }
}

/// Returns about how large the response with these messages is.
pub(super) fn expected_bytes(taken: &service::Taken) -> usize {
    taken.bytes() + taken.saved_bytes() + taken.messages.len() * MESSAGE_BYTES
}

/// Returns the response to a take from one subscription.
pub(super) fn taken(taken: &service::Taken) -> impl Serialize {
    subscription_taken(None, Ok(taken))
}

/// Returns the response to a worker's take.
pub(super) fn worker_taken<'a>(
    taken: &'a [(Target, Result<service::Taken, WireError>)],
    results: &'a [SettlementResult],
    is_unregistered: bool,
) -> impl Serialize + 'a {
    #[derive(Serialize)]
    struct WorkerTaken<R, S> {
        results: R,
        subscriptions: S,
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        unregistered: bool,
    }
    let subscriptions = taken.iter();
    let subscriptions = subscriptions.map(|it| subscription_taken(Some(&it.0), it.1.as_ref()));
    WorkerTaken {
        results: Each(results.iter().map(settlement)),
        subscriptions: Each(subscriptions),
        unregistered: is_unregistered,
    }
}

pub(super) fn settled(results: &[SettlementResult]) -> impl Serialize {
    #[derive(Serialize)]
    struct Settled<R> {
        failed: usize,
        results: R,
        settled: usize,
    }
    let failed = results.iter().filter(|result| !result.settled).count();
    Settled {
        failed,
        results: Each(results.iter().map(settlement)),
        settled: results.len() - failed,
    }
}

fn settlement(result: &SettlementResult) -> impl Serialize + use<> {
    #[derive(Serialize)]
    struct Settlement {
        #[serde(skip_serializing_if = "Option::is_none")]
        error: Option<Value>,
        settled: bool,
        #[serde(skip_serializing_if = "Option::is_none")]
        state: Option<Option<Word<MessageState>>>,
    }
    Settlement {
        error: result.error.as_ref().map(json::value),
        settled: result.settled,
        state: result.state,
    }
}

fn subscription_taken<'a>(
    target: Option<&'a Target>,
    result: Result<&'a service::Taken, &'a WireError>,
) -> impl Serialize + 'a {
    #[derive(Serialize)]
    struct Taken<'a, M> {
        #[serde(skip_serializing_if = "Option::is_none")]
        error: Option<Value>,
        lease_ms: Option<u64>,
        messages: M,
        processing_timeout_ms: Option<u64>,
        #[serde(skip_serializing_if = "Option::is_none")]
        status: Option<u16>,
        #[serde(skip_serializing_if = "Option::is_none")]
        subscription: Option<&'a str>,
        #[serde(skip_serializing_if = "Option::is_none")]
        topic: Option<&'a str>,
    }
    let refusal = result.err().map(|error| refused(&error.clone().into()));
    let (error, status) = refusal.unzip();
    let taken = result.ok();
    let messages = taken.map_or(&[][..], |taken| &taken.messages[..]);
    Taken {
        error,
        lease_ms: taken.and_then(|taken| taken.lease_ms),
        messages: Each(messages.iter().map(TakenMessage::of)),
        processing_timeout_ms: taken.and_then(|taken| taken.processing_timeout_ms),
        status,
        subscription: target.map(|target| &*target.subscription),
        topic: target.map(|target| &*target.topic),
    }
}

#[derive(Serialize)]
struct TakenMessage<'a> {
    attempt: u32,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    damaged: bool,
    deliveries: u32,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    header_list: Vec<Header<'a>>,
    headers: HeaderObject<'a>,
    #[serde(serialize_with = "id")]
    id: MessageId,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<Option<&'a str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<Base64<'a>>,
    last_attempt: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    misfit_wait_ms: Option<u32>,
    offset: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    part_of: Option<PartOf<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    parts: Option<PartCounts>,
    #[serde(skip_serializing_if = "Option::is_none")]
    payload: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    payload_base64: Option<Base64<'a>>,
    published_at: Time,
    receipt: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    saved: Option<TakenValues<'a>>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    strict_fields: bool,
    suspect: bool,
}

#[derive(Clone, Copy, Serialize)]
struct Header<'a> {
    name: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<Base64<'a>>,
}

/// Headers as an object, in the order of the names under which it shows them. Of namesakes, the last remains.
struct HeaderObject<'a>(SmallVec<(Cow<'a, str>, Header<'a>), 4>);

impl<'a> TakenMessage<'a> {
    fn of(taken: &'a service::TakenMessage) -> Self {
        let message = MessageView::split(&taken.message).ok().map(|it| it.0);
        let own_headers = message.iter().flat_map(MessageView::headers);
        let headers = Headers::new(&taken.extra).chain(own_headers).flatten();
        let headers = headers.filter(|(name, _)| *name != SEND_ID_HEADER);
        let headers = headers.map(|(name, bytes)| {
            let (value, value_base64) = text_or_base64(bytes, |_| true);
            Header { name, value, value_base64 }
        });
        let mut names = SmallVec::<_, 8>::from_iter(headers.clone().map(|it| it.name));
        names.sort_unstable();
        let is_ambiguous = names.windows(2).any(|pair| pair[0] == pair[1])
            || names.iter().any(|name| name.ends_with("_base64"));
        let (key, key_base64) = text_or_base64(message.map_or(&[], |it| it.key()), |_| true);
        let payload = message.map_or(&[][..], |it| it.payload());
        let (payload, payload_base64) = text_or_base64(payload, |it| !has_many_escapes(it));
        Self {
            attempt: taken.attempt,
            damaged: message.is_none(),
            deliveries: taken.receives,
            header_list: if is_ambiguous { headers.clone().collect() } else { Vec::new() },
            headers: HeaderObject::new(headers),
            id: taken.id,
            key: key.map(|key| Some(key).filter(|key| !key.is_empty())),
            key_base64,
            last_attempt: taken.flags.is_last,
            misfit_wait_ms: taken.flags.misfit_wait_ms,
            offset: taken.offset.0,
            part_of: taken.part_of().map(Into::into),
            parts: taken.parts().map(Into::into),
            payload,
            payload_base64,
            published_at: Time(taken.published_at),
            receipt: &taken.receipt,
            saved: taken.saved.as_ref().map(|it| TakenValues(&it.values)),
            strict_fields: taken.flags.has_strict_fields(taken.published_at),
            suspect: taken.flags.is_suspect,
        }
    }
}

impl<'a> HeaderObject<'a> {
    fn new(headers: impl Iterator<Item = Header<'a>>) -> Self {
        let named = headers.map(|header| match header.value {
            Some(_) => (Cow::Borrowed(header.name), header),
            None => (format!("{}_base64", header.name).into(), header),
        });
        let mut object = Self(named.collect());
        object.0.sort_by(|a, b| a.0.cmp(&b.0));
        object
    }
}

impl Serialize for HeaderObject<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut object = serializer.serialize_map(None)?;
        let namesakes = self.0.chunk_by(|a, b| a.0 == b.0);
        for (name, header) in namesakes.filter_map(<[_]>::last) {
            match header.value {
                Some(text) => object.serialize_entry(name, text)?,
                None => object.serialize_entry(name, &header.value_base64)?,
            }
        }
        object.end()
    }
}

fn id<S: Serializer>(id: &MessageId, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(id)
}

/// Returns the error and the status of a part of a request that has failed alone.
fn refused(refusal: &Refusal) -> (Value, u16) {
    let error = json::Error::from(refusal.error.clone());
    (json::value(&error), refusal.status.as_u16())
}

fn text_or_base64(bytes: &[u8], is_plain: fn(&str) -> bool) -> (Option<&str>, Option<Base64<'_>>) {
    match str::from_utf8(bytes) {
        Ok(text) if is_plain(text) => (Some(text), None),
        _ => (None, Some(Base64(bytes))),
    }
}
