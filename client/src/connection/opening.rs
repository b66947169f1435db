//! The retry steps shared by producers and consumers when they open a stream.

use futures_util::FutureExt;
use tokio::time::{Instant, sleep};

use millpond_protocol::ErrorClass;

use crate::backoff::{RetryBackoff, random, retry_after};
use crate::connection::Link;
use crate::connection::supervisor::Shared;
use crate::error::Error;
use crate::transport::io::StreamEnd;

const WAITING_FOR_STREAM: &str = "waiting for a free stream (the broker's quic.streams_max limits those of one client, and each \
                                  consumer uses two)";

/// Runs one attempt until the deadline. Any response from the broker closes the circuit breaker.
pub async fn attempt<T>(
    shared: &Shared,
    link: &Link,
    opening: impl Future<Output = Result<T, StreamEnd>>,
    what: &'static str,
    deadline: Instant,
) -> Result<Result<T, StreamEnd>, Error> {
    let result = shared.progress.wait(opening, deadline, shared.request_renewal);
    let result = result.await.map_err(|_| {
        let lacks_streams = link.connection.open_bi().now_or_never().is_none();
        Error::Timeout { what: if lacks_streams { WAITING_FOR_STREAM } else { what } }
    })?;
    if let Ok(_) | Err(StreamEnd::Refused(_)) = &result {
        shared.succeeded();
    }
    Ok(result)
}

/// Waits before the next attempt.
///
/// # Errors
/// Returns `end` if a retry would fail in the same way or would start after the deadline.
pub async fn wait(
    end: StreamEnd,
    link: &Link,
    backoff: &mut RetryBackoff,
    deadline: Instant,
) -> Result<(), Error> {
    let wait = match &end {
        StreamEnd::Lost => {
            if link.is_closing() {
                // The failure belongs to the old connection, so the next one starts with a fresh backoff.
                *backoff = RetryBackoff::default();
            }
            backoff.next(random())
        }
        StreamEnd::Refused(wire) if wire.code.class() == ErrorClass::Retriable => {
            retry_after(wire.retry_after_ms)
        }
        _ => return Err(end.into()),
    };
    if Instant::now() + wait >= deadline {
        return Err(end.into());
    }
    sleep(wait).await;
    Ok(())
}
