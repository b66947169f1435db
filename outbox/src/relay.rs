//! The relay's loop: it runs rounds while it has the database and the broker, and waits for whichever is missing.
//!
//! A row is deleted only after its ack. If a round fails in between, a later one sends the row again, and the broker
//! recognizes its idempotency key.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use millpond_client::Client;
use tokio::time::{Instant, sleep};

use crate::database::{Connection, Database};
use crate::error::Error;
use crate::limits::{IN_FLIGHT_BYTES_MAX, ONCE_TIMEOUT, ROUND_ROWS_MAX, reconnect_wait};
use crate::monitor::{Dependency, Monitor};
use crate::publisher::Publisher;
use crate::round::Round;
use crate::table::Table;
use crate::topic::Mode;

/// Publishes the rows of one table.
pub struct Relay {
    database: Database,
    table: Table,
    mode: Mode,
    monitor: Arc<Monitor>,
    connection: Option<Connection>,
    /// The number of connections and rounds in a row that have failed.
    failures: u32,
}

/// The result of a round.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Progress {
    /// It finished rows or set topics aside, so more rows may be ready at once.
    Advanced,
    /// Another relay has the lock, or messages are still in flight.
    Blocked,
    /// No row can be sent.
    Drained,
}

impl Relay {
    /// Connects to the database and checks the table. A continuous relay waits for a database that is unavailable.
    ///
    /// # Errors
    /// Fails if the database or the table cannot be used as it is set up.
    pub async fn connect(
        database: Database,
        table: Table,
        mode: Mode,
        monitor: Arc<Monitor>,
    ) -> Result<Self, Error> {
        let mut relay = Self {
            database,
            table,
            mode,
            monitor,
            connection: None,
            failures: 0,
        };
        while let Err(error) = relay.reconnect().await {
            if mode == Mode::Once || !error.is_retriable() {
                return Err(error);
            }
            sleep(relay.record_failure(&error)).await;
        }
        relay.monitor.up(Dependency::Database);
        Ok(relay)
    }

    /// Runs rounds, `poll_interval` apart while there are no rows. When `stop` completes, it finishes its round first.
    ///
    /// # Errors
    /// A continuous relay fails only with [`Error::Unchanged`]. A relay that runs once fails with any error.
    pub async fn run(
        mut self,
        client: &Client,
        poll_interval: Duration,
        stop: impl Future<Output = ()>,
    ) -> Result<(), Error> {
        let mut publisher = Publisher::new(client.clone(), self.mode);
        let mut stop = pin!(stop);
        while stop.as_mut().now_or_never().is_none() {
            let prepared = tokio::select! {
                prepared = self.prepare(client) => prepared,
                () = &mut stop => break,
            };
            let started = Instant::now();
            let result = match prepared {
                Ok(()) => self.round(&mut publisher).await,
                Err(error) => Err(error),
            };
            let pause = match (result, self.mode) {
                (Ok(Progress::Advanced), _) => continue,
                (Ok(Progress::Drained), Mode::Once) => break,
                // An empty round is slow if it has to pass the rows of a waiting topic. Then the database gets a rest.
                (Ok(_), _) => poll_interval.max(started.elapsed().min(REST_MAX)),
                (Err(error @ Error::Unchanged { .. }), _) | (Err(error), Mode::Once) => {
                    return Err(error);
                }
                (Err(error), Mode::Continuous) => self.record_failure(&error),
            };
            tokio::select! {
                () = sleep(pause) => {}
                () = &mut stop => break,
            }
        }
        Ok(())
    }

    /// Waits for the broker, and connects to the database if necessary. No transaction is open meanwhile, because a
    /// long one would hold back vacuum.
    async fn prepare(&mut self, client: &Client) -> Result<(), Error> {
        if !client.is_connected() {
            self.monitor.down(Dependency::Broker, Error::BrokerLost);
            let lost_at = Instant::now();
            while !client.is_connected() {
                if self.mode == Mode::Once && lost_at.elapsed() >= ONCE_TIMEOUT {
                    return Err(Error::BrokerLost);
                }
                sleep(BROKER_CHECK_INTERVAL).await;
            }
        }
        self.monitor.up(Dependency::Broker);
        match self.connection {
            Some(_) => Ok(()),
            None => self.reconnect().await,
        }
    }

    async fn reconnect(&mut self) -> Result<(), Error> {
        let connection = self.database.connect_with_timeout().await?;
        Round::check(&connection, &self.table).await?;
        self.connection = Some(connection);
        Ok(())
    }

    async fn round(&mut self, publisher: &mut Publisher) -> Result<Progress, Error> {
        let connection = self
            .connection
            .as_ref()
            .expect("the relay has just been prepared");
        let progress = match Round::try_begin(connection, &self.table).await? {
            Some(round) => relay_rows(round, publisher, &self.monitor).await?,
            None => {
                self.monitor.stood_by();
                Progress::Blocked
            }
        };
        self.failures = 0;
        self.monitor.up(Dependency::Database);
        Ok(progress)
    }

    /// Drops the connection, and returns the wait before the next one.
    fn record_failure(&mut self, error: &Error) -> Duration {
        self.connection = None;
        self.monitor.down(Dependency::Database, error);
        let wait = reconnect_wait(self.failures);
        self.failures = self.failures.saturating_add(1);
        wait
    }
}

async fn relay_rows(
    round: Round<'_>,
    publisher: &mut Publisher,
    monitor: &Monitor,
) -> Result<Progress, Error> {
    // 1. Record the outcomes that came too late for their rounds, so that their rows are not fetched again.
    let mut outcomes = publisher.collect();
    round.relock(&mut outcomes).await?;
    round.record(&outcomes).await?;

    // 2. Fetch, publish and record the oldest rows.
    let start = Instant::now();
    let skipped = publisher.skipped(start);
    let skipped_before = skipped.len();
    if publisher.in_flight_bytes() < IN_FLIGHT_BYTES_MAX {
        let rows = round.fetch(&skipped).await?;
        let saw_all = rows.len() < ROUND_ROWS_MAX;
        let fresh = publisher.publish(rows).await;
        round.record(&fresh).await?;
        outcomes.extend(fresh);
        if saw_all {
            publisher.forget_emptied(start);
        }
    }
    round.commit().await?;

    monitor.committed(&outcomes, publisher.waiting());
    Ok(
        if !outcomes.is_empty() || publisher.skipped(start).len() > skipped_before {
            Progress::Advanced
        } else if publisher.in_flight_bytes() > 0 {
            Progress::Blocked
        } else {
            Progress::Drained
        },
    )
}

const BROKER_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The longest pause that a slow round earns.
const REST_MAX: Duration = Duration::from_secs(1);
