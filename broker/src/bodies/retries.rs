//! Tells a read error that lasts from one that passes, as those of a network volume often do.
//!
//! A cluster member answers a lasting error by replacing its whole log, so every read that can lead to that is retried.

use std::time::Duration;

use millpond_wal::ReadError;
use tokio::task::JoinError;
use tokio::time::{Instant, sleep};

/// The pause before a retry.
pub const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// An error is lasting after this many retries, and this much time. The count suits a disk that takes seconds to give
/// up on a sector, and the time one that fails at once.
const RETRIES_MIN: u32 = 3;
const FAILING_MIN: Duration = Duration::from_secs(5);

/// The attempts at one read.
#[derive(Copy, Clone, Default)]
pub struct ReadRetries {
    failures: u32,
    first_failed_at: Option<Instant>,
    is_lasting: bool,
}

impl ReadRetries {
    /// Counts a failed attempt.
    pub fn note_failure(&mut self) {
        let failing = self.first_failed_at.get_or_insert_with(Instant::now).elapsed();
        self.failures = self.failures.saturating_add(1);
        self.is_lasting = self.failures > RETRIES_MIN && failing >= FAILING_MIN;
    }

    /// Counts a failed attempt, and pauses before the next. Returns false instead if the error is lasting.
    pub async fn wait_after(&mut self, cause: String) -> bool {
        if self.failures == 0 {
            tracing::warn!(cause, "the disk has failed a read; trying again");
        }
        self.note_failure();
        if !self.is_lasting {
            sleep(RETRY_PAUSE).await;
        }
        !self.is_lasting
    }

    pub const fn is_lasting(&self) -> bool {
        self.is_lasting
    }
}

/// Repeats a read on a blocking thread until the disk no longer fails it, or its error is lasting.
pub async fn with_retries<T, F>(mut read: impl FnMut() -> F) -> F::Output
where
    F: Future<Output = Result<Result<T, ReadError>, JoinError>>,
{
    let mut retries = ReadRetries::default();
    loop {
        let error = match read().await? {
            Err(error @ ReadError::Io { .. }) => error,
            result => return Ok(result),
        };
        if !retries.wait_after(error.to_string()).await {
            return Ok(Err(error));
        }
    }
}

#[cfg(test)]
mod tests {
    use millpond_wal::LogIndex;
    use rustix::io::Errno;

    use super::*;

    /// Reads from a disk that takes `delay` for each read and fails the first `failures`. Returns whether that
    /// succeeded, and the number of reads.
    async fn read(failures: u32, delay: Duration) -> (bool, u32) {
        let mut reads = 0;
        let attempt = || {
            reads += 1;
            let error = ReadError::Io { file: "seg".to_owned(), source: Errno::IO.into() };
            let result = if reads > failures { Ok(()) } else { Err(error) };
            async move {
                sleep(delay).await;
                Ok(result)
            }
        };
        let result = with_retries(attempt).await.unwrap();
        (result.is_ok(), reads)
    }

    #[tokio::test(start_paused = true)]
    async fn a_brief_run_of_errors_passes_and_a_lasting_one_is_returned_within_seconds() {
        assert_eq!(read(8, Duration::ZERO).await, (true, 9));
        let began = Instant::now();
        assert!(!read(u32::MAX, Duration::ZERO).await.0);
        assert!(began.elapsed() < Duration::from_secs(6));
    }

    #[tokio::test(start_paused = true)]
    async fn a_disk_that_is_slow_to_fail_gets_three_retries() {
        assert_eq!(read(u32::MAX, Duration::from_secs(30)).await, (false, 4));
    }

    #[tokio::test(start_paused = true)]
    async fn other_errors_are_returned_at_once() {
        let began = Instant::now();
        let missing = || async { Ok(Err::<(), _>(ReadError::NotFound(LogIndex(1)))) };
        assert!(with_retries(missing).await.unwrap().is_err());
        assert_eq!(began.elapsed(), Duration::ZERO);
    }
}
