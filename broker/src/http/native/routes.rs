//! Binds the table of routes in `crates/api/src/routes.rs` to the handlers that it names.

use axum::http::Method;

use super::delivery::{ack_and_publish, consume, groups, publish, worker};
use super::io::route::Route;
use super::messages::{dead_letters, edits, find, finished, lookup};
use super::queues::{push, subscriptions, topics};
use super::system::{clock, cluster, overview, tokens};
use super::tasks::{declare, registration, schedules, task_status};

macro_rules! routes {
    (@has body) => { true };
    (@has) => { false };
    ($($tag:literal {$(
        $method:ident $path:literal [$($query:ident),*] $($body:ident)? => $module:ident::$handler:ident,
        $id:literal: $summary:literal $(.$step:ident $(::<$type:ty>)? ($($argument:tt)*))+;
    )*})*) => {
        &[$($(Route {
            method: Method::$method,
            path: concat!("/v1", $path),
            query: &[$(stringify!($query)),*],
            has_body: routes!(@has $($body)?),
            handler: |request| Box::pin($module::$handler(request)),
        },)*)*]
    };
}

pub(super) static ROUTES: &[Route] = millpond_api::http_routes!(routes);

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::Value;

    use super::*;

    #[test]
    fn the_openapi_document_has_exactly_these_routes_parameters_and_bodies() {
        let document: Value = serde_json::from_str(super::super::OPENAPI).unwrap();
        let resolve = |value: &Value| match value["$ref"].as_str() {
            Some(pointer) => document.pointer(&pointer[1..]).unwrap().clone(),
            None => value.clone(),
        };
        let mut documented = BTreeSet::new();
        for (path, item) in document["paths"].as_object().unwrap() {
            let operations = item.as_object().unwrap().iter();
            for (method, operation) in operations.filter(|(name, _)| *name != "parameters") {
                let parameters = operation["parameters"].as_array().into_iter().flatten();
                let query = parameters.map(resolve).filter(|one| one["in"] != "header");
                let query = query.map(|one| one["name"].as_str().unwrap().to_owned());
                let has_body = operation.get("requestBody").is_some();
                documented.insert((method.to_uppercase(), path.clone(), query.collect(), has_body));
            }
        }
        let served = ROUTES.iter().map(|route| {
            let query: BTreeSet<_> = route.query.iter().map(ToString::to_string).collect();
            (route.method.to_string(), route.path.to_owned(), query, route.has_body)
        });
        let itself = ("GET".into(), "/v1/openapi.json".into(), [].into(), false);
        let served: BTreeSet<_> = served.chain([itself]).collect();
        let differences: Vec<_> = served.symmetric_difference(&documented).collect();
        assert!(differences.is_empty(), "{differences:#?}");
    }
}
