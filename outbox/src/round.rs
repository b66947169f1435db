//! The SQL of a round, which is one `READ COMMITTED` transaction under the table's advisory lock.
//!
//! Transactions commit out of the order of their IDs. So a round keeps no cursor, and deletes only rows that it names.
//! It never skips locked rows either, since that would let a key's later row overtake an earlier one.

use std::collections::HashSet;

use millpond_protocol::limits::{
    IDEMPOTENCY_KEY_BYTES_MAX, KEY_BYTES_MAX, NAME_BYTES_MAX, PAYLOAD_BYTES_MAX,
};
use tokio_postgres::types::Type;

use crate::database::Connection;
use crate::error::Error;
use crate::limits::{
    HEADERS_CHARS_MAX, ROUND_BYTES_TARGET, ROUND_ROWS_MAX, SILENCE_TIMEOUT, STATEMENT_TIMEOUT,
};
use crate::row::{Columns, Outcome, Row, RowId};
use crate::table::Table;

/// An open transaction. After an error, the caller must drop the connection.
pub struct Round<'a> {
    connection: &'a Connection,
    table: &'a str,
}

impl<'a> Round<'a> {
    /// Starts a round, or returns `None` if another relay is in one.
    pub async fn try_begin(
        connection: &'a Connection,
        table: &'a Table,
    ) -> Result<Option<Self>, Error> {
        let round = Self::begin(connection, table).await?;
        let sql =
            format!("SELECT pg_try_advisory_xact_lock({LOCK_CLASS}, $1::regclass::oid::int4)");
        let arguments = [(&round.table as _, Type::TEXT)];
        if connection
            .query(&sql, &arguments, |row| row.try_get::<_, bool>(0))
            .await?
            == [true]
        {
            return Ok(Some(round));
        }
        connection.run("ROLLBACK").await?;
        Ok(None)
    }

    /// Runs a round's statements on no rows. A relay that could read but not delete would publish without end.
    pub async fn check(connection: &'a Connection, table: &'a Table) -> Result<(), Error> {
        let round = Self::begin(connection, table).await?;
        round.delete(&[]).await?;
        round.mark(&[], &[]).await?;
        round.select(&[], 0).await?;
        connection.run("ROLLBACK").await
    }

    /// Locks and returns the oldest rows that have not failed, except those of the `skipped` topics.
    pub async fn fetch(&self, skipped: &[&str]) -> Result<Vec<Row>, Error> {
        self.select(skipped, ROUND_ROWS_MAX).await
    }

    /// Locks the rows of an earlier round's outcomes, and drops the outcomes whose rows are gone or replaced.
    pub async fn relock(&self, outcomes: &mut Vec<(RowId, Outcome)>) -> Result<(), Error> {
        if outcomes.is_empty() {
            return Ok(());
        }
        let ids: Vec<i64> = outcomes.iter().map(|(row, _)| row.id).collect();
        let sql = format!(
            "SELECT id::int8, coalesce(idempotency_key::text, '') FROM {} \
             WHERE id = ANY($1) AND error IS NULL FOR UPDATE",
            self.table
        );
        let arguments = [(&ids as _, Type::INT8_ARRAY)];
        let found = self.connection.query(&sql, &arguments, |row| {
            let (id, idempotency_key) = (row.try_get(0)?, row.try_get(1)?);
            Ok(RowId {
                id,
                idempotency_key,
            })
        });
        let found: HashSet<RowId> = found.await?.into_iter().collect();
        outcomes.retain(|(row, _)| found.contains(row));
        Ok(())
    }

    /// Deletes the published rows, and gives the failed ones their errors. All must be locked by this round.
    pub async fn record(&self, outcomes: &[(RowId, Outcome)]) -> Result<(), Error> {
        let (mut published, mut failed, mut errors) = (Vec::new(), Vec::new(), Vec::new());
        for (row, outcome) in outcomes {
            match outcome {
                Outcome::Stored | Outcome::Duplicate => published.push(row.id),
                Outcome::Failed(error) => {
                    failed.push(row.id);
                    errors.push(error.as_str());
                }
            }
        }
        let mut changed = 0;
        if !published.is_empty() {
            changed += self.delete(&published).await?;
        }
        if !failed.is_empty() {
            changed += self.mark(&failed, &errors).await?;
        }
        let expected = outcomes.len();
        match changed == expected as u64 {
            true => Ok(()),
            false => Err(Error::Unchanged { changed, expected }),
        }
    }

    pub async fn commit(self) -> Result<(), Error> {
        self.connection.run("COMMIT").await
    }

    async fn begin(connection: &'a Connection, table: &'a Table) -> Result<Self, Error> {
        // Two timeouts free the lock of a frozen relay: one between statements, and one while it does not read a result.
        // The statistics of a table that fills and empties are always wrong. With them, the planner may sort the whole
        // backlog in every round, so it is left only the index.
        let (statement_ms, silence_ms) =
            (STATEMENT_TIMEOUT.as_millis(), SILENCE_TIMEOUT.as_millis());
        let sql = format!(
            "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL statement_timeout = {statement_ms}; \
             SET LOCAL idle_in_transaction_session_timeout = {silence_ms}; SET LOCAL tcp_user_timeout = {silence_ms}; \
             SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off; SET LOCAL enable_sort = off; \
             SET LOCAL jit = off"
        );
        connection.run(&sql).await?;
        let table = table.quoted();
        Ok(Self { connection, table })
    }

    async fn select(&self, skipped: &[&str], limit: usize) -> Result<Vec<Row>, Error> {
        // Large payloads are stored out of line, so those past the byte limit are never read. Text is cut just past its
        // limit, which bounds the result and still fails the row. Times are subtracted as numbers, because an infinite
        // timestamp would fail the statement.
        let sql = format!(
            "SELECT id::int8, topic, payload, key, headers, priority, delay, idempotency_key FROM (
               SELECT *, sum(coalesce(octet_length(payload), 0)::int8 + coalesce(octet_length(headers), 0))
                 OVER (ORDER BY id ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING) AS bytes_before
               FROM (
                 SELECT id, coalesce(left(topic, {NAME_BYTES_MAX} + 1), '') AS topic,
                   CASE WHEN octet_length(payload) <= {PAYLOAD_BYTES_MAX} THEN payload ELSE NULL::bytea END AS payload,
                   left(key, {KEY_BYTES_MAX} + 1) AS key,
                   left(headers::text, {HEADERS_CHARS_MAX}) AS headers,
                   priority::int8 AS priority,
                   date_part('epoch', deliver_at) - date_part('epoch', clock_timestamp()) AS delay,
                   coalesce(left(idempotency_key::text, {IDEMPOTENCY_KEY_BYTES_MAX} + 1), '') AS idempotency_key
                 FROM {table} AS outbox
                 WHERE error IS NULL AND coalesce(outbox.topic, '') <> ALL($1)
                 ORDER BY id LIMIT {limit} FOR UPDATE
               ) AS locked
             ) AS summed
             WHERE coalesce(bytes_before, 0) < {ROUND_BYTES_TARGET} ORDER BY summed.id",
            table = self.table
        );
        let arguments = [(&skipped as _, Type::TEXT_ARRAY)];
        let rows = self.connection.query(&sql, &arguments, |row| {
            let columns = Columns {
                topic: row.try_get(1)?,
                payload: row.try_get(2)?,
                key: row.try_get(3)?,
                headers: row.try_get(4)?,
                priority: row.try_get(5)?,
                delay_seconds: row.try_get(6)?,
                idempotency_key: row.try_get(7)?,
            };
            Ok(columns.into_row(row.try_get(0)?))
        });
        rows.await
    }

    async fn delete(&self, ids: &[i64]) -> Result<u64, Error> {
        let sql = format!("DELETE FROM {} WHERE id = ANY($1)", self.table);
        self.connection
            .execute(&sql, &[(&ids, Type::INT8_ARRAY)])
            .await
    }

    async fn mark(&self, ids: &[i64], errors: &[&str]) -> Result<u64, Error> {
        let sql = format!(
            "UPDATE {} SET error = $2[array_position($1, id::int8)] WHERE id = ANY($1)",
            self.table
        );
        let arguments = [
            (&ids as _, Type::INT8_ARRAY),
            (&errors as _, Type::TEXT_ARRAY),
        ];
        self.connection.execute(&sql, &arguments).await
    }
}

/// The first half of the advisory lock's key. The second is the table's OID. Relays of all versions must agree on it.
const LOCK_CLASS: i32 = 1_835_821_936;
