//! Bills the orders that the `producer` example publishes, until Ctrl-C. Then lists the dead letters.
//!
//! Run `cargo run -p millpond-client --example worker` after the `producer` example, which creates the subscription.

use std::time::Duration;

use millpond_client::{Client, HandlerError, Job, Offset, WorkerStats};
use serde::Deserialize;

#[derive(Deserialize)]
struct Order {
    id: u64,
    cents: i64,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let client = Client::from_env().await?;
    let ctrl_c = async {
        if let Err(error) = tokio::signal::ctrl_c().await {
            eprintln!("cannot wait for Ctrl-C: {error}");
        }
    };
    let stats = work(&client, ctrl_c).await?;
    eprintln!("{stats:?}");
    report_dead_letters(&client).await?;
    client.close().await?;
    Ok(())
}

pub async fn work(
    client: &Client,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<WorkerStats> {
    let worker = client.subscribe("orders", "billing").worker();
    let stats =
        worker.concurrency(16).drain_timeout(Duration::from_secs(10)).run(bill, shutdown).await?;
    Ok(stats)
}

async fn bill(job: Job) -> Result<(), HandlerError> {
    let order: Order = job.json()?; // Undecodable: a dead letter at once.
    if order.cents <= 0 {
        return Err(HandlerError::permanent("nothing to charge").code(422));
    }
    charge(&order).await?; // Any other error: retried with backoff.
    Ok(())
}

/// Stands in for a payment service. A message can be delivered more than once, so pass the order ID to the real service
/// as its idempotency key.
async fn charge(order: &Order) -> std::io::Result<()> {
    eprintln!("charged {} cents for order {}", order.cents, order.id);
    Ok(())
}

/// Prints every dead letter of the subscription, and returns how many there are.
pub async fn report_dead_letters(client: &Client) -> anyhow::Result<usize> {
    let mut from = Offset(0);
    let mut count = 0;
    loop {
        let page = client.dead_letters("orders", "billing", from, 100).await?;
        for dead in page.decoded() {
            eprintln!("{}: {:?}, {}", dead.source_offset, dead.reason, dead.error);
        }
        count += page.letters.len();
        if !page.more {
            return Ok(count);
        }
        from = page.next;
    }
}
