//! Publishes orders as JSON: one at a time, then many without waiting for each.
//!
//! Start a broker with `millpond serve`, then run `cargo run -p millpond-client --example producer` in the same
//! directory.

use std::time::Duration;

use millpond_client::{Client, Message, StartAt, SubscriptionConfig, TopicConfig};
use serde::Serialize;

#[derive(Serialize)]
struct Order {
    id: u64,
    cents: i64,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let client = Client::from_env().await?;
    publish(&client).await?;
    client.close().await?;
    Ok(())
}

pub async fn publish(client: &Client) -> anyhow::Result<()> {
    client.ensure_topic("orders", TopicConfig::default()).await?;
    let policy = SubscriptionConfig { max_attempts: 5, ..SubscriptionConfig::default() };
    client.ensure_subscription("orders", "billing", policy, StartAt::Earliest).await?;

    let message = Message::json(&Order { id: 1, cents: 250 })?
        .key("customer-7")
        .header("source", "checkout")
        .ttl(Duration::from_secs(24 * 3600));
    let receipt = client.publish("orders", message).await?;
    eprintln!("order 1 is on disk at {:?}", receipt.offset);

    let mut producer = client.producer("orders").open().await?;
    for id in 2..=100 {
        let message = Message::json(&Order { id, cents: 100 })?;
        // `flush` reports any failure, so the receipt is not needed.
        drop(producer.enqueue(message).await?);
    }
    producer.flush().await?;
    Ok(())
}
