//! Relays a transactional outbox to a topic, with no loss and no duplicates across crashes. For PostgreSQL,
//! `millpond outbox relay` does this, and also keeps the order of each key. This example is for other databases.
//!
//! The application writes each event to an outbox table, in the same transaction as the change that the event
//! describes, and gives the row a random key. A relay publishes the rows with those idempotency keys, and then deletes
//! them. If it crashes between those two steps, the rows are sent again and the broker recognizes their keys. So any
//! number of relays may run at once, and rows may commit in any order. A key is remembered for the topic's idempotency
//! window, so a relay must run again within that time.
//!
//! The row's ID only sets the order. As a key it would lose rows, because databases reuse IDs: after a restore, a
//! `TRUNCATE`, or in SQLite whenever the table is empty. The broker would take the new row for a repeat.
//!
//! A directory stands in for the table: each file is a row, named `ID-KEY`. A rename commits it.
//!
//! ```text
//! mkdir outbox; echo '{"id":1,"cents":250}' > outbox/1.new; mv outbox/1.new outbox/1-$(uuidgen)
//! cargo run -p millpond-client --example outbox -- outbox
//! ```

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use millpond_client::{Client, Error, Message, TopicConfig, TopicRules};
use tokio::fs;
use tokio::time::sleep;

const BATCH_ROWS: usize = 500;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const WINDOW_MS: u64 = 7 * 24 * 3_600_000;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let directory = std::env::args_os().nth(1).context("usage: outbox DIR")?;
    let outbox = Outbox { directory: directory.into() };
    let client = Client::from_env().await?;
    client.ensure_topic("orders", TopicConfig::default()).await?;
    let window = TopicRules::new().idempotency_window_ms(WINDOW_MS);
    client.update_topic_rules("orders", window).await?;
    relay(&client, &outbox).await
}

/// Relays rows until an error needs an operator.
pub async fn relay(client: &Client, outbox: &Outbox) -> anyhow::Result<()> {
    loop {
        match relay_rows(client, outbox).await {
            Err(error) if error.downcast_ref().is_some_and(can_resume) => {
                eprintln!("sending the remaining rows again after an error: {error}");
                sleep(RETRY_INTERVAL).await;
            }
            // For example a row that is too large. Skipping that row would lose it.
            result => return result,
        }
    }
}

/// Returns true if sending the same rows again may succeed. Their keys make that safe even if the broker has already
/// stored some of them.
fn can_resume(error: &Error) -> bool {
    error.is_retriable() || matches!(error, Error::Ambiguous | Error::SequenceExpired)
}

async fn relay_rows(client: &Client, outbox: &Outbox) -> anyhow::Result<()> {
    let mut producer = client.producer("orders").open().await?;
    loop {
        let rows = outbox.rows().await?;
        if rows.is_empty() {
            sleep(POLL_INTERVAL).await;
        }
        let mut receipts = Vec::new();
        for (row, payload) in rows {
            let message = Message::new(payload).with_idempotency_key(&row.key);
            receipts.push((row, producer.enqueue(message).await?));
        }
        for (row, receipt) in receipts {
            receipt.await?;
            outbox.delete(&row).await?;
        }
    }
}

/// The outbox table, as files in a directory. Replace the two methods with queries.
pub struct Outbox {
    pub directory: PathBuf,
}

/// The columns `id bigserial` and `key uuid NOT NULL DEFAULT gen_random_uuid()`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Row {
    id: u64,
    key: String,
    file: PathBuf,
}

impl Outbox {
    /// `SELECT id, key, payload FROM outbox ORDER BY id LIMIT 500`
    async fn rows(&self) -> anyhow::Result<Vec<(Row, Vec<u8>)>> {
        let mut files = fs::read_dir(&self.directory).await?;
        let mut committed = Vec::new();
        while let Some(file) = files.next_entry().await? {
            let name = file.file_name().to_string_lossy().into_owned();
            if !name.ends_with(".new") {
                let parts = name.split_once('-');
                let (id, key) = parts.with_context(|| format!("row {name} has no key"))?;
                let id = id.parse()?;
                let key = key.to_owned();
                let file = file.path();
                committed.push(Row { id, key, file });
            }
        }
        committed.sort_unstable();
        let mut rows = Vec::new();
        for row in committed.into_iter().take(BATCH_ROWS) {
            let payload = unless_deleted(fs::read(&row.file).await)?;
            rows.extend(payload.map(|payload| (row, payload)));
        }
        Ok(rows)
    }

    /// `DELETE FROM outbox WHERE id = $1 AND key = $2`. By now, the ID alone may belong to a new row.
    async fn delete(&self, row: &Row) -> io::Result<()> {
        unless_deleted(fs::remove_file(&row.file).await).map(drop)
    }
}

/// Returns `None` if another relay has deleted the row.
fn unless_deleted<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
