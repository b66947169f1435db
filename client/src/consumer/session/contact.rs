//! Decides how long a session that does not hear from its broker may go on as if the broker agreed.
//!
//! ```text
//! the session may have ended at      min(last heard + idle timeout + SESSION_GRACE, streams broken + SESSION_GRACE)
//! buffered leases may have ended at  min(that, last heard + lease - the time between renewals)
//! ```
//!
//! A lone broker that has announced its shutdown starts the grace period only when it is back, so no limit applies then.
//!
//! The checks read the clock, so they hold even if the whole process was suspended. It is the real clock, because the
//! application's runtime may have another one than the driver's.

use std::time::{Duration, Instant};

use millpond_protocol::SubscriptionMode;
use tokio::time::timeout;

use super::{Session, SessionState};
use crate::limits::{
    BUFFER_REPORT_EVERY, BUFFER_TRUST_MIN, IDLE_TIMEOUT, IDLE_TIMEOUT_MAX, SESSION_GRACE,
    SETTING_MAX, SILENCE_MARGIN,
};
use crate::log;

pub(super) struct Contact {
    /// The broker has received this client's packets at this time or later.
    heard_at: Instant,
    /// When a delivery last arrived while there was no lease to renew. The broker's deadline starts again then.
    first_leased_at: Instant,
    /// The earliest time at which the broker may end the session.
    ends_at: Instant,
    /// How long the session outlasts the last sign of its broker.
    silence_max: Duration,
}

impl Contact {
    pub fn new() -> Self {
        let now = Instant::now();
        let silence_max = silence_max(IDLE_TIMEOUT);
        Self { heard_at: now, first_leased_at: now, ends_at: now + silence_max, silence_max }
    }

    pub fn record_first_lease(&mut self) {
        self.first_leased_at = Instant::now();
    }

    /// Returns true if the broker may have ended the session, and given its messages to another consumer.
    pub fn is_cut_off(&self) -> bool {
        Instant::now() >= self.ends_at
    }
}

impl Session {
    /// Records how long the broker of the new streams keeps a silent connection.
    pub fn set_idle_timeout(&self, idle_timeout: Duration) {
        let mut state = self.state.lock();
        let contact = &mut state.contact;
        contact.silence_max = silence_max(idle_timeout);
        contact.ends_at = contact.heard_at + contact.silence_max;
        drop(state);
        self.contact_changed.notify_one();
    }

    /// Records that the only broker has shut down, and can give the session's messages to no other consumer meanwhile.
    pub fn await_restart(&self) {
        self.state.lock().contact.ends_at = Instant::now() + SETTING_MAX;
        self.contact_changed.notify_one();
    }

    /// Records that the broker has received packets on the session's connection at `at` or later.
    pub fn heard(&self, at: Instant) {
        let mut state = self.state.lock();
        let was_in_doubt = state.is_buffer_in_doubt();
        let contact = &mut state.contact;
        contact.heard_at = contact.heard_at.max(at);
        contact.ends_at = contact.heard_at + contact.silence_max;
        let waker = state.waker.take_if(|_| was_in_doubt);
        drop(state);
        if was_in_doubt {
            self.contact_changed.notify_one();
        }
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Records that the streams have broken, which the broker may have noticed up to `earlier` ago.
    pub fn grace_started(&self, earlier: Duration) {
        let ends_at = Instant::now() + SESSION_GRACE.saturating_sub(earlier);
        let mut state = self.state.lock();
        state.contact.ends_at = state.contact.ends_at.min(ends_at);
        drop(state);
        self.contact_changed.notify_one();
    }

    /// Wakes the callers of `must_stop` and a stream's reader whenever the session is cut off. Never completes.
    pub async fn announce_cut_offs<T>(&self) -> T {
        loop {
            let changed = self.contact_changed.notified();
            let ends_at = self.state.lock().contact.ends_at;
            match ends_at.checked_duration_since(Instant::now()) {
                Some(left) => _ = timeout(left, changed).await,
                None => {
                    log::defer(move || {
                        tracing::warn!(
                            "the broker is unreachable, and may give this consumer's messages to another"
                        )
                    });
                    self.leases_lost.notify_waiters();
                    self.wake_application();
                    changed.await;
                }
            }
        }
    }
}

impl SessionState {
    /// Returns true if the broker may have given the buffered messages to another consumer.
    #[inline]
    pub(super) fn is_buffer_in_doubt(&self) -> bool {
        let contact = &self.contact;
        let now = Instant::now();
        if now >= contact.ends_at {
            return true;
        }
        // A stream has no leases. In a queue, the last renewal can be one interval older than the last packet.
        self.mode == SubscriptionMode::Queue && {
            let lease = Duration::from_millis(self.lease_ms);
            let trusted = lease - BUFFER_REPORT_EVERY.min(lease / 3);
            let since = contact.heard_at.max(contact.first_leased_at);
            now.saturating_duration_since(since) >= trusted.max(BUFFER_TRUST_MIN)
        }
    }
}

fn silence_max(idle_timeout: Duration) -> Duration {
    // The connection has the lower of the two sides' timeouts.
    idle_timeout.min(IDLE_TIMEOUT_MAX) + SESSION_GRACE.saturating_sub(SILENCE_MARGIN)
}
