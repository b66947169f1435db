//! Chooses the session that gets the next messages: round robin, with lagging sessions last.

use std::ops::Bound;

use millpond_protocol::SessionId;

use super::Dispatcher;
use crate::state::session::Session;

impl Dispatcher<'_> {
    /// Returns the next session in turn, and how many messages it may be given.
    pub(super) fn next_session(&mut self) -> Option<(SessionId, u64)> {
        if !self.only_last_resort {
            let is_shared = self.sub.sessions.len() > 1;
            let preferred = self.next_where(|session| !is_shared || !session.is_last_resort());
            if preferred.is_some() || !is_shared {
                return preferred;
            }
            self.only_last_resort = true;
        }
        self.next_where(|_| true)
    }

    /// Returns the first session after the last one served that `accepts` and that has capacity. Sessions without
    /// credit leave the rotation.
    fn next_where(&mut self, accepts: impl Fn(&Session) -> bool) -> Option<(SessionId, u64)> {
        let mut after = self.sub.dispatch.last_served;
        for _ in 0..self.sub.dispatch.sessions_with_credit.len() {
            let dispatch = &mut self.sub.dispatch;
            let later = (Bound::Excluded(after), Bound::Unbounded);
            let next = dispatch.sessions_with_credit.range(later).next();
            after = *next.or(dispatch.sessions_with_credit.first())?;
            let Some(session) = self.sessions.get(&after) else {
                dispatch.sessions_with_credit.remove(&after);
                continue;
            };
            let capacity = session.capacity(self.average_bytes, self.unsent_max);
            if capacity == 0 {
                dispatch.sessions_with_credit.remove(&after);
                continue;
            }
            if !accepts(session) {
                continue;
            }
            let capacity = capacity.min(self.sub.session_allowance(session, self.now));
            if capacity > 0 {
                return Some((after, capacity));
            }
        }
        None
    }
}
