//! Remembers when a cluster's leader last said that a slow commit is advancing.
//!
//! Everything that a client sends waits behind the commit in flight, and a large one on a slow link between the members
//! may outlast any timeout. So the default timeouts start again with each such notice. A timeout that the application
//! has chosen does not.

use std::pin::pin;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout_at};

/// The time of the last notice.
#[derive(Default)]
pub struct CommitProgress(Mutex<Option<Instant>>);

impl CommitProgress {
    pub fn note(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    pub fn last(&self) -> Option<Instant> {
        *self.0.lock()
    }

    /// Waits for a response until `deadline`, or until `renewal` after the last notice if that is later.
    pub async fn wait<T>(
        &self,
        response: impl Future<Output = T>,
        mut deadline: Instant,
        renewal: Option<Duration>,
    ) -> Result<T, Elapsed> {
        let mut response = pin!(response);
        loop {
            let result = timeout_at(deadline, &mut response).await;
            let Err(elapsed) = result else {
                return result;
            };
            let renewed = self.last().zip(renewal).map(|(at, limit)| at + limit);
            deadline = renewed.filter(|&later| later > deadline).ok_or(elapsed)?;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[tokio::test]
    async fn a_notice_renews_only_a_default_timeout_and_only_once() {
        let progress = CommitProgress::default();
        let hour = Duration::from_secs(3_600);
        let short = Duration::from_millis(20);
        let never = |renewal| progress.wait(pending::<()>(), Instant::now(), renewal);
        assert!(never(Some(hour)).await.is_err());
        progress.note();
        assert!(never(None).await.is_err());
        assert!(never(Some(short)).await.is_err());
        let late = progress.wait(tokio::time::sleep(short), Instant::now(), Some(hour));
        assert!(late.await.is_ok());
    }
}
