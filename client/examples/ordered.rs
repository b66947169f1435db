//! Applies the entries of each account in order, although one of them fails at first. Other accounts do not wait.
//!
//! It starts its own broker, and runs with `cargo run -p millpond-client --example ordered`.

use millpond_broker::EmbeddedBroker;
use millpond_client::{Message, Nack, SubscriptionRules, TopicConfig};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    eprintln!("applied {:?}", apply_entries().await?);
    Ok(())
}

/// Returns the entries in the order in which they were applied.
pub async fn apply_entries() -> anyhow::Result<Vec<String>> {
    let broker = EmbeddedBroker::start().await?;
    let client = broker.client().await?;
    client.ensure_topic("entries", TopicConfig::default()).await?;

    let rules = SubscriptionRules::new().order_by_key(true);
    let mut ledger = client.subscribe("entries", "ledger").rules(rules).open().await?;
    let producer = client.producer("entries").open().await?;
    for (account, entry) in [("ann", "open"), ("ann", "deposit"), ("bob", "open")] {
        producer.send(Message::new(format!("{account}: {entry}")).key(account)).await?;
    }

    let mut applied = Vec::new();
    while applied.len() < 3
        && let Some(delivery) = ledger.next().await
    {
        let delivery = delivery?;
        let entry = String::from_utf8(delivery.payload().to_vec())?;
        if entry == "ann: open" && delivery.attempt() == 1 {
            delivery.nack(Nack::new("the account is locked")).await?;
            let blocked = client.blocked_keys("entries", "ledger", 0, 100).await?;
            for key in blocked.keys {
                eprintln!("{} messages of {:?} wait", key.backlog, key.key.unwrap_or_default());
            }
        } else {
            applied.push(entry);
            delivery.ack().await?;
        }
    }

    ledger.close().await;
    client.close().await?;
    broker.shutdown().await?;
    Ok(applied)
}
