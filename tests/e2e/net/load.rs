//! The workload: producers, queue consumers and a stream reader that keep going through network faults and record what
//! they observe.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use millpond_client::{
    Backoff, Client, Delivery, Error, Jitter, Message, Nack, StartAt, SubscriptionConfig,
};
use millpond_drill::load::Rng;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::net::oracle::{Event, Id};

pub const TOPIC: &str = "orders";
pub const QUEUE: &str = "billing";
pub const STREAM: &str = "audit";
/// A subscription without consumers. It keeps every message from being reclaimed before the final check.
pub const KEEP: &str = "keep";
/// The retry backoff after a nack.
pub const BACKOFF: Duration = Duration::from_millis(300);
/// The producer with a 2 s send timeout. Its messages fail if they were not sent by then, and are ambiguous if they
/// were.
const TIMEOUT_PRODUCER: u32 = 3;
/// Number of messages between the stream reader's commits.
const COMMIT_EVERY: u64 = 20;
/// How long a consumer waits for a message before checking whether it should stop.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The events that all clients have observed. Clones share one list.
#[derive(Clone)]
pub struct Observed(Arc<Mutex<Vec<Event>>>);

impl Observed {
    pub fn new() -> Observed {
        Observed(Arc::new(Mutex::new(Vec::new())))
    }

    pub fn record(&self, event: Event) {
        self.0.lock().unwrap().push(event);
    }

    pub fn all(&self) -> Vec<Event> {
        self.0.lock().unwrap().clone()
    }

    /// Returns one above the highest offset that the stream reader has read.
    pub fn read_until(&self) -> u64 {
        let observed = self.0.lock().unwrap();
        let read = observed.iter().filter_map(|event| match event {
            Event::Read { offset, .. } => Some(offset + 1),
            _ => None,
        });
        read.max().unwrap_or(0)
    }

    pub fn count(&self, wanted: impl Fn(&Event) -> bool) -> usize {
        self.0.lock().unwrap().iter().filter(|event| wanted(event)).count()
    }
}

/// Becomes true when the task should stop.
pub type Stop = watch::Receiver<bool>;

pub fn retries() -> SubscriptionConfig {
    SubscriptionConfig {
        backoff: Backoff::Fixed { wait_ms: BACKOFF.as_millis() as u64 },
        jitter: Jitter::None,
        // Lost sessions can cost attempts. High limits keep network faults from dead-lettering anything.
        max_attempts: 1_000,
        max_deliveries: 10_000,
        ..SubscriptionConfig::default()
    }
}

fn payload(id: Id, filler: usize) -> Vec<u8> {
    format!("{} {} {:.<filler$}", id.producer, id.sequence, "").into_bytes()
}

/// Parses the ID from a payload built by [`payload`].
pub fn id_of(payload: &[u8]) -> Id {
    let text = std::str::from_utf8(payload).expect("payloads arrive as they were sent");
    let mut parts = text.split(' ');
    let mut number = || parts.next().and_then(|part| part.parse::<u64>().ok());
    let producer = number();
    let sequence = number();
    Id {
        producer: producer.expect("the payload has a producer number") as u32,
        sequence: sequence.expect("the payload has a sequence number"),
    }
}

/// Publishes until stopped, then waits for every outcome.
pub async fn produce(
    client: Client,
    number: u32,
    every: Duration,
    observed: Observed,
    mut stop: Stop,
) {
    let mut producer = client.producer(TOPIC).id(format!("producer-{number}"));
    if number == TIMEOUT_PRODUCER {
        producer = producer.send_timeout(Duration::from_secs(2));
    }
    let mut producer = producer.open().await.expect("the network is healthy at first");
    let mut rng = Rng(u64::from(number));
    let mut outcomes = JoinSet::new();
    for sequence in 1.. {
        if *stop.borrow() {
            break;
        }
        let id = Id { producer: number, sequence };
        // Most messages are small, and some span several packets.
        let filler = if rng.below(1_000) < 50 { 6_000 } else { 40 };
        let sent = tokio::select! {
            sent = producer.enqueue(Message::new(payload(id, filler))) => sent,
            // Cancelling the enqueue leaves it unknown whether the message was sent, so record nothing.
            Ok(()) = stop.changed() => break,
        };
        let observed = observed.clone();
        outcomes.spawn(async move {
            let outcome = match sent {
                Ok(receipt) => {
                    assert_eq!(receipt.sequence().0, id.sequence);
                    receipt.await
                }
                Err(error) => Err(error),
            };
            observed.record(match outcome {
                Ok(receipt) => {
                    Event::Published { id, offset: receipt.offset.map(|offset| offset.0) }
                }
                Err(Error::Ambiguous) => Event::Published { id, offset: None },
                Err(_) => Event::Refused { id },
            });
        });
        sleep(every).await;
    }
    while let Some(outcome) = outcomes.join_next().await {
        outcome.expect("no task panics");
    }
    // The receipts decide what counts as sent.
    let _ = producer.close().await;
}

/// Receives and settles messages until stopped. Opens a new session whenever one ends.
pub async fn consume(client: Client, number: u64, observed: Observed, stop: Stop) {
    let mut rng = Rng(number ^ 0xC0);
    let mut settling = JoinSet::new();
    while !*stop.borrow() {
        let subscribe = client.subscribe(TOPIC, QUEUE).prefetch(200);
        let Ok(mut consumer) = subscribe.open().await else {
            sleep(POLL_INTERVAL).await;
            continue;
        };
        while !*stop.borrow() {
            match timeout(POLL_INTERVAL, consumer.next()).await {
                Ok(Some(Ok(delivery))) => {
                    let work = rng.below(20);
                    settling.spawn(settle(delivery, work, observed.clone()));
                }
                Ok(Some(Err(_)) | None) => break,
                Err(_) => {}
            }
            while settling.try_join_next().is_some_and(|settled| {
                settled.expect("no task panics");
                true
            }) {}
        }
        if *stop.borrow() {
            consumer.close().await;
        }
    }
    settling.shutdown().await;
}

async fn settle(delivery: Delivery, work_ms: u64, observed: Observed) {
    let offset = delivery.offset().0;
    let number = delivery.delivery();
    observed.record(Event::Delivered {
        id: id_of(delivery.payload()),
        offset,
        delivery: number,
        at: Instant::now(),
    });
    sleep(Duration::from_millis(work_ms)).await;
    let at = Instant::now();
    if delivery.attempt() == 1 && offset % 8 == 3 {
        if delivery.nack(Nack::new("again")).await.is_ok() {
            observed.record(Event::Nacked { offset, delivery: number, at });
        }
    } else if delivery.ack().await.is_ok() {
        observed.record(Event::Acked { offset, delivery: number, at: Instant::now() });
    }
}

/// Reads the stream and commits periodically, until stopped.
pub async fn read_stream(client: Client, observed: Observed, stop: Stop) {
    while !*stop.borrow() {
        let subscribe = client.subscribe(TOPIC, STREAM).prefetch(200);
        let Ok(mut stream) = subscribe.open_stream().await else {
            sleep(POLL_INTERVAL).await;
            continue;
        };
        while !*stop.borrow() {
            match timeout(POLL_INTERVAL, stream.next()).await {
                Ok(Some(Ok(message))) => {
                    let offset = message.offset();
                    observed.record(Event::Read { id: id_of(message.payload()), offset: offset.0 });
                    if offset.0 % COMMIT_EVERY == 0 {
                        // No need to wait: the result shows in where a later reader starts.
                        drop(stream.commit(offset.next()));
                    }
                }
                Ok(Some(Err(_)) | None) => break,
                Err(_) => {}
            }
        }
        if *stop.borrow() {
            stream.close().await;
        }
    }
}

/// Creates the topic and its subscriptions. `client` must bypass the relay.
pub async fn prepare(client: &Client) {
    client.create_topic(TOPIC, Default::default()).await.expect("the topic is created");
    let stream = SubscriptionConfig {
        mode: millpond_client::SubscriptionMode::Stream,
        ..SubscriptionConfig::default()
    };
    for (name, config) in
        [(QUEUE, retries()), (STREAM, stream), (KEEP, SubscriptionConfig::default())]
    {
        client
            .create_subscription(TOPIC, name, config, StartAt::Earliest)
            .await
            .expect("the subscription is created");
    }
}
