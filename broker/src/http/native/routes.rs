//! The table of routes.

use axum::http::Method;
use axum::response::Response;
use futures_util::future::BoxFuture;

use super::request::ApiRequest;
use super::{
    ack_and_publish, clock, cluster, consume, dead_letters, declare, edits, find, finished, lookup,
    overview, publish, push, schedules, subscriptions, tasks, tokens, topics, worker,
};
use crate::http::refusal::Refusal;

pub(super) struct Route {
    pub method: Method,
    pub path: &'static str,
    /// The names that the query string may have.
    pub query: &'static [&'static str],
    /// Whether the handler reads the body. If not, the body must be empty or `{}`.
    pub has_body: bool,
    pub handler: fn(ApiRequest) -> BoxFuture<'static, Result<Response, Refusal>>,
}

macro_rules! routes {
    (@has body) => { true };
    (@has) => { false };
    ($($method:ident $path:literal [$($query:ident),*] $($body:ident)? => $handler:path;)*) => {
        &[$(Route {
            method: Method::$method,
            path: concat!("/v1", $path),
            query: &[$(stringify!($query)),*],
            has_body: routes!(@has $($body)?),
            handler: |request| Box::pin($handler(request)),
        },)*]
    };
}

pub(super) static ROUTES: &[Route] = routes! {
    POST "/topics/{topic}/messages" [key, header, delay, ttl, priority, max_attempts, backoff_initial, idempotency_key, unique, coalesce_key, debounce, debounce_max] body => publish::single;
    POST "/topics/{topic}/messages/batch" [unique] body => publish::batch;
    GET "/topics/{topic}/messages" [from, limit] => topics::peek;
    POST "/topics/{topic}/subscriptions/{subscription}/take" [] body => consume::take;
    POST "/topics/{topic}/subscriptions/{subscription}/settle" [] body => consume::settle;
    POST "/topics/{topic}/subscriptions/{subscription}/ack-and-publish" [] body => ack_and_publish::run;
    POST "/take" [] body => worker::take;
    POST "/settle" [] body => worker::settle;

    POST "/declare" [] body => declare::run;
    GET "/topics" [after, limit] => topics::list;
    GET "/topics/{topic}" [] => topics::show;
    PUT "/topics/{topic}" [] body => topics::create;
    PATCH "/topics/{topic}" [preview] body => topics::update;
    DELETE "/topics/{topic}" [force, preview] => topics::delete;
    POST "/topics/{topic}/purge" [preview] => topics::purge;

    GET "/topics/{topic}/subscriptions" [] => subscriptions::list;
    GET "/topics/{topic}/subscriptions/{subscription}" [] => subscriptions::show;
    PUT "/topics/{topic}/subscriptions/{subscription}" [] body => subscriptions::create;
    PATCH "/topics/{topic}/subscriptions/{subscription}" [preview] body => subscriptions::update;
    DELETE "/topics/{topic}/subscriptions/{subscription}" [preview] => subscriptions::delete;
    POST "/topics/{topic}/subscriptions/{subscription}/pause" [] => subscriptions::pause;
    POST "/topics/{topic}/subscriptions/{subscription}/resume" [] => subscriptions::resume;
    POST "/topics/{topic}/subscriptions/{subscription}/seek" [preview] body => subscriptions::seek;
    GET "/topics/{topic}/subscriptions/{subscription}/push-secret" [] => push::secrets;
    POST "/topics/{topic}/subscriptions/{subscription}/push-secret/rotate" [] => push::rotate;
    POST "/topics/{topic}/subscriptions/{subscription}/push-secret/retire" [] => push::retire;
    GET "/topics/{topic}/subscriptions/{subscription}/ready" [from] => subscriptions::ready;
    GET "/topics/{topic}/subscriptions/{subscription}/keys" [blocked, from, limit] => subscriptions::keys;
    GET "/topics/{topic}/subscriptions/{subscription}/messages/{offset}" [] => subscriptions::message;
    GET "/topics/{topic}/subscriptions/{subscription}/messages/{offset}/explain" [] => subscriptions::explain;
    GET "/topics/{topic}/subscriptions/{subscription}/finished" [outcome, before, limit] => finished::list;
    GET "/topics/{topic}/subscriptions/{subscription}/tasks" [dead, from] => tasks::count;
    GET "/topics/{topic}/subscriptions/{subscription}/counts" [] => lookup::counts;

    GET "/topics/{topic}/subscriptions/{subscription}/messages" [from, limit, state, code, error, error_contains, error_shape, filter, search] => edits::list;
    POST "/topics/{topic}/subscriptions/{subscription}/messages/edit" [preview] body => edits::edit;
    POST "/topics/{topic}/subscriptions/{subscription}/messages/jobs" [preview, from] body => edits::start_message_job;
    GET "/topics/{topic}/delayed" [from, limit, filter, search] => edits::list;
    POST "/topics/{topic}/delayed/edit" [preview] body => edits::edit;
    POST "/topics/{topic}/delayed/jobs" [preview, from] body => edits::start_message_job;
    GET "/messages" [topic, id, key, idempotency_key, filter, search, from, limit] => find::run;
    GET "/messages/state" [id, idempotency_key, topic, subscription, wait] => lookup::state;
    GET "/jobs" [topic, subscription] => edits::list_jobs;
    GET "/jobs/{job}" [] => edits::show_job;
    POST "/jobs/{job}/cancel" [] => edits::cancel_job;

    GET "/topics/{topic}/subscriptions/{subscription}/dead" [from, limit, reason, code, error, error_contains, error_shape, filter, search] => dead_letters::list;
    GET "/topics/{topic}/subscriptions/{subscription}/dead/groups" [from, by, reason, code, error, error_contains, error_shape, filter, search] => dead_letters::groups;
    GET "/topics/{topic}/subscriptions/{subscription}/dead/export" [from, reason, code, error, error_contains, error_shape, filter, search] => dead_letters::export;
    POST "/topics/{topic}/subscriptions/{subscription}/dead/jobs" [preview, from] body => edits::start_dead_letter_job;
    POST "/topics/{topic}/subscriptions/{subscription}/dead/{offset}/resend" [] body => dead_letters::resend;
    GET "/topics/{topic}/subscriptions/{subscription}/dead/{offset}" [] => dead_letters::show;
    POST "/topics/{topic}/subscriptions/{subscription}/dead/redrive" [] body => dead_letters::redrive;
    POST "/topics/{topic}/subscriptions/{subscription}/dead/purge" [preview] body => dead_letters::purge;
    GET "/redrives" [topic, subscription] => dead_letters::list_jobs;
    GET "/redrives/{job}" [] => dead_letters::show_job;
    POST "/redrives/{job}/cancel" [] => dead_letters::cancel_job;

    GET "/schedules" [topic, after] => schedules::list;
    GET "/schedules/{schedule}" [] => schedules::show;
    PUT "/schedules/{schedule}" [] body => schedules::create;
    PATCH "/schedules/{schedule}" [] body => schedules::update;
    DELETE "/schedules/{schedule}" [] => schedules::delete;
    POST "/schedules/{schedule}/pause" [] => schedules::pause;
    POST "/schedules/{schedule}/resume" [] => schedules::resume;
    POST "/schedules/{schedule}/run-now" [] => schedules::run_now;

    GET "/tokens" [after] => tokens::list;
    GET "/tokens/{token}" [] => tokens::show;
    PUT "/tokens/{token}" [] body => tokens::create;
    DELETE "/tokens/{token}" [] => tokens::revoke;
    GET "/sqs-key" [] => tokens::sqs_key;

    GET "/overview" [search, with_dead, sort, skip, limit] => overview::show;
    GET "/overview/topics" [search, dead_letter_topics, skip, limit] => overview::topics;
    GET "/topics/{topic}/subscriptions/{subscription}/activity" [] => overview::activity;
    GET "/stats" [topic, subscription, span] => overview::stats;
    GET "/whoami" [] => tokens::whoami;

    GET "/status" [] => cluster::status;
    POST "/clock/advance" [] body => clock::advance;
    GET "/cluster" [] => cluster::show;
    POST "/cluster/invite" [] => cluster::invite;
    POST "/cluster/transfer" [] body => cluster::transfer;
    POST "/cluster/upgrade" [] => cluster::upgrade;
    DELETE "/cluster/members/{member}" [] => cluster::remove;
};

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
                documented.insert((
                    method.to_uppercase(),
                    path.clone(),
                    query.collect(),
                    has_body,
                ));
            }
        }
        let served = ROUTES.iter().map(|route| {
            let query: BTreeSet<_> = route.query.iter().map(ToString::to_string).collect();
            (
                route.method.to_string(),
                route.path.to_owned(),
                query,
                route.has_body,
            )
        });
        let itself = ("GET".into(), "/v1/openapi.json".into(), [].into(), false);
        let served: BTreeSet<_> = served.chain([itself]).collect();
        let differences: Vec<_> = served.symmetric_difference(&documented).collect();
        assert!(differences.is_empty(), "{differences:#?}");
    }
}
