//! Reports lost leases to the application, and decides when the work on a delivery must stop.

use std::time::Duration;

use millpond_protocol::ErrorCode;
use millpond_protocol::control::LostReason;
use tokio::time::{Instant, timeout_at};

use super::{DeliveryHandle, Phase, Session, SessionState};

impl Session {
    /// Returns the reason if this lease is lost, or may be because the broker is unreachable.
    pub fn lost_reason(&self, taken: DeliveryHandle) -> Option<LostReason> {
        let state = self.state.lock();
        let is_given_up = || self.has_given_up_leases(&state);
        (state.lost_reason(taken)).or_else(|| is_given_up().then_some(LostReason::LeaseExpired))
    }

    /// Returns true if a handler may still start for this delivery.
    pub fn may_start(&self, taken: DeliveryHandle) -> bool {
        let mut state = self.state.lock();
        let stop = self.reason_to_stop(&mut state, taken);
        state.phase == Phase::Open && stop.is_none_or(|(_, at)| at > Instant::now())
    }

    pub fn processing_timeout(&self) -> Duration {
        self.state.lock().processing_timeout()
    }

    /// Waits until the work on a delivery should stop, and returns the reason. While the lease is valid, the broker
    /// enforces the processing timeout and no timer runs here.
    pub async fn must_stop(&self, taken: DeliveryHandle) -> LostReason {
        loop {
            let notified = self.leases_lost.notified();
            let stop = self.reason_to_stop(&mut self.state.lock(), taken);
            match stop {
                None => notified.await,
                Some((reason, at)) if at <= Instant::now() => return reason,
                Some((_, at)) => {
                    let _ = timeout_at(at, notified).await;
                }
            }
        }
    }

    fn reason_to_stop(
        &self,
        state: &mut SessionState,
        taken: DeliveryHandle,
    ) -> Option<(LostReason, Instant)> {
        if self.has_given_up_leases(state) {
            let reason = state.lost_reason(taken).unwrap_or(LostReason::LeaseExpired);
            return Some((reason, Instant::now()));
        }
        state.reason_to_stop(taken)
    }

    /// Returns true if other consumers may get all of this session's messages, and the broker cannot say so.
    fn has_given_up_leases(&self, state: &SessionState) -> bool {
        match &state.phase {
            // A job's lease does not end with its session, so only a renewal can find it lost.
            Phase::Open | Phase::Detached => {
                !self.origin.is_job_session && state.contact.is_cut_off()
            }
            Phase::Closing => true,
            // The messages of a deleted subscription go to no other consumer.
            Phase::Ended(error) => !matches!(
                error.code(),
                Some(ErrorCode::Deleted | ErrorCode::UnknownSubscription | ErrorCode::UnknownTopic)
            ),
        }
    }
}

impl SessionState {
    pub(super) fn lost_reason(&self, taken: DeliveryHandle) -> Option<LostReason> {
        if taken.session != self.resume.session {
            return Some(LostReason::LeaseExpired);
        }
        self.lost.get(&taken.lease).copied()
    }

    /// Returns why and when the work on a delivery should stop. Work that is allowed to finish still gets only the
    /// processing timeout, so that a hung handler cannot occupy its slot forever.
    fn reason_to_stop(&mut self, taken: DeliveryHandle) -> Option<(LostReason, Instant)> {
        let work = &mut self.taken[taken.slot];
        let since = *work.since.get_or_insert_with(Instant::now);
        let reason = self.lost_reason(taken)?;
        let may_finish = match reason {
            // A full topic evicts its oldest messages, which are the ones being processed. If that stopped the
            // handlers, none would ever finish.
            LostReason::Expired => true,
            // The ack for an orphaned lease still counts, and the message may be redelivered with the same name.
            LostReason::LeaseExpired => self.orphans.contains_key(&taken.lease),
            // The consumer is ending, so nothing needs the slot.
            LostReason::Deleted => return None,
            _ => false,
        };
        let more_ms = u64::from(may_finish) * self.processing_timeout_ms;
        Some((reason, since + Duration::from_millis(more_ms)))
    }
}
