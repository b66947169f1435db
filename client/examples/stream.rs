//! Sums up revenue from a stream subscription, counting each order exactly once across restarts and takeovers.
//!
//! The total and a checkpoint are saved together, so a message that is delivered again can be recognized and
//! skipped. Run `cargo run -p millpond-client --example stream -- revenue.json`, then the `producer` example.

use std::io;
use std::path::Path;

use anyhow::Context;
use millpond_client::{
    Client, StartAt, StreamCheckpoint, StreamEvent, SubscriptionConfig, TopicConfig,
};
use serde::{Deserialize, Serialize};
use tokio::fs;

#[derive(Deserialize)]
struct Order {
    cents: i64,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let path = std::env::args_os().nth(1).context("usage: stream FILE")?;
    let client = Client::from_env().await?;
    client.ensure_topic("orders", TopicConfig::default()).await?;
    sum_revenue(&client, path.as_ref()).await
}

pub async fn sum_revenue(client: &Client, path: &Path) -> anyhow::Result<()> {
    let mut stream = client
        .subscribe("orders", "revenue")
        .create(SubscriptionConfig::default(), StartAt::Earliest)
        .open_stream()
        .await?;
    let mut revenue = Revenue::default();
    while let Some(event) = stream.next_event().await {
        match event? {
            // Another process may have been active until now.
            StreamEvent::Activated { .. } => revenue = Revenue::load(path).await?,
            StreamEvent::Message(message) => {
                if revenue.checkpoint.try_advance(&message)? {
                    // A stream has no dead letters. Stopping here would block every later message.
                    match message.json::<Order>() {
                        Ok(order) => revenue.cents += order.cents,
                        Err(error) => eprintln!("skipping {}: {error}", message.offset()),
                    }
                    revenue.save(path).await?;
                }
                // A lost commit only causes a redelivery, so there is no need to await it.
                drop(stream.commit(message.next_offset()));
            }
            // Each message is saved at once, so there is nothing to discard.
            StreamEvent::Revoked => {}
        }
    }
    Ok(())
}

/// The result and the position that it reflects. In a database, update both in one transaction.
#[derive(Default, Serialize, Deserialize)]
pub struct Revenue {
    pub cents: i64,
    pub checkpoint: StreamCheckpoint,
}

impl Revenue {
    pub async fn load(path: &Path) -> io::Result<Self> {
        match fs::read(path).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            bytes => Ok(serde_json::from_slice(&bytes?)?),
        }
    }

    /// Replaces the file atomically and durably. The state must be on disk before the offset is committed.
    async fn save(&self, path: &Path) -> io::Result<()> {
        let temporary = path.with_extension("new");
        fs::write(&temporary, serde_json::to_vec(self)?).await?;
        fs::File::open(&temporary).await?.sync_all().await?;
        fs::rename(&temporary, path).await?;
        let mut directory = std::path::absolute(path)?;
        directory.pop();
        fs::File::open(directory).await?.sync_all().await
    }
}
