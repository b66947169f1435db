//! Recovers the retry decision from a handler's error, of which the worker knows only that it implements `Display`.
//!
//! [`IntoOutcome`](super::outcome::IntoOutcome) covers every `Result<T, E: Display>`, so that a handler may return any error.
//! Rust allows no separate implementation for `HandlerError` beside that one. Nor can `E` be downcast, because it may
//! borrow, and need not implement `Error`. Two errors must still be recognized, even inside an application's wrapper:
//!
//! - A `HandlerError` leaves its decision in a thread-local when it is displayed: see [`display`].
//! - A [`DecodeError`] is counted while it exists: see [`DecodeErrorTracker`].

use std::cell::Cell;
use std::fmt::Display;
use std::sync::Arc;

use super::outcome::Retry;
use crate::message::json::DecodeError;

thread_local! {
    /// The retry decision and the code of the `HandlerError` that this thread has last displayed.
    static DISPLAYED: Cell<Option<(Retry, u32)>> = const { Cell::new(None) };
}

/// Returns an error's text, and the retry decision and the code of the `HandlerError` that it displays, if there is one.
pub(super) fn display(error: &impl Display) -> (String, Option<(Retry, u32)>) {
    DISPLAYED.set(None);
    // The alternate format makes an `anyhow::Error` include its causes.
    let text = format!("{error:#}");
    (text, DISPLAYED.take())
}

/// Passes the decision of a `HandlerError` that is being displayed to [`display`].
pub(super) fn note_displayed(retry: Retry, code: u32) {
    DISPLAYED.set(Some((retry, code)));
}

/// Counts the [`DecodeError`]s of one job that have not been dropped yet. If the count falls when the handler's return value is
/// dropped, that value contained one.
#[derive(Clone, Default)]
pub(crate) struct DecodeErrorTracker(Arc<()>);

impl DecodeErrorTracker {
    pub fn track(&self, mut error: DecodeError) -> DecodeError {
        error.job = Arc::downgrade(&self.0);
        error
    }

    pub fn live_errors(&self) -> usize {
        Arc::weak_count(&self.0)
    }
}
