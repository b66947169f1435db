//! Takes an application's declaration of its settings and schedules.

use std::collections::HashSet;

use millpond_api::internal::{Declare, RegisterWorker};
use millpond_api::json::request::{Fields, Request, ScheduleSettings, Source};
use millpond_protocol::WireError;
use millpond_protocol::name::{self, NameError};
use serde_json::Value;

use super::registration::read_worker;
use super::request::{ApiRequest, checked_name};
use super::response::{Handled, ok};
use crate::http::refusal::Refusal;
use crate::service::auth::Caller;
use crate::service::declare::{self, DeclaringWorker, Name, Stated, Wish};

/// Reads the name of one kind of object.
type Namer = fn(&mut Fields) -> Result<Name, WireError>;

pub(super) async fn run(mut request: ApiRequest) -> Handled {
    let body: Declare = request.read_with_payloads(3)?;
    let lists: [(_, Namer); 3] = [
        (body.topics, |fields| Ok(Name::Topic(topic(fields)?))),
        (body.subscriptions, |fields| {
            let (topic, name) = (
                topic(fields)?,
                named(fields, "subscription", name::check_subscription)?,
            );
            Ok(Name::Subscription { topic, name })
        }),
        (body.schedules, |fields| {
            let (topic, name) = (topic(fields)?, named(fields, "name", name::check_topic)?);
            Ok(Name::Schedule { topic, name })
        }),
    ];
    let (mut wishes, mut names) = (Vec::new(), HashSet::new());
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
    let is_repeat = body.repeat == Some(true);
    let (context, caller) = (&request.context, &request.caller);
    let worker = body.worker.map(|it| worker(it, caller)).transpose()?;
    ok(&Box::pin(declare::run(context, caller, wishes, worker, is_repeat)).await?)
}

fn worker(body: Value, caller: &Caller) -> Result<DeclaringWorker, WireError> {
    let mut given = RegisterWorker::read_all(Fields::of(body, Source::Body)?)?;
    (given.declares, given.stopping) = (true, false);
    let names = Vec::from_iter(given.subscriptions.iter().map(|item| {
        let [topic, name] =
            ["topic", "subscription"].map(|it| item[it].as_str().unwrap_or_default().to_owned());
        Name::Subscription { topic, name }
    }));
    let (registration, queues) = read_worker(given, caller);
    Ok(DeclaringWorker {
        registration,
        queues: names.into_iter().zip(queues).collect(),
    })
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
    checked_name(
        &text.ok_or_else(|| fields.invalid(field, "is missing"))?,
        check,
    )
}
