//! The parts of a session that keep a worker honest while its runtime is blocked and the driver is not.
//!
//! A worker *claims* a buffered delivery when it spawns a task, and that task takes it when it first runs. So a delivery
//! counts as started only once a thread is free for it. If deliveries wait and none is taken for about a second, the worker
//! is *stalled*: it gets no more, and gives the buffered ones back, until one of its tasks runs again.
//!
//! A job that is given back loses its place in the queue. A worker whose handlers always block would thus keep putting off
//! its oldest jobs, so each stall doubles the wait for the next one, until the worker has caught up.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use millpond_protocol::control::{LostReason, Outcome};

use super::{BufferedDelivery, DeliveryHandle, Item, Phase, Session, SessionState};
use crate::consumer::settle::{Report, Settlement};
use crate::error::Error;
use crate::limits::STALL_CHECKS;
use crate::log;

/// Returns the nack for a job whose handler is past its timeout, or `None` if it is not.
pub type TimeoutCheck = Arc<dyn Fn() -> Option<Outcome> + Send + Sync>;

#[derive(Default)]
pub(super) struct WorkerState {
    is_worker: bool,
    /// The tasks that have been spawned for a delivery and have not run yet.
    claims: usize,
    /// The consecutive checks that found deliveries waiting, since a task last came for one.
    idle_checks: u32,
    /// The stalls since a check last found no delivery waiting.
    stalls: u32,
}

impl WorkerState {
    pub fn is_stalled(&self) -> bool {
        self.idle_checks >= STALL_CHECKS.saturating_mul(2u32.saturating_pow(self.stalls))
    }

    fn record_check(&mut self, is_waiting: bool) {
        if !self.is_worker || self.is_stalled() {
            return;
        }
        if is_waiting {
            self.idle_checks += 1;
        } else {
            self.idle_checks = 0;
            self.stalls = 0;
        }
    }

    /// Records that a task has come for a delivery. Returns true if that ends a stall.
    fn record_run(&mut self) -> bool {
        let was_stalled = self.is_stalled();
        self.stalls += u32::from(was_stalled);
        self.idle_checks = 0;
        was_stalled
    }
}

impl Session {
    /// Makes this the session of a worker, which takes each delivery as soon as it can run.
    pub fn serve_worker(&self) {
        self.state.lock().worker.is_worker = true;
    }

    /// Polls for a reason to spawn a task, which must call `take_claimed`. Ends like `poll_item`.
    pub fn poll_claim(&self, context: &mut Context<'_>) -> Poll<Option<Result<(), Error>>> {
        let mut state = self.state.lock();
        if state.phase != Phase::Open {
            return Poll::Ready(state.take_error().map(Err));
        }
        let claims = state.worker.claims;
        let has_unclaimed = state.buffer.len() > claims && !state.withholds_buffer();
        // A stalled worker may have nothing left to take. It still needs a task, whose start ends the stall.
        if has_unclaimed || (state.worker.is_stalled() && claims == 0) {
            state.worker.claims += 1;
            return Poll::Ready(Some(Ok(())));
        }
        state.set_waker(context);
        Poll::Pending
    }

    /// Takes a delivery for a claim. Returns `None` if it has been given back or is withheld.
    pub fn take_claimed(&self) -> Option<BufferedDelivery> {
        let mut state = self.state.lock();
        let was_stalled = state.worker.record_run();
        state.worker.claims -= 1;
        let item = match state.pop_item() {
            Some(item) => Some(self.hand_out(state, item)),
            None => {
                drop(state);
                None
            }
        };
        if was_stalled {
            self.credit_work.notify_one();
        }
        match item? {
            Item::Message(buffered) => Some(buffered),
            // Only a stream subscription reports corrupt ranges.
            Item::Corrupt { .. } => None,
        }
    }

    /// Returns true if deliveries are waiting in the buffer. Stops watching it once there are none, unless the worker is
    /// stalled.
    pub fn check_buffer(&self) -> bool {
        let mut state = self.state.lock();
        let is_waiting = !state.buffer.is_empty();
        state.worker.record_check(is_waiting);
        let is_stalled = state.worker.is_stalled();
        self.buffer_watched.store(is_waiting || is_stalled, Ordering::Relaxed);
        let waker = state.waker.take_if(|_| is_stalled);
        drop(state);
        if is_stalled {
            self.progress.notify_waiters();
        }
        if let Some(waker) = waker {
            waker.wake();
        }
        is_waiting
    }

    /// Lets the driver fail a job whose worker cannot, because the handler blocks its thread.
    pub fn set_timeout_check(&self, taken: DeliveryHandle, check: TimeoutCheck) {
        let mut state = self.state.lock();
        if let Some(held) = state.held_mut(taken) {
            held.timeout_check = Some(check);
        }
    }

    /// Fails the jobs whose checks say so. Each keeps its slot until its handler has stopped.
    pub fn enforce_timeouts(&self) {
        let checks = Vec::from_iter(self.state.lock().taken.iter().filter_map(|(slot, held)| {
            Some((slot, held.lease, Arc::clone(held.timeout_check.as_ref()?)))
        }));
        // A check takes the job's own lock, so it runs outside that of the session.
        for (slot, lease, check) in checks {
            let Some(nack) = check() else { continue };
            let mut state = self.state.lock();
            let held = state.taken.get_mut(slot).filter(|it| it.lease == lease);
            let Some(held) = held else { continue };
            held.timeout_check = None;
            let session = held.session;
            let receipt = held.receipt.clone();
            let (Some(receipt), Ok(())) = (receipt, state.check_can_settle(session)) else {
                continue;
            };
            let nack = Settlement::Other(nack);
            state.settle.job(lease, receipt, nack, Report::None);
            state.lost.insert(lease, LostReason::ProcessingTimeout);
            drop(state);
            self.leases_lost.notify_waiters();
            log::defer(move || {
                tracing::warn!(
                    offset = lease.offset.0,
                    "a job has exceeded its timeout, and its handler cannot be stopped because a thread is blocked"
                )
            });
        }
    }
}

impl SessionState {
    /// Returns true if a stalled worker needs new streams, to revoke its credit or to give back its jobs.
    ///
    /// A job session's resume gives back the jobs that it does not name, at no cost to them. In any other session that
    /// would count as a delivery, so the buffer stays until the broker recalls it.
    pub(super) fn stall_needs_new_streams(&self, is_job_session: bool) -> bool {
        self.worker.is_stalled()
            && if self.buffer.is_empty() {
                self.received < self.granted.max_messages
            } else {
                is_job_session
            }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_whose_handlers_always_block_stops_stalling_until_it_has_caught_up() {
        let mut worker = WorkerState { is_worker: true, ..WorkerState::default() };
        let block = |worker: &mut WorkerState, checks: u32| {
            (0..checks).for_each(|_| worker.record_check(true));
            worker.record_run()
        };
        let stalls = [3 * STALL_CHECKS; 4].map(|checks| block(&mut worker, checks));
        assert_eq!(stalls, [true, true, false, false]);
        assert!(block(&mut worker, 4 * STALL_CHECKS), "a longer block");
        worker.record_check(false);
        assert!(block(&mut worker, STALL_CHECKS));
    }
}
