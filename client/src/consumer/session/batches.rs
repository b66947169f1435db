//! Collects messages until a batch is full or due.
//!
//! A queue's deliveries are taken as they arrive, because the broker recalls those that are not started. Their processing
//! timeouts are extended while the batch waits, and restart when it is complete. A stream has no leases, so its messages stay
//! in the buffer, where a purge, a seek or a takeover can still discard them.

use std::collections::VecDeque;
use std::pin::pin;
use std::task::{Context, Poll};
use std::time::Duration;

use millpond_protocol::control::Outcome;
use millpond_protocol::{Offset, SubscriptionMode};
use parking_lot::MutexGuard;
use tokio::time::{Instant, sleep};

use super::extensions::Extension;
use super::{BufferedDelivery, Item, Phase, Session, SessionState};
use crate::consumer::batch_limits::BatchLimits;
use crate::consumer::settle::{Report, Settlement};
use crate::error::Error;

/// A batch that was collected within the processing timeout divided by this needs no restart of its timeouts.
const NEGLIGIBLE_PART: u32 = 100;

/// An incomplete batch. It belongs to the consumer's handle, so that it outlives a cancelled call.
#[derive(Default)]
pub struct Collection {
    /// Always empty for a stream.
    deliveries: VecDeque<BufferedDelivery>,
    bytes: u64,
    /// When its first message was seen.
    since: Option<Instant>,
}

/// Whether a stream's reader wants to learn when it becomes active, and when that ends.
#[derive(Copy, Clone, PartialEq, Eq)]
pub enum RoleChanges {
    Report,
    Skip,
}

pub enum StreamItem {
    Activated {
        from: Offset,
    },
    /// Never empty.
    Messages(Vec<BufferedDelivery>),
    Revoked,
}

impl Collection {
    pub fn is_empty(&self) -> bool {
        self.deliveries.is_empty()
    }

    /// Repeats `poll` until it is ready, and also when the batch becomes due.
    pub async fn complete<T>(
        &mut self,
        limits: BatchLimits,
        mut poll: impl FnMut(&mut Self, &mut Context<'_>) -> Poll<T>,
    ) -> T {
        let mut timer = pin!(sleep(Duration::ZERO));
        std::future::poll_fn(|context| {
            loop {
                let was_due = self.is_due(limits);
                let polled = poll(self, context);
                let Some(since) = self.since.filter(|_| polled.is_pending() && !was_due) else {
                    return polled;
                };
                timer.as_mut().reset(since + limits.wait);
                if timer.as_mut().poll(context).is_pending() {
                    return Poll::Pending;
                }
            }
        })
        .await
    }

    fn is_due(&self, limits: BatchLimits) -> bool {
        self.since.is_some_and(|since| since.elapsed() >= limits.wait)
    }

    fn set_has_messages(&mut self, has_messages: bool) {
        self.since = has_messages.then(|| self.since.unwrap_or_else(Instant::now));
    }
}

impl Session {
    /// Raises the prefetch so that a batch fits.
    pub fn grow_prefetch(&self, limits: BatchLimits) {
        let mut state = self.state.lock();
        // A stream's credit is granted in steps, so it needs some to spare.
        let factor = if state.mode == SubscriptionMode::Stream { 2 } else { 1 };
        let messages = limits.messages * factor;
        let bytes = limits.bytes.saturating_mul(factor);
        let prefetch = &mut state.prefetch;
        if messages > prefetch.messages || bytes > prefetch.bytes {
            prefetch.messages = prefetch.messages.max(messages);
            prefetch.bytes = prefetch.bytes.max(bytes);
            drop(state);
            self.credit_work.notify_one();
        }
    }

    /// Polls for a batch of a queue. It is never empty.
    pub fn poll_batch(
        &self,
        collection: &mut Collection,
        limits: BatchLimits,
        context: &Context<'_>,
    ) -> Poll<Result<Vec<BufferedDelivery>, Error>> {
        let mut state = self.state.lock();
        let outstanding = state.outstanding;
        state.discard_lost(collection);
        let held = collection.deliveries.len();
        state.collect(collection, limits);
        let has_grown = collection.deliveries.len() > held;
        let has_changed = has_grown || state.outstanding != outstanding;
        let polled = if state.is_complete(collection, limits) {
            Poll::Ready(Ok(state.hand_over(collection, limits)))
        } else if state.phase != Phase::Open {
            Poll::Ready(Err(state.take_error().unwrap_or(Error::Closed)))
        } else {
            if has_grown && state.extend_while_waiting(collection, held, limits) {
                self.extension_added.notify_one();
            }
            state.set_waker(context);
            Poll::Pending
        };
        let has_settlements = state.settle.has_next();
        if has_changed {
            self.wake_credit_writer(state);
        } else {
            drop(state);
        }
        if has_settlements {
            self.settle_work.notify_one();
        }
        polled
    }

    /// Gives back the deliveries of an incomplete batch.
    pub fn release_collected(&self, collection: &mut Collection) {
        for delivery in std::mem::take(collection).deliveries {
            let release = Settlement::Other(Outcome::Release { delay_ms: None });
            // If the session has ended, the broker has released it already.
            let _ = self.settle(delivery.handle(), release, Report::None);
        }
    }

    /// Polls for a batch of a stream, or for a change of its role.
    pub fn poll_stream(
        &self,
        collection: &mut Collection,
        limits: BatchLimits,
        role_changes: RoleChanges,
        context: &Context<'_>,
    ) -> Poll<Result<StreamItem, Error>> {
        let mut state = self.state.lock();
        if role_changes == RoleChanges::Report
            && let Some(change) = state.take_role_change()
        {
            drop(state);
            collection.set_has_messages(false);
            self.progress.notify_waiters();
            return Poll::Ready(Ok(change));
        }
        let may_read = role_changes == RoleChanges::Skip || state.stream.is_reported_active;
        collection
            .set_has_messages(may_read && !state.buffer.is_empty() && !state.withholds_buffer());
        if collection.since.is_some() && (collection.is_due(limits) || state.fills_batch(limits)) {
            let taken = state.take_from_stream(limits);
            collection.set_has_messages(false);
            self.wake_credit_writer(state);
            return Poll::Ready(taken.map(StreamItem::Messages));
        }
        if state.phase != Phase::Open {
            return Poll::Ready(Err(state.take_error().unwrap_or(Error::Closed)));
        }
        state.set_waker(context);
        Poll::Pending
    }

    fn wake_credit_writer(&self, mut state: MutexGuard<'_, SessionState>) {
        let is_notified = std::mem::replace(&mut state.notified.credit, true);
        drop(state);
        if !is_notified {
            self.credit_work.notify_one();
        }
    }
}

/// The batches of a queue.
impl SessionState {
    fn discard_lost(&mut self, collection: &mut Collection) {
        let oldest = collection.deliveries.front();
        if self.lost.is_empty() && oldest.is_none_or(|it| it.session == self.resume.session) {
            return;
        }
        collection.deliveries.retain(|delivery| {
            let is_lost = self.lost_reason(delivery.handle()).is_some();
            if is_lost {
                self.free(delivery.handle());
                collection.bytes -= delivery.bytes();
            }
            !is_lost
        });
    }

    /// Takes the buffered deliveries that fit.
    fn collect(&mut self, collection: &mut Collection, limits: BatchLimits) {
        if !self.withholds_buffer() {
            while let Some(delivery) =
                self.take_fitting(limits, collection.deliveries.len(), collection.bytes)
            {
                collection.bytes += delivery.bytes();
                collection.deliveries.push_back(delivery);
            }
        }
        collection.set_has_messages(!collection.is_empty());
    }

    fn is_complete(&self, collection: &Collection, limits: BatchLimits) -> bool {
        let may_settle = matches!(self.phase, Phase::Open | Phase::Detached);
        if collection.is_empty() || !may_settle || self.contact.is_cut_off() {
            return false;
        }
        // No more will come before the broker or the client has shut down.
        if self.paused || self.phase == Phase::Detached {
            return true;
        }
        // A delivery that is still buffered has not fitted.
        let is_full = !self.buffer.is_empty()
            || limits.is_reached(collection.deliveries.len() as u64, collection.bytes)
            || self.taken_total >= self.prefetch.total;
        (is_full || collection.is_due(limits)) && !self.is_buffer_in_doubt()
    }

    /// Makes the timeouts of the deliveries from index `first` on outlast the wait. Returns true if that takes extensions.
    fn extend_while_waiting(
        &mut self,
        collection: &Collection,
        first: usize,
        limits: BatchLimits,
    ) -> bool {
        let waited = collection.since.map_or(Duration::ZERO, |since| since.elapsed());
        let timeout = self.processing_timeout();
        let needed = limits.wait.saturating_sub(waited) + timeout / 2;
        let Some(extension) = Extension::covering(needed, timeout) else {
            return false;
        };
        for delivery in collection.deliveries.range(first..) {
            self.taken[delivery.slot].extension = Some(extension);
        }
        true
    }

    /// Removes a batch from the collection, which has more only if an earlier call had higher limits.
    fn hand_over(
        &mut self,
        collection: &mut Collection,
        limits: BatchLimits,
    ) -> Vec<BufferedDelivery> {
        let negligible = self.processing_timeout() / NEGLIGIBLE_PART;
        let has_waited = collection.since.is_some_and(|since| since.elapsed() > negligible);
        let mut batch = Vec::with_capacity(collection.deliveries.len());
        let mut bytes = 0;
        while let Some(next) = collection.deliveries.front()
            && limits.admits(batch.len(), bytes + next.bytes())
        {
            bytes += next.bytes();
            self.taken[next.slot].extension = None;
            if has_waited {
                // A failure shows when the delivery is settled.
                let _ = self.restart_timeout(next.handle());
            }
            batch.extend(collection.deliveries.pop_front());
        }
        collection.bytes -= bytes;
        collection.set_has_messages(!collection.is_empty());
        batch
    }

    /// Takes the first buffered item, if it is a message that fits into a batch which has this count and size so far.
    fn take_fitting(
        &mut self,
        limits: BatchLimits,
        count: usize,
        bytes: u64,
    ) -> Option<BufferedDelivery> {
        match self.buffer.pop_front()? {
            Item::Message(mut next) if limits.admits(count, bytes + next.bytes()) => {
                self.start_delivery(&mut next);
                Some(next)
            }
            other => {
                self.buffer.push_front(other);
                None
            }
        }
    }
}

/// The batches and the roles of a stream.
impl SessionState {
    /// Returns the next change of role that the application has not been told of.
    fn take_role_change(&mut self) -> Option<StreamItem> {
        let is_reading = self.is_active() && self.stream.seek_pending.is_none();
        let stream = &mut self.stream;
        let is_reported = stream.activation.is_some_and(|it| it.is_reported);
        if !stream.is_reported_active {
            let activation = stream.activation.as_mut().filter(|_| is_reading)?;
            activation.is_reported = true;
            stream.is_reported_active = true;
            return Some(StreamItem::Activated { from: activation.from });
        }
        if is_reading && is_reported {
            return None;
        }
        stream.is_reported_active = false;
        if is_reported {
            // The application now discards the work that it has not saved. So even a session that is resumed must start again
            // at the committed offset, as it does after a seek.
            stream.seek_pending.get_or_insert(self.generation);
        }
        Some(StreamItem::Revoked)
    }

    /// Returns true if waiting would not make the batch at the front of the buffer larger.
    fn fills_batch(&self, limits: BatchLimits) -> bool {
        let has_corrupt_range = self.buffer.len() as u64 > self.outstanding;
        has_corrupt_range
            || limits.is_reached(self.outstanding, self.outstanding_bytes)
            || self.taken_total + self.outstanding >= self.prefetch.total
    }

    /// Takes the messages before the next corrupt range, or that range if it comes first.
    fn take_from_stream(&mut self, limits: BatchLimits) -> Result<Vec<BufferedDelivery>, Error> {
        if let Some(&Item::Corrupt { first, next }) = self.buffer.front() {
            self.buffer.pop_front();
            self.stream.record_taken(next);
            return Err(Error::Corrupt { first, next });
        }
        let mut batch = Vec::with_capacity(self.outstanding.min(limits.messages) as usize);
        let mut bytes = 0;
        while let Some(message) = self.take_fitting(limits, batch.len(), bytes) {
            bytes += message.bytes();
            batch.push(message);
        }
        Ok(batch)
    }
}
