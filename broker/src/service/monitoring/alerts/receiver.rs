//! Sends requests to the webhook and to the heartbeat's URL.
//!
//! The operator has chosen both, so they may be private addresses. Any part of a URL may be its secret, even the host,
//! and a response may repeat it. An error therefore has neither.

use std::io;
use std::time::{Duration, SystemTime};

use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, RETRY_AFTER};
use millpond_net::credentials::{self, pem, read_file};
use reqwest::{RequestBuilder, Response};
use serde_json::Value;
use tokio::time::{Instant, timeout, timeout_at};
use url::Url;

use super::post::Format;
use crate::config::{AlertsConfig, ConfigError};
use crate::outbound::{self, RequestError, Roots, Route, retry_after};

/// The time limit for a request. A test must report it before its client gives up, which is after 10 s.
const TIMEOUT: Duration = Duration::from_secs(8);
/// The paths of Discord's API versions 6 and 7, whose `Retry-After` is in milliseconds. Version 6 is the default, and the
/// URLs that Discord hands out name none.
const DISCORD_MS_PATHS: [&str; 3] = ["/api/webhooks/", "/api/v6/webhooks/", "/api/v7/webhooks/"];
/// A heartbeat's response is read up to this size.
const BODY_BYTES_MAX: usize = 64;

/// The receivers that the settings name.
#[derive(Default)]
pub(crate) struct Receivers {
    pub(super) webhook: Option<(Receiver, Format)>,
    pub(super) heartbeat: Option<Receiver>,
}

#[derive(Clone)]
pub(super) struct Receiver {
    client: reqwest::Client,
    url: Url,
    /// Whether its `Retry-After` is in milliseconds.
    asks_in_ms: bool,
}

/// Why a request failed.
pub(super) struct SendError {
    pub text: String,
    /// Whether it may succeed later with the same settings.
    pub is_retriable: bool,
    /// The wait that the receiver has asked for.
    pub retry_after: Duration,
}

impl Receivers {
    /// Reads the files that the settings name, without connecting.
    pub fn load(config: &AlertsConfig) -> Result<Self, ConfigError> {
        let webhook = config.webhook().load()?;
        let heartbeat = config.heartbeat().load()?;
        if webhook.is_none() && heartbeat.is_none() {
            return Ok(Self::default());
        }
        // One of the two may be a private service, and the other a public one.
        let mut trusted = credentials::Roots::system().certificates().to_vec();
        if let Some(path) = &config.ca {
            let decode = |bytes: Vec<u8>| pem::certificates(&bytes).map_err(io::Error::other);
            let own = read_file(path).and_then(decode);
            trusted.extend(own.map_err(|error| ConfigError::file("alerts.ca", path, &error))?);
        }
        let tls = Roots::new(Some(trusted)).into_tls().with_no_client_auth();
        let client = outbound::client(tls, Route::Environment);
        let receiver = |url| Receiver { client: client.clone(), url, asks_in_ms: false };
        let webhook = webhook.map(|mut url| {
            let format = Format::choose(config.format, &url);
            // Otherwise Discord reports success even for a message that it has not saved.
            if format == Format::Discord && !url.query_pairs().any(|(name, _)| name == "wait") {
                url.query_pairs_mut().append_pair("wait", "true");
            }
            let is_old = DISCORD_MS_PATHS.iter().any(|it| url.path().starts_with(it));
            let mut receiver = receiver(url);
            receiver.asks_in_ms = format == Format::Discord && is_old;
            (receiver, format)
        });
        Ok(Self { webhook, heartbeat: heartbeat.map(receiver) })
    }
}

impl Receiver {
    pub async fn post(&self, body: &Value) -> Result<(), SendError> {
        let request = self.client.post(self.url.clone());
        let request = request.header(CONTENT_TYPE, "application/json");
        self.send(request.body(body.to_string())).await.map(drop)
    }

    pub async fn get(&self) -> Result<(), SendError> {
        let deadline = Instant::now() + TIMEOUT;
        let mut response = self.send(self.client.get(self.url.clone())).await?;
        let body = outbound::read_body(&mut response, BODY_BYTES_MAX, || ());
        let body = timeout_at(deadline, body).await.ok().and_then(Result::ok);
        // Healthchecks.io gives these two refusals the status 200.
        match body.unwrap_or_default().trim_ascii() {
            b"OK (not found)" => Err(SendError {
                is_retriable: false,
                ..SendError::new("the receiver has no such check; copy its URL again".to_owned())
            }),
            b"OK (rate limited)" => Err(SendError::new(
                "the receiver has ignored the request, because it gets too many".to_owned(),
            )),
            _ => Ok(()),
        }
    }

    async fn send(&self, request: RequestBuilder) -> Result<Response, SendError> {
        let response = match timeout(TIMEOUT, request.send()).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => return Err(self.describe(&error.into())),
            Err(_) => {
                let text = format!("no response within {} s", TIMEOUT.as_secs());
                return Err(SendError::new(text));
            }
        };
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let asked = response.headers().get(RETRY_AFTER);
        let asked = asked.and_then(|value| {
            if self.asks_in_ms {
                value.to_str().ok()?.parse().ok().map(Duration::from_millis)
            } else {
                retry_after::parse(value.as_bytes(), SystemTime::now())
            }
        });
        Err(SendError { retry_after: asked.unwrap_or_default(), ..SendError::of_status(status) })
    }

    fn describe(&self, error: &RequestError) -> SendError {
        if let RequestError::Untrusted(_) = error {
            // The library's text would name the host.
            let text = "the receiver's certificate is not trusted, has expired or is for another name; \
                        for a private CA, set `alerts.ca`";
            return SendError { is_retriable: false, ..SendError::new(text.to_owned()) };
        }
        let text = error.to_string();
        let host = self.url.host_str().filter(|host| host.contains('.'));
        SendError::new(host.map_or_else(|| text.clone(), |host| text.replace(host, "HOST")))
    }
}

impl SendError {
    fn new(text: String) -> Self {
        Self { text, is_retriable: true, retry_after: Duration::ZERO }
    }

    fn of_status(status: StatusCode) -> Self {
        let advice = match status.as_u16() {
            408 | 429 | 500.. => return Self::new(format!("the receiver responded with {status}")),
            300..400 => "redirects are not followed, so give the final URL",
            400 | 415 | 422 => "check the URL and `alerts.format`",
            _ => "check that the URL is complete and has not been revoked",
        };
        Self {
            is_retriable: false,
            ..Self::new(format!("the receiver responded with {status}; {advice}"))
        }
    }
}
