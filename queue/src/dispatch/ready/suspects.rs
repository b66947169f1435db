//! Delivers suspected poison messages to sessions, beside their other messages.
//!
//! A session holds at most one suspect, so its loss can be blamed on that one. Other messages never wait for a suspect.

use millpond_protocol::control::LeaseName;
use millpond_protocol::{Delivery, Offset, SessionId};

use super::Dispatcher;
use crate::state::session::Session;
use crate::state::subscription::tasks::JobKind;

impl Dispatcher<'_> {
    /// Proposes one suspect. Returns false if none is due or no session can take it.
    pub(super) fn dispatch_suspect(&mut self) -> bool {
        // A drain may have begun before the level was raised.
        self.sub.dispatch.draining = None;
        let Some(range) = self.isolated_range() else {
            return false;
        };
        let Some(id) = self.session_for_suspect() else {
            return false;
        };
        self.propose_leases(id, &[range]);
        self.count_suspect(range.first, None);
        if let Some(session) = self.sessions.get_mut(&id) {
            session.live.suspect =
                Some(LeaseName { offset: Offset(range.first), delivery: Delivery(range.delivery) });
        }
        true
    }

    /// Counts a suspect that a take or a session gets against its task's limits and pace.
    pub(super) fn count_suspect(&mut self, offset: u64, taker: Option<u64>) {
        if let Some(task) = self.sub.task_id(offset) {
            let mut pass = std::mem::take(&mut self.walk.tasks);
            self.taker = taker;
            self.count_job(&mut pass, task, offset, JobKind::Tried);
            self.taker = None;
            self.walk.tasks = pass;
        }
    }

    /// Returns the session without a suspect in which a crash would interrupt the fewest messages.
    fn session_for_suspect(&self) -> Option<SessionId> {
        self.isolation_candidates()
            .filter_map(|id| self.sessions.get(&id))
            .filter(|session| {
                self.sub.session_allowance(session, self.now) > 0 && !self.holds_suspect(session)
            })
            .min_by_key(|session| {
                (session.is_last_resort(), session.leases + session.live.proposed)
            })
            .map(|session| session.id)
    }

    fn holds_suspect(&self, session: &Session) -> bool {
        session.live.suspect.is_some_and(|LeaseName { offset, delivery }| {
            let proposed = self.sub.dispatch.overlay.get(&(offset.0, delivery.0));
            let leased = self.sub.leases.get(offset.0);
            proposed.is_some_and(|it| it.session == session.id)
                || leased.is_some_and(|run| (run.session, run.delivery) == (session.id, delivery.0))
        })
    }
}
