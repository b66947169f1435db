//! Publishes as fast as the broker acknowledges, with a fixed number of messages in flight.

use std::collections::VecDeque;
use std::time::Instant;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use millpond_client::{Client, Error, Message, Producer, Receipt, TopicConfig};

use super::Completed;

/// Publishes round-robin over a set of producers, with at most `window` messages in flight in total.
pub struct Pipeline {
    producers: Vec<Producer>,
    make: MakeMessage,
    window: usize,
    sample_every: u64,
    sent: u64,
    /// The total at which [`run`](Self::run) stops sending.
    sent_max: u64,
    next_producer: usize,
    in_flight: VecDeque<PendingPublish>,
}

/// Builds the nth message.
type MakeMessage = Box<dyn Fn(u64) -> Message + Send>;

struct PendingPublish {
    receipt: Receipt,
    /// When the message was enqueued, if its latency is sampled.
    since: Option<Instant>,
}

impl Pipeline {
    /// Creates the topics `load-0`, `load-1`, … and opens a producer for each.
    pub async fn open(
        client: &Client,
        topics: usize,
        message_bytes: usize,
        window: usize,
    ) -> Result<Self, Error> {
        let producers = stream::iter(0..topics)
            .map(|nth| async move { open(client, &topic(nth)).await })
            .buffered(OPENING_MAX)
            .try_collect()
            .await?;
        Ok(Self::with_producers(producers, message(message_bytes), window))
    }

    /// Returns a pipeline that publishes copies of `message`.
    pub fn with_producers(producers: Vec<Producer>, message: Message, window: usize) -> Self {
        Self {
            producers,
            make: Box::new(move |_| message.clone()),
            window,
            sample_every: SAMPLE_EVERY,
            sent: 0,
            sent_max: u64::MAX,
            next_producer: 0,
            in_flight: VecDeque::with_capacity(window),
        }
    }

    /// Builds each message with `make` instead.
    pub fn with_messages(mut self, make: impl Fn(u64) -> Message + Send + 'static) -> Self {
        self.make = Box::new(make);
        self
    }

    /// Records the latency of every message instead of a sample.
    pub fn timing_every_message(mut self) -> Self {
        self.sample_every = 1;
        self
    }

    /// Lets [`run`](Self::run) send only until `total` messages have been sent since the pipeline was made.
    pub fn send_at_most(&mut self, total: u64) {
        self.sent_max = total;
    }

    /// Returns the number of messages that were sent, including those in flight.
    pub fn sent(&self) -> u64 {
        self.sent
    }

    /// Publishes the given number of messages, and waits for all acks.
    pub async fn publish(&mut self, messages: u64) -> Result<(), Error> {
        for _ in 0..messages {
            if self.in_flight.len() == self.window
                && let Some(PendingPublish { receipt, .. }) = self.in_flight.pop_front()
            {
                receipt.await?;
            }
            self.push().await?;
        }
        self.drain().await?;
        Ok(())
    }

    /// Publishes until `end` or `messages_max` acks, and returns the number of acks. Messages still in flight are not
    /// counted.
    pub async fn run(
        &mut self,
        end: Instant,
        messages_max: u64,
        mut completed: Option<&mut Completed>,
    ) -> Result<u64, Error> {
        let mut acked = 0;
        while acked < messages_max {
            self.fill().await?;
            let Some(PendingPublish { receipt, since }) = self.in_flight.pop_front() else {
                break;
            };
            receipt.await?;
            acked += 1;
            if let Some(completed) = &mut completed {
                completed.operations += 1;
            }
            if let Some(since) = since {
                let now = Instant::now();
                if let Some(completed) = &mut completed {
                    completed.latencies.record(now - since);
                }
                if now >= end {
                    break;
                }
            }
        }
        Ok(acked)
    }

    /// Waits for all messages in flight, and returns their number.
    pub async fn drain(&mut self) -> Result<u64, Error> {
        let mut acked = 0;
        while let Some(PendingPublish { receipt, .. }) = self.in_flight.pop_front() {
            receipt.await?;
            acked += 1;
        }
        Ok(acked)
    }

    /// Waits for all messages in flight, and closes the producers.
    pub async fn finish(mut self) -> Result<(), Error> {
        self.drain().await?;
        for producer in self.producers {
            producer.close().await?;
        }
        Ok(())
    }

    async fn fill(&mut self) -> Result<(), Error> {
        while self.in_flight.len() < self.window && self.sent < self.sent_max {
            self.push().await?;
        }
        Ok(())
    }

    async fn push(&mut self) -> Result<(), Error> {
        let since = self.sent.is_multiple_of(self.sample_every).then(Instant::now);
        let message = (self.make)(self.sent);
        let receipt = self.producers[self.next_producer].enqueue(message).await?;
        self.in_flight.push_back(PendingPublish { receipt, since });
        self.sent += 1;
        self.next_producer += 1;
        if self.next_producer == self.producers.len() {
            self.next_producer = 0;
        }
        Ok(())
    }
}

/// Returns the name of the nth topic that [`Pipeline::open`] creates.
pub fn topic(nth: usize) -> String {
    format!("load-{nth}")
}

/// Returns a message with a payload of the given size.
pub fn message(bytes: usize) -> Message {
    Message::new(Bytes::from(vec![0x5a; bytes]))
}

/// Creates a topic and opens a producer for it.
pub async fn open(client: &Client, topic: &str) -> Result<Producer, Error> {
    client.create_topic(topic, TopicConfig::default()).await?;
    client.producer(topic).open().await
}

/// Producers opened concurrently.
pub const OPENING_MAX: usize = 64;
/// By default, latency is sampled for one in this many messages.
const SAMPLE_EVERY: u64 = 64;
