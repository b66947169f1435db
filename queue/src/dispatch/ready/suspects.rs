//! Delivers suspected poison messages to sessions, beside their other messages.
//!
//! A lost session is blamed on a suspect only if that was its only one. So after a loss, each session of the subscription
//! may hold one suspect. Every acked suspect raises that *allowance* by one, which doubles it with each batch. Harmless
//! suspects are thus cleared quickly, and every loss leaves the culprit among fewer of them.
//!
//! A suspect that cannot afford more losses shares its session with no other. Other messages never wait for a suspect.

use millpond_protocol::{Delivery, SessionId};

use super::Dispatcher;
use crate::limits::SUSPECTS_HELD_MAX;
use crate::state::session::Session;
use crate::state::subscription::Subscription;
use crate::state::subscription::tasks::JobKind;

impl Dispatcher<'_> {
    /// Proposes one suspect. Returns false if none is due or no session can take it.
    pub(super) fn dispatch_suspect(&mut self) -> bool {
        let Some(range) = self.isolated_range() else {
            return false;
        };
        let Some(id) = self.session_for_suspect(range.first) else {
            return false;
        };
        self.propose_leases(id, &[range]);
        self.count_suspect(range.first, None);
        let allowance = self.suspect_allowance();
        if let Some(session) = self.sessions.get_mut(&id) {
            let suspects = &mut session.live.suspects;
            if suspects.len() >= allowance {
                suspects.retain(|offset, delivery| holds(self.sub, id, *offset, *delivery));
            }
            suspects.insert(range.first, Delivery(range.delivery));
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

    /// Returns the session that may take this suspect, and in which a crash would interrupt the fewest messages.
    fn session_for_suspect(&self, offset: u64) -> Option<SessionId> {
        let allowance = if self.must_be_alone(offset) { 1 } else { self.suspect_allowance() };
        // Prefer sessions that are not stuck. A stuck one would get the message repeatedly until it reached
        // `max_deliveries`.
        let mut all = self.sub.sessions.iter().filter_map(|id| self.sessions.get(id));
        let any_accepts = all.any(|session| session.live.accepts_messages());
        let with_credit = self.sub.dispatch.sessions_with_credit.iter();
        with_credit
            .filter_map(|id| self.sessions.get(id))
            .filter(|session| {
                session.capacity(self.average_bytes, self.unsent_max) > 0
                    && (!any_accepts || session.live.accepts_messages())
                    && self.sub.session_allowance(session, self.now) > 0
                    && self.has_room_for_suspect(session, allowance)
            })
            .min_by_key(|session| {
                (session.is_last_resort(), session.leases + session.live.proposed)
            })
            .map(|session| session.id)
    }

    fn suspect_allowance(&self) -> usize {
        (self.sub.dispatch.suspects_acked + 1).min(SUSPECTS_HELD_MAX)
    }

    fn has_room_for_suspect(&self, session: &Session, allowance: usize) -> bool {
        let given = &session.live.suspects;
        let mut held = given.iter().filter(|(at, it)| holds(self.sub, session.id, **at, **it));
        held.next().is_none_or(|(first, _)| {
            !self.must_be_alone(*first) && (given.len() < allowance || 1 + held.count() < allowance)
        })
    }

    /// Returns whether a suspect is on its last attempt, or has used half of its deliveries. Crashes that another suspect
    /// causes must not make it a dead letter.
    fn must_be_alone(&self, offset: u64) -> bool {
        self.sub.retries.get(offset).is_some_and(|retry| {
            let overrides = retry.overrides().unwrap_or_else(|| self.topic.overrides_of(offset));
            retry.failures + 1 >= self.sub.max_attempts(offset, overrides.max_attempts)
                || retry.deliveries >= self.sub.config.max_deliveries / 2
        })
    }
}

/// Returns whether a session has this lease, either proposed or applied.
fn holds(sub: &Subscription, session: SessionId, offset: u64, delivery: Delivery) -> bool {
    let proposed = sub.dispatch.overlay.get(&(offset, delivery.0));
    let leased = sub.leases.get(offset);
    proposed.is_some_and(|it| it.session == session)
        || leased.is_some_and(|run| (run.session, run.delivery) == (session, delivery.0))
}
