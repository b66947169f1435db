//! Tests a retry against a real broker that runs inside the test process.
//!
//! In your own project, add `millpond-broker` to `[dev-dependencies]` and mark the function `#[tokio::test]`. Here it
//! runs with `cargo run -p millpond-client --example embedded_test`.

use std::time::Duration;

use anyhow::Context;
use millpond_broker::EmbeddedBroker;
use millpond_client::{Message, Nack, StartAt, SubscriptionConfig, TopicConfig};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    a_failed_order_is_retried().await
}

pub async fn a_failed_order_is_retried() -> anyhow::Result<()> {
    let broker = EmbeddedBroker::start().await?;
    let client = broker.client().await?;
    client.ensure_topic("orders", TopicConfig::default()).await?;
    let mut orders = client
        .subscribe("orders", "billing")
        .create(SubscriptionConfig::default(), StartAt::Earliest)
        .open()
        .await?;
    let producer = client.producer("orders").open().await?;
    producer.send(Message::json(&42)?).await?;

    let first = orders.next().await.context("closed")??;
    let nack = Nack::new("try again").delay(Duration::from_millis(10));
    first.nack(nack).await?;

    let second = orders.next().await.context("closed")??;
    assert_eq!((second.json::<u32>()?, second.attempt()), (42, 2));
    second.ack().await?;

    client.close().await?;
    broker.shutdown().await?;
    Ok(())
}
