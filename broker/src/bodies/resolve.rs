//! Finds the bodies of a delivery, following references and mapping read errors to the delivery's own offsets.
//!
//! Most messages are stored at their own offset. A dead letter or a redriven message is a reference to the offset at
//! which it was first published.
//!
//! A short delivery is *scattered* unless it continues a sequential read. Scattered deliveries bypass read-ahead, so
//! jittered retries neither start it nor discard what it has read for the first deliveries between them.

use std::collections::VecDeque;
use std::iter::once;

use millpond_protocol::{Offset, TopicId};
use millpond_wal::storage::Storage;

use super::readahead::ReadAhead;
use super::scattered::{SPAN_MESSAGES_MAX, SPANS_MAX, Span};
use super::{BodyError, Run};
use crate::shard::io::DeliveryRun;

/// Why the first message of a delivery cannot be read.
pub enum Unreadable {
    /// Offsets `first..next` of the delivery's topic are corrupt. Skip the delivery's first `count` messages.
    Corrupt {
        first: Offset,
        next: Offset,
        count: u32,
    },
    /// The disk returns a read error for the delivery's first `count` messages.
    Disk {
        count: u32,
    },
    /// The message can be read only with a limit of at least `bytes`.
    TooLarge {
        bytes: u64,
    },
    /// The message has been removed since it was dispatched.
    Gone,
    Io(String),
}

/// Reads the bodies for one frame of a consumer's deliveries.
pub struct DeliveryReader<'a, S: Storage> {
    readahead: &'a mut ReadAhead<S>,
    /// The bodies of the next deliveries, in order. They fit into the rest of the frame, whose permit covers them.
    fetched: std::vec::IntoIter<(TopicId, Run)>,
}

impl<'a, S: Storage> DeliveryReader<'a, S> {
    pub fn new(readahead: &'a mut ReadAhead<S>) -> Self {
        readahead.release_if_unused();
        let fetched = Vec::new().into_iter();
        Self { readahead, fetched }
    }

    /// Reads up to `count` messages and about `bytes` bytes from the front of `delivery`, and at least one message.
    /// `following` are the deliveries that will be read next.
    pub async fn read(
        &mut self,
        delivery: &DeliveryRun,
        following: &VecDeque<DeliveryRun>,
        count: u32,
        bytes: usize,
    ) -> Result<Vec<Run>, Unreadable> {
        let Span { topic, offset, .. } = span_of(delivery);
        let next = self.fetched.next();
        let runs = match next.filter(|(of, run)| (*of, run.base) == (topic, offset)) {
            Some((_, run)) if run.count <= count => Ok(vec![run]),
            Some((_, run)) => Ok(vec![run.part(offset, count, bytes)]),
            None if self.is_scattered(delivery) => {
                self.fetch(delivery, following, count, bytes).await
            }
            None => {
                let read = self.readahead.read(topic, offset, count, bytes).await;
                return read.map_err(|error| unreadable(error, delivery));
            }
        };
        let runs = runs.map_err(|error| unreadable(error, delivery))?;
        if let Some(last) = runs.last().filter(|_| may_start_sequence(delivery)) {
            self.readahead.note_bypassed(topic, last.end());
        }
        Ok(runs)
    }

    /// Reads the front of a scattered delivery. If that needs the log, the scattered deliveries that directly follow are
    /// read in the same call.
    async fn fetch(
        &mut self,
        delivery: &DeliveryRun,
        following: &VecDeque<DeliveryRun>,
        count: u32,
        bytes: usize,
    ) -> Result<Vec<Run>, BodyError> {
        let bodies = self.readahead.bodies();
        let first = Span { count, ..span_of(delivery) };
        if let Some(runs) = bodies.cached(first.topic, first.offset, count, bytes) {
            return Ok(runs);
        }
        let following = following.iter().take_while(|run| self.is_scattered(run));
        let spans = once(first).chain(following.map(span_of));
        let spans = spans.take(SPANS_MAX).collect();
        let fetched = bodies.read_scattered(spans, bytes).await?;
        self.fetched = fetched.into_iter();
        Ok(Vec::from_iter(self.fetched.next().map(|(_, run)| run)))
    }

    fn is_scattered(&self, delivery: &DeliveryRun) -> bool {
        let is_next = self.readahead.is_next(delivery.topic, delivery.offset);
        delivery.count <= SPAN_MESSAGES_MAX && (delivery.elsewhere.is_some() || !is_next)
    }
}

/// Returns false for a reference, and for a single redelivery. A neighbor follows those only by chance.
fn may_start_sequence(delivery: &DeliveryRun) -> bool {
    delivery.elsewhere.is_none() && (delivery.delivery.0 <= 1 || delivery.count > 1)
}

/// Returns the offsets at which the bodies of a delivery are stored.
fn span_of(delivery: &DeliveryRun) -> Span {
    let (topic, offset) = match &delivery.elsewhere {
        Some(reference) => (reference.topic, reference.offset),
        None => (delivery.topic, delivery.offset),
    };
    let count = delivery.count;
    Span { topic, offset, count }
}

fn unreadable(error: BodyError, delivery: &DeliveryRun) -> Unreadable {
    match error {
        // The error names offsets of the referenced topic. In the delivery's topic, only this one is affected.
        BodyError::Damaged { .. } if delivery.elsewhere.is_some() => {
            Unreadable::Corrupt { first: delivery.offset, next: delivery.offset.next(), count: 1 }
        }
        BodyError::Damaged { first, next } => {
            let affected = next.0.saturating_sub(delivery.offset.0);
            Unreadable::Corrupt {
                first: first.max(delivery.offset),
                next,
                count: affected.min(u64::from(delivery.count)).max(1) as u32,
            }
        }
        BodyError::Unreadable { offsets, .. } => {
            let affected = offsets.end.0.saturating_sub(span_of(delivery).offset.0);
            Unreadable::Disk { count: affected.min(u64::from(delivery.count)).max(1) as u32 }
        }
        BodyError::TooLarge { bytes } => Unreadable::TooLarge { bytes },
        BodyError::Gone(_) => Unreadable::Gone,
        BodyError::Io(text) => Unreadable::Io(text),
    }
}
