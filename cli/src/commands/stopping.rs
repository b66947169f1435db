//! Cancels a command at a stop signal.

use crate::failure::Failure;
use crate::process::signal::Signals;

/// Runs `work`, unless a stop signal cancels it first.
pub async fn until_stopped<T>(
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let mut signals = Signals::listen()?;
    tokio::select! {
        result = work => result,
        stop = signals.requested() => Err(Failure::Stopped(stop)),
    }
}
