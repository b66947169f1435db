//! A tour of the six mechanisms in the README: deduplication, the log, consumer offsets, backoff, dead letters and
//! backpressure. It says what happens at each step.
//!
//! Run `cargo run --example tour`. It starts its own broker, whose clock it moves by hand.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use millpond_broker::EmbeddedBroker;
use millpond_client::{
    Backoff, Client, DeadFilter, Delivery, Jitter, Message, Nack, Offset, RedriveTarget, StartAt,
    Subscription, SubscriptionConfig, TopicConfig,
};

#[tokio::main]
async fn main() -> Result<()> {
    run().await
}

pub async fn run() -> Result<()> {
    let broker = EmbeddedBroker::start_with_manual_clock().await?;
    let client = broker.client().await?;
    import_twice(&client).await?;

    eprintln!("2. The log: every acknowledged message is on disk");
    client.close().await?;
    let broker = broker.restart().await?;
    let client = broker.client().await?;
    let stored = client.topic("orders").await?.next;
    eprintln!("   after a restart, the topic still has {stored} orders");
    ensure!(stored == Offset(2));

    resume_from_an_offset(&client).await?;
    let mut billing = fail_three_times(&broker, &client).await?;
    redrive(&client, &mut billing).await?;
    billing.close().await;
    wait_for_room(&client).await?;

    client.close().await?;
    Ok(broker.shutdown().await?)
}

async fn import_twice(client: &Client) -> Result<()> {
    eprintln!("1. Deduplication: an import runs twice, and its orders are stored once");
    let retained = TopicConfig { retention_ms: 3_600_000, ..TopicConfig::default() };
    client.create_topic("orders", retained).await?;

    for run in 1..=2 {
        let import = client.producer("orders").id("import").first_sequence(1);
        let producer = import.open().await?;
        for order in [7, 8] {
            let receipt = producer.send(Message::json(&order)?).await?;
            eprintln!("   order {order}, duplicate: {}", receipt.duplicate);
            ensure!(receipt.duplicate == (run == 2));
        }
    }
    Ok(())
}

async fn resume_from_an_offset(client: &Client) -> Result<()> {
    eprintln!("3. Consumer offsets: a new reader continues where the last one has committed");
    for expected in [7, 8] {
        let mut audit = client
            .subscribe("orders", "audit")
            .create(SubscriptionConfig::default(), StartAt::Earliest)
            .open_stream()
            .await?;
        let message = audit.next().await.context("the stream has ended")??;
        let order = message.json::<u64>()?;
        let offset = message.offset();
        eprintln!("   a reader starts with order {order}, at offset {offset}");
        ensure!(order == expected);
        audit.commit(message.next_offset()).await?;
        audit.close().await;
    }
    Ok(())
}

async fn fail_three_times(broker: &EmbeddedBroker, client: &Client) -> Result<Subscription> {
    eprintln!("4. Backoff: each retry of a failed order waits longer");
    let policy = SubscriptionConfig {
        max_attempts: 3,
        backoff: Backoff::List { waits_ms: vec![10_000, 60_000] },
        jitter: Jitter::None,
        ..SubscriptionConfig::default()
    };
    let subscription = client.subscribe("orders", "billing");
    let only_order_8 = StartAt::Offset(Offset(1));
    let mut billing = subscription.create(policy, only_order_8).open().await?;

    for wait_s in [0, 10, 60] {
        broker.advance(Duration::from_secs(wait_s)).await?;
        let order = next(&mut billing).await?;
        eprintln!("   attempt {} fails after {wait_s} s", order.attempt());
        order.nack(Nack::new("the bank is down")).await?;
    }
    Ok(billing)
}

async fn redrive(client: &Client, billing: &mut Subscription) -> Result<()> {
    eprintln!("5. Dead letters: the order is set aside until it is redriven");
    let dead = client.subscription("orders", "billing").await?;
    eprintln!("   the topic {} has {} order", dead.dead_letter, dead.dead);
    ensure!(dead.dead == 1);

    let all = DeadFilter::default();
    let target = RedriveTarget::Subscription;
    let started = client.redrive("orders", "billing", all, None, target);
    started.await?;
    let order = next(billing).await?;
    eprintln!("   order {} returns, and is billed", order.json::<u64>()?);
    order.ack().await?;
    Ok(())
}

async fn wait_for_room(client: &Client) -> Result<()> {
    eprintln!("6. Backpressure: a full topic makes its producer wait");
    let tiny = TopicConfig { max_messages: Some(1), ..TopicConfig::default() };
    client.create_topic("mail", tiny).await?;
    let mut mailer = client
        .subscribe("mail", "mailer")
        .create(SubscriptionConfig::default(), StartAt::Earliest)
        .open()
        .await?;
    let mut producer = client.producer("mail").open().await?;
    producer.send(Message::new("first")).await?;

    let second = producer.enqueue(Message::new("second")).await?;
    let pressure = loop {
        match producer.pressure() {
            Some(pressure) => break pressure,
            None => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    };
    eprintln!("   the second mail waits: {:?}", pressure.reason);

    next(&mut mailer).await?.ack().await?;
    let offset = second.await?.offset.context("it has an offset")?;
    eprintln!("   once the first is acked, it is stored at offset {offset}");
    Ok(())
}

async fn next(subscription: &mut Subscription) -> Result<Delivery> {
    let delivery = subscription.next().await;
    Ok(delivery.context("the subscription has ended")??)
}
