//! A routed request: its parameters, its body, and the calls into the service layer on behalf of its sender.

use std::borrow::Cow;
use std::sync::Arc;

use axum::http::Uri;
use bytes::Bytes;
use millpond_api::json::Change;
use millpond_api::json::request::{self as typed, BATCH_MAX, Fields, Source, Unread, query};
use millpond_protocol::call::Impact;
use millpond_protocol::{ErrorCode, TraceContext, WireError, name};
use serde_json::{Map, Value, json};

use super::body::{self, Verbatim};
use super::route::Route;
use crate::http::permits::RequestPermits;
use crate::http::refusal::Refusal;
use crate::service::Context;
use crate::service::access::auth::Caller;
use crate::service::admin::command::{Effects, Target, Typed};
use crate::service::admin::{self, Reply};

/// The parts of a request that the listener has prepared.
pub(in crate::http) struct Received {
    pub context: Arc<Context>,
    pub caller: Arc<Caller>,
    pub body: Bytes,
    pub permits: RequestPermits,
}

pub(crate) struct ApiRequest {
    pub context: Arc<Context>,
    pub caller: Arc<Caller>,
    /// The valid names in the path, or empty if the route has none.
    pub topic: String,
    pub subscription: String,
    /// The other parameters of the path, and those of the query string. `header` and `filter` are arrays.
    pub url: Fields,
    /// The context in the request's `traceparent` and `tracestate` headers.
    pub trace: Option<Box<TraceContext>>,
    /// The value of the `Idempotency-Key` header.
    pub idempotency_key: Option<Bytes>,
    pub body: Bytes,
    pub permits: RequestPermits,
}

impl ApiRequest {
    pub(crate) fn new<'a>(
        route: &Route,
        received: Received,
        path: impl Iterator<Item = (&'a str, Cow<'a, str>)>,
        uri: &Uri,
    ) -> Result<Self, Refusal> {
        let mut topic = String::new();
        let mut subscription = String::new();
        let mut values = Map::new();
        for (parameter, value) in path {
            match parameter {
                "topic" => topic = checked_name(value, name::check_topic)?,
                "subscription" => subscription = checked_name(value, name::check_subscription)?,
                _ => _ = values.insert(parameter.to_owned(), value.into()),
            }
        }
        let query = uri.query().unwrap_or_default();
        for (parameter, value) in form_urlencoded::parse(query.as_bytes()) {
            let problem = if !route.query.contains(&&*parameter) {
                match route.query {
                    [] => "is not known; this route takes no query string".to_owned(),
                    known => format!("is not known; this route takes {}", known.join(", ")),
                }
            } else if value.contains('\u{fffd}') && !query.to_uppercase().contains("%EF%BF%BD") {
                // The parser has replaced bytes that are not UTF-8.
                "is not valid UTF-8".to_owned()
            } else if parameter == "header" || parameter == "filter" {
                if let Value::Array(list) = values.entry(parameter).or_insert_with(|| json!([])) {
                    list.push(value.into());
                }
                continue;
            } else if values.insert(parameter.to_string(), value.into()).is_some() {
                "is given twice".to_owned()
            } else {
                continue;
            };
            return Err(Fields::new(values, Source::Url).invalid(&parameter, problem).into());
        }
        let mut request = Self {
            context: received.context,
            caller: received.caller,
            topic,
            subscription,
            url: Fields::new(values, Source::Url),
            trace: None,
            idempotency_key: None,
            body: received.body,
            permits: received.permits,
        };
        if !route.has_body {
            request.object()?.finish()?;
            request.permits.release_body();
        }
        Ok(request)
    }

    /// Takes the body as a JSON object. A blank body has no fields, nor has `null`, which generated clients send for one.
    pub(crate) fn object(&mut self) -> Result<Fields, Refusal> {
        self.object_with(Verbatim::Nothing)
    }

    pub(crate) fn object_with(&mut self, verbatim: Verbatim) -> Result<Fields, Refusal> {
        let value = body::parse(std::mem::take(&mut self.body), verbatim)?;
        fields_of(value.filter(|value| !value.is_null()))
    }

    /// Like [`Self::object`], for a request that does most if it has no fields. It refuses `null`, which may come from a
    /// variable that was never set.
    pub(crate) fn narrowing_object(&mut self) -> Result<Fields, Refusal> {
        let value = body::parse(std::mem::take(&mut self.body), Verbatim::Nothing)?;
        if value.as_ref().is_some_and(Unread::is_null) {
            let text = "the body is null; give the fields that narrow the request, or send {} for no limit";
            return Err(Refusal::malformed(text));
        }
        fields_of(value)
    }

    /// Takes the body as a request of this type, and refuses unknown fields.
    pub(crate) fn read<T: typed::Request>(&mut self) -> Result<T, Refusal> {
        Ok(T::read_all(self.object()?)?)
    }

    /// Like [`Self::read`], for a request that changes the messages which its conditions select.
    pub(crate) fn read_selecting<T: typed::Request>(&mut self) -> Result<T, Refusal> {
        let fields = self.narrowing_object()?;
        typed::refuse_empty_conditions(&fields)?;
        typed::refuse_null_conditions(&fields)?;
        Ok(T::read_all(fields)?)
    }

    /// Like [`Self::read`], for a body whose objects at `depth` may have any JSON value as their `payload`.
    pub(crate) fn read_with_payloads<T: typed::Request>(
        &mut self,
        depth: usize,
    ) -> Result<T, Refusal> {
        Ok(T::read_all(self.object_with(Verbatim::Payloads(depth))?)?)
    }

    /// Takes parameters from the query string. The route has already refused unknown ones.
    pub(crate) fn query<T: typed::Request>(&mut self) -> Result<T, Refusal> {
        Ok(T::read(&mut self.url)?)
    }

    /// Takes the body as a JSON array of objects, and converts each on its own.
    pub(crate) fn items<T>(
        &mut self,
        verbatim: Verbatim,
        convert: fn(&mut Fields) -> Result<T, WireError>,
    ) -> Result<impl ExactSizeIterator<Item = Result<T, WireError>> + use<T>, Refusal> {
        let value = body::parse(std::mem::take(&mut self.body), verbatim)?;
        let Some(items) = value.and_then(Unread::into_items) else {
            return Err(Refusal::malformed("the body must be a JSON array of objects"));
        };
        if items.len() > BATCH_MAX as usize {
            let count = items.len();
            let text = format!("the batch has {count} items, but the limit is {BATCH_MAX}");
            return Err(WireError::new(ErrorCode::TooLarge, text).into());
        }
        let convert = move |(index, item)| {
            let mut fields = Fields::of_unread(item, Source::Item(index))?;
            let converted = convert(&mut fields)?;
            fields.finish().map(|()| converted)
        };
        Ok(items.enumerate().map(convert))
    }

    /// Takes a number from the path.
    pub(crate) fn path_number(&mut self, name: &str) -> Result<u64, Refusal> {
        Ok(self.url.number(name, 0..=u64::MAX)?.unwrap_or_default())
    }

    /// Returns the topic and the subscription.
    pub(crate) fn names(&self) -> (String, String) {
        (self.topic.clone(), self.subscription.clone())
    }

    /// Returns the subscription, for a command.
    pub(crate) fn target(&self) -> Target {
        let (topic, subscription) = self.names();
        Target { topic, subscription }
    }

    /// Runs a command, and keeps the memory of its reply for the response in place of that of any earlier reply.
    pub(crate) async fn run<C: Typed>(&self, command: C) -> Result<Reply<C::Reply>, WireError> {
        drop(self.permits.take_response());
        let mut reply = admin::run(&self.context, &self.caller, command).await?;
        self.permits.keep(reply.permit.take());
        Ok(reply)
    }

    /// Reserves memory for a response of up to `bytes`.
    pub(crate) async fn reserve_response(&self, bytes: usize) -> Result<(), WireError> {
        self.permits.reserve_response(&self.context.memory, &self.caller.share, bytes).await
    }

    /// Reserves `bytes` more for optional work. Returns false if they are not free now.
    pub(crate) fn try_reserve(&self, bytes: usize) -> bool {
        self.permits.try_reserve(&self.context.memory, &self.caller.share, bytes)
    }

    /// Runs a command, or only previews it if the URL asks for that. A preview has no reply.
    pub(crate) async fn run_or_preview<C: Typed>(
        &mut self,
        command: C,
    ) -> Result<(Option<C::Reply>, Effects), Refusal> {
        if self.query::<query::Preview>()?.preview {
            return Ok((None, admin::preview(&self.context, &self.caller, command).await?));
        }
        let reply = self.run(command).await?;
        Ok((Some(reply.value), reply.effects))
    }

    /// Runs or previews a purge, a deletion or a seek, and returns its counts.
    pub(crate) async fn change<C>(&mut self, command: impl Typed) -> Result<Change<C>, Refusal>
    where
        C: for<'a> From<&'a Impact>,
    {
        let query::CountedAt { position } = self.query()?;
        if self.query::<query::Preview>()?.preview {
            let effects = admin::preview(&self.context, &self.caller, command).await?;
            return Ok(Change::preview(&effects.impact));
        }
        let effects = admin::run_at(&self.context, &self.caller, command, position).await?;
        Ok(Change::done(&effects.impact))
    }
}

fn fields_of(body: Option<Unread>) -> Result<Fields, Refusal> {
    Ok(match body {
        Some(value) => Fields::of_unread(value, Source::Body)?,
        None => Fields::new(Map::new(), Source::Body),
    })
}

pub(crate) fn checked_name(
    text: impl AsRef<str> + Into<String>,
    check: fn(&str) -> Result<(), name::NameError>,
) -> Result<String, WireError> {
    check(text.as_ref())
        .map_err(|error| WireError::new(ErrorCode::InvalidName, error.to_string()))?;
    Ok(text.into())
}
