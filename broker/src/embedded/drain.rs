//! Runs the jobs of a test's tasks, while the manual clock passes through their delays and retries.

use std::time::Duration;

use millpond_client::{Tasks, WorkerStats};

use super::{ClockError, EmbeddedBroker};

/// The reason why [`EmbeddedBroker::drain`] has failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DrainError {
    /// The worker could not start, or has ended by itself.
    #[error(transparent)]
    Worker(#[from] millpond_client::Error),
    /// The clock could not be advanced.
    #[error(transparent)]
    Clock(#[from] ClockError),
}

impl EmbeddedBroker {
    /// Starts a worker for `tasks`, lets `span` pass as [`run_for`](Self::run_for) does, stops the worker, and returns its
    /// counts. With a span of zero, it runs only the jobs that are due, and those that they send.
    ///
    /// The tasks' schedules fire too. Their processing timeouts follow the real clock.
    ///
    /// # Errors
    /// Fails if a task is invalid, if the broker has no manual clock, or if a handler takes more than 5 seconds of real time.
    pub async fn drain<S: Clone>(
        &self,
        tasks: &Tasks<S>,
        span: Duration,
    ) -> Result<WorkerStats, DrainError> {
        let client = self.client().await?;
        let worker = client.task_worker(tasks.clone()).start().await?;
        self.run_for(span).await?;
        let stats = worker.stop().await?;
        client.close().await?;
        Ok(stats)
    }
}
