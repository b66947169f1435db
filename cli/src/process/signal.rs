//! Handles SIGINT, SIGQUIT, SIGTERM and SIGHUP. The first signal requests a graceful shutdown. A second one exits the
//! process immediately, and terminates every `--exec` command.

use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use crate::failure::{Failure, StopSignal};
use crate::process::{exec, logging, platform};

/// A cloneable handle for waiting on a stop signal.
#[derive(Clone, Debug)]
pub struct Signals {
    received: watch::Receiver<Option<StopSignal>>,
}

impl Signals {
    /// Installs the signal handlers, replacing the default action of killing the process.
    pub fn listen() -> Result<Self, Failure> {
        let failed = |error| Failure::System { what: "cannot listen for signals", error };
        let mut interrupt = signal(SignalKind::interrupt()).map_err(failed)?;
        let mut quit = signal(SignalKind::quit()).map_err(failed)?;
        let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
        let hangup = (!platform::ignores_hangup()).then(|| signal(SignalKind::hangup()));
        let mut hangup = hangup.transpose().map_err(failed)?;
        let (sender, received) = watch::channel(None);
        tokio::spawn(async move {
            loop {
                let stop = tokio::select! {
                    _ = interrupt.recv() => StopSignal::Interrupt,
                    _ = quit.recv() => StopSignal::Quit,
                    _ = terminate.recv() => StopSignal::Terminate,
                    Some(()) = async { hangup.as_mut()?.recv().await } => StopSignal::Hangup,
                };
                match (sender.borrow().is_some(), stop) {
                    (false, _) => {}
                    // A closing terminal and its shell each send SIGHUP, so a repeat is not a second request.
                    (true, StopSignal::Hangup) => continue,
                    (true, _) => {
                        logging::flush(LOG_WAIT);
                        exec::exit(stop.exit_code())
                    }
                }
                sender.send_replace(Some(stop));
            }
        });
        Ok(Self { received })
    }

    /// Waits for a stop signal, or returns the one that has already arrived. Cancel-safe.
    pub async fn requested(&mut self) -> StopSignal {
        loop {
            if let Some(stop) = *self.received.borrow_and_update() {
                return stop;
            }
            if self.received.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Returns the stop signal that this process got, if a command's exit `code` shows that the same signal killed it.
    /// A service manager may signal every process of a service.
    pub async fn matching_exit_code(&mut self, code: u32) -> Option<StopSignal> {
        // No other code belongs to a stop signal.
        if !matches!(code, 129..=131 | 143) {
            return None;
        }
        // The command may get the signal before this process does.
        let received = tokio::time::timeout(SIGNAL_SKEW_MAX, self.requested());
        let stop = received.await.ok()?;
        (u32::from(stop.exit_code()) == code).then_some(stop)
    }

    /// Returns a handle on which `stop` has already arrived.
    #[cfg(test)]
    pub fn already_received(stop: StopSignal) -> Self {
        let (_, received) = watch::channel(Some(stop));
        Self { received }
    }
}

/// How long an immediate exit waits for the last lines of the log.
const LOG_WAIT: Duration = Duration::from_millis(200);
/// How much later than a command this process may get a signal that was sent to both.
const SIGNAL_SKEW_MAX: Duration = Duration::from_millis(200);

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn an_exit_by_sigkill_does_not_wait_for_a_stop_signal() {
        let (_sender, received) = watch::channel(None);
        let mut signals = Signals { received };
        assert_eq!(signals.matching_exit_code(137).now_or_never(), Some(None));
    }
}
