//! Turns each order into exactly one invoice, until Ctrl-C.
//!
//! Run `cargo run -p millpond-client --example pipeline` after the `producer` example, which publishes the orders.

use millpond_client::{
    Client, HandlerError, Job, Message, StartAt, SubscriptionConfig, TopicConfig, WorkerStats,
};
use serde::Deserialize;

#[derive(Deserialize)]
struct Order {
    id: u64,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let client = Client::from_env().await?;
    let ctrl_c = async {
        if let Err(error) = tokio::signal::ctrl_c().await {
            eprintln!("cannot wait for Ctrl-C: {error}");
        }
    };
    eprintln!("{:?}", work(&client, ctrl_c).await?);
    client.close().await?;
    Ok(())
}

pub async fn work(
    client: &Client,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<WorkerStats> {
    client.ensure_topic("invoices", TopicConfig::default()).await?;
    let subscription = client.subscribe("orders", "invoicing");
    let subscription = subscription.create(SubscriptionConfig::default(), StartAt::Earliest);
    Ok(subscription.worker().run(invoice, shutdown).await?)
}

async fn invoice(job: Job) -> Result<(), HandlerError> {
    let order: Order = job.json()?;
    let invoice = Message::new(format!("invoice for order {}", order.id));
    job.send_on_ack("invoices", invoice)?;
    Ok(())
}
