//! Checks that idle connections leave enough flow-control window for a busy client on a high-latency path. Each idle
//! connection has sent and received one message.

use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use millpond_broker::EmbeddedBroker;
use millpond_client::{Client, Message, StartAt, SubscriptionConfig, TopicConfig};
use millpond_drill::network::{Faults, Relays};

const ROUND_TRIP: Duration = Duration::from_millis(20);
const MESSAGES: usize = 512;
const MESSAGE_BYTES: usize = 16 << 10;
/// The transfer needs about 25 round trips, and over 2,000 with the base window of 4 KiB. The margin is for slow
/// machines.
const ROUND_TRIPS_MAX: u32 = 750;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_connections_do_not_starve_a_distant_client() {
    let broker = EmbeddedBroker::start_with(|config| {
        config.shutdown_grace_ms = 300;
        config.memory.budget_bytes = 192 << 20;
    });
    let broker = broker.await.unwrap();
    let connect = async |url: &str| {
        let builder = Client::builder().ca_pem(broker.ca_pem().unwrap());
        builder.connect(url).await.unwrap()
    };
    let subscribe = async |client: &Client, topic: &str| {
        let builder = client.subscribe(topic, "all");
        let builder = builder.create(SubscriptionConfig::default(), StartAt::Earliest);
        builder.open().await.unwrap()
    };
    let producer = async |client: &Client, topic: &str| {
        let config = TopicConfig::default();
        client.create_topic(topic, config).await.unwrap();
        client.producer(topic).open().await.unwrap()
    };
    let message = Message::new(vec![7; MESSAGE_BYTES]);

    let mut idle = Vec::new();
    for nth in 0..100 {
        let client = connect(&broker.url()).await;
        let topic = format!("idle-{nth}");
        let producer = producer(&client, &topic).await;
        let mut consumer = subscribe(&client, &topic).await;
        producer.send(message.clone()).await.unwrap();
        consumer.next().await.unwrap().unwrap().ack().await.unwrap();
        idle.push((client, producer, consumer));
    }

    let relays = Relays::new(1);
    let relay = relays.add(broker.broker().listen_addr()).unwrap();
    let one_way_ms = ROUND_TRIP.as_millis() as u64 / 2;
    relays.set_faults(Faults { delay_ms: (one_way_ms, one_way_ms), ..Faults::default() });
    let distant = connect(&format!("millpond://{relay}")).await;
    let producer = producer(&distant, "busy").await;
    let start = Instant::now();
    let sends = (0..MESSAGES).map(|_| producer.send(message.clone()));
    try_join_all(sends).await.unwrap();
    let published = start.elapsed();
    assert!(published < ROUND_TRIP * ROUND_TRIPS_MAX, "{published:?}");

    let start = Instant::now();
    let mut consumer = subscribe(&distant, "busy").await;
    for _ in 0..MESSAGES {
        drop(consumer.next().await.unwrap().unwrap().ack_later());
    }
    let consumed = start.elapsed();
    assert!(consumed < ROUND_TRIP * ROUND_TRIPS_MAX, "{consumed:?}");
    println!("net idle_connections: published in {published:?}, consumed in {consumed:?}");
    broker.shutdown().await.unwrap();
}
