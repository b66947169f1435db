//! Administers subscriptions, and shows the state of their messages.

use axum::http::StatusCode;
use millpond_api::json::request::kinds::{Kind, Position};
use millpond_api::json::request::{Replay, Seek, query};
use millpond_api::json::{
    Change, Deletion, Done, FullExplanation, KeyPage, MessageStatus, ReadyMessage, ReplayCounts,
    SeekCounts, Subscription, SubscriptionDeletionCounts, SubscriptionDetails, SubscriptionReport,
    Update,
};
use millpond_api::settings::{Spelling, stored_warning};
use millpond_protocol::call::{Explain, ListKeys, ListReady, ShowMessage};
use millpond_protocol::filter::Filter;
use millpond_protocol::{ErrorCode, Offset, StartAt, WireError};

use crate::http::native::io::request::ApiRequest;
use crate::http::native::io::response::{Handled, created, existing, ok, ok_text, page};
use crate::http::refusal::Refusal;
use crate::service::admin::command::{
    self, CreateSubscription, DeleteSubscription, ListSubscriptions, PauseSubscription,
    ResumeSubscription, RewindSubscription, SeekSubscription, ShowSubscription, ShowTopic,
    UpdateSubscription,
};

pub(crate) async fn list(request: ApiRequest) -> Handled {
    let topic = request.topic.clone();
    let subscriptions = request.run(ListSubscriptions { topic }).await?;
    page(subscriptions.iter().map(Subscription::from), None)
}

pub(crate) async fn show(request: ApiRequest) -> Handled {
    let at = request.target();
    let shown = request.run(ShowSubscription { at }).await?;
    let report = SubscriptionReport::new(details(&shown), &shown.declared, Some(shown.runnable));
    ok(&report)
}

pub(crate) async fn create(mut request: ApiRequest) -> Handled {
    let mut fields = request.object()?;
    let start = Position.read(&mut fields, "from")?.unwrap_or_default();
    let at = request.target();
    let change = fields.change()?;
    fields.finish()?;
    check_position(&request, start).await?;
    let create = CreateSubscription { at, change, start };
    let new = match request.run(create.clone()).await {
        Err(error) if error.code == ErrorCode::AlreadyExists => {
            let found = request.run(ShowSubscription { at: create.at }).await?;
            return existing(&details(&found), &create.change);
        }
        result => result?,
    };
    let mut details = SubscriptionDetails::new(&new.value.view, &new.value.rules);
    details.warnings = new.effects.warnings;
    created(details, true)
}

pub(crate) async fn update(mut request: ApiRequest) -> Handled {
    let mut fields = request.object()?;
    let at = request.target();
    let change = fields.change()?;
    fields.finish()?;
    let (updated, effects) = request.run_or_preview(UpdateSubscription { at, change }).await?;
    let subscription = updated.as_ref().map(|one| Subscription::from(&one.view));
    ok(&Update::new(subscription, &effects.impact, effects.warnings))
}

pub(crate) async fn delete(mut request: ApiRequest) -> Handled {
    let at = request.target();
    let change: Change<SubscriptionDeletionCounts> =
        request.change(DeleteSubscription { at }).await?;
    ok(&Deletion::from(change))
}

pub(crate) async fn pause(request: ApiRequest) -> Handled {
    let at = request.target();
    request.run(PauseSubscription { at }).await?;
    ok(&Done::YES)
}

pub(crate) async fn resume(request: ApiRequest) -> Handled {
    let at = request.target();
    request.run(ResumeSubscription { at }).await?;
    ok(&Done::YES)
}

pub(crate) async fn replay(mut request: ApiRequest) -> Handled {
    let at = request.target();
    let Replay { from } = request.read()?;
    check_position(&request, from).await?;
    let change: Change<ReplayCounts> = request.change(RewindSubscription::replay(at, from)).await?;
    ok(&change)
}

pub(crate) async fn seek(mut request: ApiRequest) -> Handled {
    let at = request.target();
    let Seek { to } = request.read()?;
    check_position(&request, to).await?;
    let change: Change<SeekCounts> = request.change(SeekSubscription { at, to }).await?;
    ok(&change)
}

pub(crate) async fn ready(mut request: ApiRequest) -> Handled {
    let (topic, subscription) = request.names();
    let from = Offset(request.query::<query::Start>()?.from);
    let list = request.run(ListReady { topic, subscription, from }).await?;
    let next = list.next.map(|next| format!("from={next}"));
    page(list.messages.iter().map(ReadyMessage::from), next)
}

pub(crate) async fn keys(mut request: ApiRequest) -> Handled {
    let (topic, subscription) = request.names();
    let query::Keys { blocked, from } = request.query()?;
    let call = ListKeys {
        topic,
        subscription,
        only_blocked: blocked,
        from: from.unwrap_or(0),
        limit: request.query::<query::Limit>()?.limit,
    };
    ok(&KeyPage::from(&*request.run(call).await?))
}

pub(crate) async fn message(mut request: ApiRequest) -> Handled {
    let (topic, subscription) = request.names();
    let offset = Offset(request.path_number("offset")?);
    let status = request.run(ShowMessage { topic, subscription, offset }).await?;
    ok(&MessageStatus::new(offset, &status))
}

pub(crate) async fn explain(mut request: ApiRequest) -> Handled {
    let (topic, subscription) = request.names();
    let offset = Offset(request.path_number("offset")?);
    let explanation = request.run(Explain { topic, subscription, offset }).await?;
    let text = FullExplanation::text(&explanation);
    drop(explanation);
    request.reserve_response(text.len()).await?;
    ok_text(text)
}

fn details(shown: &command::SubscriptionDetails) -> SubscriptionDetails<'_> {
    let mut details = SubscriptionDetails::new(&shown.view, &shown.rules).with_state(
        shown.breaker.as_ref(),
        shown.lanes.as_ref(),
        shown.ledger.as_ref(),
    );
    let of_filter = shown.rules.filter.iter().flat_map(Filter::warnings);
    details.warnings =
        of_filter.chain(stored_warning(&shown.view.config, Spelling::Keys)).collect();
    details
}

/// Refuses an offset past the end of the topic, which is often a Unix time. The queue would use the end instead.
async fn check_position(request: &ApiRequest, position: StartAt) -> Result<(), Refusal> {
    let StartAt::Offset(offset) = position else {
        return Ok(());
    };
    let name = request.topic.clone();
    let view = request.run(ShowTopic { name }).await?.value.view;
    if offset <= view.next {
        return Ok(());
    }
    let text = format!(
        "offset {offset} is past the end of topic {}, whose next offset is {}; use \"latest\" for the end, \
         or write a time as \"2026-01-31T09:30:00Z\" or \"10m ago\"",
        view.name, view.next
    );
    let error = WireError::new(ErrorCode::OffsetOutOfRange, text);
    Err(Refusal::new(StatusCode::BAD_REQUEST, error))
}
