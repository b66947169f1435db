//! Works through a backlog and acks each message individually. A message counts once its ack is durable.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Instant;

use millpond_client::{Delivery, Error, SettleReceipt, SubscribeBuilder, Subscription};

use super::Completed;

/// A consumer and its acks in flight.
pub struct AckingConsumer {
    deliveries: Subscription,
    /// Backlog messages not yet received.
    left: u64,
    received: u64,
    in_flight: VecDeque<PendingAck>,
}

struct PendingAck {
    receipt: SettleReceipt,
    /// When the ack was sent, if its latency is sampled.
    since: Option<Instant>,
}

enum Event {
    Delivered(Delivery),
    /// The oldest ack in flight is durable.
    AckDurable,
}

impl AckingConsumer {
    /// Opens a consumer of a subscription that has at least `backlog` messages.
    pub async fn open(subscribe: SubscribeBuilder, backlog: u64) -> Result<Self, Error> {
        Ok(Self {
            deliveries: subscribe.prefetch(PREFETCH).open().await?,
            left: backlog,
            received: 0,
            in_flight: VecDeque::new(),
        })
    }

    /// Consumes until `end`, or until it has received `messages_max` messages or the whole backlog.
    pub async fn run(
        &mut self,
        end: Instant,
        messages_max: u64,
        mut completed: Option<&mut Completed>,
    ) -> Result<(), Error> {
        let minimum = self.left.saturating_sub(messages_max);
        while self.left > minimum {
            match self.next().await? {
                Event::Delivered(delivery) => {
                    let since = self.received.is_multiple_of(SAMPLE_EVERY).then(Instant::now);
                    let receipt = delivery.ack_later();
                    self.in_flight.push_back(PendingAck { receipt, since });
                    self.received += 1;
                    self.left -= 1;
                }
                Event::AckDurable => {
                    let since = self.in_flight.pop_front().and_then(|ack| ack.since);
                    count(completed.as_deref_mut(), since);
                    if since.is_some() && Instant::now() >= end {
                        break;
                    }
                }
            }
        }
        Ok(())
    }

    /// Waits for all acks in flight.
    pub async fn drain(&mut self, mut completed: Option<&mut Completed>) -> Result<(), Error> {
        while let Some(PendingAck { receipt, since }) = self.in_flight.pop_front() {
            receipt.await?;
            count(completed.as_deref_mut(), since);
        }
        Ok(())
    }

    /// Closes the consumer.
    pub async fn finish(self) {
        self.deliveries.close().await;
    }

    /// Returns the number of backlog messages not yet received.
    pub fn left(&self) -> u64 {
        self.left
    }

    /// Waits for a delivery or a durable ack. Deliveries take priority, except every [`POLL_ACKS_EVERY`] messages.
    async fn next(&mut self) -> Result<Event, Error> {
        let may_receive = self.in_flight.len() < IN_FLIGHT_MAX;
        let acks_first = self.received.is_multiple_of(POLL_ACKS_EVERY);
        poll_fn(|context| {
            for poll_acks in [acks_first, !acks_first] {
                if poll_acks {
                    if let Some(oldest) = self.in_flight.front_mut()
                        && let Poll::Ready(result) = Pin::new(&mut oldest.receipt).poll(context)
                    {
                        return Poll::Ready(result.map(|()| Event::AckDurable));
                    }
                } else if may_receive
                    && let Poll::Ready(next) = pin!(self.deliveries.next()).poll(context)
                {
                    return Poll::Ready(next.unwrap_or(Err(Error::Closed)).map(Event::Delivered));
                }
            }
            Poll::Pending
        })
        .await
    }
}

fn count(completed: Option<&mut Completed>, since: Option<Instant>) {
    if let Some(completed) = completed {
        completed.operations += 1;
        if let Some(since) = since {
            completed.latencies.record(since.elapsed());
        }
    }
}

/// The number of deliveries that the consumer buffers.
pub const PREFETCH: u32 = 4_096;
/// Maximum number of acks that are not yet durable.
const IN_FLIGHT_MAX: usize = 16_384;
/// Acks are polled after this many deliveries, or whenever no delivery is ready.
const POLL_ACKS_EVERY: u64 = 64;
/// Latency is sampled for one in this many acks.
const SAMPLE_EVERY: u64 = 16;
