//! Sends requests to an OTLP/HTTP receiver, and interprets its responses.

use std::io;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderValue, RETRY_AFTER};
use hyper::{HeaderMap, StatusCode};
use millpond_net::credentials::{pem, read_file};
use rustls::ClientConfig;
use tokio::time::{Instant, timeout_at};
use url::Url;

use crate::config::{ConfigError, TracesConfig};
use crate::outbound::{self, RequestError, Roots, Route};

/// Maximum size of a response that is read.
const RESPONSE_BYTES_MAX: usize = 64 << 10;
/// The statuses after which OTLP allows a request to be repeated.
const RETRYABLE: [u16; 4] = [429, 502, 503, 504];

/// An OTLP receiver.
pub(crate) struct Receiver {
    client: reqwest::Client,
    url: Url,
    headers: HeaderMap,
    timeout: Duration,
}

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ExportError {
    #[error("{0}")]
    Io(RequestError),
    #[error("{0}; the endpoint must speak OTLP over HTTP, usually on port 4318, and not gRPC")]
    Http(RequestError),
    #[error("no response within `traces.timeout_ms`")]
    Timeout,
    #[error("the receiver is busy: {status}")]
    Busy { status: StatusCode, retry_after: Duration },
    #[error("the receiver responded with {0}; check the endpoint's path and the headers")]
    Refused(StatusCode),
}

impl Receiver {
    /// Reads the files that the settings name, without connecting. Returns `None` if tracing is off.
    pub fn load(config: &TracesConfig) -> Result<Option<Self>, ConfigError> {
        let Some(url) = config.url()? else {
            return Ok(None);
        };
        let url = Url::parse(&url.to_string()).map_err(|error| ConfigError::Value {
            key: "traces.endpoint",
            problem: format!("is not a usable URL: {error}"),
        })?;
        let mut headers = HeaderMap::new();
        for (name, value) in config.headers()? {
            headers.insert(name, value);
        }
        let protobuf = HeaderValue::from_static("application/x-protobuf");
        headers.insert(CONTENT_TYPE, protobuf);
        let tls = match url.scheme() {
            "https" => tls(config)?,
            // Only a proxy can need TLS then.
            _ => Roots::new(None).into_tls().with_no_client_auth(),
        };
        Ok(Some(Self {
            client: outbound::client(tls, Route::Environment),
            url,
            headers,
            timeout: Duration::from_millis(config.timeout_ms),
        }))
    }

    /// Returns the receiver's host and port. The rest of the URL is not logged, because it may hold a key.
    pub fn authority(&self) -> &str {
        self.url.authority()
    }

    /// Sends one request, and returns the body of a successful response.
    pub(super) async fn post(&self, body: Bytes) -> Result<Bytes, ExportError> {
        let deadline = Instant::now() + self.timeout;
        let request = self.client.post(self.url.clone());
        let sending = request.headers(self.headers.clone()).body(body).send();
        let sent = timeout_at(deadline, sending).await;
        let mut response = sent.map_err(|_| ExportError::Timeout)??;
        let status = response.status();
        if RETRYABLE.contains(&status.as_u16()) {
            let header = response.headers().get(RETRY_AFTER);
            let seconds = header.and_then(|value| value.to_str().ok()?.parse().ok());
            return Err(ExportError::Busy {
                status,
                retry_after: Duration::from_secs(seconds.unwrap_or(0)),
            });
        }
        if !status.is_success() {
            return Err(ExportError::Refused(status));
        }
        // The spans were accepted, so a broken body must not make the caller repeat them.
        let reading = outbound::read_body(&mut response, RESPONSE_BYTES_MAX, || ());
        let body = timeout_at(deadline, reading).await;
        Ok(body.ok().and_then(Result::ok).unwrap_or_default())
    }
}

impl From<reqwest::Error> for ExportError {
    fn from(error: reqwest::Error) -> Self {
        match RequestError::from(error) {
            error @ RequestError::Exchange(_) => Self::Http(error),
            error => Self::Io(error),
        }
    }
}

fn tls(config: &TracesConfig) -> Result<ClientConfig, ConfigError> {
    let ca = config.ca.as_ref();
    let ca = ca.map(|path| read("traces.ca", path, pem::certificates));
    let roots = Roots::new(ca.transpose()?);
    if roots.is_empty() {
        return Err(ConfigError::Value {
            key: "traces.ca",
            problem: "must name a file with a CA's certificate, or be unset on a system that has root certificates"
                .to_owned(),
        });
    }
    let Some((cert, key)) = config.cert.as_ref().zip(config.key.as_ref()) else {
        return Ok(roots.into_tls().with_no_client_auth());
    };
    let chain = read("traces.cert", cert, pem::certificates)?;
    let key = read("traces.key", key, pem::private_key)?;
    let tls = roots.into_tls().with_client_auth_cert(chain, key);
    tls.map_err(|error| ConfigError::Value {
        key: "traces.key",
        problem: format!("cannot be used with `traces.cert`: {error}"),
    })
}

fn read<T>(
    key: &'static str,
    path: &Path,
    decode: fn(&[u8]) -> Result<T, pem::PemError>,
) -> Result<T, ConfigError> {
    let decoded = read_file(path).and_then(|bytes| decode(&bytes).map_err(io::Error::other));
    decoded.map_err(|error| ConfigError::file(key, path, &error))
}
