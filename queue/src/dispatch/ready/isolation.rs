//! Delivers a message in isolation: to a session that holds nothing else, so that a crash can be blamed on it.
//! Only the rules before `Level::Causes` need this, because they charge no message that ran beside another.
//!
//! This applies to suspected poison messages, and to a last attempt that follows a lost session. If no session is
//! empty, one is *drained*: it gets no new messages until it has settled the ones that it holds.
//!
//! A handler that keeps extending its lease never lets its session empty. A drain therefore ends after `hold_max` plus
//! `processing_timeout`, when any other handler would be done, and the next session is drained. After the last session
//! comes a pause of the same length, so that a lone session has half of its time for other messages.
//!
//! A *stuck* session is one that starts nothing. While another session accepts messages, a stuck one gets no isolated
//! message, except at the start of the pause.

use std::ops::Bound;

use millpond_protocol::SessionId;

use super::Dispatcher;
use crate::policy::due_by;
use crate::state::session::Session;
use crate::state::volatile::timers::Timer;

impl Dispatcher<'_> {
    /// Proposes one message that needs isolation. Returns false if none is due or no session can take it.
    pub(super) fn dispatch_isolated(&mut self) -> bool {
        let end = (due_by(self.now), u64::MAX);
        let isolated = self.sub.retries.isolated();
        let available = || {
            let due = isolated.keys(self.isolated_from..=end);
            due.filter(|(_, offset)| {
                self.is_retry_available(*offset) && self.sub.key_outage_admits(*offset, self.now)
            })
        };
        let next = available().find(|(_, offset)| self.sub.lanes_admit(*offset));
        if next.is_none()
            && self.sub.rules.max_in_flight_per_key.is_some()
            && available().next().is_some()
        {
            // Its key is at its limit. A drain goes on, or no session would be empty when the key next has a lease to spare.
            return false;
        }
        self.isolated_from = next.unwrap_or(end);
        let Some((_, offset)) = next else {
            // Stop draining, but let a pause run to its end, because the message tried during the pause may fail again.
            let draining = self.sub.dispatch.draining;
            self.sub.dispatch.draining = draining.filter(|(id, _)| id.is_none());
            return false;
        };
        // Use a session that is already empty. If there is none, start or continue draining one.
        let empty = self.isolation_candidates().find(|id| self.is_empty(id));
        if let Some(id) = empty.or_else(|| self.drain_one()) {
            let Some(range) = self.retry_range(offset) else {
                return false;
            };
            if self.sub.dispatch.is_draining(id) {
                self.sub.dispatch.draining = None;
            }
            self.propose_leases(id, &[range]);
            if let Some(session) = self.sessions.get_mut(&id) {
                session.live.isolated = Some(offset);
            }
            return true;
        }
        false
    }

    /// Advances the drain round, so that some session becomes empty. At the start of the pause between rounds, returns
    /// an empty session to try, even a stuck one.
    fn drain_one(&mut self) -> Option<SessionId> {
        let config = &self.sub.config;
        let drain_ms = config.hold_max_ms + config.processing_timeout_ms;
        let draining = self.sub.dispatch.draining;
        let draining = draining.filter(|(id, _)| id.is_none_or(|id| self.accepts_messages(&id)));
        let leases = |id: &SessionId| self.sessions.get(id).map(|session| session.leases);
        let draining = match draining {
            // The current drain or pause still has time.
            Some((_, since)) if since.plus_ms(drain_ms) > self.now => draining,
            // The time is up, so move on to the next session, or to the pause after the last one. Credit is ignored
            // here, because a busy session seldom has any and never for long.
            Some((id, _)) => {
                let from = id.map_or(Bound::Unbounded, Bound::Excluded);
                let mut after = self.sub.sessions.range((from, Bound::Unbounded)).copied();
                Some((after.find(|id| self.accepts_messages(id)), self.now))
            }
            // Start a round with the session that has the fewest leases.
            None => {
                let least = self.isolation_candidates().min_by_key(leases);
                least.map(|id| (Some(id), self.now))
            }
        };
        self.sub.dispatch.draining = draining;
        let (id, since) = draining?;
        let timer = Timer::Subscription(self.sub.id);
        self.timers.arm(timer, since.plus_ms(drain_ms));
        if id.is_some() || since < self.now {
            return None;
        }
        self.sessions_with_capacity().find(|id| self.is_empty(id))
    }

    /// Returns the sessions that could take a message in isolation once they are empty.
    pub(super) fn isolation_candidates(&self) -> impl Iterator<Item = SessionId> {
        // Prefer sessions that are not stuck. A stuck one would get the message repeatedly until it reached
        // `max_deliveries`.
        let any_accepts = self.sub.sessions.iter().any(|id| self.accepts_messages(id));
        self.sessions_with_capacity().filter(move |id| !any_accepts || self.accepts_messages(id))
    }

    fn sessions_with_capacity(&self) -> impl Iterator<Item = SessionId> {
        let has_capacity = move |id: &SessionId| {
            let session = self.sessions.get(id);
            let capacity =
                session.map(|session| session.capacity(self.average_bytes, self.unsent_max));
            capacity > Some(0)
        };
        self.sub.dispatch.sessions_with_credit.iter().copied().filter(has_capacity)
    }

    fn is_empty(&self, id: &SessionId) -> bool {
        self.sessions.get(id).is_some_and(Session::is_empty)
    }

    fn accepts_messages(&self, id: &SessionId) -> bool {
        let session = self.sessions.get(id);
        session.is_some_and(|session| session.live.accepts_messages())
    }
}
