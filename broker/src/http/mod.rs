//! The broker's two TCP listeners.
//!
//! `server` is the listener for the HTTP API (`native`), the SQS API (`sqs`), the web console (`console`) and the
//! command line (`wire`). This file is the other one, which serves health checks and metrics:
//!
//! ```text
//! GET /healthz   200 while the process is running, whatever else is wrong
//! GET /ready     200, or 503 with the reasons, one per line
//! GET /metrics   the Prometheus text format, or OpenMetrics if `Accept` asks for it
//! ```
//!
//! These routes are read-only and expose no secrets, so they need no authentication, but `hosts.rs` keeps web pages out.
//! Each connection carries one request; see `listener.rs` for the limits. `server` serves them too, where only one port can be reached, but
//! asks for a token for `/metrics`.

mod console;
mod exposition;
mod hosts;
mod listener;
mod native;
mod permits;
mod refusal;
pub(crate) mod server;
mod sqs;
mod state;
pub(crate) mod wire;

use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::header::{CONNECTION, CONTENT_TYPE, HOST, HeaderValue, VARY};
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use tokio::net::TcpListener;
use tokio::time::timeout;

use self::exposition::Exposition;
pub use self::hosts::Hosts;
pub(crate) use self::native::json_calls::handle as handle_json_call;
use self::state::ApiState;
use crate::health::Health;
use crate::start_error::{Listener, StartError};

/// The source of the data behind the routes.
pub trait HttpSource: Send + Sync + 'static {
    /// Checks whether the broker can accept and deliver messages. If it cannot, returns the reasons as sentences.
    fn readiness(&self) -> impl Future<Output = Result<(), Vec<String>>> + Send;
    /// Returns why a broker that is ready refuses publishes, if it does.
    fn publish_refusals(&self) -> Vec<String> {
        Vec::new()
    }
    /// Returns the body of `/metrics` as OpenMetrics text.
    fn metrics(&self) -> impl Future<Output = String> + Send;
}

impl HttpSource for Health {
    async fn readiness(&self) -> Result<(), Vec<String>> {
        Health::readiness(self).await
    }

    fn publish_refusals(&self) -> Vec<String> {
        Health::publish_refusals(self)
    }

    async fn metrics(&self) -> String {
        self.scrape().await
    }
}

/// Binds the listener. This is separate from [`serve`] so that a port conflict is reported early in startup.
///
/// # Errors
/// Fails if the address is in use or does not belong to this machine.
pub async fn bind(address: SocketAddr) -> Result<TcpListener, StartError> {
    TcpListener::bind(address)
        .await
        .map_err(|error| StartError::listen(Listener::Http, address, error))
}

/// Serves requests until the future is dropped.
pub async fn serve<S: HttpSource>(listener: TcpListener, hosts: Hosts, source: Arc<S>) {
    let routes = Router::new()
        .route("/healthz", get(async || ALIVE))
        .route("/ready", get(ready::<S>))
        .route("/metrics", get(metrics::<S>))
        .with_state(source)
        .layer(middleware::from_fn_with_state(Arc::new(hosts), check_host))
        .layer(middleware::map_response(close_after));
    let ended = axum::serve(listener::BoundedListener::new(listener), routes).await;
    // An error on one connection ends only that connection and is not reported here.
    if let Err(error) = ended {
        tracing::error!(%error, "the HTTP server has stopped");
    }
}

async fn check_host(State(hosts): State<Arc<Hosts>>, request: Request, next: Next) -> Response {
    let host = request.headers().get(HOST).map(|host| String::from_utf8_lossy(host.as_bytes()));
    let refusal = host.filter(|host| !hosts.accepts(host)).map(|host| {
        format!(
            "the host {host:?} is not known here; use this machine's name or address, or add the name to the broker's \
             api.allowed_hosts\n"
        )
    });
    match refusal {
        Some(text) => (StatusCode::FORBIDDEN, text).into_response(),
        None => next.run(request).await,
    }
}

async fn ready<S: HttpSource>(State(source): State<Arc<S>>) -> Response {
    readiness(&*source, |reason| reason).await
}

/// Responds to `/ready` on the API listener, which anyone may reach. A reason's details follow its first colon or
/// semicolon, and are left out because they may name other members.
async fn public_readiness(source: &impl HttpSource) -> Response {
    readiness(source, |reason| reason.split([':', ';']).next().unwrap_or_default()).await
}

async fn readiness(source: &impl HttpSource, shown: fn(&str) -> &str) -> Response {
    let shown = |reasons: Vec<String>| lines(reasons.iter().map(|reason| shown(reason)));
    match timeout(RESPONSE_TIMEOUT, source.readiness()).await {
        Ok(Ok(())) => format!("ready\n{}", shown(source.publish_refusals())).into_response(),
        Ok(Err(reasons)) => (StatusCode::SERVICE_UNAVAILABLE, shown(reasons)).into_response(),
        Err(_) => unavailable(["the broker did not respond in time"]),
    }
}

async fn metrics<S: HttpSource>(State(source): State<Arc<S>>, request: HeaderMap) -> Response {
    scrape(&*source, &request).await
}

async fn scrape(source: &impl HttpSource, request: &HeaderMap) -> Response {
    let format = Exposition::negotiate(request);
    match timeout(RESPONSE_TIMEOUT, source.metrics()).await {
        Ok(text) => {
            let headers = [(CONTENT_TYPE, format.content_type()), (VARY, "Accept")];
            (headers, format.convert(text)).into_response()
        }
        Err(_) => unavailable(["the broker did not respond in time"]),
    }
}

fn unavailable<T: Display>(reasons: impl IntoIterator<Item = T>) -> Response {
    (StatusCode::SERVICE_UNAVAILABLE, lines(reasons)).into_response()
}

fn lines<T: Display>(texts: impl IntoIterator<Item = T>) -> String {
    texts.into_iter().map(|text| format!("{text}\n")).collect()
}

async fn close_after(mut response: Response) -> Response {
    let headers = response.headers_mut();
    headers.insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

/// The body of `/healthz`.
const ALIVE: &str = "ok\n";
/// The longest wait for the broker to produce a response. Must be shorter than a connection's lifetime.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const _: () = assert!(RESPONSE_TIMEOUT.as_millis() < listener::CONNECTION_LIFETIME_MAX.as_millis());

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;
    use tokio::task::JoinHandle;

    use super::*;

    struct Fixed(Vec<String>);

    impl HttpSource for Fixed {
        async fn readiness(&self) -> Result<(), Vec<String>> {
            if self.0.is_empty() { Ok(()) } else { Err(self.0.clone()) }
        }

        async fn metrics(&self) -> String {
            "# EOF\n".to_string()
        }
    }

    async fn start(reasons: &[&str]) -> (SocketAddr, JoinHandle<()>) {
        let listener = bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let address = listener.local_addr().unwrap();
        let source = Fixed(reasons.iter().map(ToString::to_string).collect());
        (address, tokio::spawn(serve(listener, Hosts::of_listener(address), Arc::new(source))))
    }

    /// Sends a request and reads until the server closes the connection, which it does after one response.
    async fn send(address: SocketAddr, request: &str) -> String {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    }

    async fn fetch(address: SocketAddr, path: &str) -> String {
        send(address, &format!("GET {path} HTTP/1.1\r\nhost: m\r\n\r\n")).await
    }

    #[tokio::test]
    async fn a_ready_broker_says_so_and_closes() {
        let (address, server) = start(&[]).await;
        let ready = fetch(address, "/ready").await;
        assert!(ready.starts_with("HTTP/1.1 200 "), "{ready}");
        let accept = "accept: application/openmetrics-text";
        let request = format!("GET /metrics HTTP/1.1\r\nhost: m\r\n{accept}\r\n\r\n");
        let metrics = send(address, &request).await;
        assert!(metrics.contains("application/openmetrics-text"), "{metrics}");
        assert!(metrics.ends_with("# EOF\n"), "{metrics}");
        server.abort();
    }

    #[tokio::test]
    async fn a_broker_that_is_not_ready_is_live_and_lists_the_reasons() {
        let (address, server) = start(&["the disk is full", "the log is damaged"]).await;
        let ready = fetch(address, "/ready").await;
        assert!(ready.starts_with("HTTP/1.1 503 "), "{ready}");
        assert!(ready.ends_with("the disk is full\nthe log is damaged\n"), "{ready}");
        let health = fetch(address, "/healthz").await;
        assert!(health.starts_with("HTTP/1.1 200 "), "{health}");
        server.abort();
    }

    #[tokio::test]
    async fn the_public_reasons_name_no_other_member() {
        let source = Fixed(vec!["no leader: it cannot reach b:7400; start it".to_owned()]);
        let response = public_readiness(&source).await;
        assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
        let body = axum::body::to_bytes(response.into_body(), 100).await;
        assert_eq!(body.unwrap(), "no leader\n");
    }

    #[tokio::test]
    async fn other_paths_and_methods_are_refused() {
        let (address, server) = start(&[]).await;
        let missing = fetch(address, "/").await;
        assert!(missing.starts_with("HTTP/1.1 404 "), "{missing}");
        let post = "POST /ready HTTP/1.1\r\nhost: m\r\ncontent-length: 0\r\n\r\n";
        let refused = send(address, post).await;
        assert!(refused.starts_with("HTTP/1.1 405 "), "{refused}");
        server.abort();
    }

    #[tokio::test]
    async fn a_foreign_host_is_refused() {
        let (address, server) = start(&[]).await;
        let refused = send(address, "GET /metrics HTTP/1.1\r\nhost: a.example.com\r\n\r\n").await;
        assert!(refused.starts_with("HTTP/1.1 403 "), "{refused}");
        let nameless = send(address, "GET /ready HTTP/1.0\r\n\r\n").await;
        assert!(nameless.ends_with("ready\n"), "{nameless}");
        server.abort();
    }

    #[tokio::test]
    async fn a_taken_port_is_reported_as_such() {
        let listener = bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let address = listener.local_addr().unwrap();
        let error = bind(address).await.unwrap_err();
        assert!(matches!(error, StartError::PortInUse { door: Listener::Http, .. }), "{error}");
    }
}
