//! Decides whether an error of the driver is temporary, and explains it.

use std::error::Error as _;
use std::io;

use tokio_postgres::error::SqlState;

use crate::error::Error;

/// Converts an error from the database at `address`.
pub fn convert(address: &str, error: &tokio_postgres::Error) -> Error {
    let (address, cause) = (address.to_owned(), describe(error));
    let is_temporary = match error.as_db_error() {
        Some(refusal) => is_temporary(refusal.code().code(), refusal.message()),
        None => error.is_closed() || (io_cause(error).is_some() && !is_handshake_failure(error)),
    };
    match is_temporary {
        true => Error::Unavailable { address, cause },
        false => Error::Unusable { address, cause },
    }
}

/// Returns true if a connection that failed in this way may succeed with TLS switched on or off.
pub fn may_depend_on_tls(error: &tokio_postgres::Error) -> bool {
    let codes = [
        SqlState::INVALID_AUTHORIZATION_SPECIFICATION,
        SqlState::PROTOCOL_VIOLATION,
    ];
    is_handshake_failure(error) || error.code().is_some_and(|code| codes.contains(code))
}

/// Returns the error with its cause, which the driver's own text leaves out.
pub fn describe(error: &tokio_postgres::Error) -> String {
    match (error.as_db_error(), error.source()) {
        (Some(refusal), _) => format!("{}{}", refusal.message(), advice(refusal.code().code())),
        (None, Some(cause)) => format!("{error}: {cause}"),
        (None, None) => error.to_string(),
    }
}

fn is_temporary(code: &str, message: &str) -> bool {
    // PgBouncer gives all its own errors the code of a protocol violation.
    let refusals = [
        "authentication failed",
        "no such",
        "required",
        "unsupported",
        "login rejected",
    ];
    match code {
        "08P01" => !refusals.iter().any(|text| message.contains(text)),
        // The classes are connection, transaction state (which includes read-only), rollback, resources, object
        // state, operator intervention (which includes timeouts) and system error.
        _ => matches!(
            code.get(..2),
            Some("08" | "25" | "40" | "53" | "55" | "57" | "58")
        ),
    }
}

fn advice(code: &str) -> &'static str {
    match code {
        "25006" => "; the database is read-only, so connect to the primary",
        "3F000" | "42P01" => {
            "; create the table with the SQL from `millpond outbox schema`, or name it with --table"
        }
        "42501" => {
            "; grant this role SELECT, UPDATE and DELETE on the table, and USAGE on its schema"
        }
        "42703" | "42804" | "42846" | "42883" => {
            "; the table must have the columns that `millpond outbox schema` prints"
        }
        _ => "",
    }
}

fn io_cause(error: &tokio_postgres::Error) -> Option<&io::Error> {
    error.source()?.downcast_ref()
}

fn is_handshake_failure(error: &tokio_postgres::Error) -> bool {
    let cause = io_cause(error).and_then(io::Error::get_ref);
    cause.is_some_and(|cause| cause.is::<rustls::Error>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_or_a_standby_is_temporary_but_a_wrong_password_is_not() {
        assert!(is_temporary("57P03", "the database system is starting up"));
        assert!(is_temporary(
            "25006",
            "cannot execute DELETE in a read-only transaction"
        ));
        assert!(is_temporary("08P01", "server conn crashed?"));
        assert!(!is_temporary("08P01", "SASL authentication failed"));
        assert!(!is_temporary("28P01", "password authentication failed"));
        assert!(!is_temporary("42501", "permission denied"));
    }
}
