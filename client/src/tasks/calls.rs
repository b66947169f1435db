//! The calls of workers and handles, most of which carry the JSON of an HTTP route. Each has a stream of its own, so a
//! long wait blocks nothing, and dropping its future cancels it.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use millpond_protocol::call::{
    DeclareSettings, LookUpMessages, Method, RegisterWorker, ReplyFrame, UnknownTags, Value,
};
use millpond_protocol::frame::{FrameError, FrameType};
use millpond_protocol::{ErrorCode, WireError};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use crate::backoff::RetryBackoff;
use crate::connection::supervisor::Shared;
use crate::connection::{Link, opening};
use crate::error::Error;
use crate::transport::io::{self, StreamEnd};

/// The refusal of one item of a request.
#[derive(Deserialize)]
pub(super) struct ItemError {
    code: ErrorCode,
    message: String,
}

impl From<ItemError> for Error {
    fn from(error: ItemError) -> Self {
        StreamEnd::Refused(WireError::new(error.code, error.message)).into()
    }
}

/// Fails if the connection cannot serve tasks, so that a worker creates nothing there.
pub(super) async fn check_broker(shared: &Shared) -> Result<(), Error> {
    let deadline = shared.io.now() + shared.request_timeout;
    shared.io.timed(pin!(link(shared, deadline))).await.map(drop)
}

pub(super) async fn register(shared: &Shared, json: String) -> Result<String, Error> {
    let mut call = RegisterWorker::default();
    call.json = json;
    Ok(self::call(shared, &call, "registering the worker").await?.json)
}

pub(super) async fn declare(shared: &Shared, json: String) -> Result<String, Error> {
    let mut call = DeclareSettings::default();
    call.json = json;
    Ok(self::call(shared, &call, "declaring the settings").await?.json)
}

/// Looks jobs up. The broker may hold the request for `wait`.
pub(super) async fn look_up(
    shared: &Shared,
    json: String,
    wait: Duration,
) -> Result<String, Error> {
    let mut call = LookUpMessages::default();
    call.json = json;
    Ok(shared.io.timed(pin!(run(shared, &call, "looking up the job", wait))).await?.json)
}

/// Makes a call that the broker does not hold.
pub(super) async fn call<M: Method>(
    shared: &Shared,
    call: &M,
    what: &'static str,
) -> Result<M::Reply, Error> {
    shared.io.timed(pin!(run(shared, call, what, Duration::ZERO))).await
}

pub(super) fn parse<T: DeserializeOwned>(json: &str) -> Result<T, Error> {
    serde_json::from_str(json)
        .map_err(|error| Error::Protocol(format!("its reply cannot be decoded: {error}")))
}

/// Makes a call, and repeats it within the request timeout. All of these calls are idempotent.
async fn run<M: Method>(
    shared: &Shared,
    call: &M,
    what: &'static str,
    wait: Duration,
) -> Result<M::Reply, Error> {
    let deadline = Instant::now() + shared.request_timeout;
    let mut backoff = RetryBackoff::default();
    loop {
        let link = link(shared, deadline).await?;
        let end = match opening::attempt(shared, &link, once(&link, call), what, deadline + wait)
            .await?
        {
            Ok(reply) => return Ok(reply),
            Err(StreamEnd::Refused(wire)) if wire.code == ErrorCode::Ambiguous => StreamEnd::Lost,
            Err(end) => end,
        };
        opening::wait(end, &link, &mut backoff, deadline).await?;
    }
}

/// Returns the connection, if the broker can serve tasks over it.
async fn link(shared: &Shared, deadline: Instant) -> Result<Arc<Link>, Error> {
    if shared.http.is_some() {
        let text = "the workers and the handles of tasks need a connection over QUIC";
        return Err(Error::Version(text.to_owned()));
    }
    shared.link(deadline).await
}

async fn once<M: Method>(link: &Link, call: &M) -> Result<M::Reply, StreamEnd> {
    let frame = io::call_frame(call);
    // Ending the sending half would cancel the call.
    let (_send, _, reply) =
        io::open(&link.connection, FrameType::Call, &frame, FrameType::Reply).await?;
    let ReplyFrame { result, .. } = reply.decode()?;
    let fields = result.map_err(StreamEnd::Refused)?;
    Ok(M::Reply::decode(&fields, UnknownTags::Skip).map_err(FrameError::from)?)
}
