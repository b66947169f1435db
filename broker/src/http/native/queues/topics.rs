//! Administers topics, and peeks at their messages.

use millpond_api::json::request::query;
use millpond_api::json::{
    Change, Deletion, PeekedMessage, PeekedPage, Topic, TopicDeletionCounts, TopicDetails,
    TopicPurgeCounts, TopicReport, Update,
};
use millpond_api::settings::TopicChange;
use millpond_protocol::{ErrorCode, Offset};

use crate::http::native::io::offload;
use crate::http::native::io::request::ApiRequest;
use crate::http::native::io::response::{Handled, created, existing, ok, page};
use crate::http::refusal::Refusal;
use crate::service::admin::command::{
    CreateTopic, DeleteTopic, ListTopics, Peek, PurgeTopic, ShowTopic, UpdateTopic,
};

pub(crate) async fn list(mut request: ApiRequest) -> Handled {
    let query::Topics { after, limit } = request.query()?;
    let list = request.run(ListTopics { after, limit }).await?;
    let next = list.topics.last().filter(|_| list.more);
    let next = next.map(|last| format!("after={}&limit={limit}", last.name));
    page(list.topics.iter().map(Topic::from), next)
}

pub(crate) async fn show(request: ApiRequest) -> Handled {
    let name = request.topic.clone();
    let topic = request.run(ShowTopic { name }).await?;
    let details = TopicDetails::new(&topic.view, &topic.rules);
    ok(&TopicReport::new(details, topic.unclaimed, topic.ledger.as_ref()))
}

pub(crate) async fn create(mut request: ApiRequest) -> Handled {
    let name = request.topic.clone();
    let change = change(&mut request)?;
    let create = CreateTopic { name, change };
    let topic = match request.run(create.clone()).await {
        Err(error) if error.code == ErrorCode::AlreadyExists => {
            let topic = request.run(ShowTopic { name: create.name }).await?;
            let change = create.change.accepting_history_of(&topic.rules);
            return existing(&TopicDetails::new(&topic.view, &topic.rules), &change);
        }
        result => result?,
    };
    let mut details = TopicDetails::new(&topic.value.view, &topic.value.rules);
    details.warnings = topic.effects.warnings;
    created(details, true)
}

pub(crate) async fn update(mut request: ApiRequest) -> Handled {
    let name = request.topic.clone();
    let change = change(&mut request)?;
    let (updated, effects) = request.run_or_preview(UpdateTopic { name, change }).await?;
    let topic = updated.as_ref().map(|topic| Topic::from(&topic.view));
    ok(&Update::new(topic, &effects.impact, effects.warnings))
}

pub(crate) async fn purge(mut request: ApiRequest) -> Handled {
    let name = request.topic.clone();
    let change: Change<TopicPurgeCounts> = request.change(PurgeTopic { name }).await?;
    ok(&change)
}

pub(crate) async fn delete(mut request: ApiRequest) -> Handled {
    let name = request.topic.clone();
    let query::Force { force } = request.query()?;
    let change: Change<TopicDeletionCounts> = request.change(DeleteTopic { name, force }).await?;
    ok(&Deletion::from(change))
}

pub(crate) async fn peek(mut request: ApiRequest) -> Handled {
    let query::Peek { from, limit } = request.query()?;
    let topic = request.topic.clone();
    let from = Offset(from);
    let peeked = request.run(Peek { topic, from, limit }).await?;
    let bytes = peeked.items.iter().map(|one| one.message.len()).sum();
    let respond = || {
        let mut messages: Vec<_> = peeked.items.iter().map(PeekedMessage::from).collect();
        messages.iter_mut().for_each(|one| one.content.limit_escapes());
        ok(&PeekedPage { messages, next: peeked.next.0, more: peeked.more })
    };
    offload::convert(bytes, respond).await
}

fn change(request: &mut ApiRequest) -> Result<TopicChange, Refusal> {
    let mut fields = request.object()?;
    let change = fields.change()?;
    fields.finish()?;
    Ok(change)
}
