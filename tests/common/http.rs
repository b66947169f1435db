//! The HTTP client of the tests and benchmarks. It uses no proxy, follows no redirect and never retries.

#![allow(dead_code, reason = "each program that includes this file uses a part")]

use std::fmt;
use std::time::Duration;

use reqwest::header::{CONNECTION, HeaderMap};
use reqwest::{Client, Method, RequestBuilder, Result, StatusCode, redirect, retry};

/// Longer than any take waits, even on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

/// A whole response. It is displayed with its status and headers.
#[derive(Debug)]
pub struct Response {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: String,
}

/// Creates a client that keeps its connections open, and has no time limit.
pub fn client() -> Client {
    // reqwest needs TLS settings even for plain HTTP.
    let provider = millpond_net::crypto::ring_provider().into();
    let tls = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("ring supports them")
        .with_root_certificates(rustls::RootCertStore::empty())
        .with_no_client_auth();
    let builder = Client::builder()
        .tls_backend_preconfigured(tls)
        .no_proxy()
        .redirect(redirect::Policy::none())
        .retry(retry::never());
    builder.build().expect("the settings are constant")
}

/// Starts a request that has a connection of its own.
pub fn request(method: &str, address: impl fmt::Display, path: &str) -> RequestBuilder {
    let method = Method::from_bytes(method.as_bytes()).expect("the method is valid");
    let request = client().request(method, format!("http://{address}{path}"));
    request.header(CONNECTION, "close").timeout(TIMEOUT)
}

pub fn get(address: impl fmt::Display, path: &str) -> RequestBuilder {
    request("GET", address, path)
}

/// Sends a request and reads its response, whatever the status.
pub async fn send(request: RequestBuilder) -> Result<Response> {
    let response = request.send().await?;
    Ok(Response {
        status: response.status(),
        headers: response.headers().clone(),
        body: response.text().await?,
    })
}

/// Like [`send`], but blocks. It uses a thread of its own, so the caller may be inside a runtime.
pub fn send_blocking(request: RequestBuilder) -> Result<Response> {
    let thread = std::thread::spawn(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime can be created").block_on(send(request))
    });
    thread.join().expect("the client does not panic")
}

impl Response {
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {self}"))
    }
}

impl fmt::Display for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "HTTP {}", self.status)?;
        for (name, value) in &self.headers {
            writeln!(f, "{name}: {}", value.as_bytes().escape_ascii())?;
        }
        write!(f, "\n{}", self.body)
    }
}
