//! Measures publishing, either pipelined over one or more producers or one message at a time. Other workloads use
//! [`Pipeline`] to fill topics.

use std::time::Instant;

use anyhow::Result;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use millpond_client::{Client, Producer, TopicConfig};
pub use millpond_drill::bench::publish::{OPENING_MAX, Pipeline, message, open, topic};

use crate::harness::broker::Bench;
use crate::harness::driver::{self, Load};
use crate::harness::sample::{Meter, Sample};
use crate::harness::settings::WINDOW_DEEP;

/// Measures publishing to one topic with `window` messages in flight in total, rotating over the producers.
pub async fn pipelined(
    bench: &Bench<'_>,
    producers: usize,
    message_bytes: usize,
    window: usize,
) -> Result<Sample> {
    let client = bench.connect("bench-publisher").await?;
    let opened = open_producers(&client, &topic(0), producers).await?;
    let pipeline = Pipeline::with_producers(opened, message(message_bytes), window);
    let sample =
        driver::measure(bench.settings.timing, message_bytes, pipeline, bench.server()).await;
    client.close().await?;
    sample
}

/// Measures one producer with one message in flight.
pub async fn single_message(bench: &Bench<'_>) -> Result<Sample> {
    let single_message = SingleMessage::open(bench).await?;
    driver::measure(
        bench.settings.timing,
        SingleMessage::MESSAGE_BYTES,
        single_message,
        bench.server(),
    )
    .await
}

/// A load that waits for each message to be durable before it sends the next.
pub struct SingleMessage {
    client: Client,
    producer: Producer,
}

impl SingleMessage {
    pub const MESSAGE_BYTES: usize = 1_024;

    pub async fn open(bench: &Bench<'_>) -> Result<Self> {
        let client = bench.connect("bench-publisher").await?;
        let producer = open(&client, "alone").await?;
        Ok(Self { client, producer })
    }
}

impl Load for SingleMessage {
    async fn work(&mut self, end: Instant, _: u64, mut meter: Option<&mut Meter>) -> Result<()> {
        let message = message(Self::MESSAGE_BYTES);
        while Instant::now() < end {
            let began = Instant::now();
            self.producer.send(message.clone()).await?;
            if let Some(meter) = &mut meter {
                meter.record(began.elapsed());
                meter.count(1);
            }
        }
        Ok(())
    }

    async fn end_turn(&mut self) -> Result<()> {
        Ok(())
    }

    async fn close(self) -> Result<()> {
        self.client.close().await?;
        Ok(())
    }
}

impl Load for Pipeline {
    async fn work(
        &mut self,
        end: Instant,
        messages_max: u64,
        meter: Option<&mut Meter>,
    ) -> Result<()> {
        self.run(end, messages_max, meter.map(Meter::completed)).await?;
        Ok(())
    }

    async fn end_turn(&mut self) -> Result<()> {
        self.drain().await?;
        Ok(())
    }

    async fn close(self) -> Result<()> {
        Ok(self.finish().await?)
    }
}

/// Returns [`WINDOW_DEEP`], reduced for large messages to fit [`WINDOW_BYTES_MAX`].
pub fn window_deep(message_bytes: usize) -> usize {
    (WINDOW_DEEP as usize).min(WINDOW_BYTES_MAX / message_bytes)
}

/// Creates a topic and opens several producers for it.
pub async fn open_producers(
    client: &Client,
    topic: &str,
    producers: usize,
) -> Result<Vec<Producer>> {
    client.create_topic(topic, TopicConfig::default()).await?;
    let opening = stream::iter(0..producers).map(|_| client.producer(topic).open());
    Ok(opening.buffered(OPENING_MAX).try_collect().await?)
}

/// Maximum size of a deep window. A client's producer can buffer half of this.
const WINDOW_BYTES_MAX: usize = 64 << 20;
/// Payload size of a small message.
pub const MESSAGE_BYTES_SMALL: usize = 128;
