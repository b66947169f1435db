//! The circuit breaker, the rate limit and explanations against a real broker, timed by its manual clock.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};
use std::time::Duration;

use millpond_broker::{ClockError, EmbeddedBroker};
use millpond_client::{
    Client, Message, MessageState, Nack, Offset, StartAt, SubscriptionConfig, SubscriptionRules,
    TopicConfig,
};

const SECOND: Duration = Duration::from_secs(1);

/// Starts a broker with the subscription `t/s`, which allows two attempts, and publishes these messages.
async fn start(rules: SubscriptionRules, messages: Vec<Message>) -> (EmbeddedBroker, Client) {
    let broker = EmbeddedBroker::start_with_manual_clock().await.unwrap();
    let client = broker.client().await.unwrap();
    client.ensure_topic("t", TopicConfig::default()).await.unwrap();
    let config = SubscriptionConfig { max_attempts: 2, ..SubscriptionConfig::default() };
    client.create_subscription_with("t", "s", config, StartAt::Earliest, rules).await.unwrap();
    let mut producer = client.producer("t").open().await.unwrap();
    let mut receipts = Vec::new();
    for message in messages {
        receipts.push(producer.enqueue(message).await.unwrap());
    }
    for receipt in receipts {
        receipt.await.unwrap();
    }
    (broker, client)
}

/// A consumer whose downstream service can be switched off.
#[derive(Default)]
struct Service {
    is_down: AtomicBool,
    calls: AtomicU32,
}

async fn consume(client: &Client, service: &Arc<Service>) {
    let mut subscription = client.subscribe("t", "s").open().await.unwrap();
    let service = Arc::clone(service);
    tokio::spawn(async move {
        while let Some(Ok(delivery)) = subscription.next().await {
            service.calls.fetch_add(1, SeqCst);
            // A lease may have been called back meanwhile.
            let _ = if service.is_down.load(SeqCst) {
                delivery.nack(Nack::new("down")).await
            } else {
                delivery.ack().await
            };
        }
    });
}

#[tokio::test]
async fn an_outage_dead_letters_nothing_and_the_backlog_drains_by_itself() {
    let (broker, client) =
        start(SubscriptionRules::new().breaker_after(5), vec![Message::new("x"); 500]).await;
    let service = Arc::new(Service::default());
    service.is_down.store(true, SeqCst);
    consume(&client, &service).await;
    broker.run_for(3_600 * SECOND).await.unwrap();
    let details = client.subscription_details("t", "s").await.unwrap();
    assert_eq!((details.view.backlog, details.view.dead), (500, 0));
    assert_eq!(details.breaker.unwrap().state, "open");
    let calls = service.calls.load(SeqCst);
    assert!(calls < 150, "about one probe a minute, not {calls} calls");

    service.is_down.store(false, SeqCst);
    broker.run_for(61 * SECOND).await.unwrap();
    let details = client.subscription_details("t", "s").await.unwrap();
    assert_eq!((details.view.backlog, details.view.dead), (0, 0));
    assert_eq!(details.breaker.unwrap().state, "closed");
}

#[tokio::test]
async fn a_rate_holds_over_all_consumers() {
    let (broker, client) =
        start(SubscriptionRules::new().rate_per_second(5), vec![Message::new("x"); 50]).await;
    let service = Arc::new(Service::default());
    consume(&client, &service).await;
    consume(&client, &service).await;
    broker.run_for(Duration::from_millis(4_100)).await.unwrap();
    assert_eq!(service.calls.load(SeqCst), 5 + 4 * 5);
}

#[tokio::test]
async fn the_manual_clock_stands_still_and_survives_a_restart() {
    let delayed = Message::new("x").delay(10 * SECOND + Duration::from_millis(20));
    let (broker, client) = start(SubscriptionRules::new(), vec![delayed]).await;
    broker.advance(10 * SECOND).await.unwrap();
    client.close().await.unwrap();
    tokio::time::sleep(Duration::from_millis(30)).await;
    let broker = broker.restart().await.unwrap();
    let client = broker.client().await.unwrap();
    let state = async || client.explain("t", "s", Offset(0)).await.unwrap().state;
    assert_eq!(state().await, Some(MessageState::Scheduled));
    broker.advance(Duration::from_millis(20)).await.unwrap();
    assert_eq!(state().await, Some(MessageState::Ready));
}

#[tokio::test]
async fn advancing_times_a_handler_out_but_keeps_its_session() {
    let (broker, client) = start(SubscriptionRules::new(), vec![Message::new("x")]).await;
    let mut subscription = client.subscribe("t", "s").open().await.unwrap();
    let held = subscription.next().await.unwrap().unwrap();
    // The response proves that the broker knows that the handler has started.
    held.extend().await.unwrap();
    broker.advance(302 * SECOND).await.unwrap();
    let explanation = client.explain("t", "s", Offset(0)).await.unwrap();
    let outcomes: Vec<_> =
        explanation.history.iter().map(|attempt| attempt.outcome.as_str()).collect();
    assert_eq!(outcomes, ["processing_timeout"]);
    assert_eq!(subscription.next().await.unwrap().unwrap().attempt(), 2);
}

#[tokio::test]
async fn a_broker_with_a_real_clock_cannot_be_advanced() {
    let broker = EmbeddedBroker::start().await.unwrap();
    assert!(matches!(broker.advance(SECOND).await, Err(ClockError::NotManual)));
}
