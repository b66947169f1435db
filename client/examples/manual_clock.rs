//! Tests a whole retry schedule in milliseconds, with an embedded broker whose clock the test moves.
//!
//! In your own project, add `millpond-broker` to `[dev-dependencies]` and mark the function `#[tokio::test]`. Here it
//! runs with `cargo run -p millpond-client --example manual_clock`.

use std::time::Duration;

use millpond_broker::EmbeddedBroker;
use millpond_client::{Message, MessageState, Nack, StartAt, SubscriptionConfig, TopicConfig};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    an_order_that_always_fails_is_dead_within_a_day().await
}

pub async fn an_order_that_always_fails_is_dead_within_a_day() -> anyhow::Result<()> {
    let broker = EmbeddedBroker::start_with_manual_clock().await?;
    let client = broker.client().await?;
    client.ensure_topic("orders", TopicConfig::default()).await?;
    let mut orders = client
        .subscribe("orders", "billing")
        .create(SubscriptionConfig::default(), StartAt::Earliest)
        .open()
        .await?;
    let worker = tokio::spawn(async move {
        while let Some(Ok(order)) = orders.next().await {
            order.nack(Nack::new("the bank is closed")).await?;
        }
        anyhow::Ok(())
    });
    let producer = client.producer("orders").open().await?;
    producer.send(Message::json(&42)?).await?;

    broker.run_for(Duration::from_secs(24 * 3_600)).await?;

    let order = client.explain("orders", "billing", millpond_client::Offset(0)).await?;
    assert_eq!((order.state, order.failures), (Some(MessageState::Dead), 16));

    worker.abort();
    client.close().await?;
    broker.shutdown().await?;
    Ok(())
}
