//! The SQL of a round, which is one `READ COMMITTED` transaction under the table's advisory lock.
//!
//! Transactions commit out of the order of their IDs. So a round keeps no cursor, and deletes only rows that it names.
//! It never skips locked rows either, since that would let a key's later row overtake an earlier one.

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash, Hasher};

use millpond_protocol::limits::{
    IDEMPOTENCY_KEY_BYTES_MAX, KEY_BYTES_MAX, NAME_BYTES_MAX, PAYLOAD_BYTES_MAX,
};
use tokio_postgres::types::Type;

use crate::database::{Connection, text};
use crate::error::Error;
use crate::limits::{
    HEADERS_CHARS_MAX, ROUND_BYTES_TARGET, ROUND_ROWS_MAX, SILENCE_TIMEOUT, STATEMENT_TIMEOUT,
};
use crate::row::{Columns, Outcome, Row, RowId};
use crate::row_security;
use crate::table::{BLOCKING_PREFIX, IS_BLOCKING, LANE, Table};

/// An open transaction. After an error, the caller must drop the connection.
pub struct Round<'a> {
    connection: &'a Connection,
    table: &'a Table,
}

/// The rows that a round passes over.
#[derive(Default)]
pub struct Skips<'a> {
    pub topics: Vec<&'a str>,
    pub lanes: Vec<&'a str>,
}

/// The rows of a round, in the order of their IDs.
#[derive(Default)]
pub struct Fetched {
    pub rows: Vec<Row>,
    /// True if a limit may have left rows out.
    pub is_full: bool,
}

impl<'a> Round<'a> {
    /// Starts a round, or returns `None` if another relay is in one.
    pub async fn try_begin(
        connection: &'a Connection,
        table: &'a Table,
    ) -> Result<Option<Self>, Error> {
        let round = Self::begin(connection, table).await?;
        let name = table.quoted();
        let sql =
            format!("SELECT pg_try_advisory_xact_lock({LOCK_CLASS}, $1::regclass::oid::int4)");
        let arguments = [(&name as _, Type::TEXT)];
        if connection.query(&sql, &arguments, |row| row.try_get::<_, bool>(0)).await? == [true] {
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
        round.select(&Skips::default(), None, 0).await?;
        connection.run("ROLLBACK").await
    }

    /// Locks and returns the oldest rows that have not failed, are not skipped, and follow no failed row of their key.
    ///
    /// Failed rows have no index, so a search for all of them would read the whole backlog. It covers only the IDs up to
    /// `horizon`, which the caller keeps between rounds. If that proves too low, it is raised and the fetch is repeated.
    pub async fn fetch(
        &self,
        skips: &Skips<'_>,
        horizon: &mut Option<i64>,
    ) -> Result<Fetched, Error> {
        loop {
            let (fetched, needed) = self.select(skips, *horizon, ROUND_ROWS_MAX).await?;
            if fetched.rows.is_empty() || std::mem::replace(horizon, needed) >= needed {
                return Ok(fetched);
            }
        }
    }

    /// Locks the rows of an earlier round's outcomes, and drops the outcomes whose rows are gone or replaced.
    pub async fn relock(&self, outcomes: &mut Vec<(RowId, Outcome)>) -> Result<(), Error> {
        if outcomes.is_empty() {
            return Ok(());
        }
        let ids: Vec<i64> = outcomes.iter().map(|(row, _)| row.id).collect();
        let sql = format!(
            "SELECT id::int8, {} FROM {} WHERE id = ANY($1) AND error IS NULL FOR UPDATE",
            text::select("idempotency_key::text"),
            self.table.quoted()
        );
        let arguments = [(&ids as _, Type::INT8_ARRAY)];
        let found = self.connection.query(&sql, &arguments, |row| {
            let id = row.try_get(0)?;
            let idempotency_key = text::read(row, 1)?.unwrap_or_default().into_owned();
            Ok(RowId { id, idempotency_key })
        });
        let found: HashSet<RowId> = found.await?.into_iter().collect();
        outcomes.retain(|(row, _)| found.contains(row));
        Ok(())
    }

    /// Deletes the published rows, and gives the failed ones their errors. All must be locked by this round.
    pub async fn record(&self, outcomes: &[(RowId, Outcome)]) -> Result<(), Error> {
        let mut published = Vec::new();
        let mut failed = Vec::new();
        let mut errors = Vec::new();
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
        if changed == expected as u64 {
            Ok(())
        } else {
            Err(Error::Unchanged { changed, expected })
        }
    }

    pub async fn commit(self) -> Result<(), Error> {
        self.connection.run("COMMIT").await
    }

    async fn begin(connection: &'a Connection, table: &'a Table) -> Result<Self, Error> {
        // Two timeouts free the lock of a frozen relay: one between statements, and one while it does not read a result.
        // The statistics of a table that fills and empties are always wrong. With them, the planner may sort the whole
        // backlog in every round, so it is left only the index.
        let statement_ms = STATEMENT_TIMEOUT.as_millis();
        let silence_ms = SILENCE_TIMEOUT.as_millis();
        let sql = format!(
            "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL statement_timeout = {statement_ms}; \
             SET LOCAL idle_in_transaction_session_timeout = {silence_ms}; SET LOCAL tcp_user_timeout = {silence_ms}; \
             SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off; SET LOCAL enable_sort = off; \
             SET LOCAL jit = off"
        );
        connection.run(&sql).await?;
        let warning = row_security::check(connection, table, row_security::READ_AND_CHANGE).await?;
        if let Some(warning) = warning {
            connection.warn_once(&warning);
        }
        Ok(Self { connection, table })
    }

    /// Returns the rows, and the highest ID of a failed row that is within `horizon` or may block one of them. Both come
    /// from one snapshot, so a row that an operator retries meanwhile is not overtaken.
    async fn select(
        &self,
        skips: &Skips<'_>,
        horizon: Option<i64>,
        limit: usize,
    ) -> Result<(Fetched, Option<i64>), Error> {
        let [topic, key, headers, idempotency_key] = TEXTS.map(|(_, name)| text::select(name));
        // Large payloads are stored out of line, so those past the byte limit are never read. Text is cut just past its
        // limit, which bounds the result and still fails the row. Times are subtracted as numbers, because an infinite
        // timestamp would fail the statement. The database turns header values into text, which keeps every digit.
        let sql = format!(
            "SELECT id::int8, {topic}, payload, {key}, {headers}, priority, delay, {idempotency_key}, locked_rows,
               CASE WHEN bytes_before IS NULL THEN (
                 SELECT max(id)::int8 FROM {table} WHERE {IS_BLOCKING} AND id <= greatest($3, summed.last_with_key)
               ) END, created
             FROM (
               SELECT *, count(*) OVER whole AS locked_rows, max(id) FILTER (WHERE key <> '') OVER whole AS last_with_key,
                 sum(coalesce(octet_length(payload), 0)::int8 + coalesce(octet_length(headers), 0))
                   OVER (ORDER BY id ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING) AS bytes_before
               FROM (
                 SELECT id, coalesce(left(topic, {NAME_BYTES_MAX} + 1), '') AS topic,
                   CASE WHEN octet_length(payload) <= {PAYLOAD_BYTES_MAX} THEN payload ELSE NULL::bytea END AS payload,
                   left(key, {KEY_BYTES_MAX} + 1) AS key,
                   left(CASE WHEN pg_typeof(headers) = 'jsonb'::regtype AND jsonb_typeof(to_jsonb(headers)) = 'object'
                     THEN (SELECT jsonb_object_agg(name, value) FROM jsonb_each_text(to_jsonb(headers)) AS _(name, value))::text
                     ELSE headers::text END, {HEADERS_CHARS_MAX}) AS headers,
                   priority::int8 AS priority, date_part('epoch', created_at) AS created,
                   date_part('epoch', deliver_at) - date_part('epoch', clock_timestamp()) AS delay,
                   coalesce(left(idempotency_key::text, {IDEMPOTENCY_KEY_BYTES_MAX} + 1), '') AS idempotency_key
                 FROM {table} AS outbox
                 WHERE error IS NULL AND coalesce(outbox.topic, '') <> ALL($1)
                   AND (cardinality($2) = 0 OR coalesce({LANE}, '') <> ALL($2)) AND ($3 IS NULL OR NOT {is_blocked})
                 ORDER BY id LIMIT {limit} FOR UPDATE
               ) AS locked
               WINDOW whole AS (ORDER BY id ROWS BETWEEN UNBOUNDED PRECEDING AND UNBOUNDED FOLLOWING)
             ) AS summed
             WHERE coalesce(bytes_before, 0) < {ROUND_BYTES_TARGET} ORDER BY summed.id",
            table = self.table.quoted(),
            is_blocked = self.table.is_blocked("id <= $3"),
        );
        let arguments = [
            (&skips.topics as _, Type::TEXT_ARRAY),
            (&skips.lanes as _, Type::TEXT_ARRAY),
            (&horizon as _, Type::INT8),
        ];
        let table_hash = self.table_hash();
        let rows = self.connection.query(&sql, &arguments, |row| {
            let [topic, key, headers, idempotency_key] =
                TEXTS.map(|(index, _)| text::read(row, index));
            let topic = topic?.unwrap_or_default();
            let key = key?;
            let headers = headers?;
            let idempotency_key = idempotency_key?.unwrap_or_default();
            let invalid = TEXTS.into_iter().find(|(index, _)| text::is_invalid(row, *index));
            let columns = Columns {
                invalid_text: invalid.map(|(_, name)| name),
                topic: &topic,
                payload: row.try_get(2)?,
                key: key.as_deref(),
                headers: headers.as_deref(),
                priority: row.try_get(5)?,
                delay_seconds: row.try_get(6)?,
                idempotency_key: &idempotency_key,
                created_at: row.try_get(10)?,
            };
            let totals: (i64, Option<i64>) = (row.try_get(8)?, row.try_get(9)?);
            Ok((columns.into_row(row.try_get(0)?, table_hash), totals))
        });
        let rows = rows.await?;
        let (locked, needed) = rows.first().map_or((0, None), |(_, totals)| *totals);
        let is_full = rows.len() == limit || (rows.len() as i64) < locked;
        let rows = rows.into_iter().map(|(row, _)| row).collect();
        Ok((Fetched { rows, is_full }, needed))
    }

    /// Tells this table from those of other databases. A change only makes the broker remember more rows.
    fn table_hash(&self) -> u32 {
        let mut hasher = DefaultHasher::new();
        (&self.connection.database, self.table.quoted()).hash(&mut hasher);
        hasher.finish() as u32
    }

    async fn delete(&self, ids: &[i64]) -> Result<u64, Error> {
        let sql = format!("DELETE FROM {} WHERE id = ANY($1)", self.table.quoted());
        self.connection.execute(&sql, &[(&ids, Type::INT8_ARRAY)]).await
    }

    async fn mark(&self, ids: &[i64], errors: &[&str]) -> Result<u64, Error> {
        let sql = format!(
            "UPDATE {} SET error = CASE WHEN key <> '' THEN '{BLOCKING_PREFIX}' ELSE '' END \
             || $2[array_position($1, id::int8)] WHERE id = ANY($1)",
            self.table.quoted()
        );
        let arguments = [(&ids as _, Type::INT8_ARRAY), (&errors as _, Type::TEXT_ARRAY)];
        self.connection.execute(&sql, &arguments).await
    }
}

/// The position and the name of each text column in the result of [`Round::select`].
const TEXTS: [(usize, &str); 4] =
    [(1, "topic"), (3, "key"), (4, "headers"), (7, "idempotency_key")];

/// The first half of the advisory lock's key. The second is the table's OID. Relays of all versions must agree on it.
const LOCK_CLASS: i32 = 1_835_821_936;
