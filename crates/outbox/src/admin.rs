//! An operator's view of the table, and the remedies for failed rows. These need no broker, and take no lock that a
//! relay waits for.

use std::collections::HashSet;

use serde::Serialize;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::database::{Connection, Database, text};
use crate::error::Error;
use crate::row_security;
use crate::table::Table;

/// A connection for an operator's commands.
pub struct Admin {
    connection: Connection,
    table: Table,
    warning: Option<String>,
}

/// The state of an outbox.
#[derive(Debug, Serialize)]
pub struct Status {
    pub table: String,
    #[serde(flatten)]
    pub backlog: Backlog,
    /// The topics with the most rows.
    pub topics: Vec<TopicBacklog>,
    /// The oldest failed rows.
    pub failed_rows: Vec<FailedRow>,
}

/// The counts of the rows of a table or a topic.
#[derive(Copy, Clone, Debug, Default, Serialize)]
pub struct Backlog {
    pub pending: i64,
    pub failed: i64,
    pub oldest_pending_age_ms: Option<u64>,
}

#[derive(Debug, Serialize)]
pub struct TopicBacklog {
    pub topic: String,
    #[serde(flatten)]
    pub backlog: Backlog,
}

#[derive(Debug, Serialize)]
pub struct FailedRow {
    pub id: i64,
    pub topic: String,
    pub key: Option<String>,
    pub age_ms: Option<u64>,
    pub error: String,
}

/// A choice among the failed rows.
#[derive(Copy, Clone, Debug)]
pub struct Selection<'a> {
    /// `None` selects all.
    pub ids: Option<&'a [i64]>,
    /// Selects at most this many, starting with the lowest ID.
    pub limit: Option<u32>,
}

/// The rows that a selection matched.
#[derive(Debug, Default)]
pub struct Selected {
    pub count: i64,
    /// The IDs that were named but not selected.
    pub skipped: Vec<i64>,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// Clears the error, so that a relay sends the row.
    Retry,
    /// Deletes the row.
    Discard,
}

impl Admin {
    /// Connects to the database.
    pub async fn connect(database: &Database, table: Table) -> Result<Self, Error> {
        let connection = database.connect().await?;
        let warning = row_security::check(&connection, &table, row_security::READ).await?;
        Ok(Self { connection, table, warning })
    }

    /// Returns the warning that row-level security may hide some rows.
    #[must_use]
    pub fn warning(&self) -> Option<&str> {
        self.warning.as_deref()
    }

    /// Counts the pending rows that follow a failed row of their key.
    pub async fn blocked_rows(&self) -> Result<u64, Error> {
        blocked_rows(&self.connection, &self.table).await
    }

    /// Counts the rows, and lists at most `limit` topics and failed rows.
    pub async fn status(&self, limit: u32) -> Result<Status, Error> {
        let connection = &self.connection;
        let table = self.table.quoted();
        connection.run("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY").await?;
        let backlog = backlog(connection, &self.table).await?;
        let [topic, key, error] =
            ["coalesce(topic::text, '')", "key::text", "error::text"].map(text::select);
        let sql = format!(
            "SELECT {BACKLOG}, {topic} FROM {table} GROUP BY 4 ORDER BY count(*) DESC, 4 LIMIT {limit}"
        );
        let topics = connection.query(&sql, &[], |row| {
            let backlog = read_backlog(row)?;
            let topic = text::read(row, 3)?.unwrap_or_default().into_owned();
            Ok(TopicBacklog { topic, backlog })
        });
        let topics = topics.await?;
        let sql = format!(
            "SELECT id::int8, {topic}, {key}, date_part('epoch', now()) - date_part('epoch', created_at), \
             {error} FROM {table} WHERE error IS NOT NULL ORDER BY 1 LIMIT {limit}"
        );
        let failed_rows = connection.query(&sql, &[], |row| {
            Ok(FailedRow {
                id: row.try_get(0)?,
                topic: text::read(row, 1)?.unwrap_or_default().into_owned(),
                key: text::read(row, 2)?.map(String::from),
                age_ms: age_ms(row.try_get(3)?),
                error: text::read(row, 4)?.unwrap_or_default().into_owned(),
            })
        });
        let failed_rows = failed_rows.await?;
        connection.run("COMMIT").await?;
        Ok(Status { table: self.table.to_string(), backlog, topics, failed_rows })
    }

    /// Returns the rows that [`apply`](Self::apply) would change.
    pub async fn preview(&self, selection: Selection<'_>) -> Result<Selected, Error> {
        self.count(&self.failed_ids(), selection).await
    }

    /// Returns the IDs of the rows that [`apply`](Self::apply) would change.
    pub async fn ids(&self, selection: Selection<'_>) -> Result<Vec<i64>, Error> {
        let sql = format!("SELECT id::int8 FROM ({}) AS failed", self.failed_ids());
        let limit = selection.limit.map(i64::from);
        let arguments = [(&selection.ids as _, Type::INT8_ARRAY), (&limit as _, Type::INT8)];
        self.connection.query(&sql, &arguments, |row| row.try_get(0)).await
    }

    /// Retries or discards failed rows. If the future is dropped early, nothing changes.
    pub async fn apply(&self, remedy: Remedy, selection: Selection<'_>) -> Result<Selected, Error> {
        row_security::check(&self.connection, &self.table, row_security::READ_AND_CHANGE).await?;
        let table = self.table.quoted();
        let change = match remedy {
            Remedy::Retry => format!("UPDATE {table} SET error = NULL"),
            Remedy::Discard => format!("DELETE FROM {table}"),
        };
        // The outer condition is checked again if another operator has just retried the row.
        let sql = format!(
            "{change} WHERE error IS NOT NULL AND id = ANY(ARRAY({})) RETURNING id",
            self.failed_ids()
        );
        self.connection.run("BEGIN ISOLATION LEVEL READ COMMITTED").await?;
        let selected = self.count(&sql, selection).await?;
        self.connection.run("COMMIT").await?;
        Ok(selected)
    }

    fn failed_ids(&self) -> String {
        format!(
            "SELECT id FROM {} WHERE error IS NOT NULL AND ($1 IS NULL OR id = ANY($1)) ORDER BY id LIMIT $2",
            self.table.quoted()
        )
    }

    /// Runs a statement that returns the IDs of a selection. They are fetched only if the selection names them.
    async fn count(&self, statement: &str, selection: Selection<'_>) -> Result<Selected, Error> {
        let sql = format!(
            "WITH selected AS ({statement}) \
             SELECT count(*), coalesce(array_agg(id::int8) FILTER (WHERE $1 IS NOT NULL), '{{}}') FROM selected"
        );
        let limit = selection.limit.map(i64::from);
        let arguments = [(&selection.ids as _, Type::INT8_ARRAY), (&limit as _, Type::INT8)];
        let rows = self
            .connection
            .query(&sql, &arguments, |row| Ok((row.try_get(0)?, row.try_get::<_, Vec<i64>>(1)?)));
        let (count, found) = rows.await?.pop().unwrap_or_default();
        let mut seen: HashSet<i64> = found.into_iter().collect();
        let named = selection.ids.unwrap_or_default().iter().copied();
        let skipped = named.filter(|id| seen.insert(*id)).collect();
        Ok(Selected { count, skipped })
    }
}

/// Counts the rows of the whole table.
pub async fn backlog(connection: &Connection, table: &Table) -> Result<Backlog, Error> {
    let sql = format!("SELECT {BACKLOG} FROM {}", table.quoted());
    let mut rows = connection.query(&sql, &[], read_backlog).await?;
    Ok(rows.pop().unwrap_or_default())
}

/// Counts the pending rows that follow a failed row of their key.
pub async fn blocked_rows(connection: &Connection, table: &Table) -> Result<u64, Error> {
    let name = table.quoted();
    let is_blocked = table.is_blocked("true");
    let sql = format!("SELECT count(*) FROM {name} WHERE error IS NULL AND {is_blocked}");
    let counts = connection.query(&sql, &[], |row| row.try_get::<_, i64>(0));
    Ok(counts.await?.pop().unwrap_or_default().unsigned_abs())
}

const BACKLOG: &str = "count(*) FILTER (WHERE error IS NULL), count(error), \
    date_part('epoch', now()) - date_part('epoch', min(created_at) FILTER (WHERE error IS NULL))";

fn read_backlog(row: &Row) -> Result<Backlog, tokio_postgres::Error> {
    Ok(Backlog {
        pending: row.try_get(0)?,
        failed: row.try_get(1)?,
        oldest_pending_age_ms: age_ms(row.try_get(2)?),
    })
}

fn age_ms(seconds: Option<f64>) -> Option<u64> {
    seconds.map(|seconds| (seconds * 1_000.0) as u64)
}
