//! Runs the routes that QUIC also serves.

use futures_util::future::BoxFuture;
use millpond_api::json::request::{Fields, Source};
use millpond_protocol::WireError;

use super::io::request::ApiRequest;
use super::messages::lookup;
use super::tasks::{declare, registration};
use crate::http::permits::RequestPermits;
use crate::service::json_calls::{JsonBody, JsonCall, JsonRoute};

/// Is a [`JsonHandler`](crate::service::json_calls::JsonHandler).
pub(crate) fn handle(call: JsonCall) -> BoxFuture<'static, Result<JsonBody, WireError>> {
    let permits = RequestPermits::new(call.body.memory);
    let request = ApiRequest {
        context: call.context,
        caller: call.caller.into(),
        topic: String::new(),
        subscription: String::new(),
        url: Fields::new(Default::default(), Source::Url),
        trace: None,
        idempotency_key: None,
        body: call.body.bytes,
        permits: permits.clone(),
    };
    let handling: BoxFuture<'static, _> = match call.route {
        JsonRoute::RegisterWorker => Box::pin(registration::register(request)),
        JsonRoute::Declare => Box::pin(declare::run(request)),
        JsonRoute::LookUp => Box::pin(lookup::states(request)),
    };
    Box::pin(async move {
        let response = handling.await.map_err(|refusal| refusal.error)?;
        Ok(JsonBody {
            bytes: response.into_response(Default::default()).into_body(),
            memory: permits.take_response(),
        })
    })
}
