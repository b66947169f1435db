//! The workloads, which are the same for every server.

mod fail_once;

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bytes::Bytes;
use futures_util::TryStreamExt;
use futures_util::stream::FuturesOrdered;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::measure::{Meter, Sample};
use crate::peer::{Answer, Consumer, Peer, Producer};

#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Workload {
    #[serde(rename = "publish_1k")]
    Publish1k,
    #[serde(rename = "publish_128")]
    Publish128,
    #[serde(rename = "consume_ack_1k")]
    ConsumeAck1k,
    EndToEnd,
    Redelivery,
    FailOnce,
}

impl Workload {
    pub const ALL: [Self; 6] = [
        Self::Publish1k,
        Self::Publish128,
        Self::ConsumeAck1k,
        Self::EndToEnd,
        Self::Redelivery,
        Self::FailOnce,
    ];

    /// The workloads that run on clusters.
    pub const THROUGHPUT: [Self; 3] = [Self::Publish1k, Self::Publish128, Self::ConsumeAck1k];

    pub fn name(self) -> &'static str {
        match self {
            Self::Publish1k => "publish 1 KiB",
            Self::Publish128 => "publish 128 B",
            Self::ConsumeAck1k => "consume 1 KiB",
            Self::EndToEnd => "end to end",
            Self::Redelivery => "redelivery",
            Self::FailOnce => "fail once",
        }
    }

    pub fn description(self) -> &'static str {
        match self {
            Self::Publish1k | Self::Publish128 => {
                "one producer, 256 in flight, each acked individually"
            }
            Self::ConsumeAck1k => "from a backlog, each acked individually, prefetch 1,000",
            Self::EndToEnd => "1 KiB at 2,000 a second; latency: publish to delivery",
            Self::Redelivery => "retried with a 1 s delay; latency: lateness of the redelivery",
            Self::FailOnce => "100 B, each published, failed, retried after 1 to 2 s and acked",
        }
    }

    /// Returns `true` if the load sets the rate, so that latency is the result.
    pub fn is_paced(self) -> bool {
        matches!(self, Self::EndToEnd | Self::Redelivery)
    }

    /// Runs the workload. Returns `None` if the server does not support it.
    pub async fn measure<P: Peer>(self, peer: &P, time: Duration) -> Result<Option<Sample>> {
        let limit = time * 10 + SLACK;
        let run = async {
            match self {
                Self::Publish1k => publish(peer, 1_024, time).await.map(Some),
                Self::Publish128 => publish(peer, 128, time).await.map(Some),
                Self::ConsumeAck1k => consume(peer, time).await.map(Some),
                Self::EndToEnd => end_to_end(peer, time).await.map(Some),
                Self::Redelivery => redelivery(peer).await,
                Self::FailOnce => fail_once::measure(peer, time).await,
            }
        };
        within("finish", limit, Box::pin(run)).await
    }
}

/// Runs `step` with a timeout, so that an unresponsive server fails only its own measurement. Dropping the step kills a
/// server that it owns.
pub async fn within<T>(
    action: &str,
    limit: Duration,
    step: impl Future<Output = Result<T>>,
) -> Result<T> {
    let result = timeout(limit, step).await;
    result.with_context(|| format!("the server did not {action} within {limit:?}"))?
}

async fn publish<P: Peer>(peer: &P, bytes: usize, time: Duration) -> Result<Sample> {
    let mut producer = peer.producer().await?;
    publish_until(peer, &mut producer, bytes, |_, elapsed| elapsed >= time / 4).await?;
    publish_until(peer, &mut producer, bytes, |_, elapsed| elapsed >= time).await
}

/// Keeps [`WINDOW`] messages in flight until `is_enough(sent, elapsed)` holds, then waits for the remaining acks.
pub async fn publish_until<P: Peer>(
    peer: &P,
    producer: &mut P::Producer,
    bytes: usize,
    is_enough: impl Fn(u64, Duration) -> bool,
) -> Result<Sample> {
    let payload = Bytes::from(vec![0x5a; bytes]);
    let mut in_flight = FuturesOrdered::new();
    let mut meter = Meter::start(peer.pids())?;
    let began = Instant::now();
    let mut sent = 0;
    loop {
        let now = Instant::now();
        if in_flight.len() < WINDOW && !is_enough(sent, now - began) {
            let response = producer.send(payload.clone()).await?;
            in_flight.push_back(async move { response.await.map(|()| now) });
            sent += 1;
            continue;
        }
        let Some(since) = in_flight.try_next().await? else {
            break;
        };
        meter.count();
        meter.record(since.elapsed());
    }
    meter.stop()
}

/// Publishes a backlog and measures consuming it. The first eighth is the warm-up. The last eighth is left over,
/// because a warm consumer starts with messages buffered and so must also end with some.
async fn consume<P: Peer>(peer: &P, time: Duration) -> Result<Sample> {
    let mut producer = peer.producer().await?;
    let is_enough = |sent, elapsed| is_backlog_large_enough(sent, elapsed, time);
    let published = publish_until(peer, &mut producer, 1_024, is_enough).await?;
    let margin = published.messages / 8;
    let mut consumer = peer.consumer(PREFETCH).await?;
    consume_and_ack(peer, &mut consumer, margin, time / 4).await?;
    consume_and_ack(peer, &mut consumer, published.messages - 2 * margin, time).await
}

/// Returns `true` once publishing has taken `time` and reached [`BACKLOG_MIN`] or [`PUBLISHING_MAX`]. Some servers
/// publish much more slowly than they deliver.
fn is_backlog_large_enough(sent: u64, elapsed: Duration, time: Duration) -> bool {
    elapsed >= time && (sent >= BACKLOG_MIN || elapsed >= PUBLISHING_MAX)
}

/// Receives and acks up to `messages_max` messages within `time`, then waits for the remaining responses.
pub async fn consume_and_ack<P: Peer>(
    peer: &P,
    consumer: &mut P::Consumer,
    messages_max: u64,
    time: Duration,
) -> Result<Sample> {
    let mut in_flight = InFlight::of_acks();
    let mut meter = Meter::start(peer.pids())?;
    let end = Instant::now() + time;
    for _ in 0..messages_max {
        if Instant::now() >= end {
            break;
        }
        let delivery = consumer.next().await?;
        in_flight.push(consumer.ack(delivery).await?).await?;
        meter.count();
    }
    in_flight.drain().await?;
    meter.stop()
}

/// Measures the latency from publish to delivery at a fixed rate, after a warm-up of a quarter of `time`.
///
/// A dedicated thread keeps the schedule and never waits for the server. So delays from slow responses, or from a stall
/// of the whole machine, count as latency.
async fn end_to_end<P: Peer>(peer: &P, time: Duration) -> Result<Sample> {
    let mut producer = peer.producer().await?;
    let mut consumer = peer.consumer(PREFETCH).await?;
    let warm_up = (time.as_micros() / INTERVAL.as_micros() / 4) as u32;
    let count = warm_up * 5;
    let origin = Instant::now();
    let (tick, mut ticks) = mpsc::unbounded_channel();
    let pacer = tokio::task::spawn_blocking(move || {
        for nth in 0..count {
            let due = INTERVAL * nth;
            std::thread::sleep(due.saturating_sub(origin.elapsed()));
            if tick.send(latency_start(due, origin.elapsed())).is_err() {
                return;
            }
        }
    });
    let publish = async {
        let mut in_flight = InFlight::of_publishes();
        while let Some(since) = ticks.recv().await {
            let mut payload = vec![0x5a; 1_024];
            payload[..8].copy_from_slice(&(since.as_nanos() as u64).to_le_bytes());
            in_flight.push(producer.send(payload.into()).await?).await?;
        }
        in_flight.drain().await
    };
    let mut meter = Meter::start(peer.pids())?;
    let receive = async {
        let mut in_flight = InFlight::of_acks();
        for nth in 0..count {
            let delivery = consumer.next().await?;
            let since = P::Consumer::payload(&delivery).first_chunk().copied();
            let since = u64::from_le_bytes(since.context("a payload has no timestamp")?);
            if nth >= warm_up {
                meter.record(origin.elapsed().saturating_sub(Duration::from_nanos(since)));
            }
            meter.count();
            in_flight.push(consumer.ack(delivery).await?).await?;
        }
        in_flight.drain().await
    };
    // If publishing fails, the consumer would wait forever, so return the first error immediately.
    tokio::try_join!(publish, receive)?;
    pacer.await?;
    meter.stop()
}

/// Returns the time from which a message's latency counts.
///
/// A timer always fires slightly late, and that is not the server's fault, so latency normally counts from the wake-up.
/// A wake-up more than one interval late means that the machine stalled, and latency then counts from the due time.
/// `crates/drill/src/bench/pacing.rs` uses the same rule.
fn latency_start(due: Duration, woke: Duration) -> Duration {
    if woke > due + INTERVAL { due } else { woke }
}

async fn redelivery<P: Peer>(peer: &P) -> Result<Option<Sample>> {
    let mut producer = peer.producer().await?;
    let mut in_flight = InFlight::of_publishes();
    for nth in 0..RETRIES as u32 {
        let payload = nth.to_le_bytes().to_vec();
        in_flight.push(producer.send(payload.into()).await?).await?;
    }
    in_flight.drain().await?;
    let mut consumer = peer.consumer(RETRIES as u32).await?;
    let mut since = vec![None; RETRIES];
    let mut left = RETRIES;
    let mut meter = Meter::start(peer.pids())?;
    let mut settled = InFlight::of_acks();
    while left > 0 {
        let delivery = consumer.next().await?;
        let now = Instant::now();
        let nth = P::Consumer::payload(&delivery).first_chunk().copied();
        let nth = u32::from_le_bytes(nth.context("a payload has no sequence number")?);
        let first_seen = since
            .get_mut(nth as usize)
            .context("received a sequence number that was never published")?;
        match *first_seen {
            None => {
                *first_seen = Some(now);
                let Some(response) = consumer.retry(delivery, RETRY_DELAY).await? else {
                    return Ok(None);
                };
                settled.push(response).await?;
            }
            Some(since) => {
                meter.record((now - since).saturating_sub(RETRY_DELAY));
                meter.count();
                left -= 1;
                settled.push(consumer.ack(delivery).await?).await?;
            }
        }
    }
    settled.drain().await?;
    meter.stop().map(Some)
}

/// A limited number of pending responses. Waiting for the oldest polls all of them. That matters because a client
/// library whose queue is full may not send a request until its future is polled again.
struct InFlight {
    responses: FuturesOrdered<Answer>,
    limit: usize,
}

impl InFlight {
    fn of_publishes() -> Self {
        Self { responses: FuturesOrdered::new(), limit: WINDOW }
    }

    /// Has room for a whole prefetch. A lower limit would slow down only the servers that confirm their acks.
    fn of_acks() -> Self {
        Self { responses: FuturesOrdered::new(), limit: PREFETCH as usize }
    }

    async fn push(&mut self, response: Answer) -> Result<()> {
        if self.responses.len() >= self.limit {
            self.responses.try_next().await?;
        }
        self.responses.push_back(response);
        Ok(())
    }

    async fn drain(mut self) -> Result<()> {
        while self.responses.try_next().await?.is_some() {}
        Ok(())
    }
}

pub const WINDOW: usize = 256;
pub const PREFETCH: u32 = 1_000;
/// Enough to keep a fast consumer busy for a few tenths of a second.
const BACKLOG_MIN: u64 = 40_000;
/// A server that syncs every message separately may not reach [`BACKLOG_MIN`] in this time. It is then measured with a
/// smaller backlog.
const PUBLISHING_MAX: Duration = Duration::from_secs(8);
/// 2,000 messages a second.
const INTERVAL: Duration = Duration::from_micros(500);
const RETRIES: usize = 10_000;
const RETRY_DELAY: Duration = Duration::from_secs(1);
const SLACK: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::peer::Durability;

    /// A server that refuses every publish and delivers nothing.
    struct FullServer;

    impl Peer for FullServer {
        type Producer = Self;
        type Consumer = Self;

        async fn start(_durability: Durability, _dir: &Path) -> Result<Self> {
            Ok(Self)
        }

        fn pids(&self) -> Vec<u32> {
            Vec::new()
        }

        async fn producer(&self) -> Result<Self> {
            Ok(Self)
        }

        async fn consumer(&self, _prefetch: u32) -> Result<Self> {
            Ok(Self)
        }

        async fn stop(self) -> Result<()> {
            Ok(())
        }
    }

    impl Producer for FullServer {
        async fn send(&mut self, _payload: Bytes) -> Result<Answer> {
            anyhow::bail!("it is full")
        }
    }

    impl Consumer for FullServer {
        type Delivery = Bytes;

        async fn next(&mut self) -> Result<Bytes> {
            std::future::pending().await
        }

        fn payload(delivery: &Bytes) -> &[u8] {
            delivery
        }

        async fn ack(&mut self, _delivery: Bytes) -> Result<Answer> {
            anyhow::bail!("there is nothing to acknowledge")
        }

        async fn retry(&mut self, _delivery: Bytes, _wait: Duration) -> Result<Option<Answer>> {
            Ok(None)
        }
    }

    #[tokio::test]
    async fn a_failed_publish_is_reported_immediately() {
        let measuring = end_to_end(&FullServer, Duration::from_millis(20));
        let error = within("finish", SLACK, measuring).await.unwrap_err();
        assert_eq!(error.to_string(), "it is full");
    }

    #[tokio::test]
    async fn an_unresponsive_server_times_out() {
        let silent = std::future::pending::<Result<()>>();
        let limit = Duration::from_millis(1);
        let error = within("start", limit, silent).await.unwrap_err();
        assert_eq!(error.to_string(), "the server did not start within 1ms");
    }

    #[test]
    fn publishing_continues_until_the_backlog_is_large_enough() {
        let time = Duration::from_secs(1);
        assert!(!is_backlog_large_enough(BACKLOG_MIN, time / 2, time));
        assert!(!is_backlog_large_enough(4_000, time, time));
        assert!(is_backlog_large_enough(BACKLOG_MIN, time * 3, time));
        assert!(is_backlog_large_enough(4_000, PUBLISHING_MAX, time));
    }

    #[test]
    fn latency_starts_at_the_due_time_after_a_stall() {
        let due = Duration::from_millis(5);
        assert_eq!(latency_start(due, due + INTERVAL * 40), due);
        assert_eq!(latency_start(due, due + INTERVAL / 5), due + INTERVAL / 5);
    }
}
