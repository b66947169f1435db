//! The errors of the relay and of an operator's commands. None of them contains the password.

use std::path::PathBuf;

/// The reason that the outbox cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The URL or connection string is invalid. The text quotes nothing that may belong to the password.
    #[error("the database URL is invalid: {0}")]
    Url(String),
    #[error("cannot use {} as {parameter}: {cause}", path.display())]
    TlsFile { parameter: &'static str, path: PathBuf, cause: String },
    /// The database is unreachable, busy or read-only.
    #[error("the database at {address} is unavailable: {cause}")]
    Unavailable { address: String, cause: String },
    /// The database or its certificate must be set up differently.
    #[error("cannot use the database at {address}: {cause}")]
    Unusable { address: String, cause: String },
    #[error(
        "the database changed only {changed} of {expected} rows, so they would be published again and again; \
         check the table's triggers, rules and row security policies"
    )]
    Unchanged { changed: u64, expected: usize },
    #[error("the connection to the broker is lost")]
    BrokerLost,
    /// The database has refused the password, or there is none.
    #[error("cannot log in to the database at {address}: {cause}")]
    Login { address: String, cause: String },
    /// A password that worked is refused now, and only a restart can read another.
    #[error("{0}; restart the relay with the new password")]
    StalePassword(String),
    #[error("cannot read {}: {cause}", path.display())]
    UrlFile { path: PathBuf, cause: String },
    #[error(
        "row-level security may hide rows of {table} from the role {role}; give the role BYPASSRLS, or run \
         `CREATE POLICY relay ON {table} TO {role} USING (true)` and exempt the role from restrictive policies"
    )]
    RowSecurity { table: String, role: String },
}

impl Error {
    /// Returns true if the same command may succeed later.
    #[must_use]
    pub const fn is_retriable(&self) -> bool {
        matches!(self, Self::Unavailable { .. } | Self::BrokerLost | Self::StalePassword(_))
    }
}
