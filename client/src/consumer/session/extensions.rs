//! Restarts the processing timeouts of held deliveries.
//!
//! The broker only restarts a timeout, and takes no duration. So the driver repeats the request until the last restart
//! reaches as far as was asked for. It uses the real clock, as `contact` does.

use std::time::{Duration, Instant};

use millpond_protocol::control::Outcome;
use tokio::time::timeout;

use super::{DeliveryHandle, Session, SessionState};
use crate::consumer::settle::SettleSlot;
use crate::error::Error;
use crate::limits::SETTING_MAX;

/// The restarts that a delivery still needs.
#[derive(Copy, Clone)]
pub(super) struct Extension {
    restarted_at: Instant,
    /// The time of the last one.
    last_at: Instant,
}

impl Extension {
    /// Returns the restarts that make a timeout which begins now last for `duration`, or `None` if it does anyway.
    fn covering(duration: Duration, processing_timeout: Duration) -> Option<Self> {
        let beyond = duration.min(SETTING_MAX).checked_sub(processing_timeout)?;
        let now = Instant::now();
        Some(Self { restarted_at: now, last_at: now + beyond })
    }

    fn due_after(self, interval: Duration) -> Instant {
        self.last_at.min(self.restarted_at + interval)
    }
}

impl Session {
    /// Restarts the processing timeout of a delivery.
    pub fn extend(&self, taken: DeliveryHandle) -> Result<SettleSlot, Error> {
        let slot = self.state.lock().restart_timeout(taken)?;
        self.settle_work.notify_one();
        Ok(slot)
    }

    /// Like `extend`, and keeps the timeout from ending for `duration`.
    pub fn extend_by(
        &self,
        taken: DeliveryHandle,
        duration: Duration,
    ) -> Result<SettleSlot, Error> {
        let mut state = self.state.lock();
        let extension = Extension::covering(duration, state.processing_timeout());
        if let Some(held) = state.held_mut(taken) {
            held.extension = extension;
        }
        drop(state);
        if extension.is_some() {
            self.extension_added.notify_one();
        }
        self.extend(taken)
    }

    /// Queues each restart when it is due. Never completes.
    pub async fn repeat_extensions<T>(&self) -> T {
        loop {
            let added = self.extension_added.notified();
            let next = self.state.lock().restart_due_timeouts();
            if self.has_settle_work() {
                self.settle_work.notify_one();
            }
            // The deliveries of an incomplete batch may have been released.
            self.credit_work.notify_one();
            match next {
                Some(at) => _ = timeout(at.saturating_duration_since(Instant::now()), added).await,
                None => added.await,
            }
        }
    }
}

impl SessionState {
    pub(super) fn processing_timeout(&self) -> Duration {
        Duration::from_millis(self.processing_timeout_ms)
    }

    pub(super) fn restart_timeout(&mut self, taken: DeliveryHandle) -> Result<SettleSlot, Error> {
        self.check_can_settle(taken.session)?;
        if let Some(work) = self.held_mut(taken) {
            work.since = Some(tokio::time::Instant::now());
        }
        Ok(self.settle.settle(taken.lease, Outcome::Extend))
    }

    /// Queues the restarts that are due, and returns the time of the next one.
    fn restart_due_timeouts(&mut self) -> Option<Instant> {
        let session = self.resume.session;
        self.check_can_settle(session).ok()?;
        let now = Instant::now();
        let interval = self.processing_timeout().min(SETTING_MAX) / 2;
        for (_, held) in &mut self.taken {
            // A restart that is half due goes too, so that deliveries which arrived one by one share their rounds.
            let Some(due) = held.extension.take_if(|it| it.due_after(interval / 2) <= now) else {
                continue;
            };
            if held.session == session {
                held.since = Some(tokio::time::Instant::now());
                held.extension =
                    (now < due.last_at).then_some(Extension { restarted_at: now, ..due });
                self.settle.settle(held.lease, Outcome::Extend);
            }
        }
        let of_batch = self.renew_collected(interval);
        let extensions = self.taken.iter().filter_map(|(_, held)| held.extension);
        extensions.map(|it| it.due_after(interval)).chain(of_batch).min()
    }
}
