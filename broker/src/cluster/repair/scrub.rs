//! Reads all sealed entries again and again, slowly. A follower reads nothing otherwise, so its corruption would stay
//! hidden until its copy is needed.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use millpond_wal::storage::is_out_of_descriptors;
use millpond_wal::{LogIndex, ReadError};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::bodies::retries::with_retries;
use crate::cluster::node::Node;

/// The delay before the first pass, and between two passes.
const INTERVAL: Duration = Duration::from_secs(600);
/// The scrub reads this many bytes, then pauses for `PAUSE`: 4 MiB a second, or 345 GiB a day.
const STEP_BYTES: usize = 1 << 20;
const PAUSE: Duration = Duration::from_millis(250);

/// Marks the member as corrupt, or clears the mark once the corrupt entries have been reclaimed.
pub async fn run(node: Arc<Node>) {
    let mut previous = None;
    loop {
        let _ = timeout(INTERVAL, node.context.scrub_now.notified()).await;
        let result = pass(&node).await;
        match &result {
            // Checksums say nothing about the state.
            Ok(()) if node.context.has_diverged() => {}
            Ok(()) => node.context.set_corrupt(false).await,
            Err(error) if is_corruption(error, previous.as_ref()) => {
                tracing::error!(%error, "this member's data is corrupt and needs to be repaired");
                node.context.set_corrupt(true).await;
            }
            Err(_) => {}
        }
        previous = result.err();
    }
}

async fn pass(node: &Node) -> Result<(), ReadError> {
    let mut after = Some(LogIndex::NONE);
    while let Some(index) = after {
        let reader = node.context.reader.clone();
        let step = move || reader.check_sealed(index, STEP_BYTES);
        after = with_retries(|| spawn_blocking(step.clone())).await.unwrap_or(Ok(Some(index)))?;
        sleep(PAUSE).await;
    }
    Ok(())
}

/// Returns whether `error` calls for a repair. `previous` ended the pass before this one.
fn is_corruption(error: &ReadError, previous: Option<&ReadError>) -> bool {
    match error {
        // A segment that is opened for each read is also missing while a copy replaces the log.
        ReadError::Io { file, source } if source.kind() == io::ErrorKind::NotFound => {
            matches!(previous, Some(ReadError::Io { file: earlier, .. }) if earlier == file)
        }
        ReadError::Io { source, .. } => !is_out_of_descriptors(source),
        ReadError::Damaged(_) => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;

    #[test]
    fn a_file_that_cannot_be_opened_is_corrupt_only_if_it_stays_missing() {
        let error = |file: &str, errno: Errno| ReadError::Io {
            file: file.to_owned(),
            source: errno.into(),
        };
        assert!(is_corruption(&error("a", Errno::IO), None));
        let missing = error("a", Errno::NOENT);
        assert!(!is_corruption(&missing, None));
        assert!(!is_corruption(&missing, Some(&error("b", Errno::NOENT))));
        assert!(is_corruption(&missing, Some(&missing)));
        let crowded = error("a", Errno::MFILE);
        assert!(!is_corruption(&crowded, Some(&crowded)));
    }
}
