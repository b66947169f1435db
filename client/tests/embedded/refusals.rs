//! Requests that a real broker refuses, and that must then cost no message.

use std::time::Duration;

use millpond_client::{
    ErrorClass, ErrorCode, Message, Offset, StartAt, SubscriptionConfig, TopicConfig,
};
use tokio::time::timeout;

use crate::embedded::{TIMEOUT, publish, start};

#[tokio::test]
async fn a_seek_or_a_replay_past_the_end_is_refused_and_keeps_the_backlog() {
    let (_broker, client) = start().await;
    let config = SubscriptionConfig::default();
    let created = client.ensure_subscription("orders", "s", config, StartAt::Earliest);
    created.await.unwrap();
    publish(&client, [Message::new("a"), Message::new("b")]).await;
    let backlog = async || client.subscription("orders", "s").await.unwrap().backlog;

    let past = StartAt::Offset(Offset(3));
    let sought = client.seek("orders", "s", past).await.unwrap_err();
    let replayed = client.replay("orders", "s", past).await.unwrap_err();
    for error in [sought, replayed] {
        assert_eq!(error.code(), Some(ErrorCode::OffsetOutOfRange));
    }
    assert_eq!(backlog().await, 2);

    let end = StartAt::Offset(Offset(2));
    client.seek("orders", "s", end).await.unwrap();
    assert_eq!(backlog().await, 0);
}

#[tokio::test]
async fn a_message_that_is_released_because_of_a_full_topic_keeps_its_deliveries() {
    let (broker, client) = start().await;
    let limit = TopicConfig { max_messages: Some(1), ..TopicConfig::default() };
    client.ensure_topic("full", limit).await.unwrap();
    let config =
        SubscriptionConfig { max_attempts: 1, max_deliveries: 1, ..SubscriptionConfig::default() };
    for topic in ["orders", "full"] {
        let created = client.ensure_subscription(topic, "s", config.clone(), StartAt::Earliest);
        created.await.unwrap();
        let producer = client.producer(topic).open().await.unwrap();
        producer.send(Message::new("first")).await.unwrap();
    }

    let impatient = broker.client_builder().unwrap().send_timeout(Duration::from_millis(500));
    let impatient = impatient.connect(&broker.url()).await.unwrap();
    let mut queue = impatient.subscribe("orders", "s").open().await.unwrap();
    let mut delivery = queue.next().await.unwrap().unwrap();
    // On a busy machine, a request can time out before it is refused.
    let refused = async move {
        loop {
            let sent = delivery.ack_and_send([("full", Message::new("second"))]);
            let failure = sent.await.unwrap_err();
            delivery = *failure.delivery.unwrap();
            if failure.error.class() == ErrorClass::Backpressure {
                return delivery;
            }
        }
    };
    let delivery = timeout(TIMEOUT, refused).await.unwrap();
    delivery.release(None).await.unwrap();
    assert_eq!(client.subscription("orders", "s").await.unwrap().dead, 0);
    assert_eq!(queue.next().await.unwrap().unwrap().attempt(), 1);
}
