//! Sends the object store library's requests with the shared HTTP client, and repeats those that hang.
//!
//! A response is read whole before it is returned, so the library's retries cover its body too. Every request of a backup
//! is safe to repeat.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use hyper::header::CONTENT_LENGTH;
use hyper::http::request::Parts;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::{BackoffConfig, ClientConfigKey, ClientOptions, RetryConfig};
use rustls::ClientConfig;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::refusal::{Refusal, error_code};
use crate::outbound::{self, RequestError, Route};

/// The library repeats a request that has failed up to eight times, with about ten seconds of waiting in all.
pub(super) const RETRY: RetryConfig = RetryConfig {
    backoff: BackoffConfig {
        init_backoff: Duration::from_millis(200),
        max_backoff: Duration::from_secs(3),
        base: 3.0,
    },
    max_retries: 8,
    // This outlasts all stalls but the last, so a request that has hung can still be repeated for other reasons.
    retry_timeout: Duration::from_secs(150),
};
/// How long each attempt at a request may go without progress, in seconds. The limit grows, because bytes that wait in
/// the buffers of a slow link show no progress.
const STALL_LIMITS_S: [u64; 3] = [20, 40, 120];
/// The time limit of an attempt that makes progress. With all requests in flight, the link must carry about 60 KiB/s.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(600);
/// The unit in which the progress of an upload is measured.
const CHUNK_BYTES: usize = 64 << 10;
/// The size of the largest response: the object of a backup of many terabytes.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// The reason why a request failed. The library's errors have it among their causes.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error("{0}")]
    Refused(Refusal),
    #[error(
        "{0}; check the endpoint's name, and set AWS_CA_BUNDLE to the certificate of the store or of its CA"
    )]
    Untrusted(String),
    #[error("{0}")]
    Request(RequestError),
    #[error("the store stopped responding in each of {} attempts", STALL_LIMITS_S.len())]
    Stalled,
}

/// Creates the clients for the store and for its credentials.
#[derive(Debug)]
pub(super) struct Connector(pub ClientConfig);

#[derive(Debug)]
struct Transport(reqwest::Client);

impl Failure {
    /// Returns whether the same request may succeed later.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Refused(refusal) => refusal.is_transient(),
            Self::Untrusted(_) | Self::Request(RequestError::TooLarge { .. }) => false,
            Self::Request(_) | Self::Stalled => true,
        }
    }
}

impl From<RequestError> for Failure {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::Untrusted(text) => Self::Untrusted(text),
            error => Self::Request(error),
        }
    }
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        // The library sets this option only for the credential services of an instance or a container. They are local to
        // this machine, and a proxy must not see their responses.
        let allows_http = options.get_config_value(&ClientConfigKey::AllowHttp);
        let route = match allows_http.as_deref() {
            Some("true") => Route::Direct,
            _ => Route::Environment,
        };
        let client = outbound::client(self.0.clone(), route);
        Ok(HttpClient::new(Transport(client)))
    }
}

#[async_trait::async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        self.send(&head, &body).await.map_err(|failure| {
            // The library repeats the first kind whatever the method is, and never the second.
            let kind = if failure.is_transient() {
                HttpErrorKind::Request
            } else {
                HttpErrorKind::Unknown
            };
            HttpError::new(kind, failure)
        })
    }
}

impl Transport {
    /// Sends a request, and starts it again on another connection whenever it stalls.
    async fn send(&self, head: &Parts, body: &Bytes) -> Result<HttpResponse, Failure> {
        for limit in STALL_LIMITS_S.map(Duration::from_secs) {
            let progress = Arc::new(Notify::new());
            let stalled = async { while timeout(limit, progress.notified()).await.is_ok() {} };
            tokio::select! {
                biased;
                response = self.attempt(head, body, &progress) => return response,
                () = stalled => {}
            }
        }
        Err(Failure::Stalled)
    }

    async fn attempt(
        &self,
        head: &Parts,
        body: &Bytes,
        progress: &Arc<Notify>,
    ) -> Result<HttpResponse, Failure> {
        let mut request = self.0.request(head.method.clone(), head.uri.to_string());
        let mut headers = head.headers.clone();
        if !body.is_empty() {
            headers.insert(CONTENT_LENGTH, body.len().into());
            request = request.body(in_chunks(body.clone(), progress.clone()));
        }
        let sent = request.headers(headers).timeout(ATTEMPT_TIMEOUT).send();
        let mut response = sent.await.map_err(RequestError::from)?;
        progress.notify_one();
        let reading =
            outbound::read_body(&mut response, RESPONSE_BYTES_MAX, || progress.notify_one());
        let mut body = reading.await?;
        let status = response.status();
        let headers = response.headers().clone();
        if !status.is_success() {
            let code = error_code(&body);
            if let Some(refusal) = Refusal::of(head, status, &headers, &code) {
                return Err(Failure::Refused(refusal));
            }
            body = code.into();
        }
        let mut response = HttpResponse::new(body.into());
        (*response.status_mut(), *response.headers_mut()) = (status, headers);
        Ok(response)
    }
}

/// Returns a body that reports each chunk that the connection takes from it.
fn in_chunks(body: Bytes, progress: Arc<Notify>) -> reqwest::Body {
    let starts = stream::iter((0..body.len()).step_by(CHUNK_BYTES));
    reqwest::Body::wrap(StreamBody::new(starts.map(move |start| {
        progress.notify_one();
        let chunk = body.slice(start..body.len().min(start + CHUNK_BYTES));
        Ok::<_, Infallible>(Frame::data(chunk))
    })))
}
