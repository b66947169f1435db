//! Tells the I/O thread whether the application's runtime still runs its tasks.
//!
//! A stream has one active consumer and no leases. The I/O thread would keep it active for ever, however long its
//! application hangs, so the driver leaves the stream to a standby while the pulse is missing. Without a standby it stays,
//! because leaving would only make it repeat the message that takes so long.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::session::Session;
use crate::client::Client;
use crate::limits::STREAM_HANG_MAX;

const BEAT_EVERY: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub struct Pulse(watch::Receiver<()>);

impl Pulse {
    /// Starts a task on the caller's runtime, which ends with the last clone of the result.
    pub fn start() -> Self {
        let (beats, pulse) = watch::channel(());
        tokio::spawn(async move {
            while beats.send(()).is_ok() {
                sleep(BEAT_EVERY).await;
            }
        });
        Self(pulse)
    }

    /// Completes once the runtime hangs and another consumer is there. A runtime that has shut down does not count, because the
    /// consumer may have moved.
    ///
    /// Taking a message counts as a beat, because a loop over a backlog may never yield to its runtime.
    pub async fn must_hand_over(&mut self, client: &Client, session: &Session) {
        let mut alive_at = Instant::now();
        loop {
            let taken = session.taken_total();
            let may_leave =
                alive_at.elapsed() >= STREAM_HANG_MAX && has_standby(client, session).await;
            match timeout(BEAT_EVERY, self.0.changed()).await {
                Ok(Err(_)) => return std::future::pending().await,
                Err(_) if session.taken_total() == taken => {
                    if may_leave {
                        return;
                    }
                }
                _ => alive_at = Instant::now(),
            }
        }
    }

    /// Completes once the runtime runs again, or has ended.
    pub async fn resumed(&mut self) {
        let _ = self.0.changed().await;
    }
}

/// Returns false if the broker does not say, and is then asked again after the next missing beat.
async fn has_standby(client: &Client, session: &Session) -> bool {
    let origin = &session.origin;
    let view = Box::pin(client.subscription(&origin.topic, &origin.subscription));
    view.await.is_ok_and(|view| view.consumers > 1)
}
