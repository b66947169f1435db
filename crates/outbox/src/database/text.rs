//! Reads text that may not be UTF-8.
//!
//! A `SQL_ASCII` database stores any bytes as text, and fails a whole query whose result has some that are not valid in
//! the client's encoding. So text from the outbox is fetched as bytes, and decoded here.

use std::borrow::Cow;

use tokio_postgres::Row;

/// Returns the SQL that selects a text `expression` for the functions of this module.
pub fn select(expression: &str) -> String {
    format!(
        "convert_to({expression}, CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' ELSE 'UTF8' END)"
    )
}

/// Returns a column's text, in which bytes that are not UTF-8 are replaced.
pub fn read(row: &Row, index: usize) -> Result<Option<Cow<'_, str>>, tokio_postgres::Error> {
    Ok(row.try_get::<_, Option<&[u8]>>(index)?.map(String::from_utf8_lossy))
}

/// Returns true if [`read`] replaces bytes of this column.
pub fn is_invalid(row: &Row, index: usize) -> bool {
    row.try_get::<_, &[u8]>(index).is_ok_and(|bytes| std::str::from_utf8(bytes).is_err())
}
