//! One route: the requests that it accepts, and their handler.

use axum::http::Method;
use futures_util::future::BoxFuture;

use super::request::ApiRequest;
use super::response::Handled;

pub(crate) struct Route {
    pub method: Method,
    pub path: &'static str,
    /// The names that the query string may have.
    pub query: &'static [&'static str],
    /// Whether the handler reads the body. If not, the body must be empty or `{}`.
    pub has_body: bool,
    pub handler: fn(ApiRequest) -> BoxFuture<'static, Handled>,
}
