//! The readiness and metrics of a relay, and the summary at its end.

#[cfg(test)]
#[cfg(repository)]
mod reference_tests;

use std::fmt::Display;

use parking_lot::Mutex;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use serde::Serialize;
use tokio::time::sleep;

use crate::admin::{self, Backlog};
use crate::database::Database;
use crate::error::Error;
use crate::limits::BACKLOG_INTERVAL;
use crate::publisher::WaitingTopic;
use crate::row::{Outcome, RowId};
use crate::row_security;
use crate::table::Table;

/// The state of one relay, shared with the task that serves HTTP.
#[derive(Default)]
pub struct Monitor {
    state: Mutex<State>,
}

/// A service that the relay needs.
#[derive(Copy, Clone, Debug)]
pub enum Dependency {
    Database,
    Broker,
}

/// The work of a relay since its start. A row counts once its round has committed.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Summary {
    pub published: u64,
    /// The published rows that the broker already had.
    pub duplicates: u64,
    pub failed: u64,
    pub waiting_topics: Vec<WaitingTopic>,
}

#[derive(Default)]
struct State {
    summary: Summary,
    blocked_rows: u64,
    rounds: u64,
    is_active: bool,
    /// Indexed by [`Dependency`].
    links: [Link; 2],
    /// `None` if the last count failed.
    backlog: Option<Backlog>,
}

#[derive(Default)]
struct Link {
    is_up: bool,
    problem: Option<String>,
    errors: u64,
}

impl Dependency {
    const ALL: [Self; 2] = [Self::Database, Self::Broker];

    const fn name(self) -> &'static str {
        match self {
            Self::Database => "database",
            Self::Broker => "broker",
        }
    }
}

impl Monitor {
    /// Records that a dependency cannot be used, and logs the reason if it is new.
    pub fn down(&self, dependency: Dependency, reason: impl Display) {
        let reason = reason.to_string();
        let mut state = self.state.lock();
        state.is_active = false;
        let link = &mut state.links[dependency as usize];
        link.is_up = false;
        link.errors += 1;
        if link.problem.as_ref() != Some(&reason) {
            tracing::warn!("{reason}; trying again");
        }
        link.problem = Some(reason);
    }

    pub(crate) fn up(&self, dependency: Dependency) {
        let link = &mut self.state.lock().links[dependency as usize];
        link.problem = None;
        if !std::mem::replace(&mut link.is_up, true) {
            tracing::info!("connected to the {}", dependency.name());
        }
    }

    /// Records that another relay had the lock.
    pub(crate) fn stood_by(&self) {
        self.state.lock().is_active = false;
    }

    /// Records a round that has committed.
    pub(crate) fn committed(&self, outcomes: &[(RowId, Outcome)], waiting: Vec<WaitingTopic>) {
        let mut state = self.state.lock();
        state.rounds += 1;
        state.is_active = true;
        let summary = &mut state.summary;
        summary.waiting_topics = waiting;
        let mut first_failure = None;
        let failed_before = summary.failed;
        for (row, outcome) in outcomes {
            if let Outcome::Failed(error) = outcome {
                summary.failed += 1;
                first_failure.get_or_insert((row.id, error));
            } else {
                summary.published += 1;
                summary.duplicates += u64::from(*outcome == Outcome::Duplicate);
            }
        }
        if let Some((first_id, error)) = first_failure {
            let rows = summary.failed - failed_before;
            tracing::warn!(
                rows,
                first_id,
                error,
                "rows cannot be sent, and later rows of their keys wait; see `millpond outbox status`"
            );
        }
    }

    pub(crate) fn counted_blocked(&self, rows: u64) {
        self.state.lock().blocked_rows = rows;
    }

    /// Returns the number of rows that a relay that ran once has left behind failed rows of their keys.
    #[must_use]
    pub fn blocked_rows(&self) -> u64 {
        self.state.lock().blocked_rows
    }

    /// Counts the table's rows for the metrics until the future is dropped. It has its own connection, so that a long
    /// count delays no round.
    pub async fn watch_backlog(&self, database: &Database, table: &Table) {
        loop {
            if let Err(error) = self.count_repeatedly(database, table).await {
                tracing::debug!(%error, "cannot count the backlog");
            }
            self.state.lock().backlog = None;
            sleep(BACKLOG_INTERVAL).await;
        }
    }

    async fn count_repeatedly(&self, database: &Database, table: &Table) -> Result<(), Error> {
        let connection = database.connect_with_timeout().await?;
        loop {
            row_security::check(&connection, table, row_security::READ).await?;
            let backlog = admin::backlog(&connection, table).await?;
            self.state.lock().backlog = Some(backlog);
            sleep(BACKLOG_INTERVAL).await;
        }
    }

    #[must_use]
    pub fn summary(&self) -> Summary {
        self.state.lock().summary.clone()
    }

    /// Checks that the database and the broker can both be used. If not, returns the reasons.
    pub fn readiness(&self) -> Result<(), Vec<String>> {
        let state = self.state.lock();
        let reasons = Dependency::ALL.into_iter().filter_map(|dependency| {
            let link = &state.links[dependency as usize];
            let starting = || format!("not yet connected to the {}", dependency.name());
            (!link.is_up).then(|| link.problem.clone().unwrap_or_else(starting))
        });
        let reasons: Vec<String> = reasons.collect();
        if reasons.is_empty() { Ok(()) } else { Err(reasons) }
    }

    /// Returns the metrics as OpenMetrics text.
    #[must_use]
    pub fn metrics(&self) -> String {
        let mut text = String::new();
        encode(&mut text, &self.state.lock().registry()).expect("a string accepts every write");
        text
    }
}

impl State {
    fn registry(&self) -> Registry {
        let mut registry = Registry::with_prefix("millpond_outbox");
        let summary = &self.summary;
        for (name, help, value) in [
            ("published", "Rows that were acknowledged and deleted", summary.published),
            ("duplicates", "Published rows that the broker already had", summary.duplicates),
            ("failed", "Rows that were marked with an error", summary.failed),
            ("rounds", "Rounds that committed", self.rounds),
        ] {
            registry.register(name, help, ConstCounter::new(value));
        }
        let errors = Family::<[(&str, &str); 1], Counter>::default();
        for dependency in Dependency::ALL {
            let count = self.links[dependency as usize].errors;
            errors.get_or_create(&[("source", dependency.name())]).inc_by(count);
        }
        registry.register("errors", "Failed attempts to use the database or the broker", errors);

        let is_ready = self.links.iter().all(|link| link.is_up);
        let mut gauge =
            |name, help, value: i64| registry.register(name, help, ConstGauge::new(value));
        gauge("ready", "Whether the database and the broker can be used", is_ready.into());
        gauge("active", "Whether the last round got the lock", self.is_active.into());
        gauge("waiting_topics", "Topics that accept no rows", summary.waiting_topics.len() as i64);
        if let Some(backlog) = self.backlog {
            gauge("pending_rows", "Rows that are waiting to be published", backlog.pending);
            gauge("failed_rows", "Rows that have an error", backlog.failed);
            let age = ConstGauge::new(backlog.oldest_pending_age_ms.unwrap_or(0) as f64 / 1_000.0);
            registry.register(
                "oldest_pending_age_seconds",
                "The age of the oldest pending row",
                age,
            );
        }
        registry
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relay_is_ready_only_with_both_dependencies() {
        let monitor = Monitor::default();
        monitor.up(Dependency::Database);
        assert_eq!(monitor.readiness().unwrap_err(), ["not yet connected to the broker"]);
        monitor.up(Dependency::Broker);
        assert_eq!(monitor.readiness(), Ok(()));
        monitor.down(Dependency::Database, "it restarts");
        assert_eq!(monitor.readiness().unwrap_err(), ["it restarts"]);
        assert!(
            monitor.metrics().contains("millpond_outbox_errors_total{source=\"database\"} 1\n")
        );
    }
}
