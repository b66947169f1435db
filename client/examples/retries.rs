//! Nacks an order until it becomes a dead letter, then redrives it and acks it.
//!
//! Start a broker with `millpond serve`, then run `cargo run -p millpond-client --example retries` in the same directory.

use anyhow::Context;
use millpond_client::{
    Backoff, BulkEdit, Client, EditAction, Message, Nack, Offset, Selection, StartAt, Subscription,
    SubscriptionConfig, TopicConfig,
};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let client = Client::from_env().await?;
    fail_and_redrive(&client).await?;
    client.close().await?;
    Ok(())
}

pub async fn fail_and_redrive(client: &Client) -> anyhow::Result<()> {
    client.ensure_topic("orders", TopicConfig::default()).await?;
    let policy = SubscriptionConfig {
        max_attempts: 3,
        backoff: Backoff::Exponential { initial_ms: 100, multiplier_milli: 2_000, max_ms: 60_000 },
        ..SubscriptionConfig::default()
    };
    let shipping = client.subscribe("orders", "shipping");
    let mut shipping = shipping.create(policy, StartAt::Latest).open().await?;

    let producer = client.producer("orders").open().await?;
    producer.send(Message::new("order 7")).await?;
    for _ in 0..3 {
        ship_next(&mut shipping, Err("the carrier is down")).await?;
    }
    redrive(client).await?;
    ship_next(&mut shipping, Ok(())).await
}

/// Settles the next message. `shipped` stands in for the response of a carrier.
async fn ship_next(shipping: &mut Subscription, shipped: Result<(), &str>) -> anyhow::Result<()> {
    let delivery = shipping.next().await.context("the client was closed")??;
    eprintln!("attempt {} of message {}", delivery.attempt(), delivery.offset());
    match shipped {
        Ok(()) => delivery.ack().await?,
        Err(reason) => delivery.nack(Nack::new(reason).code(503)).await?,
    }
    Ok(())
}

async fn redrive(client: &Client) -> anyhow::Result<()> {
    let page = client.dead_letters("orders", "shipping", Offset(0), 100).await?;
    for dead in page.decoded() {
        eprintln!("{}: {}", dead.source_offset, dead.error);
    }

    let unavailable = Selection::all().code(503);
    let redrive = BulkEdit::new("orders", Some("shipping"), EditAction::Redrive, unavailable);
    let started = client.start_job(&redrive.rate_per_s(100)).await?;
    let ended = client.wait_for_job(started.job).await?;
    eprintln!("redrove {} dead letters", ended.changed);
    Ok(())
}
