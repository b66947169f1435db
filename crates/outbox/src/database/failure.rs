//! Decides whether an error of the driver is temporary, and explains it.

use std::error::Error as _;
use std::io;

use rustls::CertificateError;
use tokio_postgres::config::SslMode;
use tokio_postgres::error::SqlState;

use crate::error::Error;

/// Converts an error from the database at `address`.
pub fn convert(address: &str, error: &tokio_postgres::Error) -> Error {
    classify(error, address.to_owned(), describe(error))
}

/// Converts the errors of one host. A `second` attempt was made with TLS switched on or off.
pub fn of_host(
    address: &str,
    first: tokio_postgres::Error,
    second: Option<(SslMode, tokio_postgres::Error)>,
    password_note: Option<&str>,
) -> Error {
    let mut cause = describe(&first);
    let mut decisive = first;
    if let Some((mode, later)) = second {
        let text = describe(&later);
        if text != cause {
            let way = if mode == SslMode::Disable { "without" } else { "with" };
            cause = format!("{cause}; then, {way} TLS: {text}");
        }
        if lacks_password(&later) || (later.code().is_some() && !may_depend_on_tls(&later)) {
            decisive = later;
        }
    }
    if let Some(note) = password_note.filter(|_| is_login_failure(&decisive)) {
        cause = format!("{cause}; {note}");
    }
    classify(&decisive, address.to_owned(), cause)
}

/// Combines the errors of all hosts. A lasting fault decides, because a standby that is down must not hide it.
pub fn of_all_hosts(mut errors: Vec<Error>) -> Error {
    let lasting = errors.iter().position(|error| !error.is_retriable());
    let mut decisive = errors.remove(lasting.unwrap_or(0));
    if let Error::Unavailable { cause, .. }
    | Error::Unusable { cause, .. }
    | Error::Login { cause, .. } = &mut decisive
    {
        cause.extend(errors.iter().map(|other| format!("; also, {other}")));
    }
    decisive
}

/// Returns true if a connection that failed in this way may succeed with TLS switched on or off.
pub fn may_depend_on_tls(error: &tokio_postgres::Error) -> bool {
    let codes = [SqlState::INVALID_AUTHORIZATION_SPECIFICATION, SqlState::PROTOCOL_VIOLATION];
    tls_cause(error).is_some() || error.code().is_some_and(|code| codes.contains(code))
}

/// Returns the error with its cause, which the driver's own text leaves out.
pub fn describe(error: &tokio_postgres::Error) -> String {
    match (error.as_db_error(), error.source()) {
        (Some(refusal), _) => {
            format!("{}{}", refusal.message(), advice(refusal.code().code(), refusal.message()))
        }
        _ if lacks_password(error) => {
            "it asks for a password, but neither the URL nor PGPASSWORD has one".to_owned()
        }
        (None, Some(cause)) => format!("{error}: {cause}{}", tls_advice(error)),
        (None, None) => error.to_string(),
    }
}

fn classify(error: &tokio_postgres::Error, address: String, cause: String) -> Error {
    if is_login_failure(error) {
        return Error::Login { address, cause };
    }
    let is_temporary = match error.as_db_error() {
        Some(refusal) => is_temporary(refusal.code().code(), refusal.message()),
        None => error.is_closed() || (io_cause(error).is_some() && tls_cause(error).is_none()),
    };
    if is_temporary {
        Error::Unavailable { address, cause }
    } else {
        Error::Unusable { address, cause }
    }
}

fn is_login_failure(error: &tokio_postgres::Error) -> bool {
    match error.as_db_error() {
        // PgBouncer does not use PostgreSQL's code for it.
        Some(refusal) => {
            let texts = ["password authentication failed", "SASL authentication failed"];
            *refusal.code() == SqlState::INVALID_PASSWORD
                || texts.iter().any(|text| refusal.message().contains(text))
        }
        None => lacks_password(error),
    }
}

/// The driver has only this text for it.
fn lacks_password(error: &tokio_postgres::Error) -> bool {
    (error.source()).is_some_and(|cause| cause.to_string() == "password missing")
}

fn is_temporary(code: &str, message: &str) -> bool {
    // A pooler has one code for most of its own errors: PgBouncer that of a protocol violation, and Supavisor that of an
    // internal error.
    let refusals = [
        "authentication failed",
        "no such",
        "required",
        "unsupported",
        "login rejected",
        "not found",
        "allow_list",
    ];
    match code {
        "08P01" | "XX000" => !refusals.iter().any(|text| message.contains(text)),
        // The classes are connection, transaction state (which includes read-only), rollback, resources, object
        // state, operator intervention (which includes timeouts) and system error.
        _ => matches!(code.get(..2), Some("08" | "25" | "40" | "53" | "55" | "57" | "58")),
    }
}

fn advice(code: &str, message: &str) -> &'static str {
    match code {
        "25006" => "; the database is read-only, so connect to the primary",
        "3F000" | "42P01" => {
            "; create the table with the SQL from `millpond outbox schema`, or name it with --table"
        }
        "42501" if message.contains("for database") => "; grant this role CONNECT on it",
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

fn tls_cause(error: &tokio_postgres::Error) -> Option<&rustls::Error> {
    io_cause(error)?.get_ref()?.downcast_ref()
}

fn tls_advice(error: &tokio_postgres::Error) -> &'static str {
    match tls_cause(error) {
        Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
            "; sslrootcert does not have the authority that signed the server's certificate"
        }
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_or_a_standby_is_temporary_but_a_wrong_password_is_not() {
        assert!(is_temporary("57P03", "the database system is starting up"));
        assert!(is_temporary("25006", "cannot execute DELETE in a read-only transaction"));
        assert!(is_temporary("08P01", "server conn crashed?"));
        assert!(!is_temporary("08P01", "SASL authentication failed"));
        assert!(!is_temporary("28P01", "password authentication failed"));
        assert!(!is_temporary("42501", "permission denied"));
    }

    #[test]
    fn a_full_pooler_is_temporary_but_its_refusal_of_a_user_is_not() {
        assert!(is_temporary("XX000", "Max client connections reached"));
        assert!(is_temporary("08P01", "no more connections allowed"));
        assert!(!is_temporary("XX000", "Tenant or user not found"));
        assert!(!is_temporary("XX000", "SSL connection is required"));
    }
}
