//! A dry run gets the refusals of its request, and has no effect.

use millpond_client::{Error, ErrorCode, Nack, Offset, Request};
use millpond_protocol::call::{
    BulkActionState, BulkEdit, CancelJob, Configure, CreateSchedule, DeleteSchedule, EditAction,
    RemoveMember, ResendDeadLetter, RunSchedule, ScheduleName, ScheduleSettings, Selection,
};
use millpond_protocol::policy::TopicPatch;
use millpond_protocol::rules::TopicRules;

use crate::common::{billing, broker, dead_letters, next, publish, quick_retries, subscribe};

fn code<T: std::fmt::Debug>(result: Result<T, Error>) -> ErrorCode {
    result.unwrap_err().code().unwrap()
}

#[tokio::test]
async fn a_dry_run_is_checked_like_its_request_and_changes_nothing() {
    let (broker, client) = broker().await;
    client.new_token("worker").await.unwrap();
    let mut yearly = ScheduleSettings::new();
    yearly.cron = Some("0 0 1 1 *".into());
    let created = client.create_schedule("report", "orders", yearly.clone().paused(true));
    created.await.unwrap();

    let revoke = |name: &str| client.dry_run_request(Request::TokenRevoke { name: name.into() });
    revoke("worker").await.unwrap();
    assert_eq!(code(revoke("other").await), ErrorCode::UnknownToken);

    let named = |name: &str| ScheduleName { name: name.into(), topic: None };
    let delete = |name| DeleteSchedule { schedule: named(name) };
    client.dry_run(&delete("report")).await.unwrap();
    assert_eq!(
        code(client.dry_run(&delete("other")).await),
        code(client.delete_schedule("other").await)
    );

    let update = |window_ms| Configure {
        request: Some(Request::TopicUpdate { name: "orders".into(), patch: TopicPatch::default() }),
        topic_rules: TopicRules::new().idempotency_window_ms(window_ms),
        ..Configure::default()
    };
    client.dry_run(&update(5_000)).await.unwrap();
    assert_eq!(code(client.dry_run(&update(5)).await), ErrorCode::InvalidPolicy);

    let unknown_job = client.dry_run_request(Request::RedriveCancel { job: 9 });
    assert_eq!(code(unknown_job.await), ErrorCode::OffsetOutOfRange);
    let member = "other".to_owned();
    assert_eq!(code(client.dry_run(&RemoveMember { member }).await), ErrorCode::WrongMode);

    // These would take effect while they are planned.
    let create = CreateSchedule { name: "other".into(), topic: "orders".into(), settings: yearly };
    let run = RunSchedule { schedule: named("report") };
    let new_token = Request::TokenNew { name: "other".into() };
    assert_eq!(code(client.dry_run(&create).await), ErrorCode::Malformed);
    assert_eq!(code(client.dry_run(&run).await), ErrorCode::Malformed);
    assert_eq!(code(client.dry_run_request(new_token).await), ErrorCode::Malformed);

    assert_eq!(client.tokens().await.unwrap().len(), 1);
    assert_eq!(client.schedules(None).await.unwrap().len(), 1);
    let orders = client.topic_details("orders").await.unwrap();
    assert_eq!((orders.view.next, orders.rules), (Offset(0), TopicRules::new()));
    // Planning the deletion would have made this one fail.
    client.delete_schedule("report").await.unwrap();
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_dry_run_leaves_a_dead_letter_in_place_and_a_job_running() {
    let (broker, client) = broker().await;
    let mut consumer = subscribe(&client, "billing", quick_retries(0, 1)).await;
    publish(&client, &["fails"]).await;
    let failing = next(&mut consumer).await;
    failing.nack(Nack::new("no")).await.unwrap();
    let resend = |offset| ResendDeadLetter {
        topic: "orders".into(),
        subscription: "billing".into(),
        offset: Offset(offset),
        ..ResendDeadLetter::default()
    };
    client.dry_run(&resend(0)).await.unwrap();
    assert_eq!(code(client.dry_run(&resend(1)).await), ErrorCode::OffsetOutOfRange);
    assert_eq!(dead_letters(&client).await.len(), 1);
    assert_eq!(billing(&client).await.backlog, 0);

    let topic = "orders".into();
    let name = "billing".into();
    client.request(Request::SubscriptionPause { topic, name }).await.unwrap();
    publish(&client, &["waits"; 600]).await;
    let slow = BulkEdit::new("orders", Some("billing"), EditAction::Cancel, Selection::all());
    let job = client.start_job(&slow.rate_per_s(1)).await.unwrap().job;
    client.dry_run(&CancelJob { job }).await.unwrap();
    assert_eq!(client.job_status(job).await.unwrap().state, BulkActionState::Running);
    assert_eq!(
        code(client.dry_run(&CancelJob { job: job + 1 }).await),
        code(client.cancel_job(job + 1).await)
    );
    broker.shutdown().await.unwrap();
}
