//! Reads all sealed entries again and again, slowly. A follower reads nothing otherwise, so its corruption would stay
//! hidden until its copy is needed.

use std::sync::Arc;
use std::time::Duration;

use millpond_wal::{LogIndex, ReadError};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::cluster::node::Node;

/// The delay before the first pass, and between two passes.
const INTERVAL: Duration = Duration::from_secs(600);
/// The scrub reads this many bytes, then pauses for `PAUSE`: 4 MiB a second, or 345 GiB a day.
const STEP_BYTES: usize = 1 << 20;
const PAUSE: Duration = Duration::from_millis(250);

/// Marks the member as corrupt, or clears the mark once the corrupt entries have been reclaimed.
pub async fn run(node: Arc<Node>) {
    loop {
        let _ = timeout(INTERVAL, node.context.scrub_now.notified()).await;
        match pass(&node).await {
            // Checksums say nothing about the state.
            Ok(()) if node.context.has_diverged() => {}
            Ok(()) => node.context.set_corrupt(false).await,
            Err(error @ (ReadError::Damaged(_) | ReadError::Io { .. })) => {
                tracing::error!(%error, "this member's data is corrupt and needs to be repaired");
                node.context.set_corrupt(true).await;
            }
            Err(_) => {}
        }
    }
}

async fn pass(node: &Node) -> Result<(), ReadError> {
    let mut after = Some(LogIndex::NONE);
    while let Some(index) = after {
        let reader = node.context.reader.clone();
        let step = spawn_blocking(move || reader.check_sealed(index, STEP_BYTES));
        after = step.await.unwrap_or(Ok(Some(index)))?;
        sleep(PAUSE).await;
    }
    Ok(())
}
