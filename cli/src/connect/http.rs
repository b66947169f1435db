//! The HTTP client behind `--server https://…`. It tells a request that was never sent from one that may have taken effect.
//!
//! It follows no redirect and repeats no request, because a request carries a token and may change something.

use std::net::IpAddr;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use millpond_broker::internal::{WIRE_MEDIA_TYPE, WIRE_PATH, causes};
use millpond_client::internal::{Listener, PostError, connect_over_http, https_config};
use millpond_client::limits::SEEDS_MAX;
use millpond_client::{Client, ClientBuilder, Error, ErrorCode, WireError};
use millpond_net::crypto::ring_provider;
use millpond_protocol::frame::HEADER_BYTES;
use millpond_protocol::limits::RESPONSE_BYTES_MAX;
use millpond_protocol::release::OLDEST_RELEASE;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::header::CONTENT_TYPE;
use reqwest::{Response, StatusCode, Url, redirect, retry};
use rustls::{ClientConfig, RootCertStore};
use serde::Deserialize;

use crate::failure::Failure;
use crate::values::text;

/// An older connection is not reused. If a tunnel had dropped it silently, a change would have an unknown outcome.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a listener that has not welcomed the client gets to say why.
const READINESS_TIMEOUT: Duration = Duration::from_secs(1);
const ERROR_BYTES_MAX: usize = 64 << 10;
const ERROR_CHARS_MAX: usize = 2_000;

/// Returns whether a value of `--server` names API listeners.
pub fn is_http(server: &str) -> bool {
    let mut schemes = server.split(',').filter_map(|one| one.trim().split_once("://"));
    schemes.any(|(scheme, _)| matches!(&*scheme.to_ascii_lowercase(), "http" | "https"))
}

/// Parses URLs that are separated by commas. An error does not quote them, because they may hold a password.
pub fn parse_urls(list: &str) -> Result<Vec<Url>, Failure> {
    let invalid = |why: &str| Failure::Conflict(format!("the broker's URL is invalid: {why}"));
    let count = list.split(',').count();
    if count > SEEDS_MAX {
        return Err(invalid(&format!("it lists {count} addresses, but the limit is {SEEDS_MAX}")));
    }
    let parse = |one: &str| {
        if !is_http(one) {
            return Err(invalid("every address in the list must start with https:// or http://"));
        }
        let url = Url::parse(one).map_err(|error| invalid(&error.to_string()))?;
        if url.username().is_empty() && url.password().is_none() && url.query().is_none() {
            Ok(url)
        } else {
            Err(invalid(
                "it must not have a user name, a password or a query; give a token with --token, or the whole URL in MILLPOND_URL",
            ))
        }
    };
    list.split(',').map(parse).collect()
}

pub fn is_plain(url: &Url) -> bool {
    url.scheme() == "http"
}

pub fn is_loopback(url: &Url) -> bool {
    let host = bare_host(url);
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// Returns the TLS settings for plain HTTP. Without any, reqwest would load the system's roots, which may be missing.
pub fn unused_tls() -> ClientConfig {
    ClientConfig::builder_with_provider(ring_provider().into())
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions")
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth()
}

/// Connects through the first of `urls` that serves. `tls_name` replaces their hosts in the check of the certificate.
pub async fn connect(
    builder: ClientBuilder,
    urls: &[Url],
    tls_name: Option<&str>,
    timeout: Duration,
) -> Result<Client, Error> {
    let listeners = urls.iter().map(|url| ApiListener::new(&builder, url, tls_name, timeout));
    let listeners = listeners.collect::<Result<Vec<_>, _>>()?;
    let boxed = listeners.iter().map(|one| Box::new(one.clone()) as Box<dyn Listener>);
    match connect_over_http(builder, boxed.collect()).await {
        // A member without a leader holds a request for as long as the default connect timeout.
        Err(Error::Connect(cause)) => {
            let reasons =
                futures_util::future::join_all(listeners.iter().map(ApiListener::unreadiness))
                    .await;
            Err(Error::Connect(reasons.into_iter().flatten().next().unwrap_or(cause)))
        }
        result => result,
    }
}

#[derive(Clone)]
struct ApiListener {
    client: reqwest::Client,
    /// The URL as the user gave it.
    shown: String,
    /// The URL to which paths are appended.
    base: String,
}

/// An error of the HTTP API.
#[derive(Deserialize)]
struct ApiError {
    code: ErrorCode,
    /// Distinguishes it from a proxy's JSON, which says nothing about the outcome.
    #[serde(rename = "class")]
    _class: String,
    message: String,
    retry_after_ms: Option<u32>,
}

impl ApiListener {
    fn new(
        builder: &ClientBuilder,
        url: &Url,
        tls_name: Option<&str>,
        timeout: Duration,
    ) -> Result<Self, Error> {
        let mut named = url.clone();
        if let Some(name) = tls_name.filter(|_| !is_plain(url)) {
            let set = match name.parse() {
                Ok(ip) => named.set_ip_host(ip).ok(),
                Err(_) => named.set_host(Some(name)).ok(),
            };
            set.ok_or_else(|| {
                Error::Tls(format!("--tls-server-name is {name:?}, which is not a host name"))
            })?;
        }
        let tls = if is_plain(url) {
            unused_tls()
        } else {
            https_config(builder, named.host_str().unwrap_or_default())?
        };
        let mut client = reqwest::Client::builder()
            .tls_backend_preconfigured(tls)
            .http1_only()
            .user_agent(concat!("millpond/", env!("CARGO_PKG_VERSION")))
            .redirect(redirect::Policy::none())
            .retry(retry::never())
            .connect_timeout(timeout)
            .pool_idle_timeout(IDLE_TIMEOUT);
        // A load balancer chooses its certificate and its site by the name, so that goes into SNI and `Host` too.
        let is_renamed = named != *url && named.domain().is_some();
        if is_renamed {
            client = client.dns_resolver(FixedHost(bare_host(url).to_owned()));
        }
        if is_renamed || is_loopback(url) {
            client = client.no_proxy();
        }
        Ok(Self {
            client: client
                .build()
                .expect("the settings are valid, and reqwest uses the same rustls"),
            shown: base_of(url),
            base: base_of(if is_renamed { &named } else { url }),
        })
    }

    async fn send(&self, token: Option<&str>, frames: Bytes) -> Result<BytesMut, PostError> {
        let mut request = self.client.post(format!("{}{WIRE_PATH}", self.base));
        if let Some(token) = token {
            request = request.bearer_auth(token);
        }
        let sent = request.header(CONTENT_TYPE, WIRE_MEDIA_TYPE).body(frames).send().await;
        let response = sent.map_err(|error| self.failure(&error))?;
        let status = response.status();
        let media_type = response.headers().get(CONTENT_TYPE);
        if status == StatusCode::OK && media_type.is_some_and(|given| given == WIRE_MEDIA_TYPE) {
            return self.read(response, HEADER_BYTES + RESPONSE_BYTES_MAX).await;
        }
        let body = self.read(response, ERROR_BYTES_MAX).await.unwrap_or_default();
        Err(match serde_json::from_slice::<ApiError>(&body) {
            Ok(error) if status == StatusCode::NOT_FOUND && error.code == ErrorCode::Malformed => {
                PostError::Unsent(Error::Version(format!(
                    "the broker at {} or its leader is older than {OLDEST_RELEASE}; upgrade the broker",
                    self.shown
                )))
            }
            Ok(error) if status == StatusCode::UNAUTHORIZED && token.is_none() => {
                // The broker's reason and remedy stay, but not the header that it asks for.
                let message = text::short(error.message.as_bytes(), ERROR_CHARS_MAX);
                let reason = message.split("; send it in the header").next().unwrap_or_default();
                let text = format!(
                    "{reason}; give one with --token or MILLPOND_TOKEN, or name its file with --token-file"
                );
                WireError::new(error.code, text).into()
            }
            Ok(error) => PostError::from(WireError {
                code: error.code,
                message: text::short(error.message.as_bytes(), ERROR_CHARS_MAX),
                retry_after_ms: error.retry_after_ms,
            }),
            Err(_) => self.foreign_response(status),
        })
    }

    async fn read(&self, mut response: Response, bytes_max: usize) -> Result<BytesMut, PostError> {
        let mut body = BytesMut::new();
        while let Some(chunk) = response.chunk().await.map_err(|error| self.failure(&error))? {
            if body.len() + chunk.len() > bytes_max {
                return Err(PostError::Lost(format!(
                    "the response of {} is larger than {bytes_max} bytes",
                    self.shown
                )));
            }
            body.extend_from_slice(&chunk);
        }
        Ok(body)
    }

    /// Asks the broker why it is not ready.
    async fn unreadiness(&self) -> Option<String> {
        let request = self.client.get(format!("{}/ready", self.base));
        let response = request.timeout(READINESS_TIMEOUT).send().await.ok()?;
        let is_text = response.headers().get(CONTENT_TYPE)?.as_bytes().starts_with(b"text/plain");
        if response.status() != StatusCode::SERVICE_UNAVAILABLE || !is_text {
            return None;
        }
        let reasons = self.read(response, ERROR_BYTES_MAX).await.ok()?;
        let reasons = text::short(reasons.trim_ascii(), ERROR_CHARS_MAX);
        Some(format!("the broker at {} is not ready: {reasons}", self.shown))
    }

    /// Classifies a response that comes from a proxy or from another server.
    fn foreign_response(&self, status: StatusCode) -> PostError {
        let text = |advice| format!("{} responded with {status}; {advice}", self.shown);
        let wrong_url = text(
            "check that this is the URL of a broker's API listener, or of a proxy that passes requests on to one",
        );
        match status.as_u16() {
            413 => WireError::new(
                ErrorCode::TooLarge,
                text("raise the proxy's limit on request bodies"),
            )
            .into(),
            408 | 429 => PostError::Unsent(Error::Connect(text("try again later"))),
            300..500 => PostError::Unsent(WireError::new(ErrorCode::Malformed, wrong_url).into()),
            // Proxies also use these after they have passed the request on.
            500.. => PostError::Lost(text("check that the proxy there reaches a broker")),
            _ => PostError::Lost(wrong_url),
        }
    }

    fn failure(&self, error: &reqwest::Error) -> PostError {
        let url = &self.shown;
        // The outer errors only name the library's layers.
        let cause = causes(error).last().unwrap_or(error);
        if error.is_builder() {
            let text = "the token has characters that no token has; copy it again";
            return WireError::new(ErrorCode::Unauthorized, text).into();
        }
        if !error.is_connect() {
            return PostError::Lost(format!("the connection to {url} was lost: {cause}"));
        }
        PostError::Unsent(match cause.downcast_ref() {
            Some(rustls::Error::General(explanation)) => {
                let hint = if explanation.contains("only for") {
                    "; through a tunnel, give one of those names with --tls-server-name"
                } else {
                    ""
                };
                Error::Tls(text::short(explanation.as_bytes(), ERROR_CHARS_MAX) + hint)
            }
            Some(rustls::Error::InvalidMessage(_)) => {
                let text = format!(
                    "{url} does not use TLS; a listener on loopback needs http:// by default"
                );
                WireError::new(ErrorCode::Malformed, text).into()
            }
            Some(other) => Error::Tls(format!("the TLS handshake with {url} failed: {other}")),
            None => Error::Connect(format!(
                "cannot connect to {url}: {cause}; is the broker's API listener there, and is any tunnel or proxy running?"
            )),
        })
    }
}

impl Listener for ApiListener {
    fn url(&self) -> &str {
        &self.shown
    }

    fn post<'a>(
        &'a self,
        token: Option<&'a str>,
        frames: Bytes,
    ) -> BoxFuture<'a, Result<BytesMut, PostError>> {
        Box::pin(self.send(token, frames))
    }
}

/// Resolves every name to the addresses of one host.
struct FixedHost(String);

impl Resolve for FixedHost {
    fn resolve(&self, _: Name) -> Resolving {
        // Port 0 stands for the URL's.
        let lookup = tokio::net::lookup_host((self.0.clone(), 0));
        Box::pin(async { Ok(Box::new(lookup.await?) as Addrs) })
    }
}

/// Returns a URL without a final `/v1`, and without the fragment that one copied from the console has.
fn base_of(url: &Url) -> String {
    let path = url.path().trim_end_matches('/');
    url.origin().ascii_serialization() + path.strip_suffix("/v1").unwrap_or(path)
}

fn bare_host(url: &Url) -> &str {
    url.host_str().unwrap_or_default().trim_matches(['[', ']'])
}
