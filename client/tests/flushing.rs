//! Tests which failures a producer's `flush` reports, and to whom.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use millpond_client::{Client, Error, Message, Producer};
use millpond_protocol::frame::FrameType;
use millpond_protocol::hot::AckKind;
use tokio::runtime::Handle;
use tokio::sync::Barrier;
use tokio::task::{JoinSet, spawn_blocking};

use crate::fake::{Duplex, FakeBroker, FakeConnection, WIDE, with_timeout};

/// A producer that waits in vain to be reopened, so that every message times out unsent.
struct CutOff {
    producer: Arc<Producer>,
    _open: (FakeBroker, Client, FakeConnection, Duplex),
}

async fn cut_off() -> CutOff {
    let broker = FakeBroker::start();
    let (client, connection) = broker.connected().await;
    let builder = client.producer("orders");
    let opening = builder.send_timeout(Duration::from_millis(50)).open();
    let (producer, (_, mut stream)) = tokio::join!(opening, connection.producer(0, WIDE));
    stream.end_producer(stream.handle, None).await;
    stream.read(FrameType::OpenProducer).await;
    CutOff { producer: Arc::new(producer.unwrap()), _open: (broker, client, connection, stream) }
}

async fn enqueue(producer: &Producer) {
    drop(producer.enqueue(Message::new("m")).await.unwrap());
}

/// Sends a message and takes its error. The earlier messages have then failed too.
async fn fail_one(producer: &Producer) {
    let sent = with_timeout(producer.send(Message::new("m"))).await;
    assert!(sent.unwrap_err().is_retriable());
}

#[tokio::test]
async fn every_flush_that_waits_for_a_failed_message_fails() {
    let CutOff { producer, _open } = cut_off().await;
    let request = async || {
        enqueue(&producer).await;
        producer.flush().await
    };
    let results = with_timeout(join_all((0..20).map(|_| request()))).await;
    assert!(results.iter().all(Result::is_err), "{results:?}");
}

#[tokio::test]
async fn a_task_learns_of_its_failure_even_if_another_has_flushed_first() {
    let CutOff { producer, _open } = cut_off().await;
    let step = Arc::new(Barrier::new(21));
    let mut tasks = JoinSet::new();
    for nth in 0..20 {
        let producer = Arc::clone(&producer);
        let step = Arc::clone(&step);
        tasks.spawn(async move {
            enqueue(&producer).await;
            step.wait().await;
            step.wait().await;
            let first = match nth % 2 {
                0 => producer.flush().await,
                _ => Producer::clone(&producer).flush().await,
            };
            (first.is_err(), producer.flush().await)
        });
    }
    step.wait().await;
    with_timeout(producer.flush()).await.unwrap_err();
    step.wait().await;
    assert_eq!(tasks.join_all().await, vec![(true, Ok(())); 20]);
}

#[tokio::test]
async fn a_thread_learns_of_its_failure_even_if_another_has_flushed_first() {
    let CutOff { producer, _open } = cut_off().await;
    let step = Arc::new(Barrier::new(2));
    let runtime = Handle::current();
    let shared = Arc::clone(&producer);
    let own_step = Arc::clone(&step);
    let thread = std::thread::spawn(move || {
        runtime.block_on(async {
            enqueue(&shared).await;
            own_step.wait().await;
            own_step.wait().await;
            shared.flush().await
        })
    });
    step.wait().await;
    with_timeout(producer.flush()).await.unwrap_err();
    step.wait().await;
    let flushed = spawn_blocking(move || thread.join().unwrap());
    with_timeout(flushed).await.unwrap().unwrap_err();
}

#[tokio::test]
async fn a_new_clone_skips_only_the_failures_that_a_caller_has_been_given() {
    let CutOff { producer, _open } = cut_off().await;
    let flush_a_clone = async || Producer::clone(&producer).flush().await;
    fail_one(&producer).await;
    assert_eq!(flush_a_clone().await, Ok(()));

    let sender = Arc::clone(&producer);
    let unwatched = tokio::spawn(async move { enqueue(&sender).await });
    unwatched.await.unwrap();
    fail_one(&producer).await;
    flush_a_clone().await.unwrap_err();
    assert_eq!(flush_a_clone().await, Ok(()));
    // The original is older than these failures, and has not reported them.
    producer.flush().await.unwrap_err();
}

#[tokio::test]
async fn the_receipt_of_a_reported_failure_does_not_hide_a_later_one() {
    let CutOff { producer, _open } = cut_off().await;
    let old = producer.try_send(Message::new("m")).unwrap();
    with_timeout(producer.flush()).await.unwrap_err();
    enqueue(&producer).await;
    fail_one(&producer).await;
    old.await.unwrap_err();
    Producer::clone(&producer).flush().await.unwrap_err();
}

#[tokio::test]
async fn the_error_of_a_flush_is_not_retriable_and_names_its_cause() {
    let CutOff { producer, _open } = cut_off().await;
    let receipt = producer.try_send(Message::new("m")).unwrap();
    let error = with_timeout(producer.flush()).await.unwrap_err();
    let cause = receipt.await.unwrap_err();
    assert!(cause.is_retriable() && !error.is_retriable(), "{error:?}");
    assert!(error.to_string().contains(&cause.to_string()), "{error}");
    assert_ne!(error.advice(), cause.advice());
}

#[tokio::test]
async fn a_flush_on_a_fenced_producer_fails_for_every_task() {
    let broker = FakeBroker::start();
    let (client, connection) = broker.connected().await;
    let opening = client.producer("orders").id("import").open();
    let (producer, (_, mut stream)) = tokio::join!(opening, connection.producer(0, WIDE));
    let producer = Arc::new(producer.unwrap());
    enqueue(&producer).await;
    stream.publish().await;
    stream.ack(1, 0, 1, AckKind::Appended).await;
    assert_eq!(with_timeout(producer.flush()).await, Ok(()));

    let enqueued = Arc::new(Barrier::new(6));
    let mut tasks = JoinSet::new();
    for _ in 0..5 {
        let producer = Arc::clone(&producer);
        let enqueued = Arc::clone(&enqueued);
        tasks.spawn(async move {
            enqueue(&producer).await;
            enqueued.wait().await;
            producer.flush().await
        });
    }
    enqueued.wait().await;
    let code = Error::Fenced.code().unwrap();
    let fenced = millpond_client::WireError::new(code, "another one was opened");
    stream.end_producer(stream.handle, Some(fenced)).await;
    let results = with_timeout(tasks.join_all()).await;
    assert_eq!(results, vec![Err(Error::Fenced); 5]);
}
