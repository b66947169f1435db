//! The HTTP client for all requests that the broker sends to other services, such as object stores and webhooks.
//!
//! A client keeps its connections open between requests. It never follows a redirect, because a request may carry a key
//! that is meant for one host. Retries and the time limit of a request are left to the caller, who knows what is safe.
//!
//! `push` decides which origins and addresses push delivery may contact.

pub(crate) mod push;
pub(crate) mod retry_after;
mod roots;

use std::error::Error;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use reqwest::{Client, ClientBuilder, Response, redirect, retry};
use rustls::ClientConfig;

pub(crate) use self::roots::Roots;

/// The time limit for resolving a name, connecting and the TLS handshake. A silent first name server takes 5 s of it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// An older idle connection is not reused, because a firewall may have dropped it silently.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
const IDLE_CONNECTIONS_PER_HOST_MAX: usize = 16;
/// The variables that name a proxy. They may also be in lower case.
const PROXY_VARIABLES: [&str; 3] = ["HTTPS_PROXY", "HTTP_PROXY", "ALL_PROXY"];

/// The way by which a client reaches its hosts.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// Through the proxy that the environment names, unless `NO_PROXY` lists the host.
    Environment,
    Direct,
}

/// The reason why a request got no complete response. Its text never has the URL, which may hold a key.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestError {
    #[error("cannot connect: {0}{hint}", hint = proxy_hint())]
    Connect(String),
    /// The server's certificate was not accepted. Repeating the request does not help.
    #[error("{0}")]
    Untrusted(String),
    /// The connection broke, or the server does not speak HTTP/1.
    #[error("{0}")]
    Exchange(String),
    #[error("the response is larger than {bytes_max} bytes")]
    TooLarge { bytes_max: usize },
}

/// Creates a client. It opens no connection, and needs no runtime until it sends a request.
pub(crate) fn client(tls: ClientConfig, route: Route) -> Client {
    build(builder(tls, route))
}

fn builder(tls: ClientConfig, route: Route) -> ClientBuilder {
    let builder = Client::builder()
        .tls_backend_preconfigured(tls)
        .http1_only()
        .user_agent(concat!("millpond/", env!("CARGO_PKG_VERSION")))
        .redirect(redirect::Policy::none())
        .retry(retry::never())
        .connect_timeout(CONNECT_TIMEOUT)
        .pool_idle_timeout(IDLE_TIMEOUT)
        .pool_max_idle_per_host(IDLE_CONNECTIONS_PER_HOST_MAX);
    match route {
        Route::Environment => builder,
        Route::Direct => builder.no_proxy(),
    }
}

fn build(builder: ClientBuilder) -> Client {
    builder.build().expect("the settings are constant, and reqwest uses the same rustls")
}

/// Reads the whole body of a response, and calls `on_progress` whenever a part of it has arrived.
pub(crate) async fn read_body(
    response: &mut Response,
    bytes_max: usize,
    on_progress: impl Fn(),
) -> Result<Bytes, RequestError> {
    let announced = response.content_length().unwrap_or(0);
    let mut body = Vec::with_capacity(announced.min(bytes_max as u64) as usize);
    while let Some(chunk) = response.chunk().await? {
        if body.len() + chunk.len() > bytes_max {
            return Err(RequestError::TooLarge { bytes_max });
        }
        body.extend_from_slice(&chunk);
        on_progress();
    }
    Ok(body.into())
}

/// Returns an error and all its causes, outermost first.
pub fn causes<'a>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| {
        // The `source` of an `io::Error` skips the error that it wraps.
        match error.downcast_ref().and_then(io::Error::get_ref) {
            Some(wrapped) => Some(wrapped as &(dyn Error + 'static)),
            None => error.source(),
        }
    })
}

impl From<reqwest::Error> for RequestError {
    fn from(error: reqwest::Error) -> Self {
        let error = error.without_url();
        // The outer errors only name the library's layers.
        let text = causes(&error).last().unwrap_or(&error).to_string();
        let is_untrusted = causes(&error).any(|cause| {
            matches!(cause.downcast_ref(), Some(rustls::Error::InvalidCertificate(_)))
        });
        match (is_untrusted, error.is_connect()) {
            (true, _) => Self::Untrusted(text),
            (false, true) => Self::Connect(text),
            (false, false) => Self::Exchange(text),
        }
    }
}

/// Points to a proxy as a possible cause. It leaves out the variable's value, which may hold a password.
fn proxy_hint() -> String {
    let is_set = |name: &String| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    let mut names =
        PROXY_VARIABLES.into_iter().flat_map(|name| [name.to_owned(), name.to_lowercase()]);
    names.find(is_set).map_or_else(String::new, |name| {
        format!("; {name} is set, so check the proxy, or list the host in NO_PROXY")
    })
}
