//! The outbox table's name and definition. A name reaches SQL only as a quoted identifier, or as a parameter.

use std::fmt;
use std::str::FromStr;

use millpond_protocol::limits::{
    DELAY_MS_MAX, IDEMPOTENCY_KEY_BYTES_MAX, KEY_BYTES_MAX, NAME_BYTES_MAX, PAYLOAD_BYTES_MAX,
    PRIORITY_MAX,
};

/// The name of an outbox table, as `table` or `schema.table`. Each part is taken literally, with its case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Table {
    name: String,
    quoted: String,
}

/// The reason that a table's name is invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TableNameError {
    #[error("a table's name may have only one dot, as in SCHEMA.TABLE")]
    Dots,
    #[error(
        "the name of a table or schema must be 1 to {IDENTIFIER_BYTES_MAX} bytes long, not {0}"
    )]
    Length(usize),
    #[error("a table's name must not contain control characters")]
    Control,
}

impl Table {
    /// Returns the SQL that creates the table. Its checks fail most bad rows in the application's own transaction.
    #[must_use]
    pub fn schema(&self) -> String {
        let table = &self.quoted;
        let delay_hours = DELAY_MS_MAX / 3_600_000;
        format!(
            "\
CREATE TABLE {table} (
  id              bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  topic           text NOT NULL CHECK (topic ~ '^[A-Za-z0-9._-]+$' AND octet_length(topic) <= {NAME_BYTES_MAX}),
  payload         bytea NOT NULL CHECK (octet_length(payload) <= {PAYLOAD_BYTES_MAX}),
  key             text CHECK (octet_length(key) <= {KEY_BYTES_MAX}),
  headers         jsonb CHECK (jsonb_typeof(headers) = 'object'),
  priority        smallint CHECK (priority BETWEEN 0 AND {PRIORITY_MAX}),
  deliver_at      timestamptz CHECK (deliver_at <= created_at + interval '{delay_hours} hours'),
  idempotency_key text NOT NULL DEFAULT gen_random_uuid()
                  CHECK (octet_length(idempotency_key) BETWEEN 1 AND {IDEMPOTENCY_KEY_BYTES_MAX}),
  created_at      timestamptz NOT NULL DEFAULT now(),
  error           text CHECK (error <> '')
) WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000, vacuum_truncate = false);
CREATE INDEX ON {table} (id) WHERE error IS NULL;"
        )
    }

    /// Returns the name for use in SQL.
    pub(crate) fn quoted(&self) -> &str {
        &self.quoted
    }

    /// Returns the SQL condition that a row of this table follows a failed row of its key. Only the failed rows that
    /// meet the condition `among` count.
    pub(crate) fn is_blocked(&self, among: &str) -> String {
        // The object maps each lane to its first failed row, because the last of equal names wins. Unlike a join, this
        // lookup stays fast whatever the planner estimates.
        format!(
            "coalesce(id > ((SELECT jsonb_object_agg({LANE}, id ORDER BY id DESC) FROM {} \
             WHERE {IS_BLOCKING} AND {among}) ->> ({LANE}))::int8, false)",
            self.quoted
        )
    }
}

/// SQL for a row's topic and key as one text, which is NULL if it has no key.
pub const LANE: &str = "topic || ' ' || nullif(key, '')";
/// Starts the error of a failed row that has a key. Version 0.2.0 wrote no prefix. It let later rows overtake, so
/// blocking the keys of its failed rows would restore no order.
pub const BLOCKING_PREFIX: &str = "blocks its key: ";
/// The SQL condition that later rows of this row's key must wait.
pub const IS_BLOCKING: &str = "error LIKE 'blocks its key: %' AND topic <> '' AND key <> ''";

impl FromStr for Table {
    type Err = TableNameError;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        if name.contains(char::is_control) {
            return Err(TableNameError::Control);
        }
        let parts: Vec<String> = name.split('.').map(quote).collect::<Result<_, _>>()?;
        if parts.len() > 2 {
            return Err(TableNameError::Dots);
        }
        Ok(Self { name: name.to_owned(), quoted: parts.join(".") })
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

fn quote(identifier: &str) -> Result<String, TableNameError> {
    match identifier.len() {
        1..=IDENTIFIER_BYTES_MAX => Ok(format!("\"{}\"", identifier.replace('"', "\"\""))),
        length => Err(TableNameError::Length(length)),
    }
}

/// PostgreSQL would silently shorten a longer name.
const IDENTIFIER_BYTES_MAX: usize = 63;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_stays_text_in_sql() {
        let quoted = |name: &str| name.parse::<Table>().unwrap().quoted;
        assert_eq!(quoted("Shop.order"), r#""Shop"."order""#);
        assert_eq!(quoted(r#"a"; it's --"#), r#""a""; it's --""#);
    }

    #[test]
    fn an_invalid_name_is_refused() {
        let error = |name: &str| name.parse::<Table>().unwrap_err();
        assert_eq!(error("a.b.c"), TableNameError::Dots);
        assert_eq!(error("a."), TableNameError::Length(0));
        assert_eq!(error(&"é".repeat(32)), TableNameError::Length(64));
        assert_eq!(error("a\nb"), TableNameError::Control);
    }
}
