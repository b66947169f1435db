//! Takes an application's declaration of its settings and schedules, or the digest that stands for it.

use std::collections::HashSet;
use std::sync::Arc;

use axum::http::StatusCode;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use millpond_api::json::request::{
    Declare, Fields, RegisterWorker, Request, ScheduleSettings, Source,
};
use millpond_protocol::name::{self, NameError};
use millpond_protocol::{ErrorCode, WireError};
use ring::digest::{SHA256, digest};
use serde_json::Value;

use super::registration::{read_queue, read_worker};
use crate::http::native::io::request::{ApiRequest, checked_name};
use crate::http::native::io::response::{Handled, ok};
use crate::http::refusal::Refusal;
use crate::service::declare::{self, Declaration, Name, Queues, Stated, Wish, Wishes};

/// Reads the name of one kind of object.
type Namer = fn(&mut Fields) -> Result<Name, WireError>;

/// The topics, the subscriptions, the schedules and the worker's queues, for all of which a digest stands.
type Lists = [Vec<Value>; 4];

pub(crate) async fn run(mut request: ApiRequest) -> Handled {
    let body: Declare = request.read_with_payloads(3)?;
    let read = |mut worker: Value| {
        if body.digest.is_some() && worker["subscriptions"].is_null() {
            worker["subscriptions"] = Value::Array(Vec::new());
        }
        RegisterWorker::read_all(Fields::of(worker, Source::Body)?)
    };
    let mut worker = body.worker.map(read).transpose()?;
    let queues = worker.as_mut().map(|it| std::mem::take(&mut it.subscriptions));
    let lists = [body.topics, body.subscriptions, body.schedules, queues.unwrap_or_default()];
    let (declaration, digest) = match body.digest {
        Some(digest) => (recall(&request, &digest, &lists)?, Some(digest)),
        None => remember(&request, lists)?,
    };
    let is_repeat = body.repeat == Some(true);
    let context = &request.context;
    let caller = &request.caller;
    let worker = worker.map(|it| read_worker(it, caller));
    let running = declare::run(context, caller, &declaration, worker, is_repeat);
    let mut result = Box::pin(running).await?;
    result.digest = digest;
    ok(&result)
}

fn recall(request: &ApiRequest, digest: &str, lists: &Lists) -> Result<Arc<Declaration>, Refusal> {
    if lists.iter().any(|list| !list.is_empty()) {
        let text = "the field \"digest\" stands for all topics, subscriptions and schedules; give either it or them";
        return Err(Refusal::malformed(text));
    }
    let key = (request.caller.token.clone(), digest.to_owned());
    request.context.digests.get(&key).ok_or_else(|| {
        let text = "the digest is not known here, as after a restart or a failover; send the whole declaration";
        Refusal::new(StatusCode::CONFLICT, WireError::new(ErrorCode::Malformed, text))
    })
}

/// Reads a declaration unless it is known already. Returns it with its digest, if the broker has room to remember it.
fn remember(
    request: &ApiRequest,
    lists: Lists,
) -> Result<(Arc<Declaration>, Option<String>), Refusal> {
    let text = serde_json::to_vec(&lists).expect("a JSON value has only string keys");
    let digest = URL_SAFE_NO_PAD.encode(digest(&SHA256, &text));
    let digests = &request.context.digests;
    let key = (request.caller.token.clone(), digest.clone());
    if let Some(known) = digests.get(&key) {
        return Ok((known, Some(digest)));
    }
    let [objects @ .., queues] = lists;
    let declaration =
        Arc::new(Declaration { wishes: read_wishes(objects)?, queues: read_queues(queues) });
    let is_remembered = digests.insert(key, declaration.clone(), text.len());
    Ok((declaration, is_remembered.then_some(digest)))
}

fn read_wishes([topics, subscriptions, schedules]: [Vec<Value>; 3]) -> Result<Wishes, Refusal> {
    let lists: [(_, Namer); 3] = [
        (topics, |fields| Ok(Name::Topic(topic(fields)?))),
        (subscriptions, |fields| {
            let topic = topic(fields)?;
            let name = named(fields, "subscription", name::check_subscription)?;
            Ok(Name::Subscription { topic, name })
        }),
        (schedules, |fields| {
            let topic = topic(fields)?;
            let name = named(fields, "name", name::check_topic)?;
            Ok(Name::Schedule { topic, name })
        }),
    ];
    let mut wishes = Vec::new();
    let mut names = HashSet::new();
    for (items, namer) in lists {
        for (index, item) in items.into_iter().enumerate() {
            let mut fields = Fields::of(item, Source::Item(index))?;
            let name = namer(&mut fields)?;
            if !names.insert(name.to_string()) {
                return Err(Refusal::malformed(format!("the {name} is declared twice")));
            }
            let wish = wish(&name, fields);
            wishes.push((name, wish));
        }
    }
    Ok(wishes)
}

fn read_queues(items: Vec<Value>) -> Queues {
    let is_stopping = false;
    let declares = true;
    let read = |(index, item): (usize, Value)| {
        let [topic, name] =
            ["topic", "subscription"].map(|it| item[it].as_str().unwrap_or_default().to_owned());
        let queue = read_queue(index, item, is_stopping, declares);
        (Name::Subscription { topic, name }, queue)
    };
    items.into_iter().enumerate().map(read).collect()
}

fn wish(name: &Name, mut fields: Fields) -> Result<Wish, WireError> {
    let stated = match name {
        Name::Topic(_) => Stated::Topic(fields.change()?),
        Name::Subscription { .. } => Stated::Subscription(fields.change()?),
        Name::Schedule { .. } => {
            Stated::Schedule(Box::new(ScheduleSettings::read(&mut fields)?.into()))
        }
    };
    fields.finish()?;
    Wish::new(name, stated)
}

fn topic(fields: &mut Fields) -> Result<String, WireError> {
    named(fields, "topic", name::check_topic)
}

fn named(
    fields: &mut Fields,
    field: &str,
    check: fn(&str) -> Result<(), NameError>,
) -> Result<String, WireError> {
    let text = fields.text(field)?;
    checked_name(&text.ok_or_else(|| fields.invalid(field, "is missing"))?, check)
}
