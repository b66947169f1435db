//! The relay's loop: it runs rounds while it has the database and the broker, and waits for whichever is missing.
//!
//! A row is deleted only after its ack. If a round fails in between, a later one sends the row again, and the broker
//! recognizes it by its idempotency key, its ID and its `created_at`.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use millpond_client::Client;
use tokio::time::{Instant, sleep};

use crate::admin;
use crate::database::{Connection, Database};
use crate::error::Error;
use crate::limits::{IN_FLIGHT_BYTES_MAX, LOGIN_PATIENCE, ONCE_TIMEOUT, reconnect_wait};
use crate::monitor::{Dependency, Monitor};
use crate::publisher::Publisher;
use crate::round::{Fetched, Round};
use crate::sweep::Sweep;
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
    /// The start of a series of connections that were refused for a password that cannot change.
    refused_since: Option<Instant>,
}

/// The state that the rounds of a running relay pass on.
struct Rounds {
    publisher: Publisher,
    sweep: Sweep,
    /// See [`Round::fetch`].
    horizon: Option<i64>,
}

/// The result of a round.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Progress {
    /// It finished rows, set topics aside or passed over busy ones, so more rows may be ready at once.
    Advanced,
    /// Another relay has the lock, messages are still in flight, or a topic will be tried again.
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
            refused_since: None,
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
    /// A continuous relay fails only with [`Error::Unchanged`], or with [`Error::StalePassword`].
    /// A relay that runs once fails with any error.
    pub async fn run(
        mut self,
        client: &Client,
        poll_interval: Duration,
        stop: impl Future<Output = ()>,
    ) -> Result<(), Error> {
        let mut rounds = Rounds {
            publisher: Publisher::new(client.clone(), self.mode),
            sweep: Sweep::new(Instant::now()),
            horizon: None,
        };
        let mut stop = pin!(stop);
        while stop.as_mut().now_or_never().is_none() {
            let prepared = tokio::select! {
                prepared = self.prepare(client) => prepared,
                () = &mut stop => break,
            };
            let started = Instant::now();
            let result = match prepared {
                Ok(()) => self.round(&mut rounds).await,
                Err(error) => Err(error),
            };
            let pause = match (result, self.mode) {
                (Ok(Progress::Advanced), _) => continue,
                (Ok(Progress::Drained), Mode::Once) => return self.count_blocked().await,
                // An empty round is slow if it has to pass the rows of a waiting topic. Then the database gets a rest.
                (Ok(_), _) => poll_interval.max(started.elapsed().min(REST_MAX)),
                (Err(error @ Error::Unchanged { .. }), _) | (Err(error), Mode::Once) => {
                    return Err(error);
                }
                (Err(error), Mode::Continuous) => {
                    self.check_password(&error)?;
                    self.record_failure(&error)
                }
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
        self.refused_since = None;
        Ok(())
    }

    async fn round(&mut self, rounds: &mut Rounds) -> Result<Progress, Error> {
        let connection = self.connection.as_ref().expect("the relay has just been prepared");
        let progress = match Round::try_begin(connection, &self.table).await? {
            Some(round) => rounds.run(round, &self.monitor).await?,
            None => {
                self.monitor.stood_by();
                Progress::Blocked
            }
        };
        self.failures = 0;
        self.monitor.up(Dependency::Database);
        Ok(progress)
    }

    async fn count_blocked(&self) -> Result<(), Error> {
        let connection = self.connection.as_ref().expect("a round has just ended");
        let rows = admin::blocked_rows(connection, &self.table).await?;
        self.monitor.counted_blocked(rows);
        Ok(())
    }

    /// Fails if `error` continues a long series of refusals of a password that cannot be read again.
    fn check_password(&mut self, error: &Error) -> Result<(), Error> {
        let is_refused = matches!(error, Error::Login { .. }) && self.database.has_fixed_password();
        self.refused_since = is_refused.then(|| self.refused_since.unwrap_or_else(Instant::now));
        match self.refused_since {
            Some(since) if since.elapsed() >= LOGIN_PATIENCE => {
                Err(Error::StalePassword(error.to_string()))
            }
            _ => Ok(()),
        }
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

impl Rounds {
    async fn run(&mut self, round: Round<'_>, monitor: &Monitor) -> Result<Progress, Error> {
        // 1. Record the outcomes that came too late for their rounds, so that their rows are not fetched again.
        let mut outcomes = self.publisher.collect();
        round.relock(&mut outcomes).await?;
        round.record(&outcomes).await?;

        // 2. Fetch, publish and record the oldest rows.
        let start = Instant::now();
        let skipped_before = self.publisher.skipped(start).len();
        let mut has_swept = false;
        if self.publisher.in_flight_bytes() < IN_FLIGHT_BYTES_MAX {
            has_swept = self.sweep.is_running();
            let Fetched { rows, is_full } = self.fetch(&round, start).await?;
            let fresh = self.publisher.publish(rows).await;
            round.record(&fresh).await?;
            outcomes.extend(fresh);
            if !is_full && !has_swept {
                self.publisher.forget_emptied(start);
            }
        }
        round.commit().await?;

        monitor.committed(&outcomes, self.publisher.waiting());
        let has_set_aside = self.publisher.skipped(start).len() > skipped_before;
        Ok(if !outcomes.is_empty() || has_set_aside || has_swept {
            Progress::Advanced
        } else if self.publisher.is_unfinished() {
            Progress::Blocked
        } else {
            Progress::Drained
        })
    }

    async fn fetch(&mut self, round: &Round<'_>, start: Instant) -> Result<Fetched, Error> {
        let mut skips = self.sweep.skips();
        skips.topics.extend(self.publisher.skipped(start));
        let fetched = round.fetch(&skips, &mut self.horizon).await;
        // An error also ends the sweep, whose long read may have caused it.
        let full = fetched.as_ref().ok().filter(|fetched| fetched.is_full);
        let rows = full.map(|fetched| &fetched.rows[..]);
        self.sweep.advance(rows, start.elapsed(), Instant::now());
        fetched
    }
}

const BROKER_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The longest pause that a slow round earns.
const REST_MAX: Duration = Duration::from_secs(1);
