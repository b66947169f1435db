//! Time limits for writing to a peer that may have stopped reading.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::error::StreamError;

/// How long a frame, or one part of a large frame, may wait for the peer while other clients need its memory.
const CONTENDED_TIMEOUT: Duration = Duration::from_secs(2);

/// The longest wait in any case. By then the consumer's leases have been recalled and may have been delivered again,
/// and the notices about that are piling up behind the stalled frame.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a write, and fails it if the peer is too slow to read. A peer must not be able to hold memory that others are
/// waiting for just by not reading.
///
/// `what` describes the data for the error. After a timeout, the frame may be partly written.
pub async fn with_write_timeout(
    writing: impl Future<Output = Result<(), StreamError>>,
    is_contended: impl FnMut() -> bool,
    what: &'static str,
) -> Result<(), StreamError> {
    let result = run_until_timeout(writing, CONTENDED_TIMEOUT, STALL_TIMEOUT, is_contended).await;
    result.unwrap_or(Err(StreamError::Unread(what)))
}

/// Returns the result of `writing`, or `None` once `max` has passed or a check finds the memory contended. Checks are
/// `interval` apart.
async fn run_until_timeout<T>(
    writing: impl Future<Output = T>,
    interval: Duration,
    max: Duration,
    mut is_contended: impl FnMut() -> bool,
) -> Option<T> {
    tokio::pin!(writing);
    let started = Instant::now();
    loop {
        match timeout(interval, &mut writing).await {
            Ok(written) => return Some(written),
            Err(_) if started.elapsed() < max && !is_contended() => {}
            Err(_) => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::pending;

    const INTERVAL: Duration = Duration::from_millis(5);
    const MAX: Duration = Duration::from_millis(50);

    #[tokio::test]
    async fn an_unread_frame_times_out_even_without_contention() {
        let started = Instant::now();
        let written = run_until_timeout(pending::<()>(), INTERVAL, MAX, || false).await;
        assert_eq!(written, None);
        assert!(started.elapsed() >= MAX);
    }

    #[tokio::test]
    async fn an_unread_frame_times_out_early_under_contention() {
        let written = run_until_timeout(pending::<()>(), INTERVAL, Duration::MAX, || true).await;
        assert_eq!(written, None);
    }

    #[tokio::test]
    async fn a_slowly_read_frame_is_written() {
        let slow = tokio::time::sleep(2 * INTERVAL);
        assert_eq!(run_until_timeout(slow, INTERVAL, Duration::MAX, || false).await, Some(()));
    }
}
