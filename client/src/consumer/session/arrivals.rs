//! Applies the broker's deliveries, notices and settlement responses to a session.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use millpond_protocol::control::{
    ConsumerNotice, LeaseName, LostReason, Outcome, Settled, StreamHistory,
};
use millpond_protocol::hot::Delivered;
use millpond_protocol::{ErrorCode, SubscriptionMode, WireError};

use super::{BufferedDelivery, Item, NO_SESSION, OrphanedLease, Phase, Session, SessionState};
use crate::completion::Wakeups;
use crate::limits::LOST_LEASES_MAX;
use crate::log;
use crate::transport::io::StreamEnd;

impl Session {
    /// Adds the messages of a deliver frame to the buffer.
    pub fn delivered(&self, delivered: Vec<Delivered>) -> Result<(), StreamEnd> {
        let mut state = self.state.lock();
        if state.mode == SubscriptionMode::Stream && state.stream.history.is_none() {
            let text = "it delivered a stream's messages before it activated the consumer";
            return Err(StreamEnd::Malformed(text.to_owned()));
        }
        let orphans = state.orphans.len();
        let expected = state.buffer.len() + delivered.len();
        if state.outstanding == 0 {
            state.contact.record_first_lease();
        }
        for delivered in delivered {
            state.receive(delivered);
        }
        let orphan_returned = state.orphans.len() < orphans;
        let is_all_buffered = state.buffer.len() == expected;
        let starts_watch = state.mode == SubscriptionMode::Queue
            && !self.buffer_watched.swap(true, Ordering::Relaxed);
        self.begin_gathering(&mut state);
        let waker = state.waker.take();
        drop(state);
        if !is_all_buffered {
            // The application will never take a discarded delivery, so nothing else would return its credit.
            self.credit_work.notify_one();
        }
        if orphan_returned {
            self.progress.notify_waiters();
        }
        if orphan_returned || starts_watch {
            self.settle_work.notify_one();
        }
        if let Some(waker) = waker {
            waker.wake();
        }
        Ok(())
    }

    /// Returns true if deliveries may be waiting in the buffer. Signals `settle_work` when that becomes true.
    pub fn is_buffer_watched(&self) -> bool {
        self.buffer_watched.load(Ordering::Relaxed)
    }

    pub fn notice(
        &self,
        notice: ConsumerNotice,
        history: Option<StreamHistory>,
    ) -> Result<(), StreamEnd> {
        let mut state = self.state.lock();
        match notice {
            ConsumerNotice::LeasesLost { leases, .. } if state.mode == SubscriptionMode::Stream => {
                if let [first, last] = leases[..] {
                    state.purged(first.offset..=last.offset);
                }
            }
            ConsumerNotice::LeasesLost { leases, reason } => state.leases_lost(leases, reason),
            ConsumerNotice::Active { from } => {
                let deleted = || WireError::new(ErrorCode::Deleted, "the subscription was deleted");
                state.activated(from, history.ok_or_else(deleted).map_err(StreamEnd::Refused)?);
            }
            ConsumerNotice::Standby => {
                state.stream.active = Some(false);
                state.stream.activation = None;
                state.clear_buffer();
            }
            ConsumerNotice::Paused { reason } if reason.is_empty() => {
                log::defer(move || tracing::info!("deliveries have resumed"));
            }
            ConsumerNotice::Paused { reason } => {
                log::defer(move || tracing::info!(reason, "deliveries are paused"));
            }
            // A resumed stream repeats corrupt ranges that have already been reported to the application.
            ConsumerNotice::Corrupt { next, .. } if next <= state.stream.skip_below => {}
            ConsumerNotice::Corrupt { first, next } => {
                state.stream.next = next;
                state.buffer.push_back(Item::Corrupt { first, next });
            }
        }
        let waker = state.waker.take();
        drop(state);
        self.credit_work.notify_one();
        self.settle_work.notify_one();
        self.leases_lost.notify_waiters();
        self.progress.notify_waiters();
        if let Some(waker) = waker {
            waker.wake();
        }
        Ok(())
    }

    pub fn settled(&self, settled: &Settled) -> Result<(), String> {
        let mut wakeups = Wakeups::default();
        let mut state = self.state.lock();
        let was_withholding_credit = state.awaits_responses();
        let result = state.settle.settled(settled, &mut wakeups);
        if let Ok(Some(next)) = result {
            state.stream.committed = state.stream.committed.max(next);
        }
        let is_last = state.settle.pending() == 0;
        let may_close = state.phase == Phase::Detached && is_last;
        // Only a seek, a broker shutdown or a closing session waits for the last response. In other cases the
        // notification would wake the driver task for nothing.
        let may_wait =
            state.mode == SubscriptionMode::Stream || state.paused || state.phase != Phase::Open;
        drop(state);
        wakeups.wake();
        if may_close {
            self.settle_work.notify_one();
        }
        if was_withholding_credit {
            self.credit_work.notify_one();
        }
        if is_last && may_wait {
            self.progress.notify_waiters();
        }
        result.map(|_| ())
    }
}

impl SessionState {
    fn receive(&mut self, delivered: Delivered) {
        let buffered = BufferedDelivery {
            delivered,
            session: self.resume.session,
            slot: 0,
            ordinal: self.received,
            generation: self.generation,
            history: self.stream.history.clone(),
        };
        // Every delivery uses credit, including those that the checks below discard.
        let bytes = buffered.bytes();
        self.received += 1;
        self.received_bytes += bytes;
        if self.mode == SubscriptionMode::Stream {
            let offset = buffered.delivered.meta.offset;
            self.stream.active = Some(true);
            // A resumed stream repeats the messages after the last commit.
            if offset < self.stream.skip_below {
                return;
            }
            self.stream.next = offset.next();
        }
        if self.phase != Phase::Open {
            // The broker releases it when the session ends.
            return;
        }
        if let Some(orphan) = self.orphans.remove(&buffered.lease()) {
            return self.orphan_redelivered(&buffered, orphan);
        }
        if self.lost.remove(&buffered.lease()).is_some() {
            // The notice of its loss arrived first. Discard it, and count it as started once all earlier ones are.
            return self.advance_started();
        }
        self.outstanding += 1;
        self.outstanding_bytes += bytes;
        self.buffer.push_back(Item::Message(buffered));
    }

    /// Handles the redelivery, under the same name, of a lease that the broker lost in a crash.
    fn orphan_redelivered(&mut self, buffered: &BufferedDelivery, orphan: OrphanedLease) {
        let lease = buffered.lease();
        match orphan {
            // The broker runs on an older copy of its data, and has given the offset to another message. Any settlement
            // of this session might finish the wrong one, so the consumer continues in a new session.
            OrphanedLease::Active(at) if at != buffered.delivered.meta.published_at => {
                self.resume.session = NO_SESSION;
                self.paused = true;
            }
            // The application is already processing it, so it is not buffered again. It counts as started once all
            // earlier deliveries do.
            OrphanedLease::Active(_) => {
                // The lease is valid again, unless a notice with another reason overtook this delivery.
                if self.lost.get(&lease) == Some(&LostReason::LeaseExpired) {
                    self.lost.remove(&lease);
                }
                self.advance_started();
            }
            // If the earlier settlement took effect, this release is refused. Otherwise the message comes back with the
            // next delivery number.
            OrphanedLease::Settled => {
                let release = Outcome::Release { delay_ms: None };
                self.settle.settle(lease, release);
            }
        }
    }

    fn leases_lost(&mut self, leases: Vec<LeaseName>, reason: LostReason) {
        // Drop the buffered deliveries that the notice names. The remaining names belong to deliveries that the
        // application holds or that are still in flight, and are remembered in `lost`.
        let mut removed: BTreeSet<LeaseName> = leases.into_iter().collect();
        let mut unstarted_jobs = Vec::new();
        self.retain(|buffered| {
            let is_lost = removed.remove(&buffered.lease());
            if is_lost && buffered.receipt().is_some() {
                unstarted_jobs.push(buffered.lease());
            }
            !is_lost
        });
        // A cancelled job keeps its place under limits and keys until its worker has settled it.
        for lease in unstarted_jobs {
            self.settle.settle(lease, Outcome::Release { delay_ms: None });
        }
        self.advance_started();
        if self.outstanding == 0 && self.received >= self.lost_until {
            // No delivery from an earlier notice is still held or in flight.
            self.lost.clear();
        }
        self.lost_until = self.granted.max_messages;
        if self.lost.len() + removed.len() <= LOST_LEASES_MAX {
            self.lost.extend(removed.into_iter().map(|lease| (lease, reason)));
        }
    }
}
