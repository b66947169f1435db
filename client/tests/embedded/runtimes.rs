//! Tests that a client works whatever its application does with its clock, its log and its number of consumers.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use millpond_broker::EmbeddedBroker;
use millpond_client::{Client, Message, StartAt};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::embedded::{OwnRuntime, TIMEOUT, start, until};

#[tokio::test]
async fn requests_succeed_if_the_clock_is_paused_after_connecting() {
    let (broker, _) = start().await;
    let application = OwnRuntime::start(&broker, async |client| {
        tokio::time::pause();
        let start = StartAt::Earliest;
        client.ensure_subscription("orders", "s", Default::default(), start).await.unwrap();
        client.publish("orders", Message::new("m")).await.unwrap();
        let producer = client.producer("orders").window_messages(1).open().await.unwrap();
        let send = || producer.send(Message::new("m"));
        tokio::try_join!(send(), send()).unwrap();
        let mut orders = client.subscribe("orders", "s").open().await.unwrap();
        let acked = orders.next().await.unwrap().unwrap().ack_later();
        orders.close().await;
        acked.await.unwrap();
        client.close().await.unwrap();
    });
    application.join().await;
}

/// Stands in for standard output, which the test can lock.
#[derive(Clone, Default)]
struct Output(Arc<Mutex<Vec<u8>>>);

impl io::Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if std::thread::current().name().is_some_and(|name| name.starts_with("millpond-")) {
            self.0.lock().extend(bytes);
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
#[expect(clippy::await_holding_lock, reason = "that is what the application does")]
async fn a_client_reconnects_while_its_log_is_blocked() {
    let (broker, _) = start().await;
    let output = Output::default();
    let writer = output.clone();
    let subscriber = tracing_subscriber::fmt().with_writer(move || writer.clone()).finish();
    let _logging = tracing::subscriber::set_default(subscriber);
    // The broker's own builder would keep the client on this thread.
    let builder = Client::builder().ca_pem(broker.ca_pem().unwrap());
    let client = builder.connect(&broker.url()).await.unwrap();
    let mut locked = output.0.lock();
    locked.clear();
    let _broker = broker.restart().await.unwrap();
    timeout(TIMEOUT, client.publish("orders", Message::new("m"))).await.unwrap().unwrap();
    drop(locked);
    // The connection may close before the broker's notice is read, so either can be the event that had to wait.
    let events = ["the broker is shutting down", "the connection to the broker has ended"];
    let is_logged = |event| String::from_utf8_lossy(&output.0.lock()).contains(event);
    until(async || events.into_iter().any(is_logged)).await;
}

#[tokio::test]
async fn a_client_gets_all_the_streams_of_its_limit_and_then_an_error_that_names_it() {
    let broker = EmbeddedBroker::start_with(|config| config.quic.streams_max = 35).await.unwrap();
    let builder = broker.client_builder().unwrap().request_timeout(Duration::from_secs(2));
    let client = builder.connect(&broker.url()).await.unwrap();
    let admin = broker.client().await.unwrap();
    admin.ensure_topic("orders", Default::default()).await.unwrap();
    admin.ensure_subscription("orders", "s", Default::default(), StartAt::Earliest).await.unwrap();
    let mut consumers = Vec::new();
    for _ in 0..17 {
        consumers.push(client.subscribe("orders", "s").open().await.unwrap());
    }
    let error = client.subscribe("orders", "s").open().await.unwrap_err();
    assert!(error.to_string().contains("quic.streams_max"), "{error}");
}
