//! Makes each method of a consumer that returns a `Result` fail, from several tasks at once where its type can be shared.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use millpond_broker::EmbeddedBroker;
use millpond_client::{
    Client, Delivery, Error, ErrorCode, Job, Message, Nack, Offset, Reject, SettleReceipt, StartAt,
    SubscribeBuilder, SubscriptionConfig,
};
use tokio::sync::mpsc;

use super::{publish, start};

fn created(client: &Client, name: &str) -> SubscribeBuilder {
    let subscribe = client.subscribe("orders", name);
    subscribe.create(SubscriptionConfig::default(), StartAt::Earliest)
}

/// Runs `call` in eight tasks, each of which must get an error, and returns the errors.
async fn all_fail<T, F>(call: impl Fn() -> F) -> Vec<Error>
where
    F: Future<Output = Result<T, Error>> + Send + 'static,
    T: Send + std::fmt::Debug + 'static,
{
    let results = join_all((0..8).map(|_| tokio::spawn(call()))).await;
    Vec::from_iter(results.into_iter().map(|it| it.unwrap().unwrap_err()))
}

fn assert_code(errors: &[Error], code: ErrorCode) {
    assert!(errors.iter().all(|it| it.code() == Some(code)), "{errors:?}");
}

fn is_lease_lost(error: &Error) -> bool {
    matches!(error, Error::LeaseLost { .. })
}

const SETTLEMENTS: [fn(Delivery) -> SettleReceipt; 5] = [
    Delivery::ack,
    Delivery::ack_later,
    |it| it.nack(Nack::new("failed")),
    |it| it.reject(Reject::new("failed")),
    |it| it.release(None),
];

#[tokio::test]
async fn opening_fails_for_a_missing_subscription_the_wrong_mode_and_a_closed_client() {
    let (_broker, client) = start().await;
    let _queue = created(&client, "queue").open().await.unwrap();
    let _stream = created(&client, "stream").open_stream().await.unwrap();
    let open = |name| client.subscribe("orders", name).open();
    let open_stream = |name| client.subscribe("orders", name).open_stream();
    let run = |name| {
        let worker = client.subscribe("orders", name).worker();
        worker.run(|_: Job| async {}, std::future::pending())
    };
    let unknown = ErrorCode::UnknownSubscription;
    assert_code(&all_fail(|| open("missing")).await, unknown);
    assert_code(&all_fail(|| open_stream("missing")).await, unknown);
    assert_code(&all_fail(|| run("missing")).await, unknown);
    let wrong = ErrorCode::WrongMode;
    assert_code(&all_fail(|| open("stream")).await, wrong);
    assert_code(&all_fail(|| open_stream("queue")).await, wrong);
    assert_code(&all_fail(|| run("stream")).await, wrong);
    client.clone().close().await.unwrap();
    assert_eq!(open("queue").await.unwrap_err(), Error::Closed);
    assert_eq!(open_stream("stream").await.unwrap_err(), Error::Closed);
    assert_eq!(run("queue").await.unwrap_err(), Error::Closed);
}

#[tokio::test]
async fn every_settlement_fails_once_another_consumer_has_the_message() {
    let broker = EmbeddedBroker::start_with_manual_clock().await.unwrap();
    let client = broker.client().await.unwrap();
    let topic = client.ensure_topic("orders", Default::default());
    topic.await.unwrap();
    publish(&client, vec![Message::new("order"); 6]).await;
    let take_all = async || {
        let mut orders = created(&client, "billing").at_most(6).open().await.unwrap();
        let mut taken = Vec::new();
        while taken.len() < 6 {
            let order = orders.next().await.unwrap().unwrap();
            // The response proves that the broker has started the processing timeout.
            order.extend().await.unwrap();
            taken.push(order);
        }
        (orders, taken)
    };
    let (_first, mut stale) = take_all().await;
    let timeout = Duration::from_millis(SubscriptionConfig::default().processing_timeout_ms);
    broker.advance(2 * timeout).await.unwrap();
    let _second = take_all().await;

    let shared = Arc::new(stale.pop().unwrap());
    let extend = || {
        let shared = Arc::clone(&shared);
        async move { shared.extend().await }
    };
    assert!(all_fail(extend).await.iter().all(is_lease_lost));
    assert!(shared.json::<u32>().is_err());
    let output = [("orders", Message::new("next"))];
    let sent = Arc::into_inner(shared).unwrap().ack_and_send(output).await;
    let failure = sent.unwrap_err();
    assert!(is_lease_lost(&failure.error) && failure.delivery.is_none());
    for (order, settle) in stale.into_iter().zip(SETTLEMENTS) {
        let error = settle(order).await.unwrap_err();
        assert!(is_lease_lost(&error), "{error:?}");
    }
}

#[tokio::test]
async fn every_settlement_fails_after_its_subscription_is_closed() {
    let (_broker, client) = start().await;
    publish(&client, vec![Message::new("order"); 5]).await;
    let mut orders = created(&client, "billing").open().await.unwrap();
    let mut taken = Vec::new();
    for _ in SETTLEMENTS {
        taken.push(orders.next().await.unwrap().unwrap());
    }
    orders.close().await;
    for (order, settle) in taken.into_iter().zip(SETTLEMENTS) {
        assert_eq!(order.extend().await, Err(Error::SessionEnded));
        assert_eq!(settle(order).await, Err(Error::SessionEnded));
    }
}

#[tokio::test]
async fn a_deleted_subscription_fails_its_consumers_and_their_jobs() {
    let (_broker, client) = start().await;
    publish(&client, [Message::new("order")]).await;
    let (started, mut starts) = mpsc::unbounded_channel();
    let handler = move |job: Job| {
        started.send(job).unwrap();
        std::future::pending::<()>()
    };
    let worker = created(&client, "billing").worker();
    let worker = worker.drain_timeout(Duration::ZERO);
    let running = tokio::spawn(worker.run(handler, std::future::pending()));
    let job = starts.recv().await.unwrap();
    let mut idle = created(&client, "billing").open().await.unwrap();
    let mut full = created(&client, "billing").open().await.unwrap();
    let deleting = client.delete_subscription("orders", "billing");
    deleting.await.unwrap();

    let ends = [
        running.await.unwrap().unwrap_err(),
        idle.next().await.unwrap().unwrap_err(),
        full.next_if(false).await.unwrap().unwrap_err(),
    ];
    let codes = [ErrorCode::Deleted, ErrorCode::UnknownSubscription].map(Some);
    assert!(ends.iter().all(|it| codes.contains(&it.code())), "{ends:?}");
    assert!(idle.next().await.is_none());
    assert!(job.json::<u32>().is_err());
    let errors = all_fail(|| job.clone().extend()).await;
    assert!(errors.iter().all(|it| *it == Error::SessionEnded));
    let is_last_attempt = || {
        let job = job.clone();
        async move { job.is_last_attempt().await }
    };
    let errors = all_fail(is_last_attempt).await;
    assert_code(&errors, ErrorCode::UnknownSubscription);
}

#[tokio::test]
async fn a_stream_consumer_fails_on_standby_and_once_its_subscription_is_deleted() {
    let (_broker, client) = start().await;
    publish(&client, [Message::new("order")]).await;
    let mut active = created(&client, "audit").open_stream().await.unwrap();
    let message = active.next().await.unwrap().unwrap();
    assert!(message.json::<u32>().is_err());
    let standby = Arc::new(created(&client, "audit").open_stream().await.unwrap());
    let commit = || {
        let standby = Arc::clone(&standby);
        async move { standby.commit(Offset(1)).await }
    };
    assert_code(&all_fail(commit).await, ErrorCode::NotActive);

    client.delete_subscription("orders", "audit").await.unwrap();
    assert!(active.next().await.unwrap().is_err());
    assert!(!active.active());
    let committed = active.commit(message.next_offset()).await;
    assert_eq!(committed, Err(Error::SessionEnded));
    let seek = || {
        let standby = Arc::clone(&standby);
        async move { standby.seek(StartAt::Earliest).await }
    };
    assert_code(&all_fail(seek).await, ErrorCode::UnknownSubscription);
}
