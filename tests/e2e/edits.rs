//! Listing and changing waiting messages and dead letters, through the client.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use millpond_client::{
    BulkActionState, BulkActionStatus, BulkEdit, Client, DeadFilter, DeadReason, Edit, EditAction,
    EditResult, ErrorCode, Filter, Message, Nack, Offset, PendingState, RedriveTarget, Reject,
    Replacement, Request, Selection, StartAt, SubscriptionRules,
};
use tokio::time::timeout;

use crate::common::{
    TIMEOUT, billing, broker, connect, next, producer, publish, quick_retries, subscribe, text,
};

const HOUR_MS: u64 = 3_600_000;
const BILLING: Option<&str> = Some("billing");

/// Creates `billing`, and publishes `count` messages whose header `third` is their offset modulo 3.
pub async fn fill(client: &Client, count: u64) {
    let created = client.ensure_subscription(
        "orders",
        "billing",
        quick_retries(HOUR_MS, 2),
        StartAt::Earliest,
    );
    created.await.unwrap();
    let mut producer = producer(client).await;
    for nth in 0..count {
        let mut message = Message::new(format!("Order {nth}."));
        message.headers.push(("third".into(), (nth % 3).to_string().into()));
        drop(producer.enqueue(message).await.unwrap());
    }
    producer.flush().await.unwrap();
    producer.close().await.unwrap();
}

pub fn third(values: &str) -> Selection {
    Selection::all().filter(Filter::new([format!("third={values}")]).unwrap())
}

/// Returns the offsets of all selected messages of `billing`, read in pages of 100.
pub async fn listed(client: &Client, selection: &Selection) -> Vec<u64> {
    let mut offsets = Vec::new();
    let mut next = Some(Offset(0));
    while let Some(from) = next {
        let page = client.messages("orders", BILLING, selection, from, 100).await.unwrap();
        offsets.extend(page.messages.iter().map(|message| message.offset.0));
        next = page.next;
    }
    offsets
}

async fn run(client: &Client, action: EditAction, selection: Selection) -> BulkActionStatus {
    let job = BulkEdit::new("orders", BILLING, action, selection);
    let count = client.count_matches(&job, |_| {}).await.unwrap();
    let started = client.start_job(&job).await.unwrap();
    let ended = timeout(3 * TIMEOUT, client.wait_for_job(started.job)).await.unwrap().unwrap();
    assert_eq!((count.matched, count.skipped), (ended.changed, ended.skipped));
    ended
}

#[tokio::test]
async fn a_waiting_retry_is_listed_and_run_now_and_its_dead_letter_has_every_error() {
    let (broker, client) = broker().await;
    let mut subscription = subscribe(&client, "billing", quick_retries(HOUR_MS, 2)).await;
    publish(&client, &["order"]).await;
    let edit = async |edit: Edit| {
        client.edit_messages("orders", BILLING, edit, &[Offset(0)]).await.unwrap()[0].result
    };
    let delivery = next(&mut subscription).await;
    assert_eq!(edit(EditAction::Cancel.into()).await, EditResult::Leased);
    delivery.nack(Nack::new("timed out").code(504)).await.unwrap();

    let selection = Selection::all().state(PendingState::Retrying).code(504);
    let page = client.messages("orders", BILLING, &selection, Offset(0), 10).await.unwrap();
    assert_eq!(
        (page.messages[0].failures, &*page.messages[0].error, page.next),
        (1, "timed out", None)
    );
    assert_eq!(listed(&client, &Selection::all().error_contains("TIMED")).await, [0]);
    assert!(listed(&client, &Selection::all().error("timed")).await.is_empty());
    assert_eq!(
        client.explain("orders", "billing", Offset(0)).await.unwrap().history[0].error,
        "timed out"
    );

    assert_eq!(edit(Edit::reschedule_in(Duration::from_secs(86_400))).await, EditResult::Changed);
    assert_eq!(edit(EditAction::RunNow.into()).await, EditResult::Changed);
    next(&mut subscription).await.nack(Nack::new("refused").code(503)).await.unwrap();
    assert_eq!(edit(EditAction::RunNow.into()).await, EditResult::Finished);

    let found = client
        .find_dead_letters("orders", "billing", &Selection::all().code(503), Offset(0), 10)
        .await;
    assert_eq!(found.unwrap().decoded().next().unwrap().errors, ["timed out", "refused"]);
    let history = client.explain("orders", "billing", Offset(0)).await.unwrap().history;
    let history: Vec<_> = history.iter().map(|attempt| (attempt.code, &*attempt.error)).collect();
    assert_eq!(history, [(504, "timed out"), (503, "refused")]);
    subscription.close().await;
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_job_with_a_filter_continues_after_a_restart_and_changes_each_match_once() {
    let (broker, client) = broker().await;
    fill(&client, 3_000).await;
    assert_eq!(listed(&client, &Selection::all().search("order 2999.")).await, [2_999]);
    // At this rate the job would take 100 minutes, so it is still running when it is cancelled.
    let slow = BulkEdit::new("orders", BILLING, EditAction::Cancel, third("0")).rate_per_hour(600);
    let slow = client.start_job(&slow).await.unwrap().job;
    let job = BulkEdit::new("orders", BILLING, EditAction::Cancel, third("1")).rate_per_s(500);
    let job = client.start_job(&job).await.unwrap().job;
    client.close().await.unwrap();

    let broker = broker.restart().await.unwrap();
    let client = connect(&broker).await;
    let ended = timeout(3 * TIMEOUT, client.wait_for_job(job)).await.unwrap().unwrap();
    assert_eq!(
        (ended.state, ended.changed, ended.percent),
        (BulkActionState::Finished, 1_000, 100)
    );
    let stopped = client.cancel_job(slow).await.unwrap();
    assert_eq!(stopped.state, BulkActionState::Cancelled);
    assert!(stopped.changed > 0, "{stopped:?}");
    assert_eq!(client.jobs(Some("orders"), None).await.unwrap(), [stopped.clone(), ended]);
    let is_left = |nth: &u64| nth % 3 == 2 || (nth.is_multiple_of(3) && nth / 3 >= stopped.changed);
    assert_eq!(
        listed(&client, &Selection::all()).await,
        Vec::from_iter((0..3_000).filter(is_left))
    );
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn dead_letters_are_grouped_and_then_redriven_and_purged_by_their_errors() {
    let (broker, client) = broker().await;
    fill(&client, 9).await;
    let mut subscription = client.subscribe("orders", "billing").at_most(7).open().await.unwrap();
    for nth in 0..7 {
        let reject =
            if nth < 4 { Reject::new("down").code(503) } else { Reject::new("bad").code(422) };
        next(&mut subscription).await.reject(reject).await.unwrap();
    }
    subscription.close().await;
    assert_eq!(run(&client, EditAction::DeadLetter, Selection::all()).await.changed, 2);

    let groups =
        client.group_dead_letters("orders", "billing", &Selection::all(), |_| {}).await.unwrap();
    assert!(groups.iter().all(|group| group.reason == Some(DeadReason::Rejected)));
    let groups = groups
        .iter()
        .map(|group| (group.count, group.code.unwrap(), group.error.as_deref().unwrap()));
    let expected = [(4, 503, "down"), (3, 422, "bad"), (2, 0, "dead-lettered by an operator")];
    assert_eq!(Vec::from_iter(groups), expected);

    let redrive = run(&client, EditAction::Redrive, third("0").code(503)).await;
    assert_eq!(listed(&client, &Selection::all()).await, [0, 3]);
    assert_eq!(client.cancel_redrive(redrive.job).await.unwrap().done, 2);
    assert_eq!(run(&client, EditAction::Purge, Selection::all().error("bad")).await.changed, 3);
    assert_eq!(billing(&client).await.dead, 4);
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_purge_of_protocol_1_runs_in_steps_if_it_is_large_and_still_returns_its_count() {
    let (broker, client) = broker().await;
    fill(&client, 10_010).await;
    run(&client, EditAction::DeadLetter, Selection::all()).await;
    let topic = "orders".to_owned();
    let subscription = "billing".to_owned();
    let filter = DeadFilter { limit: Some(5), ..DeadFilter::default() };
    let (_, impact) =
        client.execute(Request::DeadPurge { topic, subscription, filter }).await.unwrap();
    assert_eq!(impact.removed, 5);
    assert_eq!(client.purge_dead_letters("orders", "billing", DeadFilter::all()).await, Ok(10_005));
    let jobs = client.jobs(None, None).await.unwrap();
    assert_eq!(Vec::from_iter(jobs.iter().map(|job| job.changed)), [10_010, 5, 10_005]);
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_purge_of_protocol_1_fails_with_its_count_if_its_job_is_cancelled() {
    let (broker, client) = broker().await;
    fill(&client, 10_010).await;
    let job = run(&client, EditAction::DeadLetter, Selection::all()).await.job + 1;
    let operator = connect(&broker).await;
    let cancel = async {
        loop {
            if let Ok(status) = operator.cancel_job(job).await {
                break status;
            }
        }
    };
    let unnamed = DeadFilter { offsets: Vec::new(), ..DeadFilter::default() };
    assert!(client.purge_dead_letters("orders", "billing", unnamed).await.is_err());
    let purge = client.purge_dead_letters("orders", "billing", DeadFilter::all());
    let (purged, status) = tokio::join!(purge, timeout(3 * TIMEOUT, cancel));
    let status = status.unwrap();
    // The purge needs 40 commits and the cancellation one, so the purge hardly ever wins.
    if status.state == BulkActionState::Cancelled {
        let error = purged.unwrap_err();
        assert_eq!(error.code(), Some(ErrorCode::NotEmpty));
        let count = format!("removed {} of", status.changed);
        assert!(error.to_string().contains(&count), "{error}");
    } else {
        assert_eq!(purged, Ok(10_010));
    }
    assert_eq!(billing(&client).await.dead, 10_010 - status.changed);
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_job_that_searches_takes_short_steps() {
    let (broker, client) = broker().await;
    fill(&client, 0).await;
    let payload = "x".repeat(64 << 10);
    publish(&client, &[payload.as_str(); 200]).await;
    let job = BulkEdit::new("orders", BILLING, EditAction::Cancel, Selection::all().search("xxy"));
    let started = Instant::now();
    let mut stops = BTreeSet::new();
    let mut status = client.start_job(&job).await.unwrap();
    while status.state == BulkActionState::Running {
        assert!(started.elapsed() < 6 * TIMEOUT, "{status:?}");
        stops.extend(Some(status.percent).filter(|percent| *percent > 0));
        status = client.job_status(status.job).await.unwrap();
    }
    // Nothing matches, so only time ends a step. With the half second that a request gets, there would be fewer stops.
    let elapsed = started.elapsed();
    assert!(
        stops.len() as u128 > elapsed.as_millis() / 500 || elapsed.as_millis() < 100,
        "{stops:?} in {elapsed:?}"
    );
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn an_edited_dead_letter_keeps_its_other_parts_and_survives_a_restart() {
    let (broker, client) = broker().await;
    fill(&client, 1).await;
    let created = client.create_subscription("orders", "mail", Default::default(), StartAt::Latest);
    created.await.unwrap();
    run(&client, EditAction::DeadLetter, Selection::all()).await;
    let resend = async |payload: String| {
        let replacement = Replacement::new().payload(payload);
        let resent = client.resend_dead_letter(
            "orders",
            "billing",
            Offset(0),
            replacement,
            RedriveTarget::Subscription,
        );
        resent.await.map_err(|error| error.code())
    };
    let largest = "x".repeat(1 << 20);
    assert_eq!(resend(format!("{largest}x")).await, Err(Some(ErrorCode::TooLarge)));
    assert_eq!(resend(largest.clone()).await, Ok(Offset(1)));
    assert_eq!(resend("again".into()).await, Err(Some(ErrorCode::OffsetOutOfRange)));
    client.close().await.unwrap();

    let broker = broker.restart().await.unwrap();
    let client = connect(&broker).await;
    assert_eq!(listed(&client, &third("0").search("XXX")).await, [1]);
    let mut subscription = client.subscribe("orders", "billing").open().await.unwrap();
    let delivery = next(&mut subscription).await;
    assert!(text(&delivery) == largest && delivery.header("third") == Some(b"0"));
    delivery.ack().await.unwrap();
    assert_eq!(client.subscription("orders", "mail").await.unwrap().backlog, 0);
    assert_eq!(billing(&client).await.dead, 0);
    subscription.close().await;
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn every_filter_sees_the_headers_that_a_consumer_of_dead_letters_gets() {
    const DEAD: &str = "orders.billing.dead";
    let (broker, client) = broker().await;
    publish(&client, &["a", "b", "c"]).await;
    let mut consumer = subscribe(&client, "billing", quick_retries(HOUR_MS, 1)).await;
    for error in ["gone", "late", "gone"] {
        let delivery = next(&mut consumer).await;
        delivery.reject(Reject::new(error)).await.unwrap();
    }
    let filter = |condition| Filter::new([condition]).unwrap();
    let selecting = |condition| Selection::all().filter(filter(condition));

    // A listing of the dead-letter topic's own subscription.
    let all = client.ensure_subscription(DEAD, "all", Default::default(), StartAt::Earliest);
    all.await.unwrap();
    let late = selecting("mp-dead-error=late");
    let page = client.messages(DEAD, Some("all"), &late, Offset(0), 10);
    let offsets = page.await.unwrap().messages.into_iter().map(|it| it.offset.0);
    assert_eq!(Vec::from_iter(offsets), [1]);

    // A subscription's filter.
    let rules = SubscriptionRules::new().filter(filter("mp-dead-error=gone"));
    let created =
        client.create_subscription_with(DEAD, "gone", Default::default(), StartAt::Earliest, rules);
    created.await.unwrap();
    let mut watcher = client.subscribe(DEAD, "gone").open().await.unwrap();
    for expected in ["a", "c"] {
        let delivery = next(&mut watcher).await;
        assert_eq!(text(&delivery), expected);
        delivery.ack().await.unwrap();
    }

    // A job among the dead letters.
    for (condition, purged) in [("mp-dead-reason!=rejected", 0), ("mp-dead-offset=0,2", 2)] {
        let job = run(&client, EditAction::Purge, selecting(condition)).await;
        assert_eq!(job.changed, purged, "{condition}");
    }
    broker.shutdown().await.unwrap();
}
