//! The Amazon SQS API for standard queues. It only translates: the rules about messages live in `millpond_queue`.
//!
//! A queue is the topic of its name with a subscription named `sqs`. A request passes through these modules:
//!
//! | module | purpose |
//! |---|---|
//! | `auth`, `signature` | verify the signature and find the caller |
//! | `query`, `form` | convert the Query protocol to the JSON protocol's document |
//! | `request` | decodes that document to an action's parameters |
//! | `actions` | validates them and calls the service layer |
//! | `message`, `settings`, `redrive`, `names` | map attributes, policies and URLs to headers, labels and topics |
//! | `response`, `error` | write JSON or XML |

mod actions;
mod auth;
mod batch;
mod error;
mod fifo;
mod form;
mod message;
mod names;
mod query;
mod redrive;
mod request;
mod response;
mod settings;
mod signature;
mod text;

use axum::http::header::HOST;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode};
use axum::response::Response;
use bytes::Bytes;
use millpond_protocol::{ErrorCode, WireError};
use serde_json::Value;

use self::actions::{Call, Parameters};
use self::error::{Kind, SqsError};
use self::response::{Protocol, TARGET, Writer, error_response};
use super::ApiState;
use super::permits::RequestPermits;
use crate::resources::memory::Share;
use crate::service::Context;
use crate::service::access::auth::Caller;

/// The caller and the region of a request whose signature has been verified.
#[derive(Clone)]
struct Verified(Caller, String);

/// Verifies a request's signature ahead of [`handle`]. Returns the caller's share of memory, or the refusal.
pub(super) fn verify(
    context: &Context,
    parts: &mut Parts,
    body: &[u8],
) -> Result<Share, Box<Response>> {
    parts.headers.insert(auth::NAMES_TOKEN, HeaderValue::from_static("1"));
    let (caller, region) = auth::authenticate(context, parts, body)
        .map_err(|error| fail(Protocol::of(&parts.headers, body), parts, error))?;
    let share = caller.share.clone();
    parts.extensions.insert(Verified(caller, region));
    Ok(share)
}

/// Handles one request, on the broker that serves.
pub(super) async fn handle(
    state: &ApiState,
    mut parts: Parts,
    body: Bytes,
    permits: &RequestPermits,
) -> Response {
    let verified = parts.extensions.remove();
    let protocol = Protocol::of(&parts.headers, &body);
    let handling = async {
        let (mut caller, region) = match verified {
            Some(Verified(caller, region)) => (caller, region),
            None => auth::authenticate(&state.context, &parts, &body)?,
        };
        caller.address = Some(state.client);
        let (action, parameters) = decode(protocol, &parts, body)?;
        let call = Call {
            context: &state.context,
            caller,
            base_url: base_url(state, &parts),
            account: &state.account,
            region,
            path: parts.uri.path(),
            trace: message::request_trace(&parts.headers),
            audited_as: actions::audit_name(&action),
            permits,
        };
        let mut out = Writer::new(protocol, &action);
        call.run(&action, parameters, &mut out).await?;
        Ok(out.finish(&action))
    };
    handling.await.unwrap_or_else(|error| fail(protocol, &parts, error))
}

/// Returns the response without messages, if the request is a ReceiveMessage.
pub(super) fn nothing_received(parts: &Parts, body: Bytes) -> Option<Response> {
    let protocol = Protocol::of(&parts.headers, &body);
    let (action, _) = decode(protocol, parts, body).ok()?;
    (action == "ReceiveMessage").then(|| Writer::new(protocol, &action).finish(&action))
}

/// Returns whether a request is a ReceiveMessage.
pub(super) fn is_receive(parts: &Parts, body: Bytes) -> bool {
    let decoded = decode(Protocol::of(&parts.headers, &body), parts, body);
    decoded.is_ok_and(|(action, _)| action == "ReceiveMessage")
}

/// Returns whether a request receives or settles messages.
pub(super) fn is_of_consumer(parts: &Parts, body: Bytes) -> bool {
    let decoded = decode(Protocol::of(&parts.headers, &body), parts, body);
    let actions = ["ReceiveMessage", "DeleteMessage", "ChangeMessageVisibility"];
    decoded.is_ok_and(|(action, _)| actions.iter().any(|name| action.starts_with(name)))
}

/// Returns the response to a request that the listener has refused.
///
/// SDKs decide by the status and the code whether to retry, so most refusals get the status that SQS would use.
pub(super) fn refuse(parts: &Parts, status: StatusCode, error: &WireError) -> Response {
    let mut refusal = SqsError::from(error.clone());
    match status {
        StatusCode::UNAUTHORIZED => refusal = auth::unidentified(parts),
        StatusCode::FORBIDDEN => refusal.kind = Kind::AccessDenied,
        StatusCode::REQUEST_TIMEOUT => refusal.kind = Kind::RequestTimeout,
        _ => {}
    }
    let mut response = fail(Protocol::of(&parts.headers, b""), parts, refusal);
    if error.code == ErrorCode::TooLarge {
        *response.status_mut() = status;
    }
    response
}

/// Returns the response for an error. If the request was meant for another service of AWS, it says so first.
fn fail(protocol: Protocol, parts: &Parts, mut error: SqsError) -> Response {
    let may_be_misdirected = matches!(
        error.kind,
        Kind::InvalidAction
            | Kind::MissingAction
            | Kind::MissingParameter
            | Kind::InvalidClientTokenId
            | Kind::SignatureDoesNotMatch
    );
    if may_be_misdirected && let Some(service) = auth::other_service(parts) {
        error.message = format!(
            "The request is signed for the service '{}', but Millpond serves only SQS. Set AWS_ENDPOINT_URL_SQS instead \
             of AWS_ENDPOINT_URL, so that the clients of other services keep their endpoints. {}",
            text::excerpt(&service),
            error.message
        );
    }
    error_response(protocol, &error)
}

/// Returns the name of the action and its undecoded parameters.
fn decode(
    protocol: Protocol,
    parts: &Parts,
    body: Bytes,
) -> Result<(String, Parameters), SqsError> {
    if ![Method::POST, Method::GET].contains(&parts.method) {
        return Err(SqsError::new(
            Kind::Unsupported,
            "The method of an SQS request must be POST or GET.",
        ));
    }
    if protocol == Protocol::Json && !body.is_empty() {
        return Ok((targeted_action(parts)?, Parameters::Json(body)));
    }
    // Presigning moves the parameters of either protocol to the query string.
    let query = parts.uri.query().unwrap_or_default().as_bytes();
    let mut fields =
        query::parse(query, &body).map_err(|error| SqsError::invalid(error.to_string()))?;
    let action = match fields.remove("Action") {
        Some(Value::String(action)) => action,
        _ => targeted_action(parts)?,
    };
    Ok((action, Parameters::Query(fields)))
}

fn targeted_action(parts: &Parts) -> Result<String, SqsError> {
    let text = "The request must contain the parameter Action, or in the JSON protocol the header X-Amz-Target.";
    let target = parts.headers.get(TARGET);
    let target = target.ok_or_else(|| SqsError::new(Kind::MissingAction, text))?;
    let target = String::from_utf8_lossy(target.as_bytes());
    let action = target.strip_prefix("AmazonSQS.");
    Ok(action.ok_or_else(|| actions::unknown(&target))?.to_owned())
}

/// Returns the start of the queue URLs, under which the client can reach this API again.
fn base_url(state: &ApiState, parts: &Parts) -> String {
    state.public_url.clone().unwrap_or_else(|| {
        let host = parts.headers.get(HOST).and_then(|host| host.to_str().ok());
        // A listing repeats the host a thousand times.
        let host = host.filter(|host| host.len() <= HOST_BYTES_MAX);
        let scheme = if state.is_tls { "https" } else { "http" };
        format!("{scheme}://{}", host.unwrap_or("localhost"))
    })
}

/// The length of the longest DNS name, with a port.
const HOST_BYTES_MAX: usize = 260;
