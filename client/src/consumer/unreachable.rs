//! Recognizes the errors of a service that cannot be reached, without a dependency on its client.
//!
//! Most clients have an `io::Error` among their causes. The others are known by a fixed text, which must match in full, so
//! that a server's message or a user's data that merely quotes one does not count.

use std::error::Error as StdError;
use std::io::{self, ErrorKind};

use crate::error::Error;

type Cause<'a> = &'a (dyn StdError + 'static);

const KINDS: [ErrorKind; 11] = [
    ErrorKind::AddrNotAvailable,
    ErrorKind::BrokenPipe,
    ErrorKind::ConnectionAborted,
    ErrorKind::ConnectionRefused,
    ErrorKind::ConnectionReset,
    ErrorKind::HostUnreachable,
    ErrorKind::NetworkDown,
    ErrorKind::NetworkUnreachable,
    ErrorKind::NotConnected,
    ErrorKind::TimedOut,
    ErrorKind::UnexpectedEof,
];

const TEXTS: [&str; 7] = [
    // hyper, and so reqwest.
    "connection closed before message completed",
    "dns error",
    "tcp connect error",
    // sqlx. Its pool retries a refused connection, and then reports only this.
    "pool timed out while waiting for an open connection",
    // The standard library and Tokio, for when `anyhow` hides the type.
    "connection timed out",
    "early eof",
    "failed to fill whole buffer",
];

/// The standard library has no kind for a failed look-up. It starts the text with this on Unix, and has these codes on Windows.
const LOOKUP_PREFIX: &str = "failed to lookup address information";
const LOOKUP_CODES: [i32; 4] = [11_001, 11_002, 11_003, 11_004];

/// PostgreSQL's codes for a broken connection, too many connections, and a server that is stopping or starting.
const SQL_STATES: [&str; 9] =
    ["08000", "08001", "08003", "08004", "08006", "53300", "57P01", "57P02", "57P03"];

/// The most causes that are looked at, because a faulty `source` can form a cycle.
const CAUSES_MAX: usize = 64;

/// Returns true if the error, or one of its causes, says that a service cannot be reached: a refusal, a reset, a hang-up,
/// failed DNS, no route or a connect timeout. Pass it to [`Tasks::outage_if`](crate::Tasks::outage_if).
///
/// It knows the errors of `std::io`, Tokio, reqwest, hyper, sqlx and this crate, including its `Timeout`. It is false for an HTTP
/// status, a rejected certificate, a slow response over HTTP and an error of a query. It is true for any `io::ErrorKind::UnexpectedEof`, which does not
/// tell a socket from a file.
///
/// Give reqwest a `connect_timeout` below its `timeout`. The latter reports a silent host like a slow response.
///
/// ```
/// use std::io::{Error, ErrorKind};
///
/// use millpond_client::is_unreachable;
///
/// assert!(is_unreachable(&Error::from(ErrorKind::ConnectionRefused)));
/// assert!(!is_unreachable(&Error::from(ErrorKind::PermissionDenied)));
/// ```
#[must_use]
pub fn is_unreachable(error: &(dyn StdError + 'static)) -> bool {
    let mut is_connecting = false;
    causes(error).any(|cause| {
        let text = cause.to_string();
        // reqwest has the same timeout error for a connection and for a response.
        is_connecting |= text == "client error (Connect)";
        (is_connecting && text == "operation timed out")
            || has_known_type(cause)
            || is_known_text(&text)
            || is_postgres_away(cause)
    })
}

/// Returns the error and its causes. That includes an error inside an `io::Error`, which `source` skips.
pub(super) fn causes(error: Cause<'_>) -> impl Iterator<Item = Cause<'_>> {
    std::iter::successors(Some(error), |&error| cause_of(error)).take(CAUSES_MAX)
}

fn cause_of(error: Cause<'_>) -> Option<Cause<'_>> {
    match error.downcast_ref::<io::Error>() {
        Some(error) => Some(error.get_ref()?),
        None => error.source(),
    }
}

fn has_known_type(error: Cause<'_>) -> bool {
    error.downcast_ref().is_some_and(is_broker_away)
        || error.downcast_ref().is_some_and(is_network_failure)
}

fn is_broker_away(error: &Error) -> bool {
    match error {
        Error::FlushFailed { cause } => is_broker_away(cause),
        _ => matches!(error, Error::Connect(_) | Error::CircuitOpen { .. } | Error::Timeout { .. }),
    }
}

fn is_network_failure(error: &io::Error) -> bool {
    let code = error.raw_os_error();
    KINDS.contains(&error.kind()) || code.is_some_and(|code| LOOKUP_CODES.contains(&code))
}

/// Also recognizes the text of an `io::Error`, because a boxed `anyhow::Error` hides the type of its outermost error.
fn is_known_text(text: &str) -> bool {
    let code = text.strip_suffix(')').and_then(|it| it.rsplit_once(' '));
    let of_system = code.and_then(|(_, code)| code.parse().ok().map(io::Error::from_raw_os_error));
    TEXTS.contains(&text)
        || text.starts_with(LOOKUP_PREFIX)
        || KINDS.iter().any(|kind| kind.to_string() == text)
        || of_system.is_some_and(|error| is_network_failure(&error) && error.to_string() == text)
}

/// Reads the code from the `Debug` form of sqlx's error. Its message is in the server's language.
fn is_postgres_away(error: Cause<'_>) -> bool {
    let shown = format!("{error:?}");
    let fields = shown.strip_prefix("PgDatabaseError {");
    let code = fields.and_then(|fields| fields.split_once("code: \"")?.1.split_once('"'));
    code.is_some_and(|(code, _)| SQL_STATES.contains(&code))
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    fn is_recognized(error: anyhow::Error) -> bool {
        is_unreachable(&*Box::<dyn StdError + Send + Sync>::from(error))
    }

    #[test]
    fn a_network_failure_is_found_in_any_wrapper() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        drop(listener);
        let refused = || std::net::TcpStream::connect(address).unwrap_err();
        assert!(is_unreachable(&refused()));
        assert!(is_unreachable(&io::Error::other(refused())));
        assert!(is_recognized(anyhow!(refused())));
        assert!(is_recognized(anyhow!(refused()).context("billing")));
        assert!(!is_recognized(anyhow!("no order \"{}\"", refused())));
        assert!(!is_recognized(anyhow!("bad input: {}", refused())));
        assert!(!is_unreachable(&std::fs::read("").unwrap_err()));
    }

    #[test]
    fn a_timeout_counts_only_while_connecting() {
        let timeout = || anyhow!("operation timed out");
        assert!(is_recognized(timeout().context("client error (Connect)")));
        assert!(!is_recognized(timeout().context("error sending request")));
    }

    #[test]
    fn a_send_that_found_no_broker_counts_but_one_that_was_refused_does_not() {
        let timeout = Error::Timeout { what: "waiting for the connection to the broker" };
        assert!(is_unreachable(&timeout));
        assert!(is_unreachable(&Error::FlushFailed { cause: Box::new(timeout) }));
        assert!(!is_unreachable(&Error::Fenced));
    }

    #[test]
    fn an_error_of_postgres_is_judged_by_its_code() {
        #[derive(Debug, thiserror::Error)]
        #[error("{code}: {message}")]
        struct PgDatabaseError {
            code: &'static str,
            message: &'static str,
        }
        let is_away = |code, message| is_unreachable(&PgDatabaseError { code, message });
        assert!(is_away("57P01", "terminating connection"));
        assert!(is_away("53300", "sorry, too many clients already"));
        assert!(!is_away("23505", "code: \"57P01\""));
    }
}
