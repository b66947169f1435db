//! Decides how long a session that does not hear from its broker may go on as if the broker agreed.
//!
//! ```text
//! the session may have ended at      min(last heard + SILENCE_MAX, streams broken + SESSION_GRACE)
//! buffered leases may have ended at  min(that, last heard + lease - the time between renewals)
//! ```
//!
//! The checks read the clock, so they hold even if the whole process was suspended. It is the real clock, because the
//! application's runtime may have another one than the driver's.

use std::time::{Duration, Instant};

use millpond_protocol::SubscriptionMode;
use tokio::time::timeout;

use super::{Session, SessionState};
use crate::limits::{BUFFER_REPORT_EVERY, BUFFER_TRUST_MIN, SESSION_GRACE, SILENCE_MAX};
use crate::log;

pub(super) struct Contact {
    /// The broker has received this client's packets at this time or later.
    heard_at: Instant,
    /// When a delivery last arrived while there was no lease to renew. The broker's deadline starts again then.
    first_leased_at: Instant,
    /// The earliest time at which the broker may end the session.
    ends_at: Instant,
}

impl Contact {
    pub fn new() -> Self {
        let now = Instant::now();
        Self { heard_at: now, first_leased_at: now, ends_at: now + SILENCE_MAX }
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
    /// Records that the broker has received packets on the session's connection at `at` or later.
    pub fn heard(&self, at: Instant) {
        let mut state = self.state.lock();
        let was_in_doubt = state.is_buffer_in_doubt();
        let contact = &mut state.contact;
        contact.heard_at = contact.heard_at.max(at);
        contact.ends_at = contact.heard_at + SILENCE_MAX;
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

    /// Wakes the callers of `must_stop` whenever the session is cut off. Never completes.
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
