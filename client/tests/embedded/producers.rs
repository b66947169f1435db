//! Tests the errors, the warnings and the pressure of producers against a real broker.

use std::time::Duration;

use millpond_client::{
    Client, Error, ErrorCode, Message, Offset, Producer, Sequence, StartAt, TopicConfig, TopicPatch,
};
use tokio::task::JoinSet;

use crate::embedded::{publish, start, until};

/// Long enough for a busy broker to refuse a message.
const SEND_TIMEOUT: Duration = Duration::from_millis(500);

async fn fill_topic(client: &Client) {
    let keep = client.ensure_subscription("orders", "keep", Default::default(), StartAt::Earliest);
    keep.await.unwrap();
    let limit = TopicPatch { max_messages: Some(Some(1)), ..TopicPatch::default() };
    client.update_topic("orders", limit).await.unwrap();
    publish(client, [Message::new("fills the topic")]).await;
}

/// Publishes through the method with this number, and waits for the result.
async fn publish_by(method: u64, mut producer: Producer, message: Message) -> Result<(), Error> {
    let sequence = producer.last_sequence().next();
    match method {
        0 => producer.send(message).await.map(drop),
        1 => producer.enqueue(message).await?.await.map(drop),
        2 => producer.try_send(message)?.await.map(drop),
        3 => {
            drop(producer.enqueue(message).await?);
            producer.flush().await
        }
        4 => producer.send_with_sequence(message, sequence).await.map(drop),
        _ => {
            let receipt = producer.enqueue_with_sequence(message, sequence).await?;
            receipt.await.map(drop)
        }
    }
}

const METHODS: u64 = 6;

/// Returns the errors of tasks that all publish through one method, each with a clone of one producer.
async fn errors_of_tasks(method: u64, producer: Producer, message: Message) -> Vec<Error> {
    let mut tasks = JoinSet::new();
    for _ in 0..5 {
        tasks.spawn(publish_by(method, producer.clone(), message.clone()));
    }
    let results = tasks.join_all().await.into_iter();
    results.map(Result::unwrap_err).collect()
}

#[tokio::test]
async fn every_method_fails_in_every_task_if_the_topic_is_full() {
    let (_broker, client) = start().await;
    fill_topic(&client).await;
    let check = async |method| {
        let builder = client.producer("orders").send_timeout(SEND_TIMEOUT);
        let producer = builder.open().await.unwrap();
        for error in errors_of_tasks(method, producer, Message::new("m")).await {
            assert_ne!(error, Error::Ambiguous, "{method}");
            // Neither a flush nor a numbered message can be repeated.
            assert_eq!(error.is_retriable(), method < 3, "{method}: {error:?}");
        }
    };
    futures_util::future::join_all((0..METHODS).map(check)).await;
    assert_eq!(client.topic("orders").await.unwrap().next, Offset(1));
}

#[tokio::test]
async fn every_method_fails_in_every_task_for_an_invalid_message_or_after_a_close() {
    let (_broker, client) = start().await;
    for method in 0..METHODS {
        let producer = client.producer("orders").open().await.unwrap();
        let forged = Message::new("m").header("mp-x", "y");
        for error in errors_of_tasks(method, producer.clone(), forged).await {
            assert_eq!(error.code(), Some(ErrorCode::ReservedHeader));
        }
        producer.clone().close().await.unwrap();
        let errors = errors_of_tasks(method, producer, Message::new("m")).await;
        assert_eq!(errors, vec![Error::Closed; 5]);
    }
    assert_eq!(client.topic("orders").await.unwrap().next, Offset(0));
}

#[tokio::test]
async fn pressure_ends_without_another_send() {
    let (_broker, client) = start().await;
    fill_topic(&client).await;
    let builder = client.producer("orders").send_timeout(SEND_TIMEOUT);
    let mut producer = builder.open().await.unwrap();
    let refused = producer.try_send(Message::new("refused")).unwrap();
    until(async || producer.pressure().is_some()).await;
    refused.await.unwrap_err();
    client.delete_topic("orders", true).await.unwrap();
    until(async || producer.pressure().is_none()).await;
}

#[tokio::test]
async fn sends_fail_only_while_the_topic_is_missing() {
    let (_broker, client) = start().await;
    let producer = client.producer("orders").open().await.unwrap();
    producer.send(Message::new("before")).await.unwrap();
    client.delete_topic("orders", true).await.unwrap();
    let unopened = client.producer("orders").open().await.unwrap_err();
    assert_eq!(unopened.code(), Some(ErrorCode::UnknownTopic));
    for method in 0..4 {
        for error in errors_of_tasks(method, producer.clone(), Message::new("m")).await {
            assert_eq!(error.code(), Some(ErrorCode::UnknownTopic), "{error:?}");
        }
    }
    let created = client.create_topic("orders", TopicConfig::default());
    created.await.unwrap();
    let receipt = producer.send(Message::new("after")).await.unwrap();
    assert_eq!(receipt.offset, Some(Offset(0)));
}

#[tokio::test]
async fn a_numbered_producer_that_is_idle_for_over_a_week_continues() {
    let broker = millpond_broker::EmbeddedBroker::start_with_manual_clock();
    let broker = broker.await.unwrap();
    let client = broker.client().await.unwrap();
    let topic = client.ensure_topic("orders", TopicConfig::default());
    topic.await.unwrap();
    let builder = client.producer("orders").id("import").first_sequence(1);
    let producer = builder.open().await.unwrap();
    producer.send(Message::new("1")).await.unwrap();
    broker.advance(Duration::from_secs(8 * 86_400)).await.unwrap();
    let receipt = producer.send(Message::new("2")).await.unwrap();
    assert_eq!(receipt.offset, Some(Offset(1)));
}

#[tokio::test]
async fn numbers_from_zero_or_without_an_id_get_one_warning() {
    let (_broker, client) = start().await;
    let log = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().unwrap());
    let _default = tracing::subscriber::set_default(subscriber.finish());
    // With one dispatcher, another test's thread could disable the warnings by reaching them first.
    let _second = tracing::Dispatch::new(tracing_subscriber::registry());
    let builder = || client.producer("orders");
    for (builder, warnings) in [
        (builder().id("a").first_sequence(1), [0, 0]),
        (builder().id("b").first_sequence(0), [1, 0]),
        (builder().first_sequence(1), [1, 1]),
        (builder(), [1, 2]),
    ] {
        let producer = builder.open().await.unwrap();
        for sequence in [1, 2].map(Sequence) {
            let sent = producer.send_with_sequence(Message::new("m"), sequence);
            sent.await.unwrap();
        }
        let text = std::fs::read_to_string(log.path()).unwrap();
        let count = |part| text.matches(part).count();
        assert_eq!([count("start at 1"), count("without an ID")], warnings);
    }
}
