//! Administers topics, and peeks at their messages.

use millpond_protocol::call::{Configure, Describe};
use millpond_protocol::control::{Request, Response};
use millpond_protocol::limits::DELAY_MS_MAX;
use millpond_protocol::limits::PAGE_ROWS_MAX;
use millpond_protocol::policy::{TopicConfig, TopicPatch};
use millpond_protocol::rules::TopicRules;
use millpond_protocol::{ErrorCode, Offset};
use serde_json::{Value, json};

use super::offload;
use super::request::ApiRequest;
use super::response::{Handled, bounded, created, existing, mismatched, ok, out_of_range, page};
use crate::http::refusal::Refusal;
use crate::views;

/// The number of messages that a peek returns by default.
const PEEK_DEFAULT: u32 = 10;

pub(super) async fn list(mut request: ApiRequest) -> Handled {
    let after = request.url.text("after")?;
    let limit = request
        .url
        .count("limit", 1, PAGE_ROWS_MAX)?
        .unwrap_or(PAGE_ROWS_MAX);
    let reply = request.ask(Request::TopicList { after, limit }).await?;
    let Response::Topics { topics, more } = &*reply else {
        return Err(mismatched());
    };
    let next = topics.last().filter(|_| *more);
    let next = next.map(|last| format!("after={}&limit={limit}", last.name));
    page(&topics.iter().map(views::topic).collect(), next)
}

pub(super) async fn show(request: ApiRequest) -> Handled {
    ok(&describe(&request).await?)
}

pub(super) async fn create(mut request: ApiRequest) -> Handled {
    let (patch, rules) = settings(&mut request)?;
    let config = TopicConfig::default().patched(&patch);
    let requested = json!({"config": config, "rules": TopicRules::new().updated(&rules)});
    let name = request.topic.clone();
    let create = Configure {
        request: Some(Request::TopicCreate { name, config }),
        topic_rules: rules,
        ..Configure::default()
    };
    let executed = match request.call(create).await {
        Err(error) if error.code == ErrorCode::AlreadyExists => {
            return existing(describe(&request).await?, &requested);
        }
        result => result?,
    };
    let Some(Response::Topic(view)) = &executed.response else {
        return Err(mismatched());
    };
    created(
        views::with_rules(views::topic(view), &requested["rules"]),
        true,
    )
}

pub(super) async fn update(mut request: ApiRequest) -> Handled {
    let (patch, topic_rules) = settings(&mut request)?;
    let rules = Configure {
        topic_rules,
        ..Configure::default()
    };
    let name = request.topic.clone();
    ok(&request
        .update(Request::TopicUpdate { name, patch }, rules)
        .await?)
}

pub(super) async fn purge(mut request: ApiRequest) -> Handled {
    let name = request.topic.clone();
    ok(&request.change(Request::TopicPurge { name }).await?)
}

pub(super) async fn delete(mut request: ApiRequest) -> Handled {
    let (name, force) = (request.topic.clone(), request.url.flag("force")?);
    let mut counts = request.change(Request::TopicDelete { name, force }).await?;
    counts["existed"] = json!(true);
    ok(&counts)
}

pub(super) async fn peek(mut request: ApiRequest) -> Handled {
    let peek = Request::Peek {
        topic: request.topic.clone(),
        from: Offset(request.url.number("from", 0..=u64::MAX)?.unwrap_or(0)),
        limit: request
            .url
            .count("limit", 1, PAGE_ROWS_MAX)?
            .unwrap_or(PEEK_DEFAULT),
    };
    let reply = request.ask(peek).await?;
    let Response::Messages {
        messages,
        next,
        more,
    } = &*reply
    else {
        return Err(mismatched());
    };
    let bytes = messages.iter().map(|one| one.message.len()).sum();
    let respond = || {
        let mut body = json!({"next": next, "more": more});
        body["messages"] = messages.iter().map(views::peeked).map(bounded).collect();
        ok(&body)
    };
    offload::convert(bytes, respond).await
}

async fn describe(request: &ApiRequest) -> Result<Value, Refusal> {
    let describe = Describe {
        topic: request.topic.clone(),
        subscription: None,
    };
    let described = request.call(describe).await?;
    let Some(Response::Topic(view)) = &described.response else {
        return Err(mismatched());
    };
    Ok(views::with_rules(
        views::topic(view),
        &described.topic_rules,
    ))
}

/// Reads the settings in the body, and checks their ranges.
fn settings(request: &mut ApiRequest) -> Result<(TopicPatch, TopicRules), Refusal> {
    let mut fields = request.object()?;
    let mut count = |name| fields.limit(&[name], |all| all.number(name, 1..=u64::MAX));
    let patch = TopicPatch {
        max_bytes: count("max_bytes")?,
        max_messages: count("max_messages")?,
        retention_ms: fields.ms("retention", u64::MAX)?,
        on_limit: fields.decode("on_limit")?,
        ttl_ms: fields.limit(&["ttl", "ttl_ms"], |all| all.ms("ttl", u64::MAX))?,
    };
    let mut rules = TopicRules::new();
    rules.description = fields.text("description")?;
    rules.idempotency_window_ms = fields.ms("idempotency_window", DELAY_MS_MAX)?;
    rules.unique_max_ms = fields.ms("unique_max", DELAY_MS_MAX)?;
    fields.finish()?;
    let ranges = TopicConfig::default().patched(&patch).check();
    ranges.and(rules.check()).map_err(out_of_range)?;
    Ok((patch, rules))
}
