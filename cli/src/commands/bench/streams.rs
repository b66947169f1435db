//! One consumer reads a backlog through a stream subscription, and commits its offset at intervals.

use std::time::Instant;

use futures_util::stream::{FuturesOrdered, StreamExt, TryStreamExt};
use millpond_client::{Offset, StreamSubscription};
use millpond_drill::bench::consume::PREFETCH;

use super::workloads::{Bench, Measurement, SUBSCRIPTION, Workload, in_time, received};
use crate::failure::Failure;

impl Bench {
    /// Publishes a backlog and reads it. The time lasts until the last commit is durable, and the latencies are the commits'.
    pub async fn streams(&self, topic: &str) -> Result<Vec<Measurement>, Failure> {
        let (published, backlog) = self.publish(topic).await?;
        let mut meter = self.meter(Workload::Stream, topic);
        let subscribing = self.consumer.subscribe(topic, SUBSCRIPTION);
        let mut stream = subscribing.prefetch(PREFETCH).open_stream().await?;
        let mut read = 0;
        let mut commits = FuturesOrdered::new();
        let commit_every = (COMMIT_BYTES / self.size).clamp(1, COMMIT_MESSAGES) as u64;
        while read < backlog && meter.next_slice().is_some() {
            let next = backlog.min(read + commit_every);
            while read < next {
                tokio::select! {
                    biased;
                    Some(latency) = commits.next() => meter.completed.latencies.record(latency?),
                    count = read_after(&mut stream, read) => read = count?,
                }
            }
            meter.completed.operations = read;
            let since = Instant::now();
            let receipt = stream.commit(Offset(read));
            commits.push_back(async move { receipt.await.map(|()| since.elapsed()) });
        }
        while let Some(latency) = in_time(commits.try_next()).await? {
            meter.completed.latencies.record(latency);
        }
        let streamed = meter.stop();
        stream.close().await;
        self.check_backlog(topic, backlog - read).await?;
        Ok(vec![published, streamed])
    }
}

/// Receives a message, and returns the number of different ones so far. A failover may repeat messages, but skips none.
/// Cancel-safe.
async fn read_after(stream: &mut StreamSubscription, read: u64) -> Result<u64, Failure> {
    let message = received(stream.next()).await?;
    match message.offset().0 {
        offset if offset <= read => Ok(read.max(offset + 1)),
        offset => {
            Err(Failure::Incomplete(format!("the stream went from offset {read} to {offset}")))
        }
    }
}

/// The consumer commits after this many messages or bytes, whichever comes first.
const COMMIT_MESSAGES: usize = 1_000;
const COMMIT_BYTES: usize = 1 << 20;
