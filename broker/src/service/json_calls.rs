//! The routes of the HTTP API that QUIC also serves, with the same JSON. The broker hands one API's handlers to the other,
//! because neither imports the other.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use millpond_protocol::WireError;

use super::Context;
use super::access::auth::Caller;
use crate::resources::memory::Permit;

/// Handles a request. Cancel-safe.
pub(crate) type JsonHandler = fn(JsonCall) -> BoxFuture<'static, Result<JsonBody, WireError>>;

#[derive(Copy, Clone, Debug)]
pub(crate) enum JsonRoute {
    RegisterWorker,
    Declare,
    LookUp,
}

pub(crate) struct JsonCall {
    pub context: Arc<Context>,
    pub caller: Caller,
    pub route: JsonRoute,
    pub body: JsonBody,
}

/// The body of a request or a response, and the memory that is reserved for it.
pub(crate) struct JsonBody {
    pub bytes: Bytes,
    pub memory: Vec<Permit>,
}

impl JsonBody {
    pub fn new(json: String, permit: Option<Permit>) -> Self {
        Self { bytes: json.into(), memory: permit.into_iter().collect() }
    }
}
