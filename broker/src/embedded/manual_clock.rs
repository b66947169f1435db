//! The manual clock of an embedded broker, with which a test runs hours of delays and retries in milliseconds.

use std::time::{Duration, Instant, SystemTime};

use millpond_protocol::Timestamp;

use super::EmbeddedBroker;
use crate::config::Config;
use crate::shard::time::manual_time::{Handlers, TimeStep};
use crate::start_error::StartError;

/// The real time for which [`EmbeddedBroker::run_for`] waits for consumers at each step.
const HANDLER_WAIT: Duration = Duration::from_secs(5);
const HANDLER_POLL: Duration = Duration::from_millis(1);

/// The reason a manual clock could not be advanced.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClockError {
    /// The broker follows the real clock.
    #[error(
        "this broker has no manual clock; start it with `EmbeddedBroker::start_with_manual_clock`"
    )]
    NotManual,
    /// A consumer kept a message, or asked for no more, for 5 seconds of real time.
    #[error(
        "the consumers of {topic}/{subscription} did not settle their messages within {HANDLER_WAIT:?}; use `advance` \
         to let time pass while they hold messages"
    )]
    Unsettled {
        /// The topic of the subscription.
        topic: String,
        /// The subscription whose consumers did not act.
        subscription: String,
    },
    /// The broker has stopped after a fatal error.
    #[error("the broker has stopped")]
    Stopped,
}

impl EmbeddedBroker {
    /// Starts a broker whose time stands still until [`advance`](Self::advance) or [`run_for`](Self::run_for) moves it.
    ///
    /// Delays, backoffs, times to live, processing timeouts, rate limits and circuit breakers follow that time.
    /// Connected consumers keep their sessions. Network and client timeouts stay real.
    ///
    /// # Errors
    /// The same as [`start`](Self::start).
    pub async fn start_with_manual_clock() -> Result<Self, StartError> {
        Self::start_with_manual_clock_and(|_| {}).await
    }

    /// Like [`start_with_manual_clock`](Self::start_with_manual_clock), but lets `change` edit the configuration.
    ///
    /// # Errors
    /// The same as [`start`](Self::start).
    pub async fn start_with_manual_clock_and(
        change: impl FnOnce(&mut Config),
    ) -> Result<Self, StartError> {
        Self::launch(change, Some(SystemTime::now().into())).await
    }

    /// Moves the clock forward without waiting for consumers. A message that one holds meanwhile may time out.
    ///
    /// # Errors
    /// Fails if the broker has no manual clock or has stopped.
    pub async fn advance(&self, by: Duration) -> Result<(), ClockError> {
        self.move_clock(by, Handlers::Ignore).await
    }

    /// Moves the clock forward, stopping whenever messages are delivered until their consumers have settled them. A
    /// worker in another task thereby goes through a whole retry schedule.
    ///
    /// # Errors
    /// As [`advance`](Self::advance), and if a consumer takes longer than 5 seconds of real time.
    pub async fn run_for(&self, span: Duration) -> Result<(), ClockError> {
        self.move_clock(span, Handlers::Await).await
    }

    async fn move_clock(&self, by: Duration, handlers: Handlers) -> Result<(), ClockError> {
        let by_us = u64::try_from(by.as_micros()).unwrap_or(u64::MAX);
        let manual_time = self.manual_time.as_ref().ok_or(ClockError::NotManual)?;
        let shard = &self.broker.context().shard;
        let stopped = |_| ClockError::Stopped;
        // Each record moves the broker's time by a microsecond, so the span counts from there.
        let now = shard.inspect(|shard| shard.now()).await.map_err(stopped)?;
        let limit = Timestamp(now.0.saturating_add(by_us));
        let mut progressed_at = Instant::now();
        loop {
            let workers = self.broker.context().job_sessions.workers();
            let step = shard.inspect(move |shard| {
                let step = match (shard.keep_workers(workers), handlers) {
                    (Some(at), Handlers::Await) => TimeStep::Awaiting(at.topic, at.subscription),
                    _ => shard.step_time(limit, handlers),
                };
                (step, shard.now())
            });
            let (step, now) = step.await.map_err(stopped)?;
            *manual_time.lock() = now;
            match step {
                TimeStep::Reached => return Ok(()),
                TimeStep::Working => progressed_at = Instant::now(),
                TimeStep::Sorting => {
                    tokio::time::sleep(HANDLER_POLL).await;
                    progressed_at = Instant::now();
                }
                TimeStep::Awaiting(topic, subscription)
                    if progressed_at.elapsed() > HANDLER_WAIT =>
                {
                    return Err(ClockError::Unsettled { topic, subscription });
                }
                TimeStep::Awaiting(..) => tokio::time::sleep(HANDLER_POLL).await,
            }
        }
    }
}
