//! Classifies the errors of push requests.

use std::error::Error;
use std::io::{self, ErrorKind};

use crate::outbound::causes;

/// Why a request got no response. The text never has the URL's path or query.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub kind: FailureKind,
    pub text: String,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum FailureKind {
    /// The host has no address, or none that is allowed.
    Dns,
    /// No connection was made, or the server does not speak HTTP/1.
    Connect,
    Tls,
    /// The connection ended before the response's headers did.
    Closed,
}

/// Returns the kind and the cause of an error from sending a request.
pub(crate) fn classify(error: reqwest::Error) -> Failure {
    let error = error.without_url();
    // The outer errors only name the library's layers.
    let cause = causes(&error).last().unwrap_or(&error).to_string();
    let is_tls = causes(&error).any(|cause| cause.is::<rustls::Error>());
    let is_cut = causes(&error).any(is_disconnection);
    let (kind, text) = if error.is_dns() {
        (FailureKind::Dns, cause)
    } else if is_tls || (is_cut && error.is_connect()) {
        // While connecting, only a handshake reads or writes.
        (FailureKind::Tls, format!("TLS failed: {cause}"))
    } else if error.is_connect() {
        (FailureKind::Connect, format!("cannot connect: {cause}"))
    } else if is_cut {
        let text = format!("the connection ended without a response: {cause}");
        (FailureKind::Closed, text)
    } else {
        (FailureKind::Connect, format!("no valid response: {cause}"))
    };
    Failure { kind, text }
}

fn is_disconnection(cause: &(dyn Error + 'static)) -> bool {
    if let Some(error) = cause.downcast_ref::<hyper::Error>() {
        return error.is_incomplete_message() || error.is_canceled() || error.is_closed();
    }
    matches!(
        cause.downcast_ref().map(io::Error::kind),
        Some(
            ErrorKind::BrokenPipe
                | ErrorKind::ConnectionAborted
                | ErrorKind::ConnectionReset
                | ErrorKind::UnexpectedEof
        )
    )
}
